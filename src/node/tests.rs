//! Tests a whole node with fake ports.

use std::time::Duration;

use a3_ports::{
    CallKind, Delivery, ReadPart, Refusal, ReplicaCall, ReplicaReply, ReplicaRequest, Spawn,
};
use a3_types::{CompareDepth, Epoch, Hlc, Key, LeafSet, Slot};

use super::kv::request::{FailureKind, NewContent, Outcome, Put, Write};
use super::shared::reply_inbox::ReplyInbox;
use super::testing::fakes::{FakeClock, FakePeers, FakeStore, new_disk, topology};
use super::testing::parts::{new_parts, options};
use super::testing::world::{SeededEntropy, Tasks};
use super::*;
use crate::clock::PEER_CLOCK_TIMEOUT;

const NOW_MS: u64 = 1_700_000_000_000;

/// Node 1 of three. It has its topology and receives no messages.
async fn node(tasks: &Arc<Tasks>) -> Arc<Node> {
    node_with_peers(tasks, FakePeers::new(), Duration::ZERO).await
}

async fn node_with_peers(
    tasks: &Arc<Tasks>,
    peers: Arc<FakePeers>,
    drain_time: Duration,
) -> Arc<Node> {
    let disk = new_disk(1, 1);
    disk.lock().topology = Some(topology(1, 3, 2));
    let options = Options { cluster_size: 3, drain_time, ..options() };
    let ports = Ports {
        peers,
        store: FakeStore::on(&disk),
        clock: FakeClock::at(NOW_MS),
        entropy: SeededEntropy::new(1),
        spawn: Arc::clone(tasks) as Arc<dyn Spawn>,
    };
    Node::start(options, ports).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn node_rejects_writes_until_it_has_compared_its_clock() {
    let tasks = Arc::new(Tasks::default());
    let node = node(&tasks).await;
    let put = || Put {
        key: Key::new("k").unwrap(),
        content: NewContent::Tombstone,
        level: Level::Quorum,
        deadline: (Instant::now() + Duration::from_millis(100)).into(),
        first_attempt_ms: None,
    };

    let joining = node.join_cluster();
    tokio::pin!(joining);
    assert!(
        tokio::time::timeout(PEER_CLOCK_TIMEOUT / 2, &mut joining).await.is_err(),
        "the node waits for a peer's clock"
    );
    assert!(node.ring().is_some());
    assert!(!node.readiness().ready);

    let failure = node.write(Write::Plain(put())).await.unwrap_err();
    assert_eq!((failure.kind, failure.outcome), (FailureKind::NotReady, Some(Outcome::NotApplied)));

    joining.await.unwrap();
    assert_ne!(node.write(Write::Plain(put())).await.unwrap_err().kind, FailureKind::NotReady);
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn repair_waits_for_a_peer_that_becomes_unreachable_midway() {
    let tasks = Arc::new(Tasks::default());
    let peers = FakePeers::new();
    peers.set(NodeNum(3), |_| Err(PeerError::Lost));
    let node = node_with_peers(&tasks, Arc::clone(&peers), Duration::ZERO).await;
    node.join_cluster().await.unwrap();
    assert!(node.parts.health.is_reachable(NodeNum(3)));

    let id = node.repair(Default::default()).unwrap().id;
    let has_ended_after = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        node.operation(id).unwrap().ended_ms.is_some()
    };
    assert!(!has_ended_after(1).await, "the repair waits for n2");

    peers.remove(NodeNum(3));
    assert!(!has_ended_after(6).await, "the repair waits for n3");
    assert!(has_ended_after(4).await, "each wait has a limit");
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn clock_far_ahead_is_not_followed_from_the_previous_release() {
    let tasks = Arc::new(Tasks::default());
    let node = node(&tasks).await;
    let ahead = Hlc::from_ms(NOW_MS + 3_600_000);
    let header = Header {
        node: NodeNum(2),
        instance: InstanceId(uuid::Uuid::from_u128(2)),
        hlc: ahead,
        ..node.header(None)
    };

    node.admit(&header, None).unwrap();
    assert!(node.header(None).hlc < ahead);

    node.admit(&Header { known_mark: Some(0), ..header }, None).unwrap();
    assert_eq!(node.header(None).hlc, ahead);
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn node_ignores_its_own_clock_when_it_compares_clocks() {
    let tasks = Arc::new(Tasks::default());
    let node = node(&tasks).await;
    node.parts.routing.install(topology(1, 3, 2));

    node.record_peer_clock(&node.header(None), Instant::now());
    assert!(!node.parts.clock.has_peer_sample());

    node.record_peer_clock(&Header { node: NodeNum(2), ..node.header(None) }, Instant::now());
    assert!(node.parts.clock.has_peer_sample());
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn node_stays_ready_until_most_clocks_contradict_its_own() {
    let tasks = Arc::new(Tasks::default());
    let node = node(&tasks).await;
    node.join_cluster().await.unwrap();
    let readiness_after_sample = |from| {
        let header =
            Header { node: NodeNum(from), wall_ms: NOW_MS + 3_600_000, ..node.header(None) };
        node.record_peer_clock(&header, Instant::now());
        let readiness = node.readiness();
        (readiness.ready, readiness.checks.iter().all(|check| check.ok))
    };

    assert_eq!(
        readiness_after_sample(2),
        (true, false),
        "the check reports that the node rejects writes"
    );
    assert_eq!(readiness_after_sample(3), (false, false));
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn node_is_ready_once_the_living_members_have_connected() {
    let tasks = Arc::new(Tasks::default());
    let peers = FakePeers::new();
    let node = node_with_peers(&tasks, Arc::clone(&peers), Duration::ZERO).await;
    node.join_cluster().await.unwrap();

    let replies = |_| Ok(ReplicaReply::Refused(Refusal::NotMember));
    peers.set(NodeNum(2), replies);
    assert!(!node.readiness().ready);

    node.deliver(NodeNum(2), Some(InstanceId(uuid::Uuid::from_u128(2))), Deliveries::new());
    assert!(node.readiness().ready, "n3 is dead");

    peers.set(NodeNum(3), replies);
    assert!(node.readiness().ready, "it stays ready");
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn node_is_not_ready_for_its_drain_time_before_it_stops() {
    let tasks = Arc::new(Tasks::default());
    let drain_time = Duration::from_secs(5);
    let node = node_with_peers(&tasks, FakePeers::new(), drain_time).await;
    node.join_cluster().await.unwrap();
    assert!(node.readiness().ready);

    assert!(tokio::time::timeout(drain_time / 2, node.drain()).await.is_err());
    assert!(!node.readiness().ready);
    assert!(node.is_draining());
    assert!(!node.is_stopping());
    tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn only_instances_of_the_topology_get_records() {
    let tasks = Arc::new(Tasks::default());
    let node = node(&tasks).await;
    node.join_cluster().await.unwrap();

    let ring = node.parts.routing.ring().unwrap();
    let keys = (0..).map(|n| Key::new(format!("k{n}")).unwrap());
    let key = keys.take(100).find(|key| ring.placement(ring.token(key).slot()).is_home(NodeNum(1)));
    let read = ReplicaRequest::Read { key: key.unwrap(), part: ReadPart::Record, hints: false };
    let fetch = |epoch| PeerRequest::FetchSlot {
        epoch: Epoch(epoch),
        slot: Slot(0),
        leaves: LeafSet::ALL,
        after: None,
    };

    // The senders are a member, that member's replaced instance, and a node that has left.
    for (number, instance, is_member) in [(2, 2, true), (2, 7, false), (4, 4, false)] {
        let instance = InstanceId(uuid::Uuid::from_u128(instance));
        let from = Header { node: NodeNum(number), instance, ..node.header(None) };
        let replies = ReplyInbox::new();
        let request = read.clone();
        let call = ReplicaCall {
            epoch: Epoch(1),
            request,
            deadline: None,
            kind: CallKind::Client,
            trace: None,
        };
        let batch = Deliveries::from_iter([Delivery { call, reply_to: replies.reply_to(0) }]);
        node.deliver(from.node, Some(instance), batch);
        let (_, reply) = replies.try_next().unwrap();
        assert_eq!(reply != Ok(ReplicaReply::Refused(Refusal::NotMember)), is_member, "{from:?}");

        let is_refused = async |request| {
            let reply = Arc::clone(&node).handle(from, request).await;
            reply.is_err_and(|error| error.to_string().contains("not a member"))
        };
        assert_eq!(is_refused(fetch(1)).await, !is_member, "{from:?}");
        let converge = PeerRequest::Converge { with: NodeNum(3), look: CompareDepth::Keys };
        assert_eq!(is_refused(converge).await, !is_member, "{from:?}");
        let outdated = Arc::clone(&node).handle(from, fetch(0)).await;
        assert_eq!(outdated, Ok(PeerReply::WrongEpoch { epoch: Epoch(1) }));
    }
    tasks.crash();
}

/// A database that is still being rebuilt may come from the predecessor's backup.
#[tokio::test(start_paused = true)]
async fn database_of_a_predecessor_is_a_rollback_once_the_rebuild_is_over() {
    for rebuilding in [true, false] {
        let store = FakeStore::new();
        {
            let mut disk = store.disk.lock();
            disk.topology = Some(topology(1, 3, 2));
            disk.identity = disk.identity.successor(InstanceId(uuid::Uuid::from_u128(99)));
            disk.identity.rebuilding = rebuilding;
        }
        let parts = new_parts(FakePeers::new(), &store, &FakeClock::at(NOW_MS), &Arc::default());
        let detector = RollbackDetector::new(&parts);

        let check = tokio::time::timeout(Duration::from_secs(60), detector.check_disk_at_startup());
        let has_passed = matches!(check.await, Ok(Ok(())));

        assert_eq!(has_passed, rebuilding);
        assert_eq!(detector.wait_reason().is_none(), rebuilding);
    }
}
