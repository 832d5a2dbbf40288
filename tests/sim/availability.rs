//! Availability: a healthy cluster serves every plain request at the default level, at every
//! member.
//!
//! This phase begins once a recovered world has passed its checks. Requests go to each member for
//! each key, and any failure is a violation. First all members are up, then slots move to other
//! members and back, then one of three or more members is down. There are no other faults: the
//! clocks are correct, and the network loses nothing.
//!
//! Listings must be strict while all members are up, and at least covered while one is down.

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{NewContent, Put};
use a3_ports::Entropy;
use a3_protocol::listing::Coverage;
use a3_protocol::topology::change::TopologyRequest as Change;
use a3_types::{Key, Level, Topology};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::clients::operation;
use crate::healing::PATIENCE;
use crate::history::{Ask, Request, Terms, Told, Wish};
use crate::listing;
use crate::machine::Seeded;
use crate::world::{Place, World};

/// How soon a node accepts writes after its clock was corrected.
pub(crate) const CLOCK_CORRECTED_FOR: Duration = Duration::from_secs(5);
/// How soon fallbacks take writes for a dead member. It takes no time, because the member's
/// connections break when it dies.
const DOWN_FOR: Duration = Duration::ZERO;
/// The time within which members decide on a topology change.
const CHANGE_BEGINS_WITHIN: Duration = Duration::from_secs(15);
const DELETED_WITHIN: Duration = Duration::from_secs(1);
/// The pause between two rounds of requests while slots move.
const PAUSE: Duration = Duration::from_millis(50);
const PAGE_SIZE: usize = 100;
/// The client number of this phase in the history.
const CLIENT: usize = 92;

type Verdict = Result<(), String>;

/// Whether this world has the phase. One in four has it, and each world that changes the topology
/// and purges tombstones.
pub(crate) fn is_in(world: &World) -> bool {
    Seeded::new(world.seed, 44).below(4) == 0 || world.changes() && world.grace.is_some()
}

/// Runs the whole phase. `corrected` is when the clocks were corrected.
pub(crate) async fn holds(world: &Arc<World>, corrected: Instant) -> Verdict {
    sleep_until(corrected + CLOCK_CORRECTED_FOR).await;
    let mut requests = Requests { world, random: Seeded::new(world.seed, 45), count: 0 };
    requests.everywhere("all members up", Coverage::Strict).await?;
    if world.changes() {
        requests.while_slots_move().await?;
    }
    requests.with_one_down().await
}

struct Requests<'a> {
    world: &'a Arc<World>,
    random: Arc<Seeded>,
    count: u64,
}

impl Requests<'_> {
    /// Writes and reads each key at each member that is up, then lists the keys at one of them.
    async fn everywhere(&mut self, when: &str, required: Coverage) -> Verdict {
        for key in self.world.keys() {
            for at in self.members_up() {
                let text = self.text();
                self.succeeds(at, key, Ask::Put(text), when).await?;
                self.succeeds(at, key, Ask::Get, when).await?;
            }
        }
        match listing::list(self.world, self.any_member(), PAGE_SIZE).await {
            Some(coverage) if coverage >= required => Ok(()),
            Some(coverage) => Err(format!("with {when}, a listing was only {coverage:?}")),
            None => Err(format!("with {when}, a listing failed")),
        }
    }

    async fn succeeds(&self, at: usize, key: &Key, ask: Ask, when: &str) -> Verdict {
        let request = Request::plain(key.clone(), Level::Quorum, ask);
        let told = operation(self.world, CLIENT, at, request.clone()).await;
        self.world.history.count(&format!("availability: {when}"));
        match told {
            Told::Wrote(_) | Told::Found { .. } => Ok(()),
            _ => {
                let socket = self.world.places[at].socket;
                Err(format!("with {when}, a plain request failed at {socket}: {request}: {told:?}"))
            }
        }
    }

    /// Stops one random member, and sends all requests. More members would show nothing else.
    async fn with_one_down(&mut self) -> Verdict {
        let members = self.world.member_places();
        if members.len() < 3 || self.world.keys().iter().any(|key| self.world.replicas(key) < 2) {
            return Ok(());
        }
        self.world.crash(members[self.random.below(members.len() as u64) as usize]);
        sleep(DOWN_FOR).await;
        self.everywhere("one member down", Coverage::Covered).await
    }

    /// Moves slots away from some members and back. Meanwhile it reads all keys, and retries
    /// requests with an `Idempotency-Key`. The values are older than the purge floors of their
    /// slots, and a member that gets a slot back must accept them again.
    async fn while_slots_move(&mut self) -> Verdict {
        self.repeats_with_names().await;
        if self.world.grace.is_some() {
            self.purge_a_neighbour().await?;
        }
        let Some(topology) = self.world.topology() else { return Ok(()) };
        for (step, change) in self.away_and_back(&topology).into_iter().enumerate() {
            if !self.begins(change).await {
                return Ok(());
            }
            let until = Instant::now() + PATIENCE;
            while !self.world.is_settled() {
                if Instant::now() > until {
                    return Err(format!("not within {PATIENCE:?}: slots have moved"));
                }
                for key in self.world.keys() {
                    // A read and a retry each hide what the other would find, so each round sends
                    // one of them. A retry gives the register a new ballot, so it waits until the
                    // slots return.
                    if step == 1 && self.random.below(2) == 0 {
                        self.retry(key).await;
                    } else {
                        self.succeeds(self.any_member(), key, Ask::Get, "slots moving").await?;
                    }
                }
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Returns two topology changes. With one copy, the slots of a member move. With more, each key
    /// loses all copies but one.
    fn away_and_back(&self, topology: &Topology) -> Vec<Change> {
        let home = self.world.keys().first().and_then(|key| self.world.homes(key).first().copied());
        let member = home.and_then(|home| topology.member(home));
        match member {
            _ if topology.rf > 1 => {
                vec![Change::ReplicationFactor(1), Change::ReplicationFactor(topology.rf)]
            }
            Some(member) => {
                vec![Change::Weight(member.node, 0), Change::Weight(member.node, member.weight)]
            }
            None => Vec::new(),
        }
    }

    async fn begins(&self, change: Change) -> bool {
        let Some((node, _)) = self.world.places[self.any_member()].node() else { return false };
        let begun = timeout(CHANGE_BEGINS_WITHIN, node.begin_change(change.clone())).await;
        self.world.trace.note(format_args!("{change:?} begins: {}", matches!(begun, Ok(Ok(_)))));
        matches!(begun, Ok(Ok(_)))
    }

    /// Writes each key with an `Idempotency-Key`, and then writes a newer value.
    async fn repeats_with_names(&mut self) {
        for key in self.world.keys() {
            if let Some(name) = self.world.new_name(key) {
                let terms = Terms { wish: Wish::Nothing, idempotency: Some(name) };
                let (key, ask) = (key.clone(), Ask::Put(self.text()));
                self.world.remember(Request {
                    key,
                    level: Level::Linearizable,
                    ask,
                    terms: Some(terms),
                });
            }
            self.retry(key).await;
            let put = Request::plain(key.clone(), Level::Quorum, Ask::Put(self.text()));
            operation(self.world, CLIENT, self.any_member(), put).await;
        }
    }

    /// Retries a request with an `Idempotency-Key`. `checks::retries` verifies the result.
    async fn retry(&self, key: &Key) {
        let named = self.world.repeatable(key);
        if !named.is_empty() {
            let request = self.random.pick(&named).clone();
            operation(self.world, CLIENT, self.any_member(), request).await;
        }
    }

    /// Deletes and purges another key of each slot. The slot's floor is then above every existing
    /// version.
    async fn purge_a_neighbour(&self) -> Verdict {
        for key in self.world.keys() {
            let (node, _) = self.world.places[self.any_member()].node().ok_or("no member is up")?;
            let (key, deadline) =
                (self.world.neighbour(key).ok_or("no cluster")?, Instant::now() + DELETED_WITHIN);
            let put = Put { key, content: NewContent::Tombstone, level: Level::Quorum, deadline };
            node.put(put)
                .await
                .map_err(|failure| format!("a neighbour cannot be deleted: {failure:?}"))?;
        }
        self.world.purged().await
    }

    fn text(&mut self) -> String {
        self.count += 1;
        format!("a{}", self.count)
    }

    fn members_up(&self) -> Vec<usize> {
        let serves = |place: &Place| self.world.is_member(place) && place.node().is_some();
        (0..self.world.places.len()).filter(|at| serves(&self.world.places[*at])).collect()
    }

    fn any_member(&self) -> usize {
        *self.random.pick(&self.members_up())
    }
}
