//! Three nodes with disks in memory. They reach each other without a network.

mod shared;
mod silence;
mod slow_clients;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use a3_ports::testing::ModelStore;
use a3_ports::{CHANGES_MAX, PeerError, PeerReply, PeerRequest, RecordStore, ReplicaRequest};
use a3_types::limits::CHANGES_PAGE_MAX;
use a3_types::{
    ChangeKind, ChangesRequest, Content, Epoch, Hlc, KeyChange, LogPosition, PendingChange, Record,
    TopologyChange, Version, WatchFilter, Writer,
};
use futures_util::{FutureExt, poll};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout_at};

use super::reader::WAIT;
use super::*;
use crate::kv::request::ReadResult;
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, key, topology};
use crate::testing::parts::node_parts;
use crate::testing::world::Tasks;

const CLIENT: &str = "client";
const NOW_MS: u64 = 1_700_000_000_000;
const ONE: NodeNum = NodeNum(1);
const TWO: NodeNum = NodeNum(2);
const THREE: NodeNum = NodeNum(3);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Wire {
    stores: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    nodes: OnceLock<BTreeMap<NodeNum, Arc<Watches>>>,
    gone: Mutex<Vec<NodeNum>>,
    requests: AtomicUsize,
    tasks: Arc<Tasks>,
}

impl Wiring for Wire {
    async fn call(
        &self,
        from: NodeNum,
        to: NodeNum,
        request: PeerRequest,
        deadline: Instant,
    ) -> CallResult {
        if self.gone.lock().contains(&to) {
            return Err(PeerError::Unreachable);
        }
        let node = Arc::clone(&self.nodes.get().unwrap()[&to]);
        let PeerRequest::Changes { epoch, ask } = request else {
            return Ok(PeerReply::Topology {
                topology: node.parts.routing.ring().map(|r| Arc::clone(r.topology())),
            });
        };
        self.requests.fetch_add(1, Ordering::SeqCst);
        timeout_at(deadline, node.answer(from, epoch, ask))
            .await
            .unwrap_or(Err(PeerError::TimedOut))
    }

    fn is_connected(&self, _: NodeNum, to: NodeNum) -> bool {
        !self.gone.lock().contains(&to)
    }
}

fn three(rf: u8) -> Arc<Wire> {
    let members = [ONE, TWO, THREE];
    let stores = members.map(|node| (node, FakeStore::of(node))).into();
    let wire = Arc::new(Wire { stores, ..Wire::default() });
    let nodes = members.map(|me| (me, node(me, rf, &wire)));
    assert!(wire.nodes.set(nodes.into()).is_ok());
    wire
}

fn node(me: NodeNum, rf: u8, wire: &Arc<Wire>) -> Arc<Watches> {
    let (peers, wall) = (wire.peers_of(me), FakeClock::at(NOW_MS));
    let mut parts = node_parts(peers, &wire.stores[&me], &wall, &wire.tasks, topology(1, 3, rf));
    Arc::make_mut(&mut parts.options).memory.watch_bytes = 16 * 1024 * 1024;
    let watches = Watches::new(&parts, &TopologyConsensus::new(&parts));
    watches.start();
    watches
}

impl Wire {
    fn at(&self, node: NodeNum) -> &Arc<Watches> {
        &self.nodes.get().unwrap()[&node]
    }

    /// Stores a key on its home replicas, except those that are down.
    fn put(&self, name: &str, version: u64) {
        let key = key(name);
        let ring = self.at(ONE).parts.routing.ring().unwrap();
        let version = Version::plain(Hlc(version), Writer(1));
        let record = Record::seal(&key, version, version.hlc, Content::value("v"));
        let homes = ring.placement(ring.token(&key).slot()).home_replicas();
        for home in homes.iter().filter(|n| !self.gone.lock().contains(n)) {
            self.stores[home]
                .apply(ReplicaRequest::Write { key: key.clone(), record: record.clone() });
        }
    }

    fn home_of(&self, name: &str) -> NodeNum {
        let ring = self.at(ONE).parts.routing.ring().unwrap();
        ring.placement(ring.token(&key(name)).slot()).home_replicas()[0]
    }
}

fn everything() -> WatchFilter {
    WatchFilter::Prefix(Bytes::new())
}

fn soon() -> Instant {
    Instant::now() + SECOND
}

fn reported(news: &WatchUpdate) -> Vec<(String, u64)> {
    news.changes.iter().map(|change| (change.key.to_string(), change.version.hlc.0)).collect()
}

/// Returns all changes until there are none for a while.
async fn all(watching: &mut ActiveWatch) -> Vec<(String, u64)> {
    let mut all = Vec::new();
    loop {
        let news = watching.next(Instant::now() + 6 * SECOND).await.unwrap();
        if news.changes.is_empty() {
            all.sort();
            return all;
        }
        all.extend(reported(&news));
    }
}

#[tokio::test(start_paused = true)]
async fn watch_reports_new_writes_and_resumes_on_another_node() {
    let wire = three(2);
    wire.put("before", 1);
    let mut watching = wire.at(ONE).begin(CLIENT, Bytes::new(), None, soon()).await.unwrap();
    for (name, version) in [("a", 2), ("b", 3), ("c", 4), ("a", 5)] {
        wire.put(name, version);
    }
    let reported_first = all(&mut watching).await;
    assert!(
        reported_first.contains(&("a".into(), 5))
            && reported_first.iter().all(|(name, _)| name != "before")
    );
    let cursor = watching.next(Instant::now()).await.unwrap().cursor.unwrap();
    drop(watching);
    wire.gone.lock().push(ONE);
    wire.put("d", 6);
    let mut watching =
        wire.at(TWO).begin(CLIENT, Bytes::new(), Some(&cursor), soon()).await.unwrap();
    assert_eq!(all(&mut watching).await, [("d".to_owned(), 6)]);
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_of_a_prefix_reports_only_its_keys() {
    let wire = three(3);
    let mut watching = wire.at(ONE).begin(CLIENT, "a/".into(), None, soon()).await.unwrap();
    for name in ["a", "a/1", "b/1", "a/2"] {
        wire.put(name, 2);
    }
    assert_eq!(all(&mut watching).await, [("a/1".to_owned(), 2), ("a/2".to_owned(), 2)]);
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_fails_if_reachable_members_do_not_cover_all_slots() {
    let wire = three(2);
    wire.gone.lock().extend([TWO, THREE]);
    let began = Instant::now();
    let none = wire.at(ONE).begin(CLIENT, Bytes::new(), None, soon()).await.err().unwrap();
    assert_eq!(began.elapsed(), SECOND, "the watch waited for the members");
    let WatchError::Failed { kind: FailureKind::Unavailable, slots, failed } = none else {
        panic!("{none:?}")
    };
    assert_eq!(failed.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [TWO, THREE]);
    assert!(
        slots.count() > 60 && slots.count() < 100,
        "slots without a copy on this node: {}",
        slots.count()
    );
    wire.gone.lock().pop();
    assert!(
        wire.at(ONE).begin(CLIENT, Bytes::new(), None, soon()).await.is_ok(),
        "one of two copies of each slot is enough"
    );
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_survives_the_start_of_a_change_but_not_moved_slots() {
    let wire = three(2);
    let mut watching = wire.at(ONE).begin(CLIENT, Bytes::new(), None, soon()).await.unwrap();
    let first = watching.next(Instant::now()).await.unwrap().cursor.unwrap();
    let mut next = (*topology(2, 3, 3)).clone();
    let before = topology(1, 3, 2).ring.clone();
    next.moving = Some(PendingChange {
        since: Epoch(2),
        change: TopologyChange::ReplicationFactor,
        rf: 2,
        ring: before,
    });
    let moving = Arc::new(next);
    // Node 1 learns the newer topology from node 3.
    for node in [TWO, THREE] {
        wire.at(node).parts.routing.install(Arc::clone(&moving));
    }
    wire.put("a", 2);
    let seen = all(&mut watching).await;
    assert_eq!((seen, wire.at(ONE).parts.routing.epoch()), (vec![("a".to_owned(), 2)], Epoch(2)));
    let cursor = watching.next(Instant::now()).await.unwrap().cursor.unwrap();
    assert_eq!(cursor.epoch, Epoch(2));
    let mut resumed = wire.at(TWO).begin(CLIENT, Bytes::new(), Some(&first), soon()).await.unwrap();
    assert_eq!(
        all(&mut resumed).await,
        [("a".to_owned(), 2)],
        "reported again, because the cursor is older than the change"
    );
    for node in [ONE, TWO] {
        wire.at(node).parts.routing.install(topology(3, 3, 3));
    }
    let gone = WatchGone::Epoch { from: Epoch(2), to: Epoch(3) };
    assert_eq!(watching.next(Instant::now() + WAIT * 2).await.unwrap_err(), WatchEnd::Gone(gone));
    let none = wire.at(TWO).begin(CLIENT, Bytes::new(), Some(&cursor), soon()).await;
    assert_eq!(none.err().unwrap(), WatchError::Gone(gone));
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn replica_replies_when_a_watched_key_changes() {
    let wire = three(3);
    let one = wire.at(ONE);
    let ask =
        |watched, wait_ms| ChangesRequest { watched, from: Some(LogPosition::default()), wait_ms };
    let answer = one.answer(TWO, Epoch(1), ask(WatchFilter::One(key("a")), 3_000));
    tokio::pin!(answer);
    wire.put("b", 2);
    sleep(SECOND).await;
    assert!(poll!(&mut answer).is_pending());
    wire.put("a", 3);
    wire.put("a", 4);
    let Ok(PeerReply::Changed(page)) = answer.await else { panic!("no page") };
    assert_eq!(
        (page.changes.len(), page.changes[0].version.hlc.0, page.at.seq),
        (1, 4, 3),
        "only the last change of the key is returned"
    );
    let began = Instant::now();
    let none =
        one.answer(TWO, Epoch(1), ask(WatchFilter::Prefix(Bytes::from_static(b"x")), 3_000)).await;
    let Ok(PeerReply::Changed(page)) = none else { panic!("no page") };
    assert_eq!((page.changes.len(), page.at.seq, began.elapsed()), (0, 3, 3 * SECOND));
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn replica_serves_changes_only_if_ready_and_in_the_same_epoch() {
    let wire = three(3);
    let one = wire.at(ONE);
    let ask = || ChangesRequest { watched: everything(), from: None, wait_ms: 0 };
    assert!(matches!(one.answer(NodeNum(9), Epoch(1), ask()).await, Err(PeerError::Refused(_))));
    one.parts.routing.install(topology(2, 3, 3));
    assert_eq!(
        one.answer(TWO, Epoch(1), ask()).await,
        Ok(PeerReply::WrongEpoch { epoch: Epoch(2) })
    );
    assert!(matches!(one.answer(TWO, Epoch(2), ask()).await, Ok(PeerReply::Changed(_))));
    one.parts.routing.set_rebuilding(true);
    assert!(matches!(one.answer(TWO, Epoch(2), ask()).await, Err(PeerError::Refused(_))));
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn long_poll_reads_again_only_if_its_key_changes() {
    let wire = three(1);
    let (reads, stops) = (AtomicUsize::new(0), AtomicBool::new(false));
    let found = |live| ReadResult {
        record: None,
        live,
        strict: true,
        replicas: Vec::new(),
        copies: Vec::new(),
        purged_up_to: Version::default(),
    };
    let read = || {
        reads.fetch_add(1, Ordering::SeqCst);
        let store = &wire.stores[&wire.home_of("mine")];
        let live = store.record(&key("mine")).is_some();
        async move { Ok(found(live)) }
    };
    let (mine, stopping) = (key("mine"), || stops.load(Ordering::SeqCst));
    let within = |seconds| (Instant::now() + seconds * SECOND, SECOND);
    let mut wait =
        Box::pin(wire.at(TWO).wait(&mine, within(20), |found| found.live, stopping, read));
    for n in 0..300 {
        wire.put(&format!("other{n}"), 2);
        assert!(wait.as_mut().now_or_never().is_none());
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(
        reads.load(Ordering::SeqCst),
        2,
        "one read at the start, and one after the activation"
    );
    wire.put("mine", 3);
    let began = Instant::now();
    assert!(wait.await.unwrap().live);
    assert!(began.elapsed() < SECOND && reads.load(Ordering::SeqCst) == 3);
    // Without a change, the wait returns the last read at its deadline or when the node stops.
    let began = Instant::now();
    let none = wire.at(TWO).wait(&mine, within(7), |_| false, stopping, read).await.unwrap();
    assert!(none.live && began.elapsed() == 7 * SECOND);
    stops.store(true, Ordering::SeqCst);
    let none = wire.at(TWO).wait(&mine, within(7), |_| false, stopping, read).await.unwrap();
    assert!(none.live && began.elapsed() == 7 * SECOND, "at once");
    // A new result is returned at once, even if all peers are unreachable.
    wire.gone.lock().extend([ONE, TWO, THREE]);
    assert!(wire.at(TWO).wait(&mine, within(7), |_| true, || false, read).await.unwrap().live);
    assert_eq!(began.elapsed(), 7 * SECOND);
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn long_poll_reads_until_it_finds_the_reported_version() {
    let wire = three(1);
    let (mine, is_visible) = (key("mine"), AtomicBool::new(false));
    let read = || {
        let stored = wire.stores[&wire.home_of("mine")].record(&mine);
        let record = stored.filter(|_| is_visible.load(Ordering::SeqCst));
        let live = record.is_some();
        async move {
            Ok(ReadResult {
                record,
                live,
                strict: true,
                replicas: Vec::new(),
                copies: Vec::new(),
                purged_up_to: Version::default(),
            })
        }
    };
    let until = (Instant::now() + 60 * SECOND, SECOND);
    let mut wait = Box::pin(wire.at(TWO).wait(&mine, until, |found| found.live, || false, read));
    assert!(timeout_at(Instant::now() + SECOND, &mut wait).await.is_err());
    wire.put("mine", 3);
    assert!(
        timeout_at(Instant::now() + 5 * SECOND, &mut wait).await.is_err(),
        "its read does not find the change yet"
    );
    is_visible.store(true, Ordering::SeqCst);
    let began = Instant::now();
    assert!(wait.await.unwrap().live);
    assert!(began.elapsed() <= SECOND, "{:?}", began.elapsed());
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_of_rare_changes_keeps_up_with_the_log() {
    let wire = three(3);
    let mut watching = wire.at(ONE).begin(CLIENT, "rare".into(), None, soon()).await.unwrap();
    // More changes than the log keeps, during one request.
    let log = wire.stores[&ONE].changes();
    let other =
        KeyChange { key: key("other"), version: Version::default(), kind: ChangeKind::Delete };
    for _ in 0..6 {
        assert!(reported(&watching.next(Instant::now() + WAIT / 10).await.unwrap()).is_empty());
        log.add(std::iter::repeat_n(other.clone(), CHANGES_MAX / 4));
    }
    wire.put("rare", 2);
    assert_eq!(reported(&watching.next(soon()).await.unwrap()), [("rare".to_owned(), 2)]);
    assert_eq!(
        watching.next(Instant::now()).await.unwrap().cursor.unwrap().places.len(),
        3,
        "no log was lost"
    );
    wire.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn starting_watch_buffers_at_most_one_page_per_member() {
    let wire = three(1);
    let mut watching = wire.at(ONE).begin(CLIENT, Bytes::new(), None, soon()).await.unwrap();
    let cursor = watching.next(Instant::now()).await.unwrap().cursor.unwrap();
    for n in 0..5 * CHANGES_PAGE_MAX {
        wire.put(&format!("k{n}"), 2);
    }
    wire.gone.lock().push(THREE);
    wire.requests.store(0, Ordering::SeqCst);
    let begun = wire.at(ONE).begin(CLIENT, Bytes::new(), Some(&cursor), soon());
    assert!(matches!(begun.await, Err(WatchError::Failed { .. })));
    assert_eq!(wire.requests.load(Ordering::SeqCst), 1);
    wire.gone.lock().clear();
    let mut watching =
        wire.at(ONE).begin(CLIENT, Bytes::new(), Some(&cursor), soon()).await.unwrap();
    let first = watching.next(Instant::now()).await.unwrap().changes.len();
    assert_eq!(first + all(&mut watching).await.len(), 5 * CHANGES_PAGE_MAX, "the watch continues");
    wire.tasks.crash();
}
