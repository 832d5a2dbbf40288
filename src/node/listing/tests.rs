//! Tests listings on three nodes that have in-memory disks and call each other directly.

use std::sync::OnceLock;

use a3_ports::testing::ModelStore;
use a3_ports::{ReplicaCall, ReplyTo, StoreError};
use a3_types::{Content, Hlc, Record, ScanRequest, Version, WriterId};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::testing::fakes::{CallResult, FakeClock, FakeStore, Wiring, topology};
use crate::testing::parts::node_parts;

const NOW_MS: u64 = 1_700_000_000_000;
const ONE: NodeNum = NodeNum(1);
const TWO: NodeNum = NodeNum(2);

/// How a node treats requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Silent,
    /// Replies after this time.
    Slow(Duration),
    Down,
    /// Replies to scans but not to reads.
    OnlyScans,
}

#[derive(Default)]
struct Cluster {
    stores: BTreeMap<NodeNum, Arc<ModelStore<FakeStore>>>,
    listers: OnceLock<BTreeMap<NodeNum, Arc<Lister>>>,
    modes: Mutex<BTreeMap<NodeNum, Mode>>,
    /// The nodes that scans were sent to.
    scans: Mutex<Vec<NodeNum>>,
}

impl Wiring for Cluster {
    fn send(&self, _: NodeNum, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if self.modes.lock().get(&to) == Some(&Mode::OnlyScans) {
            return reply_to.send(Err(PeerError::Unreachable));
        }
        reply_to.send(Ok(self.stores[&to].apply(call.request)));
    }

    async fn call(
        &self,
        from: NodeNum,
        to: NodeNum,
        request: PeerRequest,
        deadline: Instant,
    ) -> CallResult {
        let lister = &self.listers.get().unwrap()[&to];
        let mode = self.modes.lock().get(&to).copied();
        let PeerRequest::Scan { epoch, scan } = request else {
            if let Some(Mode::Slow(delay)) = mode {
                sleep(delay).await;
            }
            return Ok(PeerReply::Topology {
                topology: lister.parts.routing.ring().map(|r| Arc::clone(r.topology())),
            });
        };

        self.scans.lock().push(to);
        match mode {
            Some(Mode::Down) => return Err(PeerError::Unreachable),
            Some(Mode::Silent) => {
                tokio::time::sleep_until(deadline).await;
                return Err(PeerError::TimedOut);
            }
            Some(Mode::Slow(delay)) => sleep(delay).await,
            Some(Mode::OnlyScans) | None => {}
        }
        lister.serve_scan(from, epoch, scan).await
    }

    fn is_connected(&self, _: NodeNum, to: NodeNum) -> bool {
        self.modes.lock().get(&to) != Some(&Mode::Down)
    }
}

fn three_nodes(rf: u8) -> Arc<Cluster> {
    let nodes = [1, 2, 3].map(NodeNum);
    let stores = nodes.map(|node| (node, FakeStore::of(node))).into();
    let cluster = Arc::new(Cluster { stores, ..Cluster::default() });
    let listers = nodes.map(|me| (me, Arc::new(lister(me, rf, &cluster))));
    assert!(cluster.listers.set(listers.into()).is_ok());
    cluster
}

fn lister(me: NodeNum, rf: u8, cluster: &Arc<Cluster>) -> Lister {
    let peers = cluster.peers_of(me);
    let wall = FakeClock::at(NOW_MS);
    let parts = node_parts(peers, &cluster.stores[&me], &wall, &Arc::default(), topology(1, 3, rf));
    Lister::new(&parts, &Coordinator::new(&parts), &TopologyConsensus::new(&parts))
}

impl Cluster {
    fn lister(&self, node: NodeNum) -> &Arc<Lister> {
        &self.listers.get().unwrap()[&node]
    }

    /// Stores a key on all its home replicas.
    fn put(&self, name: &str) -> Key {
        let key = Key::new(name.to_owned()).unwrap();
        let ring = self.lister(ONE).parts.routing.ring().unwrap();
        let hlc = Hlc::from_ms(NOW_MS);
        let record = Record::new(&key, Version::plain(hlc, WriterId(1)), hlc, Content::value("v"));
        for node in ring.placement(ring.token(&key).slot()).home_replicas() {
            self.stores[&node].put(&key, record.clone());
        }
        key
    }

    fn put_all(&self, names: &[String]) {
        for name in names {
            self.put(name);
        }
    }

    fn set_mode(&self, node: NodeNum, mode: Mode) {
        self.modes.lock().insert(node, mode);
    }

    async fn list(&self, partial: bool) -> Result<(Vec<String>, KeyPage), ListingFailure> {
        let request = ListRequest {
            prefix: Bytes::new(),
            delimiter: Bytes::new(),
            range: a3_types::KeyRange::default(),
            limit: 100,
            values: false,
            partial,
            level: Level::Quorum,
        };
        let page =
            self.lister(ONE).list_page(request, Instant::now() + Duration::from_secs(1)).await?;
        Ok((page.items.iter().map(|item| item.key.to_string()).collect(), page))
    }
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("k{n:02}")).collect()
}

#[tokio::test(start_paused = true)]
async fn slow_replica_is_awaited_only_if_no_other_node_is_left() {
    let cluster = three_nodes(2);
    cluster.put_all(&names(20));
    cluster.set_mode(TWO, Mode::Silent);

    let started_at = Instant::now();
    let (listed, page) = cluster.list(false).await.unwrap();
    assert_eq!((listed, page.strict, page.next), (names(20), false, None));
    assert!(started_at.elapsed() < TIMEOUT_MIN * 2, "{:?}", started_at.elapsed());

    // With one node down, no other node can replace the slow one, which may still reply.
    cluster.set_mode(TWO, Mode::Slow(TIMEOUT_MIN * 2));
    cluster.set_mode(NodeNum(3), Mode::Down);
    let (listed, page) = cluster.list(false).await.unwrap();
    assert_eq!((listed, page.strict), (names(20), false));
}

#[tokio::test(start_paused = true)]
async fn page_times_out_when_replicas_are_silent() {
    let cluster = three_nodes(3);
    cluster.put("k");
    cluster.set_mode(TWO, Mode::Silent);
    cluster.set_mode(NodeNum(3), Mode::Silent);

    let failure = cluster.list(false).await.unwrap_err();
    assert_eq!((failure.kind, failure.slots), (FailureKind::TimedOut, SlotSet::NONE));
}

#[tokio::test(start_paused = true)]
async fn slots_without_a_majority_are_reported() {
    let cluster = three_nodes(2);
    cluster.put("k");
    cluster.set_mode(TWO, Mode::Down);
    cluster.set_mode(NodeNum(3), Mode::Down);

    let failure = cluster.list(false).await.unwrap_err();
    assert_eq!((failure.kind, failure.slots.count()), (FailureKind::Unavailable, 256));
    assert_eq!(failure.failed.iter().map(|(node, _)| node.0).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(cluster.list(true).await.unwrap().1.missing.count(), 256);
}

#[tokio::test(start_paused = true)]
async fn rebuilding_replica_serves_no_scans() {
    let cluster = three_nodes(3);
    cluster.put_all(&names(20));
    cluster.lister(TWO).parts.routing.set_rebuilding(true);

    let (listed, page) = cluster.list(false).await.unwrap();
    assert_eq!((listed, page.strict), (names(20), true), "the third replica has the keys");
    assert!(cluster.scans.lock().contains(&TWO));
    assert!(cluster.scans.lock().contains(&NodeNum(3)));

    let scan = ScanRequest {
        slots: SlotSet::NONE,
        prefix: Bytes::new(),
        range: a3_types::KeyRange::default(),
        delimiter: Bytes::new(),
        samples: 1,
        limit: 1,
        values: false,
        now: Hlc::ZERO,
        omits_tombstones: false,
        omits_huge: false,
    };
    let one = cluster.lister(ONE);
    let epoch = one.parts.routing.epoch();
    assert!(one.serve_scan(TWO, epoch, scan.clone()).await.is_ok());
    assert!(one.serve_scan(NodeNum(9), epoch, scan.clone()).await.is_err(), "n9 is not a member");

    cluster.stores[&ONE].fail_with(Some(StoreError::Damaged("a page".into())));
    assert!(one.serve_scan(TWO, epoch, scan).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn page_continues_after_fetching_a_newer_topology() {
    let cluster = three_nodes(3);
    cluster.put_all(&names(20));

    cluster.lister(TWO).parts.routing.install(topology(2, 3, 3));
    cluster.lister(NodeNum(3)).parts.routing.install(topology(2, 3, 3));
    assert_eq!(cluster.list(false).await.unwrap().0, names(20));
    assert_eq!(cluster.lister(ONE).parts.routing.epoch().0, 2);

    // A node with an older topology serves scans, too.
    cluster.lister(ONE).parts.routing.install(topology(3, 3, 3));
    assert_eq!(cluster.list(false).await.unwrap().0, names(20));
}

#[tokio::test(start_paused = true)]
async fn page_keeps_its_deadline_while_fetching_a_topology() {
    let cluster = three_nodes(3);
    for node in [TWO, NodeNum(3)] {
        cluster.lister(node).parts.routing.install(topology(2, 3, 3));
        cluster.set_mode(node, Mode::Slow(Duration::from_millis(600)));
    }

    let started_at = Instant::now();
    let failure = cluster.list(false).await.unwrap_err();
    assert_eq!(
        (failure.kind, started_at.elapsed()),
        (FailureKind::TimedOut, Duration::from_secs(1))
    );
}

#[tokio::test(start_paused = true)]
async fn page_includes_keys_with_damaged_copies() {
    let cluster = three_nodes(3);
    cluster.put_all(&names(20));
    let key = Key::new("k07").unwrap();

    cluster.stores[&TWO].rows().damaged.insert(key.clone());
    let (listed, page) = cluster.list(false).await.unwrap();
    assert_eq!(listed, names(20));
    assert!(page.items.iter().all(|item| item.outline.is_some()));

    // If every copy is damaged, the page still has the key.
    cluster.stores[&ONE].rows().damaged.insert(key.clone());
    cluster.stores[&NodeNum(3)].rows().damaged.insert(key.clone());
    let (listed, page) = cluster.list(false).await.unwrap();
    assert_eq!(listed, names(20));
    assert_eq!(
        page.items
            .iter()
            .filter(|item| item.outline.is_none())
            .map(|item| &item.key)
            .collect::<Vec<_>>(),
        [&key]
    );
}

#[tokio::test(start_paused = true)]
async fn page_is_not_strict_if_the_read_of_a_key_counts_a_fallback() {
    let cluster = three_nodes(2);
    let key = cluster.put("k");
    let ring = cluster.lister(ONE).parts.routing.ring().unwrap();
    let homes = ring.placement(ring.token(&key).slot()).home_replicas();
    let other = homes.into_iter().find(|node| *node != ONE).unwrap();

    cluster.set_mode(other, Mode::OnlyScans);
    assert!(cluster.list(false).await.unwrap().1.strict);

    cluster.stores[&other].rows().damaged.insert(key);
    let (_, page) = cluster.list(false).await.unwrap();
    assert_eq!((page.items[0].outline.is_some(), page.strict), (true, false));
}
