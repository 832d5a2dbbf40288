//! Purges among drivers with in-memory stores, wired together directly. Node 1 raises all floors.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use a3_ports::testing::ModelStore;
use a3_ports::{
    Hint, HintStore, RecordStore, Refusal, ReplicaCall, ReplicaReply, ReplicaRequest, ReplyTo,
    Spawn,
};
use a3_protocol::peers::patience::Deadline;
use a3_protocol::topology::ring::Ring;
use a3_types::{
    Content, Hlc, Key, PendingChange, Record, SlotFloor, Topology, TopologyChange, Version,
    WriterId,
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

type Hook = Box<dyn FnOnce() + Send>;

/// Connects the drivers, and injects faults.
#[derive(Default)]
struct Wire {
    stores: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    drivers: OnceLock<BTreeMap<NodeNum, Arc<Purge>>>,
    ring: OnceLock<Arc<Ring>>,
    down: Mutex<BTreeSet<NodeNum>>,
    /// A key whose writes every replica rejects.
    rejected_key: Mutex<Option<Key>>,
    /// Runs once, when the given node is asked for its hashes.
    when_compared: Mutex<Option<(NodeNum, Hook)>>,
}

impl Wiring for Wire {
    fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if self.rejected_key.lock().as_ref() == Some(call.request.key()) {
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
            && let Some((_, hook)) = self.when_compared.lock().take_if(|(node, _)| *node == to)
        {
            hook();
        }

        let driver = &self.drivers.get().unwrap()[&to];
        match request {
            PeerRequest::Purge { epoch, step } => driver.handle_step(from, epoch, step).await,
            PeerRequest::GetChunkHash { epoch, left_out, spans } => {
                driver.anti_entropy.handle_chunk_hash(from, epoch, left_out, &spans)
            }
            PeerRequest::FetchRange(exchange) => {
                driver.anti_entropy.handle_fetch_range(exchange).await
            }
            PeerRequest::Propose { proposal, timeout, .. } => {
                let proposer = &driver.conditional_writes;
                let deadline = Deadline::for_proposal(timeout, Duration::ZERO, Instant::now());
                let timing = proposer.local_timing(deadline);
                proposer.serve_proposal(*proposal, Vec::new(), timing).await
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

/// Returns a cluster in which every node is a replica of every slot.
fn cluster(nodes: u16) -> Cluster {
    let all = || (1..=nodes).map(NodeNum);
    let wire = Arc::new(Wire {
        stores: all().map(|node| (node, FakeStore::of(node))).collect(),
        ..Wire::default()
    });
    let wall = FakeClock::at(NOW_MS);
    let tasks = Arc::new(Tasks::default());
    let drivers: BTreeMap<_, _> = all().map(|me| (me, driver(me, &wire, &wall, &tasks))).collect();

    let ring = drivers[&ONE].parts.routing.ring().unwrap();
    assert!(wire.ring.set(ring).is_ok());
    assert!(wire.drivers.set(drivers).is_ok());
    Cluster { wall, wire, _tasks: tasks }
}

fn driver(me: NodeNum, wire: &Arc<Wire>, wall: &Arc<FakeClock>, tasks: &Arc<Tasks>) -> Arc<Purge> {
    let peers = wire.peers_of(me);
    let nodes = wire.stores.len() as u8;
    let parts = node_parts(peers, &wire.stores[&me], wall, tasks, topology(1, nodes.into(), nodes));
    let grace = Duration::from_millis(HOUR_MS);
    let parts = NodeParts {
        options: Arc::new(Options { gc_grace: grace, ..options() }),
        clock: NodeClock::new(Arc::clone(wall) as _, SKEW_MAX, Hlc::ZERO),
        ..parts
    };

    tasks.spawn(Arc::clone(&parts.clock).maintain_reservation(Arc::clone(&parts.store)).boxed());
    let conditional = ConditionalWrites::new(&parts, &Coordinator::new(&parts));
    Purge::new(&parts, &Replica::new(&parts), &conditional, &AntiEntropy::new(&parts))
}

fn record(name: &str, content: Content) -> Record {
    let hlc = Hlc::from_ms(NOW_MS);
    Record::new(&key(name), Version::plain(hlc, WriterId(1)), hlc, content)
}

impl Cluster {
    fn driver(&self, node: NodeNum) -> &Arc<Purge> {
        &self.wire.drivers.get().unwrap()[&node]
    }

    fn slot(&self, name: &str) -> Slot {
        self.wire.ring.get().unwrap().token(&key(name)).slot()
    }

    /// Writes a tombstone with the timestamp [`NOW_MS`].
    fn delete(&self, nodes: &[NodeNum], name: &str) {
        for node in nodes {
            let record = record(name, Content::Tombstone);
            self.wire.stores[node].apply(ReplicaRequest::Write { key: key(name), record });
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

    /// Lets the grace period pass, with one attempt halfway through that must not raise a floor.
    async fn pass_grace_period(&self) {
        assert_eq!(self.attempt_after(HOUR_MS / 2).await, []);
        assert_eq!(
            self.floors(),
            [SlotFloor::default(); 3],
            "no floor is raised before the grace period ends"
        );
        self.wall.advance(HOUR_MS / 2);
    }

    /// Returns each node's floor for the slot that contains "k".
    fn floors(&self) -> [SlotFloor; 3] {
        [ONE, TWO, THREE].map(|node| self.wire.stores[&node].slot_floor(self.slot("k")))
    }

    fn tombstones_left(&self) -> [u64; 3] {
        [ONE, TWO, THREE].map(|node| self.wire.stores[&node].totals().tombstones)
    }
}

fn blocked_by(node: NodeNum, reason: &str) -> Vec<(NodeNum, String)> {
    vec![(node, reason.to_owned())]
}

#[tokio::test(start_paused = true)]
async fn tombstone_is_purged_everywhere_by_the_second_floor() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO, THREE], "k");
    cluster.pass_grace_period().await;
    assert_eq!(cluster.driver(ONE).status().oldest_ms, NOW_MS);

    assert_eq!(cluster.attempt_after(0).await, []);
    let first = cluster.floors();
    assert!(first[0].floor.written.ms() >= NOW_MS, "{first:?}");
    assert_eq!(first, [first[0]; 3]);
    assert_eq!(
        cluster.tombstones_left(),
        [1, 1, 1],
        "the previous floor did not cover the tombstone"
    );

    assert_eq!(cluster.attempt_after(HOUR_MS / 8).await, []);
    assert_eq!(cluster.floors(), first, "this attempt learns that the floor is complete");

    assert_eq!(cluster.attempt_after(HOUR_MS / 8).await, []);
    assert!(cluster.floors()[0].floor.written > first[0].floor.written);
    assert_eq!(cluster.tombstones_left(), [0, 0, 0]);
    assert_eq!([ONE, TWO, THREE].map(|node| cluster.driver(node).status().purged), [1, 1, 1]);

    let last = cluster.floors();
    cluster.attempt_after(HOUR_MS).await;
    cluster.attempt_after(HOUR_MS).await;
    assert_eq!(
        (cluster.floors(), cluster.driver(ONE).status().oldest_ms),
        (last, 0),
        "no tombstone is left"
    );
}

#[tokio::test(start_paused = true)]
async fn missing_tombstone_is_repaired_before_the_floor_is_raised() {
    let cluster = cluster(3);
    cluster.delete(&[TWO], "k");
    cluster.pass_grace_period().await;

    assert_eq!(cluster.attempt_after(0).await, []);
    assert_eq!(cluster.tombstones_left(), [1, 1, 1]);
    assert!(cluster.floors()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_while_a_member_is_down() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO, THREE], "k");
    cluster.pass_grace_period().await;

    cluster.cut(&[THREE]);
    assert_eq!(cluster.attempt_after(HOUR_MS).await, blocked_by(THREE, "unreachable"));
    assert_eq!(cluster.attempt_after(HOUR_MS).await, blocked_by(THREE, "unreachable"));
    assert_eq!(cluster.floors(), [SlotFloor::default(); 3]);
    assert_eq!(cluster.tombstones_left(), [1, 1, 1]);
    assert_eq!(
        cluster.driver(ONE).status().oldest_ms,
        NOW_MS,
        "the oldest tombstone is known, too"
    );

    cluster.cut(&[]);
    assert_eq!(cluster.driver(ONE).status().waiting_for, [], "a reachable member is not listed");
    assert_eq!(cluster.attempt_after(0).await, []);
    assert!(cluster.floors()[2].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn purge_reports_no_blocking_member_without_tombstones() {
    let cluster = cluster(3);
    cluster.cut(&[THREE]);
    assert_eq!(cluster.attempt_after(HOUR_MS).await, []);

    cluster.driver(ONE).parts.routing.set_rebuilding(true);
    assert_eq!(cluster.attempt_after(HOUR_MS).await, []);

    cluster.delete(&[ONE], "k");
    assert_eq!(cluster.attempt_after(HOUR_MS).await, blocked_by(ONE, "it is being rebuilt"));
}

#[tokio::test(start_paused = true)]
async fn future_tombstone_is_purged_a_grace_period_after_all_members_passed_it() {
    let cluster = cluster(3);
    let all = [ONE, TWO, THREE];
    cluster.delete(&all, "k");
    cluster.wall.set(NOW_MS - 100 * HOUR_MS);
    let attempt = async |followers: &[NodeNum], after_ms| {
        // These drivers exchange no headers, so the test passes the hybrid clock on.
        let ahead = Hlc::from_ms(NOW_MS).max(cluster.driver(ONE).parts.clock.last()).next();
        for clock in followers.iter().map(|node| &cluster.driver(*node).parts.clock) {
            clock.follow_peer_clock(ahead, clock.wall_ms());
        }
        sleep(Duration::from_millis(after_ms)).await;
        assert_eq!(cluster.attempt_after(after_ms).await, []);
        cluster.tombstones_left()
    };

    for _ in 0..6 {
        assert_eq!(attempt(&[ONE, TWO], HOUR_MS / 2).await, [1; 3], "n3 has not passed it");
    }

    for after_ms in [1, HOUR_MS / 2, HOUR_MS / 2 - 1] {
        assert_eq!(attempt(&all, after_ms).await, [1; 3]);
        assert_eq!(cluster.floors(), [SlotFloor::default(); 3], "the grace period has not ended");
    }

    for _ in 0..4 {
        attempt(&all, HOUR_MS / 4).await;
    }
    assert_eq!(cluster.tombstones_left(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_during_a_topology_change() {
    let cluster = cluster(3);
    let install = |topology: &Topology| {
        for node in [ONE, TWO, THREE] {
            cluster.driver(node).parts.routing.install(Arc::new(topology.clone()));
        }
    };

    let change = TopologyChange::Weight { node: TWO, before: 2 };
    let mut next = (*topology(2, 3, 3)).clone();
    next.moving = Some(PendingChange { since: Epoch(2), change, rf: 3, ring: next.ring.clone() });
    install(&next);
    assert_eq!(cluster.attempt_after(HOUR_MS).await, [], "there is nothing to purge");

    cluster.delete(&[ONE, TWO, THREE], "k");
    let reason = blocked_by(ONE, "the topology is changing: n2 gets another weight");
    assert_eq!(cluster.attempt_after(HOUR_MS).await, reason);
    assert_eq!(cluster.attempt_after(HOUR_MS).await, reason);
    assert_eq!(
        (cluster.floors(), cluster.tombstones_left()),
        ([SlotFloor::default(); 3], [1, 1, 1])
    );

    let step = PurgeStep::Seal {
        slots: [cluster.slot("k")].into_iter().collect(),
        up_to: Hlc::from_ms(NOW_MS),
    };
    let reply = cluster.driver(TWO).handle_step(ONE, Epoch(2), step).await;
    assert!(matches!(reply, Err(PeerError::Refused(_))), "{reply:?}");

    install(&topology(3, 3, 3));
    assert_eq!(cluster.attempt_after(0).await, []);
    assert_eq!(cluster.attempt_after(HOUR_MS).await, []);
    assert!(cluster.floors()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn undelivered_hint_blocks_the_floor_of_its_slot_only() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO, THREE], "k");
    cluster.delete(&[ONE, TWO, THREE], "other");
    let hint = Hint {
        target: THREE,
        slot: cluster.slot("k"),
        key: key("k"),
        record: record("k", Content::value(b"old".to_vec())),
        counted: true,
        kept_at_ms: NOW_MS,
    };
    cluster.wire.stores[&TWO].put_hint(hint.clone());
    cluster.pass_grace_period().await;

    assert_eq!(cluster.attempt_after(0).await, blocked_by(TWO, "it has undelivered hints"));
    assert_eq!(cluster.floors().map(|state| state.floor), [a3_types::Floor::default(); 3]);
    assert!(
        cluster.wire.stores[&ONE].slot_floor(cluster.slot("other")).floor.written.ms() >= NOW_MS,
        "the other slot is not blocked"
    );

    let version = hint.record.version;
    cluster.wire.stores[&TWO]
        .delete_delivered_hints(vec![(THREE, hint.slot, hint.key, version)])
        .await
        .unwrap();
    assert_eq!(cluster.attempt_after(0).await, []);
    assert!(cluster.floors()[0].floor.written.ms() >= NOW_MS);
}

#[tokio::test(start_paused = true)]
async fn damaged_register_blocks_the_floor_of_its_slot_only() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO, THREE], "k");
    cluster.delete(&[ONE, TWO, THREE], "other");
    cluster.wire.stores[&TWO].rows().damaged_registers.insert(key("k"));
    cluster.pass_grace_period().await;

    assert_eq!(cluster.attempt_after(0).await, blocked_by(TWO, "one of its registers is damaged"));
    assert_eq!(cluster.floors()[0].floor.written, Hlc::ZERO);
    assert!(
        cluster.wire.stores[&ONE].slot_floor(cluster.slot("other")).floor.written.ms() >= NOW_MS,
        "the other slot is not blocked"
    );
}

#[tokio::test(start_paused = true)]
async fn floor_is_not_raised_while_copies_differ() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO], "k");
    *cluster.wire.rejected_key.lock() = Some(key("k"));
    cluster.pass_grace_period().await;

    let blockers = cluster.attempt_after(0).await;
    assert_eq!(
        blockers,
        blocked_by(THREE, "its copies differ, or it is recomputing its Merkle tree")
    );
    assert_eq!(cluster.floors()[0].floor.written, Hlc::ZERO);
}

#[tokio::test(start_paused = true)]
async fn floor_is_raised_soon_after_a_member_returns() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO, THREE], "k");
    cluster.pass_grace_period().await;
    cluster.cut(&[THREE]);
    cluster.attempt_after(0).await;

    let driver = cluster.driver(ONE);
    let tasks = Tasks::default();
    tasks.spawn(Arc::clone(driver).run().boxed());
    sleep(Duration::from_secs(1)).await;

    driver.parts.health.set_liveness(THREE, Liveness::Down);
    cluster.cut(&[]);
    driver.parts.health.set_liveness(THREE, Liveness::Alive);
    sleep(PEER_RETURN_DELAY / 2).await;
    assert_eq!(cluster.floors()[0].floor.written, Hlc::ZERO, "handoff runs first");

    sleep(PEER_RETURN_DELAY).await;
    assert!(cluster.floors()[0].floor.written.ms() >= NOW_MS);
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn replica_that_missed_a_floor_does_not_get_it_from_the_purge() {
    let cluster = cluster(3);
    cluster.delete(&[ONE, TWO, THREE], "k");
    cluster.pass_grace_period().await;
    cluster.attempt_after(0).await;

    cluster.wire.stores[&THREE].rows().floors.clear();
    let blockers = cluster.attempt_after(HOUR_MS).await;
    assert!(
        matches!(&blockers[..], [(THREE, reason)] if reason.contains("missed a purge")),
        "{blockers:?}"
    );
    assert_eq!(cluster.floors()[2], SlotFloor::default());
}
