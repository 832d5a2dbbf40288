//! Handoff in virtual time, to a target that accepts, rejects, hangs or is down.

use a3_ports::testing::ModelStore;
use a3_ports::{Hint, PeerError, Refusal, ReplicaReply, ReplicaRequest};
use a3_types::{
    Content, Hlc, Key, PendingChange, Record, Slot, Topology, TopologyChange, Version, WriterId,
};

use super::delivery::{HintWriteResult, classify_reply};
use super::*;
use crate::shared::directory::Liveness;
use crate::shared::health::PeerHealthTable;
use crate::shared::routing::Routing;
use crate::testing::fakes::{FakeClock, FakePeers, FakeStore, topology};
use crate::testing::parts::node_parts;

const ME: NodeNum = NodeNum(1);
const TARGET: NodeNum = NodeNum(2);
const WALL: u64 = 1_700_000_000_000;

struct World {
    routing: Arc<Routing>,
    store: Arc<ModelStore<FakeStore>>,
    peers: Arc<FakePeers>,
    target_store: Arc<ModelStore<FakeStore>>,
    health: Arc<PeerHealthTable>,
    backlog: Arc<HintBacklog>,
}

impl World {
    /// Starts handoff on one node, with a target that accepts everything.
    fn start() -> Self {
        let store = FakeStore::new();
        let target_store = FakeStore::new();
        let peers = FakePeers::new();
        let wall = FakeClock::at(WALL);
        let parts = node_parts(peers.clone(), &store, &wall, &Arc::default(), topology(1, 3, 2));
        let handoff = Handoff::new(&parts);
        let backlog = Arc::clone(&handoff.backlog);
        #[expect(clippy::disallowed_methods, reason = "a test is its own node")]
        tokio::spawn(handoff.run());

        let NodeParts { routing, health, .. } = parts;
        let world = Self { routing, store, peers, target_store, health, backlog };
        world.make_target_accept();
        world
    }

    fn make_target_accept(&self) {
        let target_store = Arc::clone(&self.target_store);
        self.peers.set(TARGET, move |call| Ok(target_store.apply(call.request)));
    }

    fn store_hints(&self, count: u32) {
        for n in 0..count {
            self.store.put_hint(hint(&format!("k{n}"), 1));
        }
    }

    /// Waits until `count` hints remain, and returns how long that took in virtual time.
    async fn wait_for_hint_count(&self, count: usize) -> Duration {
        let start = Instant::now();
        while self.store.hint_count() != count {
            assert!(
                start.elapsed() < Duration::from_secs(120),
                "{} hints left",
                self.store.hint_count()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        start.elapsed()
    }
}

fn hint(name: &str, hlc: u64) -> Hint {
    let key = Key::new(name.to_owned()).unwrap();
    let record =
        Record::new(&key, Version::plain(Hlc(hlc), WriterId(1)), Hlc(hlc), Content::value("v"));
    // Nodes 2 and 3 are the home replicas of this slot.
    let slot = Slot(3 * name.len() as u8 + 1);
    Hint { target: TARGET, slot, key, record, counted: false, kept_at_ms: WALL }
}

#[tokio::test(start_paused = true)]
async fn hints_are_delivered_once_and_deleted() {
    let world = World::start();
    world.store_hints(1_000);
    assert!(world.wait_for_hint_count(0).await <= POLL_INTERVAL + Duration::from_millis(10));
    assert_eq!(world.peers.sent(), 1_000);
    assert!(world.target_store.record(&Key::new("k999").unwrap()).is_some());
}

#[tokio::test(start_paused = true)]
async fn hints_for_a_down_target_wait_until_it_returns() {
    let world = World::start();
    world.health.set_liveness(TARGET, Liveness::Down);
    world.store_hints(10);
    tokio::time::sleep(Duration::from_millis(100_200)).await;
    assert_eq!(world.peers.sent(), 0);

    world.health.set_liveness(TARGET, Liveness::Alive);
    assert!(world.wait_for_hint_count(0).await <= Duration::from_millis(5));
}

#[tokio::test(start_paused = true)]
async fn backlog_ends_with_a_complete_delivery_although_newer_hints_wait() {
    let world = World::start();
    world.health.set_liveness(TARGET, Liveness::Down);
    world.store_hints(10);
    world.backlog.reset(&*world.store);

    tokio::time::sleep(10 * POLL_INTERVAL).await;
    let [backlog] = world.backlog.remaining(&*world.store)[..] else { panic!("no backlog") };
    assert_eq!((backlog.target, backlog.count), (TARGET, 10));
    assert!(backlog.slots.contains(hint("k0", 1).slot));

    world.health.set_liveness(TARGET, Liveness::Alive);
    world.wait_for_hint_count(0).await;
    world.health.set_liveness(TARGET, Liveness::Down);
    world.store_hints(3);

    assert_eq!(world.backlog.remaining(&*world.store), []);
}

#[tokio::test(start_paused = true)]
async fn backlog_leaves_out_a_target_whose_first_hint_is_newer() {
    let world = World::start();
    world.health.set_liveness(TARGET, Liveness::Down);
    world.backlog.reset(&*world.store);

    world.store_hints(3);

    assert_eq!(world.backlog.remaining(&*world.store), []);
}

#[tokio::test(start_paused = true)]
async fn rejected_hint_keeps_only_its_own_slot_in_the_backlog() {
    let world = World::start();
    world.peers.set(TARGET, |_| Ok(ReplicaReply::Refused(Refusal::PrefixFull)));
    let rejected = hint("k", 1);
    world.store.put_hint(rejected.clone());
    world.backlog.reset(&*world.store);

    tokio::time::sleep(10 * POLL_INTERVAL).await;

    let [backlog] = world.backlog.remaining(&*world.store)[..] else { panic!("no backlog") };
    assert_eq!(Vec::from_iter(backlog.slots.iter()), [rejected.slot]);
}

#[tokio::test(start_paused = true)]
async fn target_that_times_out_gets_its_hints_when_it_replies_again() {
    let world = World::start();
    for _ in 0..3 {
        world.health.on_timeout(TARGET);
        tokio::time::sleep(world.health.timeout(TARGET)).await;
    }

    world.peers.set(TARGET, |_| Err(PeerError::TimedOut));
    world.store_hints(300);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(world.peers.sent(), 0);

    world.make_target_accept();
    world.health.on_reply(TARGET, Duration::from_millis(1));
    assert!(world.wait_for_hint_count(0).await <= Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn failing_target_is_retried_with_backoff_and_loses_no_hint() {
    let world = World::start();
    world.peers.set(TARGET, |_| Ok(ReplicaReply::Refused(Refusal::DiskFull)));
    world.store_hints(1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!((7..=14).contains(&world.peers.sent()), "{} sent", world.peers.sent());
    assert_eq!(world.store.hint_count(), 1);

    world.make_target_accept();
    assert!(world.wait_for_hint_count(0).await <= Duration::from_secs(30));
}

#[tokio::test(start_paused = true)]
async fn rejected_hints_do_not_block_others() {
    let world = World::start();
    let target_store = Arc::clone(&world.target_store);
    world.peers.set(TARGET, move |call| match call.request.key().as_bytes() {
        key if key < b"k5".as_slice() || key.len() < 4 => {
            Ok(ReplicaReply::Refused(Refusal::Corrupt))
        }
        _ => Ok(target_store.apply(call.request)),
    });

    // The first 500 hints in order are rejected, which is more than are in flight at a time.
    world.store_hints(600);
    assert!(world.wait_for_hint_count(500).await <= Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn newer_hint_stored_during_delivery_is_delivered_too() {
    let world = World::start();
    let ours = Arc::clone(&world.store);
    let target_store = Arc::clone(&world.target_store);
    world.peers.set(TARGET, move |call| {
        if let ReplicaRequest::Write { record, .. } = &call.request
            && record.version.hlc == Hlc(1)
        {
            ours.put_hint(hint("k0", 2));
        }
        Ok(target_store.apply(call.request))
    });

    world.store_hints(1);
    world.wait_for_hint_count(0).await;
    assert_eq!(world.target_store.record(&Key::new("k0").unwrap()).unwrap().version.hlc, Hlc(2));
}

#[tokio::test(start_paused = true)]
async fn only_uncounted_hints_are_dropped_after_the_hint_window() {
    let world = World::start();
    world.health.set_liveness(TARGET, Liveness::Down);
    let old = WALL - 3 * 3_600_000 - 1;
    world.store.put_hint(Hint { kept_at_ms: old, ..hint("a", 1) });
    world.store.put_hint(Hint { kept_at_ms: old, counted: true, ..hint("b", 1) });
    world.store.put_hint(hint("c", 1));

    assert!(
        world.wait_for_hint_count(2).await <= DROP_OLD_HINTS_INTERVAL + Duration::from_millis(5)
    );
    tokio::time::sleep(2 * DROP_OLD_HINTS_INTERVAL).await;
    assert_eq!(world.store.hint_count(), 2);
}

/// Applies `change` to the topology, and activates the result as the next epoch.
fn next_epoch(world: &World, change: impl FnOnce(&mut Topology)) {
    let mut topology = (**world.routing.ring().unwrap().topology()).clone();
    topology.epoch = Epoch(topology.epoch.0 + 1);
    change(&mut topology);
    world.routing.install(Arc::new(topology));
}

/// Makes a peer accept everything, with a store of its own.
fn accepting_peer(world: &World, node: u16) -> Arc<ModelStore<FakeStore>> {
    let disk = FakeStore::new();
    let target_store = Arc::clone(&disk);
    world.peers.set(NodeNum(node), move |call| Ok(target_store.apply(call.request)));
    disk
}

fn leave(node: NodeNum) -> impl FnOnce(&mut Topology) {
    move |topology| {
        let since = topology.epoch;
        let ring = topology.ring.clone();
        topology.moving =
            Some(PendingChange { since, change: TopologyChange::Leave { node }, rf: 2, ring });
    }
}

#[tokio::test(start_paused = true)]
async fn hints_for_removed_member_go_to_majority_of_home_replicas() {
    let world = World::start();
    world.peers.remove(TARGET);
    world.store_hints(1_000);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((world.store.hint_count(), world.peers.sent()), (1_000, 0), "the target may return");

    let disks = [1, 3].map(|node| accepting_peer(&world, node));
    next_epoch(&world, |topology| {
        topology.members.remove(1);
        topology.ring.fill(vec![NodeNum(3), ME]);
    });
    assert!(world.wait_for_hint_count(0).await <= Duration::from_secs(2));
    assert!(disks.iter().all(|disk| disk.record(&Key::new("k999").unwrap()).is_some()));
    assert_eq!(world.peers.sent(), 2_000);
}

#[tokio::test(start_paused = true)]
async fn rerouted_hint_is_kept_until_a_majority_stores_it() {
    let world = World::start();
    world.peers.remove(TARGET);
    let disks = [1, 3].map(|node| accepting_peer(&world, node));
    world.peers.set(NodeNum(3), |_| Ok(ReplicaReply::Refused(Refusal::DiskFull)));
    next_epoch(&world, |topology| {
        topology.members.remove(1);
        topology.ring.fill(vec![NodeNum(3), ME]);
    });

    world.store_hints(10);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.store.hint_count(), 10);
    assert!(disks[0].record(&Key::new("k9").unwrap()).is_some(), "one of two home replicas has it");
    assert!(world.peers.sent() < 20 * 14, "{} sent: the retries must back off", world.peers.sent());

    accepting_peer(&world, 3);
    assert!(world.wait_for_hint_count(0).await <= Duration::from_secs(30));
}

#[tokio::test(start_paused = true)]
async fn only_hints_of_moved_slots_are_rerouted_while_target_is_down() {
    let world = World::start();
    world.peers.remove(TARGET);
    let _disks = [1, 3].map(|node| accepting_peer(&world, node));
    // The hints are in slots 7 and 10.
    for n in 0..600 {
        world.store.put_hint(hint(&format!("{n:02}"), 1));
    }
    world.store.put_hint(hint("far", 1));

    next_epoch(&world, |topology| topology.ring[10] = vec![NodeNum(3), ME]);
    world.wait_for_hint_count(100).await;
    assert_eq!(
        world.peers.sent(),
        2 * 501,
        "500 names have three digits, and no other hint was sent"
    );
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.store.hint_count(), 100);

    world.make_target_accept();
    world.health.set_liveness(TARGET, Liveness::Down);
    world.health.set_liveness(TARGET, Liveness::Alive);
    assert!(
        world.wait_for_hint_count(0).await <= Duration::from_millis(5),
        "hints are sent as soon as the target returns"
    );
}

#[tokio::test(start_paused = true)]
async fn leaving_member_reroutes_hints_for_a_down_target() {
    let world = World::start();
    world.store_hints(20);
    world.peers.remove(TARGET);
    let third = accepting_peer(&world, 3);

    next_epoch(&world, leave(NodeNum(3)));
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(world.peers.sent(), 0, "n3 leaves, not this node");

    next_epoch(&world, |topology| {
        leave(ME)(topology);
        for homes in &mut topology.ring {
            homes.insert(0, ME);
        }
        topology.moving.as_mut().unwrap().ring = topology.ring.clone();
    });
    let own = accepting_peer(&world, 1);
    assert!(world.wait_for_hint_count(0).await <= Duration::from_secs(1));
    assert!([third, own].iter().all(|disk| disk.record(&Key::new("k19").unwrap()).is_some()));

    // Once the target is reachable, its hints go only to it.
    let sent = world.peers.sent();
    world.make_target_accept();
    world.store_hints(20);
    world.wait_for_hint_count(0).await;
    assert_eq!(world.peers.sent(), sent + 20);
}

#[test]
fn hint_is_deleted_only_after_its_home_replica_stored_it() {
    let errors =
        [PeerError::Lost, PeerError::TimedOut, PeerError::Unreachable, PeerError::Overloaded];
    assert!(errors.into_iter().all(|e| classify_reply(&Err(e)) == HintWriteResult::Unavailable));

    assert_eq!(
        classify_reply(&Ok(ReplicaReply::Stored { replaced: None })),
        HintWriteResult::Delivered
    );
    assert_eq!(classify_reply(&Ok(ReplicaReply::Hinted)), HintWriteResult::Unavailable);
    assert_eq!(
        classify_reply(&Ok(ReplicaReply::Refused(Refusal::PrefixFull))),
        HintWriteResult::Rejected
    );
    assert_eq!(
        classify_reply(&Ok(ReplicaReply::Refused(Refusal::DiskFull))),
        HintWriteResult::Unavailable
    );
    assert_eq!(
        classify_reply(&Ok(ReplicaReply::Refused(Refusal::Corrupt))),
        HintWriteResult::Rejected
    );
}
