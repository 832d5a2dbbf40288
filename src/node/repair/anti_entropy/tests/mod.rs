//! Rounds between two drivers, each over a store in memory, connected without a network.

mod damage;
mod moving;
mod uncounted;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use a3_ports::testing::ModelStore;
use a3_ports::{PurgeStore as _, Refusal, ReplicaCall, ReplicaReply, ReplyTo};
use a3_protocol::topology::ring::Ring;
use a3_types::{Agreement, Content, Floor, Hlc, Key, Record, Slot, Version, Writer};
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
    written: Mutex<u64>,
    /// A key whose writes every replica rejects.
    refused: Mutex<Option<Key>>,
    /// Whether a peer's records are damaged on the way.
    damaging: AtomicBool,
    /// How many more requests, and how many more writes, find the replica overloaded.
    overloaded: [AtomicU64; 2],
    /// Whether the nodes are disconnected.
    cut: AtomicBool,
    /// A slot that is counted after the next comparison of hashes.
    counted_after: Mutex<Option<(NodeNum, Slot)>>,
}

impl Wiring for Wire {
    fn send(&self, from: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if to != from {
            *self.written.lock() += 1;
        }
        if self.is_overloaded(1) {
            return reply_to.send(Ok(ReplicaReply::Refused(Refusal::Overloaded)));
        }
        if self.refused.lock().as_ref() == Some(call.request.key()) {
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
        if self.is_overloaded(0) {
            return Err(PeerError::Overloaded);
        }
        match request {
            PeerRequest::GetChunkHash { epoch, left_out, spans } => {
                self.requests.lock().push("hashes");
                let answer = driver.answer_chunk_hash(from, epoch, left_out, &spans);
                if let Some((node, slot)) = self.counted_after.lock().take() {
                    self.stores[&node].rows().uncounted.remove(slot);
                }
                answer
            }
            PeerRequest::FetchRange(exchange) => {
                self.requests.lock().push("range");
                let mut answer = driver.answer_fetch_range(exchange).await;
                if self.damaging.load(Ordering::Relaxed)
                    && let Ok(PeerReply::Differences(found)) = &mut answer
                {
                    found
                        .records
                        .iter_mut()
                        .for_each(|(_, record)| record.content = Content::Tombstone);
                }
                answer
            }
            PeerRequest::Converge { with, look } => driver.answer_converge(with, look).await,
            _ => Err(PeerError::Unreachable),
        }
    }

    fn is_connected(&self, _: NodeNum, _: NodeNum) -> bool {
        !self.cut.load(Ordering::Relaxed)
    }
}

impl Wire {
    fn is_overloaded(&self, what: usize) -> bool {
        self.overloaded[what]
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }
}

struct Two {
    wall: Arc<FakeClock>,
    wire: Arc<Wire>,
    routing: Arc<Routing>,
    drivers: BTreeMap<NodeNum, Arc<AntiEntropy>>,
}

const ONE: NodeNum = NodeNum(1);
const OTHER: NodeNum = NodeNum(2);

fn two() -> Two {
    let stores = [ONE, OTHER].map(|node| (node, FakeStore::of(node))).into();
    let wire = Arc::new(Wire { stores, ..Wire::default() });
    let (wall, routing) = (FakeClock::at(NOW_MS), Arc::new(Routing::default()));
    routing.install(topology(1, 2, 2));
    assert!(wire.ring.set(routing.ring().unwrap()).is_ok());
    let driver = |me: NodeNum| {
        let peers = wire.peers_of(me);
        let parts = node_parts(peers, &wire.stores[&me], &wall, &Arc::default(), topology(1, 2, 2));
        (me, AntiEntropy::new(&NodeParts { routing: Arc::clone(&routing), ..parts }))
    };
    let drivers: BTreeMap<NodeNum, Arc<AntiEntropy>> = [ONE, OTHER].map(driver).into();
    assert!(wire.drivers.set(drivers.clone()).is_ok());
    Two { wall, wire, routing, drivers }
}

impl Two {
    fn put(&self, node: NodeNum, name: &str, ms: u64, value: &str) {
        let key = key(name);
        let hlc = Hlc::from_ms(ms);
        let record = Record::seal(
            &key,
            Version::plain(hlc, Writer(1)),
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
        self.drivers[&ONE].repair(OTHER, &[], true, &progress).await.unwrap();
        progress.moved()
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
    let two = two();
    for n in 0..100 {
        for node in [ONE, OTHER] {
            two.put(node, &format!("k{n}"), 1, "same");
        }
    }
    assert_eq!((two.round().await, two.requests()), ((0, 0), vec!["hashes"]));
    two.put(ONE, "k7", 2, "newer");
    assert_eq!(two.round().await, (1, 0));
    assert_eq!(two.requests(), ["hashes", "hashes", "hashes", "hashes", "range"]);
    assert_eq!(*two.wire.written.lock(), 1, "the sixth request is the write");
    assert_eq!(two.record(OTHER, "k7"), two.record(ONE, "k7"));
    two.round().await;
    assert_eq!(two.requests(), ["hashes"]);
}

#[tokio::test(start_paused = true)]
async fn round_exchanges_newer_records_in_both_directions() {
    let two = two();
    for n in 0..2_000 {
        two.put(ONE, &format!("k{n}"), 1 + n % 3, "a");
        if n % 5 > 0 {
            two.put(OTHER, &format!("k{n}"), 2, "b");
        }
        two.put(OTHER, &format!("l{n}"), 1, "c");
    }
    assert!(two.compare(CompareDepth::Keys).await.differing > 2_000);
    let (sent, received) = two.round().await;
    assert!(sent > 400 && received > 2_000, "{sent} sent, {received} received");
    let after = two.compare(CompareDepth::Deep).await;
    assert_eq!((after.differing, after.keys), (0, vec![]));
    assert!(
        after.chunks.len() == 16 && after.chunks.iter().all(|c| c.agreement == Agreement::Equal)
    );
    for n in 0..2_000 {
        for name in [format!("k{n}"), format!("l{n}")] {
            assert_eq!(two.record(ONE, &name), two.record(OTHER, &name));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn comparison_lists_differing_keys_and_since_when() {
    let two = two();
    two.put(ONE, "a", 1, "x");
    two.put(OTHER, "b", 1, "y");
    two.put(ONE, "young", NOW_MS, "in flight");
    let found = two.compare(CompareDepth::Keys).await;
    let names: Vec<String> = found.keys.iter().map(Key::to_string).collect();
    assert_eq!((names, found.differing), (vec!["a".to_owned(), "b".to_owned()], 2));
    assert!(found.chunks.iter().any(|c| c.agreement == Agreement::Differs && c.since_ms == NOW_MS));
    assert!(two.record(OTHER, "a").is_none(), "a comparison changes nothing");
    two.round().await;
    assert!(two.record(OTHER, "young").is_none(), "a recent write is not repaired");
    let view = two.drivers[&OTHER].convergence(CompareDepth::Keys).await.unwrap();
    let [(ONE, OTHER, Ok(agreed))] = &view.pairs[..] else { panic!("{view:?}") };
    assert_eq!(agreed.differing, 0);
}

#[tokio::test(start_paused = true)]
async fn only_requested_chunks_are_repaired() {
    let two = two();
    let chunk_of = |name: &str| two.wire.ring.get().unwrap().token(&key(name)).slot().0 >> 4;
    for n in 0..50 {
        two.put(ONE, &format!("k{n}"), 1, "x");
    }
    let chunk = chunk_of("k0");
    let progress = OperationProgress::default();
    two.drivers[&ONE].repair(OTHER, &[chunk], true, &progress).await.unwrap();
    for n in 0..50 {
        let name = format!("k{n}");
        assert_eq!(two.record(OTHER, &name).is_some(), chunk_of(&name) == chunk, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn aborted_round_stops_at_its_next_step() {
    let two = two();
    two.put(ONE, "a", 1, "x");
    let progress = OperationProgress::default();
    progress.abort();
    assert_eq!(
        two.drivers[&ONE].repair(OTHER, &[], true, &progress).await,
        Err(RoundError::Aborted)
    );
    assert!(two.record(OTHER, "a").is_none());
}

#[tokio::test(start_paused = true)]
async fn rejected_record_does_not_block_other_repairs() {
    let two = two();
    for n in 0..300 {
        two.put(if n % 2 == 0 { ONE } else { OTHER }, &format!("k{n}"), 1, "x");
    }
    let ring = two.wire.ring.get().unwrap();
    let name = |n: &u64| Key::new(format!("k{n}")).unwrap();
    let first = (0..300).map(|n| name(&n)).min_by_key(|key| ring.token(key)).unwrap();
    *two.wire.refused.lock() = Some(first.clone());
    assert_eq!(
        {
            let (sent, received) = two.round().await;
            sent + received
        },
        299
    );
    let left = two.compare(CompareDepth::Keys).await;
    assert_eq!((left.keys, left.differing), (vec![first], 1));
}

#[tokio::test(start_paused = true)]
async fn copies_still_differ_if_a_floor_rejects_a_value() {
    let two = two();
    two.put(ONE, "k", 1, "x");
    let (slot, hlc) = (two.wire.ring.get().unwrap().token(&key("k")).slot(), Hlc::from_ms(5));
    let floor = Floor { written: hlc, version: Version::plain(hlc, Writer(1)), ..Floor::default() };
    two.wire.stores[&OTHER].raise_floors(vec![(slot, floor)]).await.unwrap();
    let progress = OperationProgress::default();
    let round = two.drivers[&ONE].round(&RoundTask::new(OTHER, &progress)).await.unwrap();
    assert!(round.chunks.iter().any(|chunk| chunk.agreement == Agreement::Differs));
}

#[tokio::test(start_paused = true)]
async fn damaged_record_from_peer_is_not_stored() {
    let two = two();
    two.put(ONE, "k", 1, "good");
    two.put(OTHER, "k", 2, "better");
    two.wire.damaging.store(true, Ordering::Relaxed);
    let ended = two.drivers[&ONE].repair(OTHER, &[], true, &OperationProgress::default()).await;
    assert!(matches!(ended, Err(RoundError::Peer(PeerError::Protocol(_)))), "{ended:?}");
    assert_eq!(two.record(ONE, "k").map(|r| r.content), Some(Content::value("good")));
}

#[tokio::test(start_paused = true)]
async fn large_slot_is_read_at_most_three_times() {
    for from in [ONE, OTHER] {
        let two = two();
        let ring = two.wire.ring.get().unwrap();
        let slot_of = |name: &str| ring.token(&key(name)).slot();
        let names: Vec<String> =
            (0..).map(|n| format!("k{n}")).filter(|k| slot_of(k).0 == 0x3f).take(200).collect();
        let value = "x".repeat(100 * 1024);
        names.iter().for_each(|name| two.put(from, name, 1, &value));
        let (sent, received) = two.round().await;
        assert_eq!(sent + received, 200);
        let listed = two.wire.stores[&from].rows().listed.get();
        assert!(listed <= 3 * 200, "{listed} rows were read for 200 records");
        assert_eq!(two.compare(CompareDepth::Deep).await.differing, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_peer_is_retried_a_limited_number_of_times() {
    let two = two();
    (0..300).for_each(|n| two.put(if n % 2 == 0 { ONE } else { OTHER }, &format!("k{n}"), 1, "x"));
    let overloaded = |what: usize, times| two.wire.overloaded[what].store(times, Ordering::Relaxed);
    for what in [0, 1] {
        overloaded(what, 500);
        let ended = two.drivers[&ONE].repair(OTHER, &[], true, &OperationProgress::default()).await;
        assert_eq!(ended, Err(RoundError::Peer(PeerError::Overloaded)));
        overloaded(what, 0);
    }
    overloaded(0, 3);
    overloaded(1, 3);
    let (sent, received) = two.round().await;
    assert_eq!(sent + received, 300);
}

#[tokio::test(start_paused = true)]
async fn queued_repair_can_be_aborted() {
    let two = two();
    let _exclusive = two.drivers[&ONE].exclusive.lock().await;
    let progress = OperationProgress::default();
    let repair = two.drivers[&ONE].repair(OTHER, &[], true, &progress);
    let aborting = async { progress.abort() };
    assert_eq!(futures_util::future::join(repair, aborting).await.0, Err(RoundError::Aborted));
}

#[tokio::test(start_paused = true)]
async fn rebuilding_node_is_not_compared() {
    let two = two();
    two.put(ONE, "k", 1, "x");
    two.routing.set_rebuilding(true);
    assert_eq!(
        two.drivers[&ONE].repair(OTHER, &[], true, &OperationProgress::default()).await,
        Err(RoundError::Rebuilding)
    );
    let reply = two.drivers[&OTHER].answer_chunk_hash(ONE, Epoch(1), a3_types::SlotSet::NONE, &[]);
    assert!(matches!(reply, Err(PeerError::Refused(_))), "{reply:?}");
    two.routing.set_rebuilding(false);
    assert_eq!(two.round().await, (1, 0));
}

#[tokio::test(start_paused = true)]
async fn unreachable_pair_is_reported_at_once() {
    let two = two();
    two.wire.cut.store(true, Ordering::Relaxed);
    let began = Instant::now();
    let view = two.drivers[&ONE].convergence(CompareDepth::Keys).await.unwrap();
    let [(ONE, OTHER, Err(why))] = &view.pairs[..] else { panic!("{view:?}") };
    assert_eq!((why.as_str(), began.elapsed()), ("unreachable", Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn queued_comparison_times_out() {
    let two = two();
    let _permits =
        two.drivers[&ONE].comparisons.acquire_many(COMPARISONS_AT_ONCE as u32).await.unwrap();
    let view = two.drivers[&ONE].convergence(CompareDepth::Chunks).await.unwrap();
    assert!(matches!(&view.pairs[..], [(ONE, OTHER, Err(why))] if why == "timed out"), "{view:?}");
}

#[tokio::test(start_paused = true)]
async fn repaired_chunk_is_in_sync_since_its_repair() {
    let two = two();
    let since = |found: PairConvergence| {
        found.chunks.iter().map(|chunk| chunk.since_ms).collect::<Vec<_>>()
    };
    two.round().await;
    let before = since(two.compare(CompareDepth::Chunks).await);
    two.wall.advance(60_000);
    two.put(ONE, "k", 1, "x");
    assert_eq!(two.round().await, (1, 0));
    let after = since(two.compare(CompareDepth::Chunks).await);
    assert_eq!(
        after.iter().zip(&before).filter(|(after, before)| *after - *before == 60_000).count(),
        1
    );
}

#[test]
fn listed_keys_share_one_limit_across_all_pairs() {
    let mut budget = KeyBudget { names: 3, bytes: 10 };
    let takes = |budget: &mut KeyBudget, name: &str| budget.try_add(&key(name));
    assert!(takes(&mut budget, "12345") && !takes(&mut budget, "123456"));
    assert!(!takes(&mut budget, "1"), "no key is listed after one that did not fit");
    let mut budget = KeyBudget { names: 1, bytes: 10 };
    assert!(takes(&mut budget, "1") && !takes(&mut budget, "1"));
}

/// Normally the lower-numbered node runs the round. But a node that restarted saw no peer return.
#[tokio::test(start_paused = true)]
async fn round_starts_soon_after_a_peer_returns() {
    let two = two();
    two.put(OTHER, "k", 1, "x");
    let driver = Arc::clone(&two.drivers[&OTHER]);
    #[expect(clippy::disallowed_methods, reason = "a test is its own node")]
    tokio::spawn(async move { driver.keep_comparing().await });
    sleep(Duration::from_secs(120)).await;
    assert!(two.record(ONE, "k").is_none(), "n1 would run the round");
    let health = &two.drivers[&OTHER].parts.health;
    health.gossip(ONE, Liveness::Down);
    health.gossip(ONE, Liveness::Alive);
    sleep(AFTER_RETURN[1]).await;
    assert!(two.record(ONE, "k").is_some());
}
