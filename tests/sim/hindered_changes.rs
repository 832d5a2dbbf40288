//! Changes the topology while a disk is full or members are lost, and follows the advice that the
//! change gives. It checks that:
//!
//! - A change finishes despite a full disk, unless its plan warns of that disk.
//! - A change that cannot finish says why, and following its advice ends it.
//! - No read or listing misses a write afterward, whichever member is down. The disk is still full
//!   then, so no repair can have hidden a loss. `checks::order` and `checks::listing` judge that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_ports::Entropy;
use a3_protocol::topology::change::TopologyRequest as Change;
use a3_types::{Key, Level, NodeNum, TokenSeed};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::availability::CLOCK_CORRECTION_DELAY;
use crate::changes::{announcement, spare_count, try_begin, zone};
use crate::clients::send_recorded;
use crate::healing::{WAIT_TIMEOUT, is_serving};
use crate::history::{Action, Conditional, Precondition, Request};
use crate::runtime::SimRng;
use crate::settings::Settings;
use crate::world::{Machine, World};
use crate::{LIMITS, checks, listing, operator, rollback, runner, tokens, watch};

/// Identifies this phase's requests in the history.
const CLIENT: usize = 88;
const PAGE_SIZE: usize = 100;
/// Enough time for gossip to tell every member about a disk or a restart.
const GOSSIP_TIME: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

type Verdict = Result<(), String>;

/// How a change fared while a disk was full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Refused,
    Finished,
    /// The change named the disk, and ended once its advice was followed.
    NeededSpace,
}

/// Purges are left out, because they wait for all hints to be delivered.
pub(crate) fn is_enabled(world: &World) -> bool {
    world.changes_topology() && world.grace.is_none() && SimRng::new(world.seed, 188).below(2) == 0
}

pub(crate) async fn run(world: &Arc<World>, clocks_corrected_at: Instant) -> Verdict {
    sleep_until(clocks_corrected_at + CLOCK_CORRECTION_DELAY).await;
    let mut phase = Phase::new(world);
    let key = world.keys().first().ok_or("the run has no keys")?;
    let full = *phase.random.pick(&Vec::from_iter(world.homes(key)));

    let change = phase.pick_change(full);
    let outcome = phase.change_with_full_disks(&[full], change).await?;
    world.history.count(&format!("full disk in a change: {outcome:?}"));
    Ok(())
}

struct Phase<'a> {
    world: &'a Arc<World>,
    random: Arc<SimRng>,
    count: u64,
}

impl<'a> Phase<'a> {
    fn new(world: &'a Arc<World>) -> Self {
        Self { world, random: SimRng::new(world.seed, 189), count: 0 }
    }

    fn pick_change(&self, full: NodeNum) -> Change {
        let member = *self.random.pick(&self.world.members());
        let spare = self.world.idle_spares().first().map(|machine| machine.number);

        match (self.random.below(8), spare) {
            (0..3, Some(spare)) => self.join_of(spare),
            (3, _) => Change::Leave(member),
            (4, _) => Change::Weight(full, 0),
            (5, _) => Change::Zone(member, Some("z0".to_owned())),
            (6, _) => Change::ReplicationFactor(self.random.between(1, 4) as u8),
            _ => Change::Weight(member, self.random.between(2, 3) as u32),
        }
    }

    fn join_of(&self, spare: NodeNum) -> Change {
        let copies = self.world.topology().map_or(1, |topology| topology.rf);
        Change::Join(announcement(self.world.seed, spare.0, copies))
    }

    /// Fills the disks, lets them miss writes, makes the change, and looks for those writes.
    async fn change_with_full_disks(
        &mut self,
        full: &[NodeNum],
        change: Change,
    ) -> Result<Outcome, String> {
        self.set_full(full, true);
        sleep(GOSSIP_TIME).await;
        self.write_keys().await;

        let outcome = self.make_change(full, change).await?;
        for member in self.world.members() {
            self.list_without(member).await?;
        }
        self.read_keys().await;

        self.set_full(full, false);
        Ok(outcome)
    }

    async fn make_change(&mut self, full: &[NodeNum], change: Change) -> Result<Outcome, String> {
        let Ok(plan) = self.any_node()?.plan_change(&change).await else {
            return Ok(Outcome::Refused);
        };
        if !self.begin(change).await? {
            return Ok(Outcome::Refused);
        }

        // Only one key is overwritten, because a newer write would hide the loss of an earlier one.
        let world = self.world;
        let last_key = world.keys().last().ok_or("the run has no keys")?;
        if self.random.below(2) == 0 {
            self.write(last_key, None).await;
        }

        let warned_of = plan.needs_space_on.iter();
        let advice = Vec::from_iter(warned_of.map(|node| format!("the disk of {node} is full: ")));
        if !self.ends_or_advises(&advice).await? {
            return Ok(Outcome::Finished);
        }

        if self.random.below(2) == 0 {
            self.set_full(full, false);
        } else {
            drop(timeout(WAIT_TIMEOUT, self.any_node()?.abort_change()).await);
        }
        self.ends_or_advises(&[]).await?;
        Ok(Outcome::NeededSpace)
    }

    /// Returns whether the change began.
    async fn begin(&self, change: Change) -> Result<bool, String> {
        let Change::Join(newcomer) = change else {
            return Ok(try_begin(self.world, self.any_server(), change).await);
        };

        let machine = self.machine(newcomer.node);
        self.world.reset_disk(machine);
        self.world.start(machine).await;
        self.world.wait_until("the new member is serving", || is_serving(machine)).await?;
        Ok(true)
    }

    /// Waits until the change has ended, or gives a piece of this advice. Returns whether it did
    /// that.
    async fn ends_or_advises(&self, advice: &[String]) -> Result<bool, String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut waiting_for = Vec::new();

        while Instant::now() < deadline {
            if self.world.is_topology_stable() {
                return Ok(false);
            }

            let view = self.any_node()?.change().await;
            waiting_for = view.map(|view| view.waiting_for).unwrap_or_default();
            if waiting_for.iter().any(|(_, reason)| advice.iter().any(|text| reason.contains(text)))
            {
                return Ok(true);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("the change neither ended nor advised {advice:?}: {waiting_for:?}"))
    }

    /// Gives every key a new value. Every third write is conditional.
    async fn write_keys(&mut self) {
        let world = self.world;
        for key in world.keys() {
            let conditional = (self.random.below(3) == 0)
                .then_some(Conditional { precondition: Precondition::Exists, idempotency: None });
            self.write(key, conditional).await;
        }
    }

    async fn write(&mut self, key: &Key, conditional: Option<Conditional>) {
        self.count += 1;
        let action = Action::Put(format!("d{}", self.count));
        let level = if conditional.is_some() { Level::Linearizable } else { Level::Quorum };
        let request = Request { key: key.clone(), level, action, conditional };
        send_recorded(self.world, CLIENT, self.any_server(), request).await;
    }

    async fn read_keys(&self) {
        for key in self.world.keys() {
            let request = Request::plain(key.clone(), Level::Quorum, Action::Get);
            send_recorded(self.world, CLIENT, self.any_server(), request).await;
        }
    }

    /// Lists the keys while a member is down. Unlike a read, a listing repairs nothing.
    async fn list_without(&self, member: NodeNum) -> Verdict {
        if self.world.members().len() < 2 {
            return Ok(());
        }

        let machine = self.machine(member);
        self.world.crash(machine);
        listing::list(self.world, self.any_server(), PAGE_SIZE).await;

        self.world.start(machine).await;
        self.world.wait_until("a restarted member is serving", || is_serving(machine)).await?;
        sleep(GOSSIP_TIME).await;
        Ok(())
    }

    fn set_full(&self, nodes: &[NodeNum], is_full: bool) {
        for node in nodes {
            self.world.trace.log(format_args!("the disk of {node} is full: {is_full}"));
            self.machine(*node).disk.set_at_watermark(is_full);
        }
    }

    fn machine(&self, node: NodeNum) -> &'a Machine {
        &self.world.machines[usize::from(node.0) - 1]
    }

    fn any_server(&self) -> usize {
        *self.random.pick(&self.world.members_up())
    }

    fn any_node(&self) -> Result<Arc<Node>, String> {
        let node = self.world.machines[self.any_server()].node();
        node.map(|(node, _)| node).ok_or_else(|| "a member has stopped".to_owned())
    }

    async fn prepare(&self, changes: impl IntoIterator<Item = Change>) -> Verdict {
        for change in changes {
            if !self.begin(change.clone()).await? {
                return Err(format!("{change:?} was refused"));
            }
            self.ends_or_advises(&[]).await?;
        }
        Ok(())
    }

    async fn assign_zones(&self, zones: &[&str]) -> Verdict {
        let zones = (1..).zip(zones);
        self.prepare(zones.map(|(n, zone)| Change::Zone(NodeNum(n), Some((*zone).to_owned()))))
            .await
    }

    async fn expect(&mut self, full: &[NodeNum], change: Change, expected: Outcome) -> Verdict {
        let outcome = self.change_with_full_disks(full, change.clone()).await?;
        if outcome == expected {
            Ok(())
        } else {
            Err(format!("expected {expected:?} for {change:?}, but got {outcome:?}"))
        }
    }

    async fn expect_advice(&self, advice: &str) -> Verdict {
        let is_advised = self.ends_or_advises(&[advice.to_owned()]).await?;
        if is_advised { Ok(()) } else { Err(format!("the change ended without advising {advice}")) }
    }
}

// --- Fixed situations ---------------------------------------------------------------------------

const N2: NodeNum = NodeNum(2);
const N4: NodeNum = NodeNum(4);
const N5: NodeNum = NodeNum(5);
/// Enough keys to have some in every kind of slot.
const KEY_COUNT: usize = 40;

/// Runs a scenario and the checks on a healthy cluster with one spare machine.
fn check(
    nodes: u16,
    copies: u8,
    scenario: impl AsyncFnOnce(&mut Phase<'_>) -> Verdict + Send + 'static,
) {
    let settings =
        |seed| Settings { seed, founders: nodes, ..Settings::ordinary(nodes + 1, copies) };
    let changes_only_the_topology = |&seed: &u64| {
        let world = World::new(settings(seed), false);
        let is_special = world.has_rolling_upgrade()
            || rollback::is_enabled(&world)
            || tokens::is_enabled(seed)
            || watch::is_enabled(seed);
        spare_count(seed) > 0 && zone(seed, 1).is_none() && !is_special
    };
    let seed = (0..).find(changes_only_the_topology).unwrap();

    let run = runner::run(settings(seed), false, LIMITS, async move |world| {
        world.start_founders().await?;
        let cluster = world.topology().ok_or("the cluster has no topology")?.cluster_id;
        let keys = (0..KEY_COUNT).filter_map(|number| Key::new(format!("key{number}")).ok());
        world.set_keys(keys.collect(), TokenSeed::for_cluster(cluster))?;

        let mut phase = Phase::new(world);
        for key in world.keys() {
            phase.write(key, None).await;
        }
        scenario(&mut phase).await?;

        world.heal().await?;
        if world.operator.has_lost_data() {
            checks::for_operator_run(world).await
        } else {
            checks::all(world).await
        }
    });
    if let Err(violation) = run.verdict {
        panic!("{nodes} nodes with {copies} copies: {violation}");
    }
}

const SIZES: [(u16, u8); 3] = [(4, 2), (5, 2), (5, 3)];

#[test]
fn join_finishes_with_a_full_disk() {
    check_join(4, 2);
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn join_finishes_with_a_full_disk_among_five_nodes() {
    check_join(5, 2);
    check_join(5, 3);
}

fn check_join(nodes: u16, copies: u8) {
    check(nodes, copies, async move |phase| {
        let join = phase.join_of(NodeNum(nodes + 1));
        phase.expect(&[N2], join, Outcome::Finished).await
    });
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn weight_of_a_full_member_is_halved() {
    for (nodes, copies) in SIZES {
        check(nodes, copies, async move |phase| {
            phase.prepare([Change::Weight(N2, 2)]).await?;
            phase.expect(&[N2], Change::Weight(N2, 1), Outcome::Finished).await
        });
    }
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn full_member_leaves() {
    for (nodes, copies) in SIZES {
        check(nodes, copies, async |phase| {
            phase.expect(&[N2], Change::Leave(N2), Outcome::Finished).await
        });
    }
}

/// n5 stores no slots, but is every fallback, and so holds all the hints for n2.
#[test]
#[ignore = "long: .ci/run --all runs it"]
fn member_leaves_with_hints_for_a_full_disk() {
    for copies in [2, 3] {
        check(5, copies, async |phase| {
            phase.prepare([Change::Weight(N5, 0)]).await?;
            phase.assign_zones(&["a", "a", "a", "a", "b"]).await?;
            phase.expect(&[N2], Change::Leave(N5), Outcome::Finished).await
        });
    }
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn leave_that_moves_slots_to_a_full_disk_names_it() {
    check(5, 3, async |phase| phase.expect(&[N2], Change::Leave(N5), Outcome::NeededSpace).await);
    // With two copies, the new slots of n2 would lose their conditional writes.
    check(5, 2, async |phase| phase.expect(&[N2], Change::Leave(N5), Outcome::Refused).await);
}

/// Both may have missed the same write, and they would be a majority of the three that remain.
#[test]
fn two_full_replicas_do_not_rely_on_each_other() {
    check(5, 5, async |phase| {
        phase.set_full(&[N2, N4], true);
        phase.write_keys().await;
        // The change begins before gossip has spread the news, which would make n1 refuse it.
        if !try_begin(phase.world, 0, Change::ReplicationFactor(3)).await {
            return Err("the change was refused".to_owned());
        }

        phase.expect_advice("too many of its replicas are full").await?;
        phase.set_full(&[N2, N4], false);
        phase.ends_or_advises(&[]).await.map(drop)
    });
}

/// n4 is the fallback of some of n5's slots, and gains others.
#[test]
fn removal_finishes_once_the_other_member_of_a_lost_zone_is_replaced() {
    check(5, 2, async |phase| {
        let world = phase.world;
        phase.assign_zones(&["a", "a", "a", "b", "b"]).await?;
        world.crash(phase.machine(N4));
        world.crash(phase.machine(N5));
        sleep(GOSSIP_TIME).await;
        phase.begin(Change::Leave(N5)).await?;

        phase.expect_advice("use a3 replace").await?;
        world.wipe(phase.machine(N4), true, None);
        world.start(phase.machine(N4)).await;

        phase.ends_or_advises(&[]).await?;
        phase.read_keys().await;
        Ok(())
    });
}

/// Without zones, n4 and n5 share slots, so a replacement of n4 would wait for n5 forever.
#[test]
#[ignore = "long: .ci/run --all runs it"]
fn removal_advises_a_recovery_if_a_replacement_could_not_finish() {
    check(5, 2, async |phase| {
        let world = phase.world;
        world.crash(phase.machine(N5));
        sleep(GOSSIP_TIME).await;
        phase.begin(Change::Leave(N5)).await?;
        world.crash(phase.machine(N4));

        phase.expect_advice("use a3 recover").await?;
        sleep(GOSSIP_TIME).await;
        let lost = BTreeSet::from([N4, N5].map(|node| phase.machine(node).disk.instance()));
        operator::accept_loss_of(world, &[N4, N5]);
        operator::force_recovery(world, &world.machines[0], &lost).await?;

        phase.ends_or_advises(&[]).await.map(drop)
    });
}
