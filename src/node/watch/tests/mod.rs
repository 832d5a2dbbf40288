//! Tests watches on three nodes that have in-memory disks and call each other directly.

mod shared;
mod silence;
mod slow_clients;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use a3_ports::testing::ModelStore;
use a3_ports::{CHANGES_MAX, PeerError, PeerReply, PeerRequest, RecordStore, ReplicaRequest};
use a3_types::limits::CHANGES_PER_PAGE_MAX;
use a3_types::{
    ChangeKind, ChangesRequest, Content, Epoch, Hlc, KeyChange, LogPosition, PendingChange, Record,
    TopologyChange, Version, WatchFilter, WriterId,
};
use futures_util::{FutureExt, poll};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::reader::POLL_TIMEOUT;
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
const TIMEOUTS: WatchTimeouts = WatchTimeouts::each(SECOND);

#[derive(Default)]
struct Cluster {
    stores: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    nodes: OnceLock<BTreeMap<NodeNum, Arc<Watches>>>,
    down: Mutex<Vec<NodeNum>>,
    requests: AtomicUsize,
    tasks: Arc<Tasks>,
}

impl Wiring for Cluster {
    async fn call(
        &self,
        from: NodeNum,
        to: NodeNum,
        request: PeerRequest,
        deadline: Instant,
    ) -> CallResult {
        if self.down.lock().contains(&to) {
            return Err(PeerError::Unreachable);
        }
        let node = Arc::clone(&self.nodes.get().unwrap()[&to]);
        let PeerRequest::Changes { epoch, ask } = request else {
            return Ok(PeerReply::Topology {
                topology: node.parts.routing.ring().map(|r| Arc::clone(r.topology())),
            });
        };
        self.requests.fetch_add(1, Ordering::SeqCst);
        timeout_at(deadline, node.serve_changes(from, epoch, ask))
            .await
            .unwrap_or(Err(PeerError::TimedOut))
    }

    fn is_connected(&self, _: NodeNum, to: NodeNum) -> bool {
        !self.down.lock().contains(&to)
    }
}

fn three_nodes(rf: u8) -> Arc<Cluster> {
    let members = [ONE, TWO, THREE];
    let stores = members.map(|node| (node, FakeStore::of(node))).into();
    let cluster = Arc::new(Cluster { stores, ..Cluster::default() });
    let nodes = members.map(|me| (me, node(me, rf, &cluster)));
    assert!(cluster.nodes.set(nodes.into()).is_ok());
    cluster
}

fn node(me: NodeNum, rf: u8, cluster: &Arc<Cluster>) -> Arc<Watches> {
    let peers = cluster.peers_of(me);
    let wall = FakeClock::at(NOW_MS);
    let mut parts =
        node_parts(peers, &cluster.stores[&me], &wall, &cluster.tasks, topology(1, 3, rf));
    Arc::make_mut(&mut parts.options).memory.watch_bytes = 16 * 1024 * 1024;
    let watches = Watches::new(&parts, &TopologyConsensus::new(&parts));
    watches.start();
    watches
}

impl Cluster {
    fn at(&self, node: NodeNum) -> &Arc<Watches> {
        &self.nodes.get().unwrap()[&node]
    }

    /// Stores a key on its home replicas, except those that are down.
    fn put(&self, name: &str, version: u64) {
        let key = key(name);
        let ring = self.at(ONE).parts.routing.ring().unwrap();
        let version = Version::plain(Hlc(version), WriterId(1));
        let record = Record::new(&key, version, version.hlc, Content::value("v"));
        let homes = ring.placement(ring.token(&key).slot()).home_replicas();
        for home in homes.iter().filter(|n| !self.down.lock().contains(n)) {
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

fn read_result(record: Option<Record>, live: bool) -> ReadResult {
    ReadResult {
        record,
        live,
        strict: true,
        replicas: Vec::new(),
        copies: Vec::new(),
        purged_up_to: Version::default(),
    }
}

fn reported(update: &WatchUpdate) -> Vec<(String, u64)> {
    update.changes.iter().map(|change| (change.key.to_string(), change.version.hlc.0)).collect()
}

/// Collects changes until the watch goes quiet, and returns them sorted.
async fn drain(watch: &mut ActiveWatch) -> Vec<(String, u64)> {
    let mut changes = Vec::new();
    loop {
        let update = watch.next(Instant::now() + 6 * SECOND).await.unwrap();
        if update.changes.is_empty() {
            changes.sort();
            return changes;
        }
        changes.extend(reported(&update));
    }
}

#[tokio::test(start_paused = true)]
async fn watch_reports_new_writes_and_resumes_on_another_node() {
    let cluster = three_nodes(2);
    cluster.put("before", 1);
    let mut watch =
        cluster.at(ONE).start_watch(CLIENT, Bytes::new(), None, TIMEOUTS).await.unwrap();

    for (name, version) in [("a", 2), ("b", 3), ("c", 4), ("a", 5)] {
        cluster.put(name, version);
    }
    let reported_first = drain(&mut watch).await;
    assert!(reported_first.contains(&("a".into(), 5)));
    assert!(reported_first.iter().all(|(name, _)| name != "before"));

    let cursor = watch.next(Instant::now()).await.unwrap().cursor.unwrap();
    drop(watch);
    cluster.down.lock().push(ONE);
    cluster.put("d", 6);

    let mut watch =
        cluster.at(TWO).start_watch(CLIENT, Bytes::new(), Some(&cursor), TIMEOUTS).await.unwrap();
    assert_eq!(drain(&mut watch).await, [("d".to_owned(), 6)]);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_of_a_prefix_reports_only_its_keys() {
    let cluster = three_nodes(3);
    let mut watch = cluster.at(ONE).start_watch(CLIENT, "a/".into(), None, TIMEOUTS).await.unwrap();
    for name in ["a", "a/1", "b/1", "a/2"] {
        cluster.put(name, 2);
    }
    assert_eq!(drain(&mut watch).await, [("a/1".to_owned(), 2), ("a/2".to_owned(), 2)]);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_fails_if_reachable_members_do_not_cover_all_slots() {
    let cluster = three_nodes(2);
    cluster.down.lock().extend([TWO, THREE]);

    let started_at = Instant::now();
    let result =
        cluster.at(ONE).start_watch(CLIENT, Bytes::new(), None, TIMEOUTS).await.err().unwrap();
    assert_eq!(started_at.elapsed(), SECOND, "the watch waited for the members");
    let WatchError::Failed { kind: FailureKind::Unavailable, slots, failed } = result else {
        panic!("{result:?}")
    };
    assert_eq!(failed.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [TWO, THREE]);
    assert_eq!(slots.count(), 256, "even a write to this node's slots may be on the other two");

    cluster.down.lock().pop();
    assert!(
        cluster.at(ONE).start_watch(CLIENT, Bytes::new(), None, TIMEOUTS).await.is_ok(),
        "two of each group of three are enough"
    );
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_survives_the_start_of_a_change_but_not_moved_slots() {
    let cluster = three_nodes(2);
    let mut watch =
        cluster.at(ONE).start_watch(CLIENT, Bytes::new(), None, TIMEOUTS).await.unwrap();
    let first = watch.next(Instant::now()).await.unwrap().cursor.unwrap();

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
        cluster.at(node).parts.routing.install(Arc::clone(&moving));
    }
    cluster.put("a", 2);
    let seen = drain(&mut watch).await;
    assert_eq!(
        (seen, cluster.at(ONE).parts.routing.epoch()),
        (vec![("a".to_owned(), 2)], Epoch(2))
    );
    let cursor = watch.next(Instant::now()).await.unwrap().cursor.unwrap();
    assert_eq!(cursor.epoch, Epoch(2));

    let mut resumed =
        cluster.at(TWO).start_watch(CLIENT, Bytes::new(), Some(&first), TIMEOUTS).await.unwrap();
    assert_eq!(
        drain(&mut resumed).await,
        [("a".to_owned(), 2)],
        "reported again, because the cursor is older than the change"
    );

    for node in [ONE, TWO] {
        cluster.at(node).parts.routing.install(topology(3, 3, 3));
    }
    let gone = WatchGone::Epoch { from: Epoch(2), to: Epoch(3) };
    assert_eq!(
        watch.next(Instant::now() + POLL_TIMEOUT * 2).await.unwrap_err(),
        WatchEnd::Gone(gone)
    );
    let result = cluster.at(TWO).start_watch(CLIENT, Bytes::new(), Some(&cursor), TIMEOUTS).await;
    assert_eq!(result.err().unwrap(), WatchError::Gone(gone));
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn replica_replies_when_a_watched_key_changes() {
    let cluster = three_nodes(3);
    let one = cluster.at(ONE);
    let request =
        |watched, wait_ms| ChangesRequest { watched, from: Some(LogPosition::default()), wait_ms };
    let reply = one.serve_changes(TWO, Epoch(1), request(WatchFilter::One(key("a")), 3_000));
    tokio::pin!(reply);

    cluster.put("b", 2);
    sleep(SECOND).await;
    assert!(poll!(&mut reply).is_pending());

    cluster.put("a", 3);
    cluster.put("a", 4);
    let Ok(PeerReply::Changed(page)) = reply.await else { panic!("no page") };
    assert_eq!(
        (page.changes.len(), page.changes[0].version.hlc.0, page.at.seq),
        (1, 4, 3),
        "only the last change of the key is returned"
    );

    let started_at = Instant::now();
    let result = one
        .serve_changes(TWO, Epoch(1), request(WatchFilter::Prefix(Bytes::from_static(b"x")), 3_000))
        .await;
    let Ok(PeerReply::Changed(page)) = result else { panic!("no page") };
    assert_eq!((page.changes.len(), page.at.seq, started_at.elapsed()), (0, 3, 3 * SECOND));
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn replica_serves_changes_only_if_ready_and_in_the_same_epoch() {
    let cluster = three_nodes(3);
    let one = cluster.at(ONE);
    let request = || ChangesRequest { watched: everything(), from: None, wait_ms: 0 };
    assert!(matches!(
        one.serve_changes(NodeNum(9), Epoch(1), request()).await,
        Err(PeerError::Refused(_))
    ));

    one.parts.routing.install(topology(2, 3, 3));
    assert_eq!(
        one.serve_changes(TWO, Epoch(1), request()).await,
        Ok(PeerReply::WrongEpoch { epoch: Epoch(2) })
    );
    assert!(matches!(one.serve_changes(TWO, Epoch(2), request()).await, Ok(PeerReply::Changed(_))));

    one.parts.routing.set_rebuilding(true);
    assert!(matches!(
        one.serve_changes(TWO, Epoch(2), request()).await,
        Err(PeerError::Refused(_))
    ));
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn long_poll_reads_again_only_if_its_key_changes() {
    let cluster = three_nodes(1);
    let reads = AtomicUsize::new(0);
    let is_stopping = AtomicBool::new(false);
    let read = || {
        reads.fetch_add(1, Ordering::SeqCst);
        let store = &cluster.stores[&cluster.home_of("mine")];
        let live = store.record(&key("mine")).is_some();
        async move { Ok(read_result(None, live)) }
    };
    let mine = key("mine");
    let stopping = || is_stopping.load(Ordering::SeqCst);
    let within = |seconds| Instant::now() + seconds * SECOND;
    let node = cluster.at(TWO);

    let mut wait =
        Box::pin(node.long_poll(&mine, within(20), SECOND, |found| found.live, stopping, read));
    for n in 0..300 {
        cluster.put(&format!("other{n}"), 2);
        assert!(wait.as_mut().now_or_never().is_none());
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(
        reads.load(Ordering::SeqCst),
        2,
        "one read at the start, and one after the activation"
    );

    cluster.put("mine", 3);
    let started_at = Instant::now();
    assert!(wait.await.unwrap().live);
    assert!(started_at.elapsed() < SECOND);
    assert_eq!(reads.load(Ordering::SeqCst), 3);

    // Without a change, the wait returns the last read at its deadline or when the node stops.
    let started_at = Instant::now();
    let found = node.long_poll(&mine, within(7), SECOND, |_| false, stopping, read).await.unwrap();
    assert!(found.live);
    assert_eq!(started_at.elapsed(), 7 * SECOND);

    is_stopping.store(true, Ordering::SeqCst);
    let found = node.long_poll(&mine, within(7), SECOND, |_| false, stopping, read).await.unwrap();
    assert!(found.live);
    assert_eq!(started_at.elapsed(), 7 * SECOND, "a stopping node returns immediately");

    // A new result is returned immediately, even if all peers are unreachable.
    cluster.down.lock().extend([ONE, TWO, THREE]);
    assert!(node.long_poll(&mine, within(7), SECOND, |_| true, || false, read).await.unwrap().live);
    assert_eq!(started_at.elapsed(), 7 * SECOND);
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn long_poll_reads_until_it_finds_the_reported_version() {
    let cluster = three_nodes(1);
    let mine = key("mine");
    let is_visible = AtomicBool::new(false);
    let read = || {
        let stored = cluster.stores[&cluster.home_of("mine")].record(&mine);
        let record = if is_visible.load(Ordering::SeqCst) { stored } else { None };
        let live = record.is_some();
        async move { Ok(read_result(record, live)) }
    };

    let deadline = Instant::now() + 60 * SECOND;
    let mut wait = Box::pin(cluster.at(TWO).long_poll(
        &mine,
        deadline,
        SECOND,
        |found| found.live,
        || false,
        read,
    ));
    assert!(timeout_at(Instant::now() + SECOND, &mut wait).await.is_err());

    cluster.put("mine", 3);
    assert!(
        timeout_at(Instant::now() + 5 * SECOND, &mut wait).await.is_err(),
        "its read does not find the change yet"
    );

    is_visible.store(true, Ordering::SeqCst);
    let started_at = Instant::now();
    assert!(wait.await.unwrap().live);
    assert!(started_at.elapsed() <= SECOND, "{:?}", started_at.elapsed());
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn watch_of_rare_changes_keeps_up_with_the_log() {
    let cluster = three_nodes(3);
    let mut watch =
        cluster.at(ONE).start_watch(CLIENT, "rare".into(), None, TIMEOUTS).await.unwrap();

    // Overflow the log with unrelated changes while a single request is waiting.
    let log = cluster.stores[&ONE].changes();
    let other =
        KeyChange { key: key("other"), version: Version::default(), kind: ChangeKind::Delete };
    for _ in 0..6 {
        assert!(
            reported(&watch.next(Instant::now() + POLL_TIMEOUT / 10).await.unwrap()).is_empty()
        );
        log.add(std::iter::repeat_n(other.clone(), CHANGES_MAX / 4));
    }

    cluster.put("rare", 2);
    assert_eq!(reported(&watch.next(soon()).await.unwrap()), [("rare".to_owned(), 2)]);
    assert_eq!(
        watch.next(Instant::now()).await.unwrap().cursor.unwrap().places.len(),
        3,
        "no log was lost"
    );
    cluster.tasks.crash();
}

#[tokio::test(start_paused = true)]
async fn starting_watch_buffers_at_most_one_page_per_member() {
    let cluster = three_nodes(1);
    let mut watch =
        cluster.at(ONE).start_watch(CLIENT, Bytes::new(), None, TIMEOUTS).await.unwrap();
    let cursor = watch.next(Instant::now()).await.unwrap().cursor.unwrap();
    for n in 0..5 * CHANGES_PER_PAGE_MAX {
        cluster.put(&format!("k{n}"), 2);
    }

    cluster.down.lock().push(THREE);
    cluster.requests.store(0, Ordering::SeqCst);
    let start = cluster.at(ONE).start_watch(CLIENT, Bytes::new(), Some(&cursor), TIMEOUTS);
    assert!(matches!(start.await, Err(WatchError::Failed { .. })));
    assert_eq!(cluster.requests.load(Ordering::SeqCst), 1);

    cluster.down.lock().clear();
    let mut watch =
        cluster.at(ONE).start_watch(CLIENT, Bytes::new(), Some(&cursor), TIMEOUTS).await.unwrap();
    let first = watch.next(Instant::now()).await.unwrap().changes.len();
    assert_eq!(
        first + drain(&mut watch).await.len(),
        5 * CHANGES_PER_PAGE_MAX,
        "the watch continues"
    );
    cluster.tasks.crash();
}
