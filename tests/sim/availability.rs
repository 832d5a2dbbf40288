//! Checks that every member of a healthy cluster serves every plain request at the default
//! consistency level.
//!
//! This phase begins once the recovered cluster has passed its checks. It sends requests for each
//! key to each member, and treats any failure as a violation. It does so first with all members up,
//! then while slots move away and back, and finally with one of at least three members down, both
//! before and during a topology change. No other faults are injected.
//!
//! Listings must be strict while all members are up.

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{NewContent, Put, Write};
use a3_ports::Entropy;
use a3_protocol::topology::change::TopologyRequest as Change;
use a3_types::{Key, Level, Topology};
use tokio::time::{Instant, sleep, sleep_until};

use crate::changes::try_begin;
use crate::clients::send_recorded;
use crate::healing::WAIT_TIMEOUT;
use crate::history::{Action, Conditional, Precondition, Request, Response};
use crate::listing;
use crate::runtime::SimRng;
use crate::world::World;

/// How soon a node accepts writes after its clock was corrected.
pub(crate) const CLOCK_CORRECTION_DELAY: Duration = Duration::from_secs(5);
/// Fallbacks must take over immediately, because a member's connections break when it dies.
const FAILOVER_DELAY: Duration = Duration::ZERO;
const DELETE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds of requests while slots move.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
const PAGE_SIZE: usize = 100;
/// Identifies this phase's requests in the history.
const CLIENT: usize = 92;

type Verdict = Result<(), String>;

/// Enabled in a quarter of all runs, and in every run with both topology changes and purges.
pub(crate) fn is_enabled(world: &World) -> bool {
    SimRng::new(world.seed, 44).below(4) == 0 || world.changes_topology() && world.grace.is_some()
}

pub(crate) async fn run(world: &Arc<World>, clocks_corrected_at: Instant) -> Verdict {
    sleep_until(clocks_corrected_at + CLOCK_CORRECTION_DELAY).await;
    let mut prober = Prober { world, random: SimRng::new(world.seed, 45), count: 0, leaver: None };

    prober.probe_all_members("all members up").await?;
    if world.changes_topology() {
        prober.while_slots_move().await?;
    }
    prober.with_one_down().await
}

struct Prober<'a> {
    world: &'a Arc<World>,
    random: Arc<SimRng>,
    count: u64,
    /// The index of a leaving member. It gets no requests, because it may exit at any time.
    leaver: Option<usize>,
}

impl Prober<'_> {
    /// Writes and reads each key at each member that is up, then lists the keys at one of them.
    async fn probe_all_members(&mut self, situation: &str) -> Verdict {
        for key in self.world.keys() {
            for index in self.servers() {
                let text = self.text();
                self.expect_success(index, key, Action::Put(text), situation).await?;
                self.expect_success(index, key, Action::Get, situation).await?;
            }
        }

        let are_all_up = self.world.members_up().len() == self.world.members().len();
        match listing::list(self.world, self.any_member(), PAGE_SIZE).await {
            Some(false) if are_all_up => Err(format!("with {situation}, a listing was not strict")),
            Some(_) => Ok(()),
            None => Err(format!("with {situation}, a listing failed")),
        }
    }

    async fn expect_success(
        &self,
        index: usize,
        key: &Key,
        action: Action,
        situation: &str,
    ) -> Verdict {
        let request = Request::plain(key.clone(), Level::Quorum, action);
        let response = send_recorded(self.world, CLIENT, index, request.clone()).await;
        self.world.history.count(&format!("availability: {situation}"));

        match response {
            Response::Wrote(_) | Response::Found { .. } => Ok(()),
            _ => {
                let socket = self.world.machines[index].socket;
                Err(format!("{socket} was unavailable with {situation}: {request}: {response:?}"))
            }
        }
    }

    /// Stops a random member and repeats the requests. Trying each member in turn would add
    /// nothing.
    async fn with_one_down(&mut self) -> Verdict {
        let members = self.world.member_machines();
        if members.len() < 3 || self.world.keys().iter().any(|key| self.world.replicas(key) < 2) {
            return Ok(());
        }

        self.world.crash(members[self.random.below(members.len() as u64) as usize]);
        sleep(FAILOVER_DELAY).await;
        self.probe_all_members("one member down").await?;

        if self.world.changes_topology() && self.begin_change_that_keeps_two_copies().await {
            self.probe_all_members("one member down during a change").await?;
        }
        Ok(())
    }

    /// Starts a change after which the cluster still tolerates a dead member. Returns whether it
    /// began, which it may not if conditional writes would suffer.
    async fn begin_change_that_keeps_two_copies(&mut self) -> bool {
        let Some(topology) = self.world.topology() else { return false };
        let member = self.random.pick(&topology.members);
        let change = match self.random.below(3) {
            0 if topology.members.len() > 3 => Change::Leave(member.node),
            1 => Change::Weight(member.node, member.weight + 1),
            _ => Change::ReplicationFactor(if topology.rf == 2 { 3 } else { 2 }),
        };
        if let Change::Leave(node) = change {
            self.leaver = Some(usize::from(node.0) - 1);
        }
        try_begin(self.world, self.any_member(), change).await
    }

    /// Moves slots away from some members and back. Meanwhile it reads all keys, and retries
    /// requests with an `Idempotency-Key`. The values are older than the purge floors of their
    /// slots, and a member that gets a slot back must accept them again.
    async fn while_slots_move(&mut self) -> Verdict {
        self.prepare_retries().await;
        if self.world.grace.is_some() {
            self.raise_purge_floors().await?;
        }

        let Some(topology) = self.world.topology() else { return Ok(()) };
        for (step, change) in self.away_and_back(&topology).into_iter().enumerate() {
            if !try_begin(self.world, self.any_member(), change).await {
                return Ok(());
            }

            let deadline = Instant::now() + WAIT_TIMEOUT;
            while !self.world.is_topology_stable() {
                if Instant::now() > deadline {
                    return Err(format!("slots were still moving after {WAIT_TIMEOUT:?}"));
                }
                for key in self.world.keys() {
                    // A read would mask the bugs that a retry finds and vice versa, so send only
                    // one of them. Retries wait until the slots move back, because they give the
                    // register a new ballot.
                    if step == 1 && self.random.below(2) == 0 {
                        self.retry(key).await;
                    } else {
                        self.expect_success(self.any_member(), key, Action::Get, "slots moving")
                            .await?;
                    }
                }
                sleep(ROUND_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns a change that takes slots away from a replica, and one that undoes it. If keys have
    /// several replicas, all but one are dropped.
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

    /// Writes each key with an `Idempotency-Key`, and then writes a newer value.
    async fn prepare_retries(&mut self) {
        for key in self.world.keys() {
            let name = self.world.new_idempotency_key(key);
            let conditional =
                Conditional { precondition: Precondition::Unconditional, idempotency: Some(name) };
            let action = Action::Put(self.text());
            self.world.remember(Request {
                key: key.clone(),
                level: Level::Linearizable,
                action,
                conditional: Some(conditional),
            });
            self.retry(key).await;

            let put = Request::plain(key.clone(), Level::Quorum, Action::Put(self.text()));
            send_recorded(self.world, CLIENT, self.any_member(), put).await;
        }
    }

    /// Retries a request with an `Idempotency-Key`. `checks::retries` verifies the result.
    async fn retry(&self, key: &Key) {
        let candidates = self.world.retryable_requests(key);
        if !candidates.is_empty() {
            let request = self.random.pick(&candidates).clone();
            send_recorded(self.world, CLIENT, self.any_member(), request).await;
        }
    }

    /// Deletes and purges an unused key in each slot, which raises the slot's purge floor above
    /// every existing version.
    async fn raise_purge_floors(&self) -> Verdict {
        for key in self.world.keys() {
            let (node, _) =
                self.world.machines[self.any_member()].node().ok_or("no member is up")?;
            let key = self.world.unused_key_in_slot(key).ok_or("no disk has a topology")?;
            let deadline = Instant::now() + DELETE_TIMEOUT;
            let put = Put {
                key,
                content: NewContent::Tombstone,
                level: Level::Quorum,
                deadline: deadline.into(),
                first_attempt_ms: None,
            };
            node.write(Write::Plain(put))
                .await
                .map_err(|failure| format!("failed to delete an unused key: {failure:?}"))?;
        }
        self.world.wait_for_purge().await
    }

    fn text(&mut self) -> String {
        self.count += 1;
        format!("a{}", self.count)
    }

    fn servers(&self) -> Vec<usize> {
        self.world.members_up().into_iter().filter(|index| Some(*index) != self.leaver).collect()
    }

    fn any_member(&self) -> usize {
        *self.random.pick(&self.servers())
    }
}
