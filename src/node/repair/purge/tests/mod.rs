//! Several drivers over stores in memory, connected without a network. Node 1 raises all floors.

use a3_ports::{HintStore, RecordStore};
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use a3_ports::testing::ModelStore;
use a3_ports::{Hint, Refusal, ReplicaCall, ReplicaReply, ReplicaRequest, ReplyTo, Spawn};
use a3_protocol::topology::ring::Ring;
use a3_types::{
    Content, Hlc, Key, PendingChange, Record, SlotFloor, Topology, TopologyChange, Version, Writer,
};
use futures_util::FutureExt;
use tokio::time::sleep;

use super::*;
use crate::Options;
use crate::clock::NodeClock;
use crate::kv::coordinator::Coordinator;
use crate::shared::directory::Liveness;
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, key, topology};
use crate::testing::parts::{node_parts, options};
use crate::testing::world::Tasks;

const NOW_MS: u64 = 1_700_000_000_000;
const HOUR_MS: u64 = 3_600_000;
const SKEW_MAX: Duration = Duration::from_secs(1);
const ONE: NodeNum = NodeNum(1);
const TWO: NodeNum = NodeNum(2);
const THREE: NodeNum = NodeNum(3);

/// An action that runs at a set moment.
type Event = Box<dyn FnOnce() + Send>;

/// Connects the drivers, and can fail.
#[derive(Default)]
struct Wire {
    stores: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    drivers: OnceLock<BTreeMap<NodeNum, Arc<Purge>>>,
    ring: OnceLock<Arc<Ring>>,
    down: Mutex<BTreeSet<NodeNum>>,
    /// A key whose writes every replica rejects.
    refused: Mutex<Option<Key>>,
    /// Runs when that node is asked for its hashes.
    when_compared: Mutex<Option<(NodeNum, Event)>>,
}

impl Wiring for Wire {
    fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if self.refused.lock().as_ref() == Some(call.request.key()) {
            return reply_to.send(Ok(ReplicaReply::Refused(Refusal::TooLarge { bytes: 1 })));
        }
        if self.is_cut(from, to) {
            return reply_to.send(Err(PeerError::Unreachable));
        }
        reply_to.send(Ok(self.stores[&to].apply(call.request)));
    }

    async fn call(
        &self,
        from: NodeNum,
        to: NodeNum,
        request: PeerRequest,
        _: Instant,
    ) -> CallResult {
        if self.is_cut(from, to) {
            return Err(PeerError::Unreachable);
        }
        if let PeerRequest::GetChunkHash { .. } = request
            && let Some((_, event)) = self.when_compared.lock().take_if(|(node, _)| *node == to)
        {
            event();
        }
        let driver = &self.drivers.get().unwrap()[&to];
        match request {
            PeerRequest::Purge { epoch, step } => driver.answer(from, epoch, step).await,
            PeerRequest::GetChunkHash { epoch, left_out, spans } => {
                driver.anti_entropy.answer_chunk_hash(from, epoch, left_out, &spans)
            }
            PeerRequest::FetchRange(exchange) => {
                driver.anti_entropy.answer_fetch_range(exchange).await
            }
            PeerRequest::Propose { proposal, timeout_ms, .. } => {
                driver
                    .conditional
                    .answer(*proposal, Vec::new(), Duration::from_millis(timeout_ms))
                    .await
            }
            _ => Err(PeerError::Unreachable),
        }
    }

    fn is_connected(&self, from: NodeNum, to: NodeNum) -> bool {
        !self.is_cut(from, to)
    }
}

impl Wire {
    fn is_cut(&self, from: NodeNum, to: NodeNum) -> bool {
        let down = self.down.lock();
        from != to && (down.contains(&from) || down.contains(&to))
    }
}

struct Cluster {
    wall: Arc<FakeClock>,
    wire: Arc<Wire>,
    /// The tasks of all nodes. They stop when the cluster is dropped.
    _tasks: Arc<Tasks>,
}

fn three() -> Cluster {
    cluster(3)
}

/// Returns a cluster with as many copies as nodes.
fn cluster(nodes: u16) -> Cluster {
    let all = || (1..=nodes).map(NodeNum);
    let wire = Arc::new(Wire {
        stores: all().map(|node| (node, FakeStore::of(node))).collect(),
        ..Wire::default()
    });
    let (wall, tasks) = (FakeClock::at(NOW_MS), Arc::new(Tasks::default()));
    let drivers: BTreeMap<_, _> = all().map(|me| (me, driver(me, &wire, &wall, &tasks))).collect();
    let ring = drivers[&ONE].parts.routing.ring().unwrap();
    assert!(wire.ring.set(ring).is_ok() && wire.drivers.set(drivers).is_ok());
    Cluster { wall, wire, _tasks: tasks }
}

fn driver(me: NodeNum, wire: &Arc<Wire>, wall: &Arc<FakeClock>, tasks: &Arc<Tasks>) -> Arc<Purge> {
    let (peers, nodes) = (wire.peers_of(me), wire.stores.len() as u8);
    let parts = node_parts(peers, &wire.stores[&me], wall, tasks, topology(1, nodes.into(), nodes));
    let grace = Duration::from_millis(HOUR_MS);
    let parts = NodeParts {
        options: Arc::new(Options { gc_grace: grace, ..options() }),
        clock: NodeClock::new(Arc::clone(wall) as _, SKEW_MAX, Hlc::ZERO),
        ..parts
    };
    tasks.spawn(Arc::clone(&parts.clock).keep_reserved(Arc::clone(&parts.store)).boxed());
    let conditional = ConditionalWrites::new(&parts, &Coordinator::new(&parts));
    Purge::new(&parts, &Replica::new(&parts), &conditional, &AntiEntropy::new(&parts))
}

fn record(name: &str, content: Content) -> Record {
    let hlc = Hlc::from_ms(NOW_MS);
    Record::seal(&key(name), Version::plain(hlc, Writer(1)), hlc, content)
}

impl Cluster {
    fn driver(&self, node: NodeNum) -> &Arc<Purge> {
        &self.wire.drivers.get().unwrap()[&node]
    }

    fn slot(&self, name: &str) -> Slot {
        self.wire.ring.get().unwrap().token(&key(name)).slot()
    }

    /// Writes a tombstone at the current time.
    fn delete(&self, nodes: &[NodeNum], name: &str) {
        for node in nodes {
            let (key, record) = (key(name), record(name, Content::Tombstone));
            self.wire.stores[node].apply(ReplicaRequest::Write { key, record });
        }
    }

    fn cut(&self, nodes: &[NodeNum]) {
        *self.wire.down.lock() = nodes.iter().copied().collect();
    }

    /// Advances the clock and lets node 1 make an attempt. Returns the members that block it.
    async fn attempt_after(&self, ms: u64) -> Vec<(NodeNum, String)> {
        self.wall.advance(ms);
        self.driver(ONE).run_once().await;
        self.driver(ONE).status().waiting_for
    }

    /// Advances the clock past the grace period, so that floors could be complete.
    async fn pass_grace_period(&self) {
        assert_eq!(self.attempt_after(HOUR_MS / 2).await, []);
        assert_eq!(
            self.kept(),
            [SlotFloor::default(); 3],
            "no floor is raised before the grace period ends"
        );
        self.wall.advance(HOUR_MS / 2);
    }

    /// Returns each node's floor of the slot of "k".
    fn kept(&self) -> [SlotFloor; 3] {
        [ONE, TWO, THREE].map(|node| self.wire.stores[&node].kept(self.slot("k")))
    }

    fn tombstones_left(&self) -> [u64; 3] {
        [ONE, TWO, THREE].map(|node| self.wire.stores[&node].totals().tombstones)
    }
}

fn waits(node: NodeNum, why: &str) -> Vec<(NodeNum, String)> {
    vec![(node, why.to_owned())]
}

#[tokio::test(start_paused = true)]
async fn tombstone_is_purged_everywhere_by_the_second_floor() {
    let three = three();
    three.delete(&[ONE, TWO, THREE], "k");
    three.pass_grace_period().await;
    assert_eq!(three.driver(ONE).status().oldest_ms, NOW_MS);
    assert_eq!(three.attempt_after(0).await, []);
    let first = three.kept();
    assert!(first[0].floor.written.ms() >= NOW_MS && first == [first[0]; 3], "{first:?}");
    assert_eq!(
        three.tombstones_left(),
        [1, 1, 1],
        "the previous floor did not cover the tombstone"
    );
    assert_eq!(three.attempt_after(HOUR_MS / 8).await, []);
    assert_eq!(three.kept(), first, "this attempt learns that the floor is complete");
    assert_eq!(three.attempt_after(HOUR_MS / 8).await, []);
    assert!(three.kept()[0].floor.written > first[0].floor.written);
    assert_eq!(three.tombstones_left(), [0, 0, 0]);
    assert_eq!([ONE, TWO, THREE].map(|node| three.driver(node).status().purged), [1, 1, 1]);
    let last = three.kept();
    three.attempt_after(HOUR_MS).await;
    three.attempt_after(HOUR_MS).await;
    assert_eq!(
        (three.kept(), three.driver(ONE).status().oldest_ms),
        (last, 0),
        "no tombstone is left"
    );
}

#[tokio::test(start_paused = true)]
async fn missing_tombstone_is_repaired_before_the_floor_is_raised() {
    let three = three();
    three.delete(&[TWO], "k");
    three.pass_grace_period().await;
    assert_eq!(three.attempt_after(0).await, []);
    assert_eq!(three.tombstones_left(), [1, 1, 1]);
    assert!(three.kept()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_while_a_member_is_down() {
    let three = three();
    three.delete(&[ONE, TWO, THREE], "k");
    three.pass_grace_period().await;
    three.cut(&[THREE]);
    assert_eq!(three.attempt_after(HOUR_MS).await, waits(THREE, "unreachable"));
    assert_eq!(three.attempt_after(HOUR_MS).await, waits(THREE, "unreachable"));
    assert_eq!(three.kept(), [SlotFloor::default(); 3]);
    assert_eq!(three.tombstones_left(), [1, 1, 1]);
    assert_eq!(three.driver(ONE).status().oldest_ms, NOW_MS, "the oldest tombstone is known, too");
    three.cut(&[]);
    assert_eq!(three.driver(ONE).status().waiting_for, [], "a reachable member is not listed");
    assert_eq!(three.attempt_after(0).await, []);
    assert!(three.kept()[2].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn purge_reports_no_blocking_member_without_tombstones() {
    let three = three();
    three.cut(&[THREE]);
    assert_eq!(three.attempt_after(HOUR_MS).await, []);
    three.driver(ONE).parts.routing.set_rebuilding(true);
    assert_eq!(three.attempt_after(HOUR_MS).await, []);
    three.delete(&[ONE], "k");
    assert_eq!(three.attempt_after(HOUR_MS).await, waits(ONE, "it is being rebuilt"));
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_while_the_hybrid_clock_is_ahead_before_the_upgrade() {
    let three = three();
    let old = Arc::new(Topology { features: Features::default(), ..(*topology(2, 3, 3)).clone() });
    for node in [ONE, TWO, THREE] {
        three.driver(node).parts.routing.install(Arc::clone(&old));
    }
    three.delete(&[ONE, TWO, THREE], "k");
    three.driver(ONE).parts.clock.follow(Hlc::from_ms(NOW_MS + 3 * HOUR_MS), NOW_MS);
    let why = "its timestamps are 7200 s ahead of the time, because a clock was wrong: the purge waits until all members are upgraded";
    assert_eq!(three.attempt_after(HOUR_MS).await, waits(ONE, why));
    assert_eq!(three.kept(), [SlotFloor::default(); 3]);
    three.wall.advance(2 * HOUR_MS);
    assert_eq!(
        (three.attempt_after(0).await, three.attempt_after(HOUR_MS).await),
        (vec![], vec![])
    );
    assert!(three.kept()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn tombstone_ahead_of_the_time_is_purged_a_grace_period_after_all_members_passed_it() {
    let (three, all) = (three(), [ONE, TWO, THREE]);
    three.delete(&all, "k");
    three.wall.set(NOW_MS - 100 * HOUR_MS);
    let attempt = async |followers: &[NodeNum], after_ms| {
        // These drivers exchange no headers, so the test passes the hybrid clock on.
        let ahead = Hlc::from_ms(NOW_MS).max(three.driver(ONE).parts.clock.last()).next();
        for clock in followers.iter().map(|node| &three.driver(*node).parts.clock) {
            clock.follow(ahead, clock.wall_ms());
        }
        sleep(Duration::from_millis(after_ms)).await;
        assert_eq!(three.attempt_after(after_ms).await, []);
        three.tombstones_left()
    };
    for _ in 0..6 {
        assert_eq!(attempt(&[ONE, TWO], HOUR_MS / 2).await, [1; 3], "n3 has not passed it");
    }
    for after_ms in [1, HOUR_MS / 2, HOUR_MS / 2 - 1] {
        assert_eq!(attempt(&all, after_ms).await, [1; 3]);
        assert_eq!(three.kept(), [SlotFloor::default(); 3], "the grace period has not ended");
    }
    for _ in 0..4 {
        attempt(&all, HOUR_MS / 4).await;
    }
    assert_eq!(three.tombstones_left(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_during_a_topology_change() {
    let three = three();
    let install = |topology: &Topology| {
        for node in [ONE, TWO, THREE] {
            three.driver(node).parts.routing.install(Arc::new(topology.clone()));
        }
    };
    let change = TopologyChange::Weight { node: TWO, before: 2 };
    let mut next = (*topology(2, 3, 3)).clone();
    next.moving = Some(PendingChange { since: Epoch(2), change, rf: 3, ring: next.ring.clone() });
    install(&next);
    assert_eq!(three.attempt_after(HOUR_MS).await, [], "there is nothing to purge");
    three.delete(&[ONE, TWO, THREE], "k");
    let why = waits(ONE, "the topology is changing: n2 gets another weight");
    assert_eq!(
        (three.attempt_after(HOUR_MS).await, three.attempt_after(HOUR_MS).await),
        (why.clone(), why)
    );
    assert_eq!((three.kept(), three.tombstones_left()), ([SlotFloor::default(); 3], [1, 1, 1]));
    let step = PurgeStep::Seal {
        slots: [three.slot("k")].into_iter().collect(),
        up_to: Hlc::from_ms(NOW_MS),
    };
    let reply = three.driver(TWO).answer(ONE, Epoch(2), step).await;
    assert!(matches!(reply, Err(PeerError::Refused(_))), "{reply:?}");
    install(&topology(3, 3, 3));
    assert_eq!(
        (three.attempt_after(0).await, three.attempt_after(HOUR_MS).await),
        (vec![], vec![])
    );
    assert!(three.kept()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn undelivered_hint_blocks_the_floor_of_its_slot_only() {
    let three = three();
    ["k", "other"].iter().for_each(|name| three.delete(&[ONE, TWO, THREE], name));
    let hint = Hint {
        target: THREE,
        slot: three.slot("k"),
        key: key("k"),
        record: record("k", Content::value(b"old".to_vec())),
        counted: true,
        kept_at_ms: NOW_MS,
    };
    three.wire.stores[&TWO].put_hint(hint.clone());
    three.pass_grace_period().await;
    assert_eq!(three.attempt_after(0).await, waits(TWO, "it has undelivered hints"));
    assert_eq!(three.kept().map(|kept| kept.floor), [a3_types::Floor::default(); 3]);
    assert!(
        three.wire.stores[&ONE].kept(three.slot("other")).floor.written.ms() >= NOW_MS,
        "the other slot is not blocked"
    );
    let version = hint.record.version;
    three.wire.stores[&TWO]
        .forget_hints(vec![(THREE, hint.slot, hint.key, version)])
        .await
        .unwrap();
    assert_eq!(three.attempt_after(0).await, []);
    assert!(three.kept()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn damaged_register_blocks_the_floor_of_its_slot_only() {
    let three = three();
    ["k", "other"].iter().for_each(|name| three.delete(&[ONE, TWO, THREE], name));
    three.wire.stores[&TWO].rows().lost.insert(key("k"));
    three.pass_grace_period().await;
    assert_eq!(three.attempt_after(0).await, waits(TWO, "one of its registers is damaged"));
    assert_eq!(three.kept()[0].floor.written, Hlc::ZERO);
    assert!(
        three.wire.stores[&ONE].kept(three.slot("other")).floor.written.ms() >= NOW_MS,
        "the other slot is not blocked"
    );
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_while_copies_differ() {
    let three = three();
    three.delete(&[ONE, TWO], "k");
    *three.wire.refused.lock() = Some(key("k"));
    three.pass_grace_period().await;
    let waiting = three.attempt_after(0).await;
    assert_eq!(waiting, waits(THREE, "its copies differ, or are being counted"));
    assert_eq!(three.kept()[0].floor.written, Hlc::ZERO);
}

#[tokio::test(start_paused = true)]
async fn floor_is_raised_soon_after_a_member_returns() {
    let three = three();
    three.delete(&[ONE, TWO, THREE], "k");
    three.pass_grace_period().await;
    three.cut(&[THREE]);
    three.attempt_after(0).await;
    let driver = three.driver(ONE);
    let tasks = Tasks::default();
    tasks.spawn(Arc::clone(driver).run().boxed());
    sleep(Duration::from_secs(1)).await;
    driver.parts.health.gossip(THREE, Liveness::Down);
    three.cut(&[]);
    driver.parts.health.gossip(THREE, Liveness::Alive);
    sleep(AFTER_RETURN / 2).await;
    assert_eq!(three.kept()[0].floor.written, Hlc::ZERO, "handoff runs first");
    sleep(AFTER_RETURN).await;
    assert!(three.kept()[0].floor.written.ms() >= NOW_MS);
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn replica_that_missed_a_floor_does_not_get_it_from_the_purge() {
    let three = three();
    three.delete(&[ONE, TWO, THREE], "k");
    three.pass_grace_period().await;
    three.attempt_after(0).await;
    three.wire.stores[&THREE].rows().floors.clear();
    let waiting = three.attempt_after(HOUR_MS).await;
    assert!(
        matches!(&waiting[..], [(THREE, why)] if why.contains("missed a purge")),
        "{waiting:?}"
    );
    assert_eq!(three.kept()[2], SlotFloor::default());
}
