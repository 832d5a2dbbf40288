//! Rounds between two drivers with in-memory stores, wired together directly.

mod damage;
mod early_scrub;
mod moving;
mod recent;
mod truncated;
mod uncounted;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use a3_ports::testing::ModelStore;
use a3_ports::{PurgeStore as _, Refusal, ReplicaCall, ReplicaReply, ReplyTo};
use a3_protocol::topology::ring::Ring;
use a3_types::{Content, Floor, Hlc, Key, Record, Slot, SyncStatus, Version, WriterId};
use parking_lot::Mutex;

use super::*;
use crate::shared::directory::Liveness;
use crate::shared::routing::Routing;
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, key, topology};
use crate::testing::parts::node_parts;

const NOW_MS: u64 = 1_700_000_000_000;

/// Connects the two nodes without delay, and counts the calls.
#[derive(Default)]
struct Wire {
    stores: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    drivers: OnceLock<BTreeMap<NodeNum, Arc<AntiEntropy>>>,
    ring: OnceLock<Arc<Ring>>,
    requests: Mutex<Vec<&'static str>>,
    remote_writes: Mutex<u64>,
    /// A key whose writes every replica rejects.
    rejected_key: Mutex<Option<Key>>,
    /// Whether to corrupt the records in a peer's replies.
    corrupt_replies: AtomicBool,
    /// How many of the next calls and writes are rejected because of overload.
    overloaded_calls: AtomicU64,
    overloaded_writes: AtomicU64,
    /// Whether the nodes are disconnected.
    cut: AtomicBool,
    /// A slot whose hashes become available after the next request for hashes.
    counted_after: Mutex<Option<(NodeNum, Slot)>>,
    /// Runs while each reply with records is on its way.
    after_range_reply: Mutex<Option<Box<dyn FnMut() + Send>>>,
}

impl Wiring for Wire {
    fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if to != from {
            *self.remote_writes.lock() += 1;
        }
        if try_decrement(&self.overloaded_writes) {
            return reply_to.send(Ok(ReplicaReply::Refused(Refusal::Overloaded)));
        }
        if self.rejected_key.lock().as_ref() == Some(call.request.key()) {
            return reply_to.send(Ok(ReplicaReply::Refused(Refusal::TooLarge { bytes: 1 })));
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
        let driver = Arc::clone(&self.drivers.get().unwrap()[&to]);
        if try_decrement(&self.overloaded_calls) {
            return Err(PeerError::Overloaded);
        }

        match request {
            PeerRequest::GetChunkHash { epoch, left_out, spans } => {
                self.requests.lock().push("hashes");
                let reply = driver.handle_chunk_hash(from, epoch, left_out, &spans);
                if let Some((node, slot)) = self.counted_after.lock().take() {
                    self.stores[&node].rows().uncounted.remove(slot);
                }
                reply
            }
            PeerRequest::FetchRange(exchange) => {
                self.requests.lock().push("range");
                let mut reply = driver.handle_fetch_range(exchange).await;
                if self.corrupt_replies.load(Ordering::Relaxed)
                    && let Ok(PeerReply::Differences(result)) = &mut reply
                {
                    for (_, record) in &mut result.records {
                        record.content = Content::Tombstone;
                    }
                }
                if let Some(callback) = self.after_range_reply.lock().as_mut() {
                    callback();
                }
                reply
            }
            PeerRequest::Converge { with, look } => driver.handle_converge(with, look).await,
            _ => Err(PeerError::Unreachable),
        }
    }

    fn is_connected(&self, _: NodeNum, _: NodeNum) -> bool {
        !self.cut.load(Ordering::Relaxed)
    }
}

fn try_decrement(counter: &AtomicU64) -> bool {
    counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_ok()
}

struct Pair {
    wall: Arc<FakeClock>,
    wire: Arc<Wire>,
    routing: Arc<Routing>,
    drivers: BTreeMap<NodeNum, Arc<AntiEntropy>>,
}

const ONE: NodeNum = NodeNum(1);
const OTHER: NodeNum = NodeNum(2);

fn pair() -> Pair {
    let stores = [ONE, OTHER].map(|node| (node, FakeStore::of(node))).into();
    let wire = Arc::new(Wire { stores, ..Wire::default() });
    let wall = FakeClock::at(NOW_MS);
    let routing = Arc::new(Routing::default());
    routing.install(topology(1, 2, 2));
    assert!(wire.ring.set(routing.ring().unwrap()).is_ok());

    let driver = |me: NodeNum| {
        let peers = wire.peers_of(me);
        let parts = node_parts(peers, &wire.stores[&me], &wall, &Arc::default(), topology(1, 2, 2));
        (me, AntiEntropy::new(&NodeParts { routing: Arc::clone(&routing), ..parts }))
    };
    let drivers: BTreeMap<NodeNum, Arc<AntiEntropy>> = [ONE, OTHER].map(driver).into();
    assert!(wire.drivers.set(drivers.clone()).is_ok());
    Pair { wall, wire, routing, drivers }
}

impl Pair {
    fn put(&self, node: NodeNum, name: &str, ms: u64, value: &str) {
        let key = key(name);
        let hlc = Hlc::from_ms(ms);
        let record = Record::new(
            &key,
            Version::plain(hlc, WriterId(1)),
            hlc,
            Content::value(value.to_owned().into_bytes()),
        );
        self.wire.stores[&node].apply(a3_ports::ReplicaRequest::Write { key, record });
    }

    fn record(&self, node: NodeNum, name: &str) -> Option<Record> {
        self.wire.stores[&node].record(&key(name))
    }

    async fn round(&self) -> (u64, u64) {
        let progress = OperationProgress::default();
        self.drivers[&ONE].repair(OTHER, &[], &progress).await.unwrap();
        progress.sent_and_received()
    }

    async fn background_round(&self) {
        self.drivers[&ONE].run_rounds(|peer| peer == OTHER).await;
    }

    async fn compare(&self, depth: CompareDepth) -> PairConvergence {
        self.drivers[&ONE].compare(OTHER, depth, &[], &OperationProgress::default()).await.unwrap()
    }

    fn requests(&self) -> Vec<&'static str> {
        std::mem::take(&mut *self.wire.requests.lock())
    }
}

#[tokio::test(start_paused = true)]
async fn round_takes_one_request_in_sync_and_six_to_repair_a_key() {
    let pair = pair();
    for n in 0..100 {
        for node in [ONE, OTHER] {
            pair.put(node, &format!("k{n}"), 1, "same");
        }
    }
    assert_eq!((pair.round().await, pair.requests()), ((0, 0), vec!["hashes"]));

    pair.put(ONE, "k7", 2, "newer");
    assert_eq!(pair.round().await, (1, 0));
    assert_eq!(pair.requests(), ["hashes", "hashes", "hashes", "hashes", "range"]);
    assert_eq!(*pair.wire.remote_writes.lock(), 1, "the sixth request is the write");
    assert_eq!(pair.record(OTHER, "k7"), pair.record(ONE, "k7"));

    pair.round().await;
    assert_eq!(pair.requests(), ["hashes"]);
}

#[tokio::test(start_paused = true)]
async fn round_exchanges_newer_records_in_both_directions() {
    let pair = pair();
    for n in 0..2_000 {
        pair.put(ONE, &format!("k{n}"), 1 + n % 3, "a");
        if n % 5 > 0 {
            pair.put(OTHER, &format!("k{n}"), 2, "b");
        }
        pair.put(OTHER, &format!("l{n}"), 1, "c");
    }
    assert!(pair.compare(CompareDepth::Keys).await.differing > 2_000);

    let (sent, received) = pair.round().await;
    assert!(sent > 400, "{sent} sent");
    assert!(received > 2_000, "{received} received");

    let after = pair.compare(CompareDepth::Deep).await;
    assert_eq!((after.differing, after.keys), (0, vec![]));
    assert_eq!(after.chunks.len(), 16);
    assert!(after.chunks.iter().all(|chunk| chunk.agreement == SyncStatus::Equal));
    for n in 0..2_000 {
        for name in [format!("k{n}"), format!("l{n}")] {
            assert_eq!(pair.record(ONE, &name), pair.record(OTHER, &name));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn comparison_lists_differing_keys_and_since_when() {
    let pair = pair();
    pair.put(ONE, "a", 1, "x");
    pair.put(OTHER, "b", 1, "y");
    pair.put(ONE, "young", NOW_MS, "in flight");

    let result = pair.compare(CompareDepth::Keys).await;
    let names: Vec<String> = result.keys.iter().map(Key::to_string).collect();
    assert_eq!((names, result.differing), (vec!["a".to_owned(), "b".to_owned()], 2));
    assert!(
        result.chunks.iter().any(|c| c.agreement == SyncStatus::Differs && c.since_ms == NOW_MS)
    );
    assert!(pair.record(OTHER, "a").is_none(), "a comparison changes nothing");

    pair.background_round().await;
    assert!(pair.record(OTHER, "young").is_none(), "a recent write is not repaired");
    let view = pair.drivers[&OTHER].convergence(CompareDepth::Keys).await.unwrap();
    let [(ONE, OTHER, Ok(agreed))] = &view.pairs[..] else { panic!("{view:?}") };
    assert_eq!(agreed.differing, 0);
}

#[tokio::test(start_paused = true)]
async fn only_requested_chunks_are_repaired() {
    let pair = pair();
    let chunk_of = |name: &str| pair.wire.ring.get().unwrap().token(&key(name)).slot().0 >> 4;
    for n in 0..50 {
        pair.put(ONE, &format!("k{n}"), 1, "x");
    }

    let chunk = chunk_of("k0");
    let progress = OperationProgress::default();
    pair.drivers[&ONE].repair(OTHER, &[chunk], &progress).await.unwrap();

    for n in 0..50 {
        let name = format!("k{n}");
        assert_eq!(pair.record(OTHER, &name).is_some(), chunk_of(&name) == chunk, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn aborted_round_stops_at_its_next_step() {
    let pair = pair();
    pair.put(ONE, "a", 1, "x");
    let progress = OperationProgress::default();
    progress.abort();

    assert_eq!(pair.drivers[&ONE].repair(OTHER, &[], &progress).await, Err(RoundError::Aborted));
    assert!(pair.record(OTHER, "a").is_none());
}

#[tokio::test(start_paused = true)]
async fn rejected_record_does_not_block_other_repairs() {
    let pair = pair();
    for n in 0..300 {
        pair.put(if n % 2 == 0 { ONE } else { OTHER }, &format!("k{n}"), 1, "x");
    }
    let ring = pair.wire.ring.get().unwrap();
    let name = |n: &u64| Key::new(format!("k{n}")).unwrap();
    let first = (0..300).map(|n| name(&n)).min_by_key(|key| ring.token(key)).unwrap();
    *pair.wire.rejected_key.lock() = Some(first.clone());

    let (sent, received) = pair.round().await;

    assert_eq!(sent + received, 299);
    let left = pair.compare(CompareDepth::Keys).await;
    assert_eq!((left.keys, left.differing), (vec![first], 1));
}

#[tokio::test(start_paused = true)]
async fn copies_still_differ_if_a_floor_rejects_a_value() {
    let pair = pair();
    pair.put(ONE, "k", 1, "x");
    let slot = pair.wire.ring.get().unwrap().token(&key("k")).slot();
    let hlc = Hlc::from_ms(5);
    let floor =
        Floor { written: hlc, version: Version::plain(hlc, WriterId(1)), ..Floor::default() };
    pair.wire.stores[&OTHER].raise_floors(vec![(slot, floor)]).await.unwrap();

    let progress = OperationProgress::default();
    let round = pair.drivers[&ONE].run_round(&RoundTask::new(OTHER, &progress)).await.unwrap();
    assert!(round.chunks.iter().any(|chunk| chunk.agreement == SyncStatus::Differs));
}

#[tokio::test(start_paused = true)]
async fn damaged_record_from_peer_is_not_stored() {
    let pair = pair();
    pair.put(ONE, "k", 1, "good");
    pair.put(OTHER, "k", 2, "better");
    pair.wire.corrupt_replies.store(true, Ordering::Relaxed);

    let result = pair.drivers[&ONE].repair(OTHER, &[], &OperationProgress::default()).await;
    assert!(matches!(result, Err(RoundError::Peer(PeerError::Protocol(_)))), "{result:?}");
    assert_eq!(pair.record(ONE, "k").map(|r| r.content), Some(Content::value("good")));
}

#[tokio::test(start_paused = true)]
async fn large_slot_is_read_at_most_three_times() {
    for from in [ONE, OTHER] {
        let pair = pair();
        let ring = pair.wire.ring.get().unwrap();
        let slot_of = |name: &str| ring.token(&key(name)).slot();
        let names: Vec<String> =
            (0..).map(|n| format!("k{n}")).filter(|k| slot_of(k).0 == 0x3f).take(200).collect();
        let value = "x".repeat(100 * 1024);
        for name in &names {
            pair.put(from, name, 1, &value);
        }

        let (sent, received) = pair.round().await;
        assert_eq!(sent + received, 200);
        let listed = pair.wire.stores[&from].rows().records_listed.get();
        assert!(listed <= 3 * 200, "{listed} rows were read for 200 records");
        assert_eq!(pair.compare(CompareDepth::Deep).await.differing, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_peer_is_retried_a_limited_number_of_times() {
    let pair = pair();
    for n in 0..300 {
        pair.put(if n % 2 == 0 { ONE } else { OTHER }, &format!("k{n}"), 1, "x");
    }

    for rejections in [&pair.wire.overloaded_calls, &pair.wire.overloaded_writes] {
        rejections.store(500, Ordering::Relaxed);
        let result = pair.drivers[&ONE].repair(OTHER, &[], &OperationProgress::default()).await;
        assert_eq!(result, Err(RoundError::Peer(PeerError::Overloaded)));
        rejections.store(0, Ordering::Relaxed);
    }

    pair.wire.overloaded_calls.store(3, Ordering::Relaxed);
    pair.wire.overloaded_writes.store(3, Ordering::Relaxed);
    let (sent, received) = pair.round().await;
    assert_eq!(sent + received, 300);
}

#[tokio::test(start_paused = true)]
async fn queued_repair_can_be_aborted() {
    let pair = pair();
    let _guard = pair.drivers[&ONE].repair_lock.lock().await;
    let progress = OperationProgress::default();
    let repair = pair.drivers[&ONE].repair(OTHER, &[], &progress);
    let aborting = async { progress.abort() };
    assert_eq!(futures_util::future::join(repair, aborting).await.0, Err(RoundError::Aborted));
}

#[tokio::test(start_paused = true)]
async fn rebuilding_node_is_not_compared() {
    let pair = pair();
    pair.put(ONE, "k", 1, "x");

    pair.routing.set_rebuilding(true);
    assert_eq!(
        pair.drivers[&ONE].repair(OTHER, &[], &OperationProgress::default()).await,
        Err(RoundError::Rebuilding)
    );
    let reply = pair.drivers[&OTHER].handle_chunk_hash(ONE, Epoch(1), SlotSet::NONE, &[]);
    assert!(matches!(reply, Err(PeerError::Refused(_))), "{reply:?}");

    pair.routing.set_rebuilding(false);
    assert_eq!(pair.round().await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn unreachable_pair_is_reported_immediately() {
    let pair = pair();
    pair.wire.cut.store(true, Ordering::Relaxed);

    let started_at = Instant::now();
    let view = pair.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap();
    let [(ONE, OTHER, Err(reason))] = &view.pairs[..] else { panic!("{view:?}") };
    assert_eq!((reason.as_str(), started_at.elapsed()), ("unreachable", Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn queued_comparison_times_out() {
    let pair = pair();
    let _permits = pair.drivers[&ONE]
        .comparison_permits
        .acquire_many(CONCURRENT_COMPARISONS as u32)
        .await
        .unwrap();
    let view = pair.drivers[&ONE].convergence(CompareDepth::Chunks).await.unwrap();
    assert!(
        matches!(&view.pairs[..], [(ONE, OTHER, Err(reason))] if reason == "timed out"),
        "{view:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn repaired_chunk_is_in_sync_since_its_repair() {
    let pair = pair();
    let since = |result: PairConvergence| {
        result.chunks.iter().map(|chunk| chunk.since_ms).collect::<Vec<_>>()
    };
    pair.round().await;
    let before = since(pair.compare(CompareDepth::Chunks).await);

    pair.wall.advance(60_000);
    pair.put(ONE, "k", 1, "x");
    assert_eq!(pair.round().await, (1, 0));

    let after = since(pair.compare(CompareDepth::Chunks).await);
    assert_eq!(
        after.iter().zip(&before).filter(|(after, before)| *after - *before == 60_000).count(),
        1
    );
}

#[test]
fn listed_keys_share_one_limit_across_all_pairs() {
    let mut budget = KeyBudget { keys_left: 3, bytes: 10 };
    assert!(budget.try_add(&key("12345")));
    assert!(!budget.try_add(&key("123456")));
    assert!(!budget.try_add(&key("1")), "no key is listed after one that did not fit");

    let mut budget = KeyBudget { keys_left: 1, bytes: 10 };
    assert!(budget.try_add(&key("1")));
    assert!(!budget.try_add(&key("1")));
}

/// Normally the lower-numbered node runs the round, but it does not notice its own return.
#[tokio::test(start_paused = true)]
async fn round_starts_soon_after_a_peer_returns() {
    let pair = pair();
    pair.put(OTHER, "k", 1, "x");
    let driver = Arc::clone(&pair.drivers[&OTHER]);
    #[expect(clippy::disallowed_methods, reason = "a test is its own node")]
    tokio::spawn(async move { driver.round_loop().await });
    sleep(Duration::from_secs(120)).await;
    assert!(pair.record(ONE, "k").is_none(), "n1 would run the round");

    let health = &pair.drivers[&OTHER].parts.health;
    health.set_liveness(ONE, Liveness::Down);
    health.set_liveness(ONE, Liveness::Alive);
    sleep(RECOVERED_PEER_SYNC_DELAY_MAX).await;
    assert!(pair.record(ONE, "k").is_some());
}
