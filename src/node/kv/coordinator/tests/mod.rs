//! Tests a coordinator in virtual time, against fake replicas that reply, fail or stay silent.

mod clocks;
mod epochs;
mod full_disks;
mod import;
mod retries;
mod traces;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use a3_ports::testing::ModelStore;
use a3_ports::{PeerError, ReplicaReply, Spawn};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{
    Content, Hlc, Key, Level, Record, Refusal, ReplyError, Topology, Version, WriterId,
};
use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;

use super::*;
use crate::clock::NodeClock;
use crate::kv::backpressure::RETRY_DELAY;
use crate::kv::request::{Failure, FailureKind, Get, NewContent, Outcome, Put, ReadPurpose, Ttl};
use crate::shared::health::PeerHealthTable;
use crate::testing::fakes::{FakeClock, FakeStore, Wiring, events, topology};
use crate::testing::parts::node_parts;
use crate::testing::world::Tasks;

const NOW_MS: u64 = 1_700_000_000_000;

#[derive(Clone, Debug, PartialEq)]
enum Mode {
    Up,
    Down,
    /// Queues requests, and executes them once it is up again.
    Silent,
    /// Fails every request with this error.
    Broken(PeerError),
    /// Refuses writes and hints, and serves reads.
    Refusing(Refusal),
}

/// Fake replicas with a disk each, and how each of them treats requests.
struct Net {
    ring: Ring,
    disks: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    modes: Mutex<BTreeMap<NodeNum, Mode>>,
    /// Replicas that delay writes.
    slow: Mutex<BTreeSet<NodeNum>>,
    /// Replicas that lose writes and serve everything else.
    lossy: Mutex<BTreeSet<NodeNum>>,
    held: Mutex<Vec<(NodeNum, ReplicaCall, ReplyTo)>>,
}

impl Net {
    fn set(&self, node: u16, mode: Mode) {
        let is_up = mode == Mode::Up;
        self.modes.lock().insert(NodeNum(node), mode);

        if is_up {
            let backlog: Vec<_> =
                self.held.lock().extract_if(.., |(to, ..)| to.0 == node).collect();
            for (to, call, reply_to) in backlog {
                self.execute(to, call, reply_to);
            }
        }
    }

    fn lose_writes(&self, node: u16, lost: bool) {
        let mut lossy = self.lossy.lock();
        if lost {
            lossy.insert(NodeNum(node))
        } else {
            lossy.remove(&NodeNum(node))
        };
    }

    fn hold_writes(&self, node: u16, held: bool) {
        if held {
            self.slow.lock().insert(NodeNum(node));
        } else {
            self.slow.lock().remove(&NodeNum(node));
            self.set(node, Mode::Up);
        }
    }

    fn execute(&self, node: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        reply_to.send(Ok(self.disks[&node].apply(call.request)));
    }
}

impl Wiring for Net {
    fn send(&self, _: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        let mode = self.modes.lock().get(&to).cloned().unwrap_or(Mode::Up);
        if matches!(call.request, ReplicaRequest::Write { .. }) && self.lossy.lock().contains(&to) {
            return reply_to.send(Err(PeerError::Lost));
        }
        if matches!(call.request, ReplicaRequest::Write { .. }) && self.slow.lock().contains(&to) {
            return self.held.lock().push((to, call, reply_to));
        }

        match mode {
            Mode::Refusing(refusal) if !matches!(call.request, ReplicaRequest::Read { .. }) => {
                reply_to.send(Ok(ReplicaReply::Refused(refusal)));
            }
            Mode::Up | Mode::Refusing(_) => self.execute(to, call, reply_to),
            Mode::Down => reply_to.send(Err(PeerError::Unreachable)),
            Mode::Silent => self.held.lock().push((to, call, reply_to)),
            Mode::Broken(error) => reply_to.send(Err(error)),
        }
    }

    fn is_connected(&self, _: NodeNum, to: NodeNum) -> bool {
        self.modes.lock().get(&to) != Some(&Mode::Down)
    }
}

struct World {
    net: Arc<Net>,
    coordinator: Arc<Coordinator>,
    clock: Arc<FakeClock>,
}

/// A cluster in which node 1 coordinates.
fn world(nodes: u16, rf: u8) -> World {
    let topology = topology(1, nodes, rf);
    let disks = (1..=nodes).map(|n| (NodeNum(n), FakeStore::new())).collect::<BTreeMap<_, _>>();
    let store = Arc::clone(&disks[&NodeNum(1)]);
    let ring = Ring::new(Arc::clone(&topology));
    let net = Arc::new(Net {
        ring,
        disks,
        modes: Mutex::default(),
        slow: Mutex::default(),
        lossy: Mutex::default(),
        held: Mutex::default(),
    });

    let clock = FakeClock::at(NOW_MS);
    let tasks = Arc::new(Tasks::default());
    let parts = node_parts(net.peers_of(NodeNum(1)), &store, &clock, &tasks, topology);
    let reserved = Hlc::from_ms(NOW_MS - 1);
    let node_clock = NodeClock::new(clock.clone(), Duration::from_secs(300), reserved);
    tasks.spawn(Arc::clone(&node_clock).maintain_reservation(store).boxed());

    let coordinator = Coordinator::new(&NodeParts { clock: node_clock, ..parts });
    tasks.spawn(Arc::clone(&coordinator.late_replies).run().boxed());
    World { net, coordinator, clock }
}

/// Returns a coordinator that sends its requests through `wiring`.
fn with_peers(parts: &NodeParts, wiring: Arc<impl Wiring>) -> Arc<Coordinator> {
    let peers = wiring.peers_of(NodeNum(1));
    let health = PeerHealthTable::new(Arc::clone(&peers), NodeNum(1), events());
    Coordinator::new(&NodeParts { peers, health, ..parts.clone() })
}

impl World {
    /// Returns a key whose first home replica is node `first`.
    fn key(&self, first: u16) -> Key {
        let homes =
            |k: &Key| self.net.ring.placement(self.net.ring.token(k).slot()).home_replicas();
        (0..)
            .map(|i| Key::new(format!("key-{i}")).unwrap())
            .find(|k| homes(k)[0] == NodeNum(first))
            .unwrap()
    }

    async fn put(
        &self,
        key: &Key,
        value: &'static str,
        level: Level,
    ) -> Result<crate::kv::request::Receipt, Failure> {
        let content = NewContent::value(value);
        let deadline = Instant::now() + Duration::from_secs(1);
        self.coordinator
            .put(Put {
                key: key.clone(),
                content,
                level,
                deadline: deadline.into(),
                first_attempt_ms: None,
            })
            .await
            .map_err(|failed| failed.failure)
    }

    async fn get(&self, key: &Key, level: Level) -> Result<Option<Bytes>, Failure> {
        let deadline = Instant::now() + Duration::from_secs(1);
        let found = self
            .coordinator
            .get(Get {
                key: key.clone(),
                level,
                deadline: deadline.into(),
                purpose: ReadPurpose::Value,
            })
            .await?;
        Ok(found.record.and_then(|r| {
            if let Content::Value { bytes, .. } = r.content { Some(bytes) } else { None }
        }))
    }

    fn record_on(&self, node: u16, key: &Key) -> Option<Record> {
        self.net.disks[&NodeNum(node)].record(key)
    }

    fn store_value(&self, node: u16, key: &Key, version: Version, value: &'static str) {
        self.store_record(node, key, Record::new(key, version, version.hlc, Content::value(value)));
    }

    fn store_record(&self, node: u16, key: &Key, record: Record) {
        self.net.disks[&NodeNum(node)].apply(ReplicaRequest::Write { key: key.clone(), record });
    }
}

fn version_ahead(ms: u64) -> Version {
    Version::plain(Hlc::from_ms(NOW_MS + ms), WriterId(9))
}

#[tokio::test(start_paused = true)]
async fn write_is_stored_on_all_home_replicas_and_read_back() {
    let w = world(3, 2);
    let key = w.key(2);

    let receipt = w.put(&key, "anas", Level::Quorum).await.unwrap();
    assert!(receipt.created);
    assert!(receipt.strict);
    assert_eq!(receipt.replicas, [NodeNum(2), NodeNum(3)]);
    assert_eq!(receipt.acked, receipt.replicas);
    assert_eq!(w.record_on(2, &key), w.record_on(3, &key));
    assert!(w.record_on(1, &key).is_none());

    assert_eq!(w.get(&key, Level::Quorum).await.unwrap().unwrap(), "anas");
    assert!(!w.put(&key, "b", Level::Quorum).await.unwrap().created);
}

#[tokio::test(start_paused = true)]
async fn receipt_lists_the_hint_for_an_unreachable_replica() {
    let w = world(3, 2);
    let key = w.key(2);
    w.net.set(3, Mode::Down);

    let receipt = w.put(&key, "anas", Level::Quorum).await.unwrap();
    assert_eq!(receipt.hinted, [(NodeNum(3), NodeNum(1))]);
    assert!(!receipt.strict);
    assert_eq!(w.net.disks[&NodeNum(1)].hint_count(), 1);
    assert_eq!(w.get(&key, Level::Quorum).await.unwrap().unwrap(), "anas");
}

#[tokio::test(start_paused = true)]
async fn write_at_level_all_is_not_applied_with_a_replica_down() {
    let w = world(3, 2);
    let key = w.key(2);
    w.net.set(3, Mode::Down);

    let failure = w.put(&key, "anas", Level::All).await.unwrap_err();

    assert_eq!(failure.kind, FailureKind::Unavailable);
    assert_eq!(failure.outcome, Some(Outcome::NotApplied));
    assert_eq!((failure.required, failure.failed.len()), (2, 2));
    assert!(w.record_on(2, &key).is_none());
}

#[tokio::test(start_paused = true)]
async fn operation_times_out_when_its_requests_fail_at_the_deadline() {
    let w = world(3, 3);
    let key = w.key(1);
    w.put(&key, "a", Level::All).await.unwrap();
    w.net.set(2, Mode::Silent);
    w.net.set(3, Mode::Silent);

    let mut operations = Box::pin(async {
        let plain = w.put(&key, "b", Level::All);
        let ordered = w.put(&key, "c", Level::Linearizable);
        let (read, plain, ordered) = tokio::join!(w.get(&key, Level::All), plain, ordered);
        [read.unwrap_err().kind, plain.unwrap_err().kind, ordered.unwrap_err().kind]
    });
    assert!(futures_util::poll!(&mut operations).is_pending());

    tokio::time::advance(Duration::from_secs(1)).await;
    for (.., reply_to) in w.net.held.lock().drain(..) {
        reply_to.send(Err(PeerError::TimedOut));
    }
    assert_eq!(operations.await, [FailureKind::TimedOut; 3]);
}

#[tokio::test(start_paused = true)]
async fn only_a_large_write_waits_for_capacity_at_its_replicas() {
    let w = world(3, 3);
    let key = w.key(1);
    let large = &*"v".repeat(SMALL_VALUE_BYTES_MAX + 1).leak();
    let pauses_before_failure = async |value, level| {
        let started_at = Instant::now();
        assert_eq!(w.put(&key, value, level).await.unwrap_err().kind, FailureKind::Unavailable);
        started_at.elapsed().as_millis() / RETRY_DELAY.as_millis()
    };

    w.net.set(2, Mode::Broken(PeerError::Overloaded));
    w.net.set(3, Mode::Broken(PeerError::Lost));
    assert_eq!(pauses_before_failure("small", Level::Quorum).await, 0);
    assert!(pauses_before_failure(large, Level::All).await <= 1, "waiting cannot help without n3");
    assert_eq!(pauses_before_failure(large, Level::Quorum).await, 9, "until the deadline");

    let recovery = async {
        tokio::time::sleep(Duration::from_millis(250)).await;
        w.net.set(2, Mode::Up);
    };
    let receipt = tokio::join!(w.put(&key, large, Level::Quorum), recovery).0.unwrap();
    assert_eq!(receipt.acked, [NodeNum(1), NodeNum(2)]);
    for node in [1, 2] {
        assert_eq!(w.record_on(node, &key).unwrap().version, receipt.version);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_replica_delays_only_the_first_three_writes() {
    let w = world(3, 2);
    let key = w.key(2);
    w.net.set(3, Mode::Silent);
    let elapsed_ms = |started_at: Instant| started_at.elapsed().as_millis();

    for _ in 0..3 {
        let started_at = Instant::now();
        assert_eq!(w.put(&key, "v", Level::Quorum).await.unwrap().hinted.len(), 1);
        assert!((50..60).contains(&elapsed_ms(started_at)), "{}", elapsed_ms(started_at));
        // Timeouts within one timeout period count as one.
        tokio::time::advance(Duration::from_millis(100)).await;
    }

    let started_at = Instant::now();
    w.put(&key, "v", Level::Quorum).await.unwrap();
    assert_eq!(elapsed_ms(started_at), 0, "three timeouts in a row make the replica unreachable");

    w.net.set(3, Mode::Up);
    tokio::time::advance(Duration::from_secs(2)).await;
    w.put(&key, "probe", Level::Quorum).await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(
        w.put(&key, "v", Level::Quorum).await.unwrap().hinted.is_empty(),
        "the probe found the replica alive"
    );
}

#[tokio::test(start_paused = true)]
async fn linearizable_write_supersedes_a_version_ahead_of_the_clock() {
    let w = world(3, 2);
    let key = w.key(2);
    w.store_value(3, &key, version_ahead(60_000), "earlier");
    assert!(
        w.put(&key, "later", Level::Linearizable).await.unwrap().version > version_ahead(60_000)
    );
}

#[tokio::test(start_paused = true)]
async fn quorum_read_stores_an_expiry_and_read_at_one_does_not() {
    let w = world(3, 2);
    let key = w.key(2);
    let content =
        NewContent::Value { bytes: "v".into(), content_type: None, ttl: Ttl::from_ms(1_000) };
    let deadline = Instant::now() + Duration::from_secs(1);
    let put = Put {
        key: key.clone(),
        content,
        level: Level::Quorum,
        deadline: deadline.into(),
        first_attempt_ms: None,
    };
    let version = w.coordinator.put(put).await.unwrap().version;

    let read = async |level| {
        let deadline = Instant::now() + Duration::from_secs(1);
        let found = w
            .coordinator
            .get(Get {
                key: key.clone(),
                level,
                deadline: deadline.into(),
                purpose: ReadPurpose::Value,
            })
            .await
            .unwrap();
        (found.live, found.record.map(|r| r.version))
    };

    w.clock.advance(999);
    assert_eq!(read(Level::Quorum).await, (true, Some(version)));

    w.clock.advance(1);
    let record_on = |node| w.record_on(node, &key).map(|record| record.version);
    assert_eq!(read(Level::One).await, (false, Some(version.expiry())));
    assert_eq!((record_on(2), record_on(3)), (Some(version), Some(version)));

    assert_eq!(read(Level::Quorum).await, (false, Some(version.expiry())));
    assert_eq!((record_on(2), record_on(3)), (Some(version.expiry()), Some(version.expiry())));

    w.clock.set(NOW_MS);
    assert_eq!(
        read(Level::One).await,
        (false, Some(version.expiry())),
        "its tombstone stays when the clock is set back"
    );
}

#[tokio::test(start_paused = true)]
async fn failed_third_replica_gets_a_hint_after_the_response() {
    let w = world(3, 3);
    let key = w.key(1);
    w.net.set(3, Mode::Broken(PeerError::Lost));

    let receipt = w.put(&key, "v", Level::Quorum).await.unwrap();
    assert!(receipt.strict);
    assert!(receipt.hinted.is_empty());
    assert_eq!(
        w.net.disks[&NodeNum(1)].hint_count(),
        1,
        "there is no fallback, so a home replica stores the hint"
    );
}

#[tokio::test(start_paused = true)]
async fn silent_third_replica_gets_a_hint_at_the_deadline() {
    let w = world(4, 3);
    let key = w.key(1);
    w.net.set(3, Mode::Silent);

    w.put(&key, "v", Level::Quorum).await.unwrap();
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert_eq!(w.net.disks[&NodeNum(4)].hint_count(), 0);

    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(w.net.disks[&NodeNum(4)].hint_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn late_hint_outlives_the_clients_deadline() {
    let w = world(4, 3);
    let key = w.key(1);
    w.net.set(3, Mode::Silent);
    w.net.set(4, Mode::Silent);

    w.put(&key, "v", Level::Quorum).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1_100)).await;

    let held = w.net.held.lock();
    let hints: Vec<_> = held.iter().filter(|(node, ..)| *node == NodeNum(4)).collect();
    assert_eq!(hints.len(), 1);
    assert!(hints[0].1.deadline.is_none_or(|by| by > Instant::now()));
}

#[tokio::test(start_paused = true)]
async fn probe_finds_a_recovered_peer_without_client_requests() {
    let w = world(3, 3);
    #[expect(clippy::disallowed_methods, reason = "the test's own runtime")]
    tokio::spawn(Arc::clone(&w.coordinator).probe_peers());

    w.net.set(3, Mode::Silent);
    for _ in 0..3 {
        w.put(&w.key(1), "v", Level::All).await.unwrap_err();
    }
    assert!(!w.coordinator.parts.health.is_reachable(NodeNum(3)));

    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(
        !w.coordinator.parts.health.is_reachable(NodeNum(3)),
        "a probe without a reply proves nothing"
    );

    w.net.set(3, Mode::Up);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(w.coordinator.parts.health.is_reachable(NodeNum(3)));
}

#[tokio::test(start_paused = true)]
async fn write_times_out_if_the_clock_reservation_stalls() {
    let w = world(3, 2);
    let key = w.key(2);
    let original = &w.coordinator;
    // Nothing extends the reservation of this clock, as if its store hung.
    let stalled = NodeClock::new(FakeClock::at(NOW_MS), Duration::from_secs(300), Hlc::ZERO);
    let coordinator = Coordinator::new(&NodeParts { clock: stalled, ..original.parts.clone() });

    let deadline = Instant::now() + Duration::from_secs(1);
    let put = Put {
        key,
        content: NewContent::Tombstone,
        level: Level::Quorum,
        deadline: deadline.into(),
        first_attempt_ms: None,
    };
    let failure = tokio::time::timeout(Duration::from_secs(2), coordinator.put(put))
        .await
        .unwrap()
        .unwrap_err()
        .failure;
    assert_eq!((failure.kind, failure.outcome), (FailureKind::TimedOut, Some(Outcome::NotApplied)));
}

#[tokio::test(start_paused = true)]
async fn write_times_out_whichever_timer_fires_first() {
    for is_link_first in [false, true] {
        let w = world(3, 3);
        let key = w.key(1);
        w.net.set(3, Mode::Silent);

        let mut put = Box::pin(w.put(&key, "v", Level::All));
        let half = Duration::from_millis(500);
        assert!(tokio::time::timeout(half, &mut put).await.is_err());
        tokio::time::sleep(half).await;
        if is_link_first {
            for (.., reply_to) in w.net.held.lock().drain(..) {
                reply_to.send(Err(PeerError::TimedOut));
            }
        }

        let failure = put.await.unwrap_err();
        assert_eq!(failure.kind, FailureKind::TimedOut, "link first: {is_link_first}");
        assert_eq!(failure.failed, [(NodeNum(3), ReplyError::Peer(PeerError::TimedOut))]);
    }
}

#[tokio::test(start_paused = true)]
async fn write_continues_after_its_client_disconnects() {
    let w = world(3, 2);
    let key = w.key(2);
    w.net.set(3, Mode::Broken(PeerError::Lost));
    w.net.set(1, Mode::Silent);

    let put = w.put(&key, "v", Level::Quorum);
    assert!(
        tokio::time::timeout(Duration::from_millis(10), put).await.is_err(),
        "the client disconnects"
    );

    w.net.set(1, Mode::Up);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(w.record_on(2, &key).is_some());
    assert_eq!(w.net.disks[&NodeNum(1)].hint_count(), 1, "n1 has a hint for n3");
}

#[tokio::test(start_paused = true)]
async fn write_that_reaches_no_replica_leaves_no_hint() {
    let w = world(3, 2);
    let key = w.key(2);
    w.net.set(1, Mode::Broken(PeerError::Unreachable));
    w.net.set(2, Mode::Broken(PeerError::Unreachable));
    w.net.set(3, Mode::Broken(PeerError::Unreachable));

    let failure = w.put(&key, "v", Level::Quorum).await.unwrap_err();
    assert_eq!(failure.outcome, Some(Outcome::NotApplied));

    w.net.set(1, Mode::Up);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(w.net.disks[&NodeNum(1)].hint_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn write_adopts_a_newer_topology_and_is_sent_again() {
    /// Answers the first request with a newer topology.
    struct NewerTopologyOnce(Arc<Net>, Mutex<Option<Arc<Topology>>>);
    impl Wiring for NewerTopologyOnce {
        fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
            match self.1.lock().take() {
                Some(topology) => reply_to.send(Ok(ReplicaReply::WrongEpoch { topology })),
                None => self.0.send(from, to, call, reply_to),
            }
        }
    }

    let w = world(3, 2);
    let key = w.key(2);
    let newer_once = Mutex::new(Some(topology(2, 3, 2)));
    let original = &w.coordinator;
    let coordinator =
        with_peers(&original.parts, Arc::new(NewerTopologyOnce(Arc::clone(&w.net), newer_once)));

    let content = NewContent::value("v");
    let deadline = Instant::now() + Duration::from_secs(1);
    let put = Put {
        key: key.clone(),
        content,
        level: Level::Quorum,
        deadline: deadline.into(),
        first_attempt_ms: None,
    };
    let receipt = coordinator.put(put).await.unwrap();

    assert_eq!(receipt.acked.len(), 2);
    assert_eq!(original.parts.routing.epoch(), Epoch(2));
}
