//! Incremental rebuilds from the rows of a backup, with real nodes as sources.

use a3_ports::testing::ModelStore;
use a3_protocol::topology::change::{TopologyRequest, begin};
use a3_types::limits::RESULTS_PER_PAGE_MAX;
use a3_types::{
    Accepted, DiskReport, IdempotencyHistory, IdempotencyId, IdempotencyRecord, IdempotentResult,
    Leaf, OpId, ResultId,
};

use super::*;

/// Peers that are real nodes.
#[derive(Default)]
struct RealSources {
    nodes: Mutex<BTreeMap<NodeNum, Arc<SlotTransfer>>>,
    /// The keys of the records that were sent, and the number of compared slots.
    sent_keys: Mutex<Vec<Key>>,
    comparisons: Mutex<usize>,
    silent: Mutex<BTreeSet<NodeNum>>,
    /// Sources that compare but send no pages.
    without_pages: Mutex<BTreeSet<NodeNum>>,
    before_request: Mutex<Option<Box<dyn Fn() + Send>>>,
}

impl Wiring for RealSources {
    async fn call(&self, _: NodeNum, to: NodeNum, request: PeerRequest, _: Instant) -> CallResult {
        if let Some(hook) = &*self.before_request.lock() {
            hook();
        }
        if self.silent.lock().contains(&to) {
            return Err(PeerError::Unreachable);
        }

        let node = self.nodes.lock().get(&to).cloned().ok_or(PeerError::Unreachable)?;
        let answer = match request {
            PeerRequest::CompareSlot { epoch, slot, digests } => {
                *self.comparisons.lock() += 1;
                node.handle_compare_slot(epoch, slot, &digests).await
            }
            PeerRequest::FetchSlot { epoch, slot, leaves, after }
                if !self.without_pages.lock().contains(&to) =>
            {
                node.handle_fetch_slot(epoch, slot, leaves, after).await
            }
            PeerRequest::FetchResults { epoch, slot, after } => {
                node.handle_fetch_results(epoch, slot, after).await
            }
            _ => Err(PeerError::Unreachable),
        };

        if let Ok(PeerReply::SlotPage { entries, .. }) = &answer {
            let records = entries.iter().filter(|(_, record, _)| record.is_some());
            self.sent_keys.lock().extend(records.map(|(key, ..)| key.clone()));
        }
        answer
    }
}

/// Node 1 with the rows of a backup, and the other nodes, which have newer rows.
struct Cluster {
    sources: Arc<RealSources>,
    stores: Vec<Arc<ModelStore<FakeStore>>>,
    transfer: Arc<SlotTransfer>,
    routing: Arc<Routing>,
}

fn cluster(nodes: u16) -> Cluster {
    let sources = Arc::new(RealSources::default());
    let stores: Vec<_> = (1..=nodes).map(|n| FakeStore::of(NodeNum(n))).collect();
    let node = |n: u16| node(nodes, &stores[usize::from(n) - 1], sources.peers_of(NodeNum(n)));
    let (transfer, routing) = node(1);
    routing.set_rebuilding(true);
    *sources.nodes.lock() = (2..=nodes).map(|n| (NodeNum(n), node(n).0)).collect();
    Cluster { sources, stores, transfer, routing }
}

fn version(hlc: u64) -> Version {
    Version::plain(Hlc(hlc), WriterId(1))
}

fn record(key: &Key, hlc: u64, value: Option<&'static str>) -> Record {
    Record::new(key, version(hlc), Hlc(hlc), value.map_or(Content::Tombstone, Content::value))
}

fn floor(g: u64) -> Floor {
    Floor { written: Hlc(g), version: version(g), ballot: Ballot::highest_at(Hlc(g)) }
}

impl Cluster {
    fn put(&self, node: usize, key: &Key, record: &Record) {
        self.stores[node - 1].put(key, record.clone());
    }

    fn put_on(&self, nodes: &[usize], key: &Key, record: &Record) {
        for node in nodes {
            self.put(*node, key, record);
        }
    }

    /// Activates a pending change on all nodes, with node 1 as a member that is already serving.
    fn start_change(&self, topology: &Arc<a3_types::Topology>) {
        for source in self.sources.nodes.lock().values() {
            source.parts.routing.install(Arc::clone(topology));
        }
        self.routing.install(Arc::clone(topology));
        self.routing.set_rebuilding(false);
    }

    /// Lets node 1 learn, while it is serving, that node 2 has purged the slot without it.
    fn miss_purge(&self, slot: Slot, floor: Floor) {
        self.routing.set_rebuilding(false);
        self.stores[1].raise_floor(floor);

        let report = DiskReport {
            node: NodeNum(2),
            instance: self.stores[1].disk.lock().identity.instance,
            epoch: Epoch(1),
            marks: Vec::new(),
            floors: vec![(slot, floor.written)],
        };
        self.transfer.parts.missed.update(|floors| floors.insert(&report));
    }

    fn token(&self, key: &Key) -> Token {
        self.routing.ring().unwrap().token(key)
    }

    async fn rebuild(&self) {
        tokio::time::timeout(Duration::from_secs(600), self.transfer.rebuild())
            .await
            .unwrap()
            .unwrap();
    }

    fn local_version(&self, key: &Key) -> Option<u64> {
        self.stores[0].record(key).map(|record| record.version.hlc.0)
    }
}

#[tokio::test(start_paused = true)]
async fn only_differing_rows_are_sent() {
    let cluster = cluster(3);
    let keys: Vec<Key> = (0..500).map(|n| key(&format!("k{n}"))).collect();
    for key in &keys {
        cluster.put_on(&[1, 2, 3], key, &record(key, 5, Some("v")));
    }

    // Since the backup, two keys were overwritten (one on just a single source) and one was added.
    cluster.put_on(&[2, 3], &keys[7], &record(&keys[7], 9, Some("w")));
    cluster.put(3, &keys[8], &record(&keys[8], 9, Some("w")));
    let new = key("new");
    cluster.put_on(&[2, 3], &new, &record(&new, 9, Some("n")));

    cluster.rebuild().await;

    assert_eq!(
        [
            cluster.local_version(&keys[7]),
            cluster.local_version(&keys[8]),
            cluster.local_version(&new)
        ],
        [Some(9); 3]
    );
    assert!(keys.iter().all(|key| cluster.local_version(key).is_some()));
    let sent_keys = cluster.sources.sent_keys.lock().len();
    assert!((3..10).contains(&sent_keys), "{sent_keys} of 501 keys were sent");
    assert!(!cluster.routing.is_rebuilding());
}

#[tokio::test(start_paused = true)]
async fn slot_is_sent_once_when_the_store_is_empty() {
    let cluster = cluster(3);
    let key = key("k");
    cluster.put_on(&[2, 3], &key, &record(&key, 5, Some("v")));

    cluster.rebuild().await;

    // The second source compares with the rows that the first one sent.
    assert_eq!(cluster.local_version(&key), Some(5));
    assert_eq!(cluster.sources.sent_keys.lock().len(), 1);
    assert_eq!(*cluster.sources.comparisons.lock(), 256);
}

/// The keys were deleted and purged after the backup was taken. Only the floor covers them.
#[tokio::test(start_paused = true)]
async fn keys_purged_after_the_backup_stay_deleted() {
    let cluster = cluster(3);
    let [purged, tombstone, newer, missed, other] = ["a", "b", "c", "d", "e"].map(key);
    cluster.put(1, &purged, &record(&purged, 5, Some("old")));
    cluster.put(1, &tombstone, &record(&tombstone, 9, None));

    // A write that the sources missed is above their floor, so it stays.
    cluster.put(1, &newer, &record(&newer, 10, Some("new")));

    // Below the floor, a record is kept as long as at least one source has it.
    for node in [1, 2, 3] {
        cluster.put(node, &other, &record(&other, 4, Some("same")));
    }
    cluster.put(1, &missed, &record(&missed, 3, Some("here")));
    cluster.put(3, &missed, &record(&missed, 3, Some("here")));

    // Only one source has the newest floor.
    cluster.stores[1].raise_floor(floor(9));
    cluster.stores[2].raise_floor(floor(7));

    cluster.rebuild().await;

    assert_eq!((cluster.local_version(&purged), cluster.local_version(&tombstone)), (None, None));
    assert_eq!(
        (
            cluster.local_version(&newer),
            cluster.local_version(&other),
            cluster.local_version(&missed)
        ),
        (Some(10), Some(4), Some(3))
    );
    let kept = cluster.stores[0].slot_floor(cluster.token(&purged).slot()).floor;
    assert_eq!(kept, floor(9), "the greatest floor of the sources is stored");
}

/// One existing value is older than the sources' value, and one is newer but below their floor. The
/// third was deleted at the sources, which still have the tombstone.
#[tokio::test(start_paused = true)]
async fn existing_rows_below_floor_are_replaced_by_source_rows() {
    let cluster = cluster(3);
    let [behind, ahead, deleted] = ["a", "b", "c"].map(key);
    cluster.put(1, &behind, &record(&behind, 5, Some("old")));
    cluster.put(1, &ahead, &record(&ahead, 6, Some("never acknowledged")));
    cluster.put(1, &deleted, &record(&deleted, 5, Some("old")));
    for node in [2, 3] {
        cluster.put(node, &behind, &record(&behind, 8, Some("new")));
        cluster.put(node, &ahead, &record(&ahead, 2, Some("acknowledged")));
        cluster.put(node, &deleted, &record(&deleted, 20, None));
        cluster.stores[node - 1].raise_floor(floor(9));
    }

    cluster.rebuild().await;

    assert_eq!(
        [
            cluster.local_version(&behind),
            cluster.local_version(&ahead),
            cluster.local_version(&deleted)
        ],
        [Some(8), Some(2), Some(20)]
    );
}

#[tokio::test(start_paused = true)]
async fn registers_are_merged_from_sources_when_records_match() {
    let cluster = cluster(3);
    let key = key("k");
    let same = record(&key, 5, Some("v"));
    cluster.put_on(&[1, 2, 3], &key, &same);
    let ballot = |hlc| Ballot { hlc: Hlc(hlc), writer: WriterId(1) };
    let accepted = |hlc| Accepted {
        ballot: ballot(hlc),
        op: OpId(uuid::Uuid::nil()),
        record: Some(same.clone()),
        recent: IdempotencyHistory::NONE,
    };

    cluster.stores[0].rows().copy_bytes_max = usize::MAX;
    let registers = [(1, 3, 3), (2, 9, 4), (3, 7, 7)];
    for (node, promised, at) in registers {
        let register = Register { promised: ballot(promised), accepted: Some(accepted(at)) };
        cluster.stores[node - 1].rows().registers.insert(key.clone(), register);
    }

    cluster.rebuild().await;

    let merged = Register { promised: ballot(9), accepted: Some(accepted(7)) };
    assert_eq!(cluster.stores[0].rows().registers.get(&key), Some(&merged));
    assert!(cluster.sources.sent_keys.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn rebuild_waits_when_only_one_of_two_sources_replies() {
    let cluster = cluster(3);
    let purged = key("a");
    cluster.put(1, &purged, &record(&purged, 5, Some("old")));
    // The source that has purged the key does not answer.
    cluster.stores[2].raise_floor(floor(9));
    cluster.put(2, &purged, &record(&purged, 6, None));
    cluster.sources.silent.lock().insert(NodeNum(3));

    let running = cluster.transfer.rebuild();
    tokio::pin!(running);
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut running).await.is_err());
    assert!(cluster.routing.is_rebuilding());

    cluster.sources.silent.lock().clear();
    running.await.unwrap();
    assert_eq!(cluster.local_version(&purged), Some(6), "the other source still has the tombstone");
}

/// The comparison needs only two sources, and the fetch may use different ones, so the source with
/// the highest floor is not consulted every time.
#[tokio::test(start_paused = true)]
async fn floor_from_comparison_still_applies_during_transfer() {
    let cluster = cluster(4);
    // The key is in the first slot, which is tried first.
    let purged = (0..)
        .map(|n| key(&n.to_string()))
        .find(|key| cluster.token(key).slot() == Slot(0))
        .unwrap();
    cluster.put(1, &purged, &record(&purged, 7, Some("old")));
    for (node, g) in [(2, 5), (3, 5), (4, 9)] {
        cluster.stores[node - 1].raise_floor(floor(g));
    }
    cluster.sources.without_pages.lock().insert(NodeNum(3));

    cluster.rebuild().await;
    assert_eq!(cluster.local_version(&purged), None);
}

/// The source with the other copy answers the comparison, and sends no pages.
#[tokio::test(start_paused = true)]
async fn member_keeps_its_previous_rows_while_it_catches_up() {
    let cluster = cluster(3);
    let n3_leaving =
        Arc::new(begin(&topology(1, 3, 2), &TopologyRequest::Leave(NodeNum(3))).unwrap());
    cluster.start_change(&n3_leaving);

    let shared = |key: &Key| {
        n3_leaving.previous_replicas(cluster.token(key).slot()) == Some(&[NodeNum(3), NodeNum(1)])
    };
    let mine = (0..).map(|n| key(&n.to_string())).find(shared).unwrap();
    cluster.put(1, &mine, &record(&mine, 5, Some("acknowledged")));
    cluster.put(3, &mine, &record(&mine, 8, Some("one copy of another")));
    for node in [0, 2] {
        cluster.stores[node].raise_floor(floor(9));
    }

    cluster.sources.without_pages.lock().insert(NodeNum(3));
    let running = Arc::clone(&cluster.transfer).follow_topology();
    tokio::pin!(running);
    assert!(tokio::time::timeout(Duration::from_secs(10), &mut running).await.is_err());
    assert_eq!(cluster.local_version(&mine), Some(5));

    cluster.sources.without_pages.lock().clear();
    assert!(tokio::time::timeout(Duration::from_secs(10), &mut running).await.is_err());
    assert_eq!(cluster.local_version(&mine), Some(8));
    assert!(cluster.transfer.status.lock().caught_up);
}

/// Read repair stored the key here before the transfer. The sources' floor is above their rows, and
/// covers what they have purged.
#[tokio::test(start_paused = true)]
async fn row_that_sources_have_is_never_missing_during_catch_up() {
    let cluster = cluster(3);
    let rf_change =
        Arc::new(begin(&topology(1, 3, 2), &TopologyRequest::ReplicationFactor(3)).unwrap());
    cluster.start_change(&rf_change);

    let gained = |key: &Key| {
        rf_change
            .previous_replicas(cluster.token(key).slot())
            .is_some_and(|b| !b.contains(&NodeNum(1)))
    };
    let old = (0..).map(|n| key(&n.to_string())).find(gained).unwrap();
    let in_same_leaf = |key: &Key| {
        *key != old && Leaf::from_token(cluster.token(key)) == Leaf::from_token(cluster.token(&old))
    };
    let mut neighbors = (0..).map(|n| key(&n.to_string())).filter(in_same_leaf);
    let purged = neighbors.next().unwrap();
    let new = neighbors.next().unwrap();

    cluster.put_on(&[1, 2, 3], &old, &record(&old, 5, Some("old")));
    cluster.put(1, &purged, &record(&purged, 4, Some("purged")));
    cluster.put(1, &new, &record(&new, 20, Some("in flight")));
    for source in &cluster.stores[1..] {
        source.raise_floor(floor(9));
    }

    let store = Arc::clone(&cluster.stores[0]);
    let watched_key = old.clone();
    *cluster.sources.before_request.lock() = Some(Box::new(move || {
        assert!(store.record(&watched_key).is_some(), "the record is missing during the transfer")
    }));

    let running = Arc::clone(&cluster.transfer).follow_topology();
    tokio::pin!(running);
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut running).await.is_err());
    assert!(cluster.transfer.status.lock().caught_up);
    assert_eq!(
        [&old, &purged, &new].map(|key| cluster.local_version(key)),
        [Some(5), None, Some(20)]
    );
}

#[tokio::test(start_paused = true)]
async fn replica_that_missed_a_purge_drops_the_purged_key() {
    let cluster = cluster(2);
    let purged = key("k");
    let slot = cluster.token(&purged).slot();
    cluster.put(1, &purged, &record(&purged, 5, Some("old")));
    cluster.miss_purge(slot, floor(9));

    let refetch = Arc::clone(&cluster.transfer).refetch_missed_slots_loop();
    let _ = tokio::time::timeout(Duration::from_secs(10), refetch).await;

    assert_eq!(cluster.local_version(&purged), None);
    assert_eq!(cluster.stores[0].slot_floor(slot).floor, floor(9));
}

#[tokio::test(start_paused = true)]
async fn replica_that_missed_a_purge_does_not_send_the_slot() {
    let cluster = cluster(2);
    cluster.miss_purge(Slot(3), floor(9));

    let reply = cluster.transfer.handle_fetch_slot(Epoch(1), Slot(3), LeafSet::ALL, None).await;

    assert!(matches!(reply, Err(PeerError::Refused(_))), "{reply:?}");
}

/// With the floor stored, the replica could never find out that it still has purged keys.
#[tokio::test(start_paused = true)]
async fn catch_up_does_not_hide_a_missed_purge() {
    let cluster = cluster(3);
    let n3_leaving =
        Arc::new(begin(&topology(1, 3, 2), &TopologyRequest::Leave(NodeNum(3))).unwrap());
    cluster.start_change(&n3_leaving);
    cluster.stores[2].raise_floor(floor(9));

    let catch_up = Arc::clone(&cluster.transfer).follow_topology();
    let _ = tokio::time::timeout(Duration::from_secs(60), catch_up).await;

    let is_shared =
        |slot: &Slot| n3_leaving.previous_replicas(*slot) == Some(&[NodeNum(3), NodeNum(1)]);
    let slot = Slot::all().find(is_shared).unwrap();
    assert!(cluster.transfer.status.lock().caught_up);
    assert_eq!(cluster.stores[0].slot_floor(slot).floor, Floor::default());
}

#[tokio::test(start_paused = true)]
async fn rebuild_fetches_every_page_of_idempotency_results() {
    let cluster = cluster(2);
    let count = RESULTS_PER_PAGE_MAX + 1;
    for key in 0..count as u128 {
        let result = IdempotencyRecord {
            request: IdempotencyId { key, request: 0 },
            answer: IdempotentResult::Created,
            version: version(5),
            until_ms: NOW_MS + 60_000,
        };
        cluster.stores[1].rows().results.insert((Slot(3), ResultId(key)), result);
    }

    cluster.rebuild().await;

    assert_eq!(cluster.stores[0].rows().results.len(), count);
}

/// The new topology may have dropped the slot, and then the floor would cover missing rows.
#[tokio::test(start_paused = true)]
async fn missed_floor_is_not_stored_if_the_epoch_changes_during_the_fetch() {
    let cluster = cluster(2);
    cluster.miss_purge(Slot(3), floor(9));
    let routing = Arc::clone(&cluster.routing);
    *cluster.sources.before_request.lock() = Some(Box::new(move || {
        routing.install(topology(2, 2, 2));
    }));

    let refetch = Arc::clone(&cluster.transfer).refetch_missed_slots_loop();
    let _ = tokio::time::timeout(Duration::from_secs(10), refetch).await;

    assert_eq!(cluster.stores[0].slot_floor(Slot(3)).floor, Floor::default());
}
