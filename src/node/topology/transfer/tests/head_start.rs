//! Incremental rebuilds from the rows of a backup, with real nodes as sources.

use a3_ports::testing::ModelStore;
use a3_protocol::topology::change::{TopologyRequest, begin};
use a3_types::{Accepted, IdempotencyHistory, Leaf, OpId};

use super::*;

/// Peers that are real nodes.
#[derive(Default)]
struct Others {
    nodes: Mutex<BTreeMap<NodeNum, Arc<SlotTransfer>>>,
    /// The keys of the records that were sent, and the number of compared slots.
    sent: Mutex<Vec<Key>>,
    compared: Mutex<usize>,
    silent: Mutex<BTreeSet<NodeNum>>,
    /// Sources that compare but send no pages.
    without_pages: Mutex<BTreeSet<NodeNum>>,
    /// Called before each request.
    look: Mutex<Option<Box<dyn Fn() + Send>>>,
}

impl Wiring for Others {
    async fn call(&self, _: NodeNum, to: NodeNum, request: PeerRequest, _: Instant) -> CallResult {
        if let Some(look) = &*self.look.lock() {
            look();
        }
        let node =
            self.nodes.lock().get(&to).filter(|_| !self.silent.lock().contains(&to)).cloned();
        let node = node.ok_or(PeerError::Unreachable)?;
        let answer = match request {
            PeerRequest::CompareSlot { epoch, slot, digests } => {
                *self.compared.lock() += 1;
                node.answer_compare(epoch, slot, &digests).await
            }
            PeerRequest::FetchSlot { epoch, slot, leaves, after }
                if !self.without_pages.lock().contains(&to) =>
            {
                node.answer(epoch, slot, leaves, after).await
            }
            _ => Err(PeerError::Unreachable),
        };
        if let Ok(PeerReply::SlotPage { entries, .. }) = &answer {
            let records = entries.iter().filter(|(_, record, _)| record.is_some());
            self.sent.lock().extend(records.map(|(key, ..)| key.clone()));
        }
        answer
    }
}

/// Node 1 with the rows of a backup, and the other nodes, which have newer rows.
struct Three {
    others: Arc<Others>,
    stores: Vec<Arc<ModelStore<FakeStore>>>,
    transfer: Arc<SlotTransfer>,
    routing: Arc<Routing>,
}

fn three() -> Three {
    of(3)
}

fn of(nodes: u16) -> Three {
    let others = Arc::new(Others::default());
    let stores: Vec<_> = (1..=nodes).map(|n| FakeStore::of(NodeNum(n))).collect();
    let node = |n: u16| node(nodes, &stores[usize::from(n) - 1], others.peers_of(NodeNum(n)));
    let (transfer, routing) = node(1);
    routing.set_rebuilding(true);
    *others.nodes.lock() = (2..=nodes).map(|n| (NodeNum(n), node(n).0)).collect();
    Three { others, stores, transfer, routing }
}

fn version(hlc: u64) -> Version {
    Version::plain(Hlc(hlc), Writer(1))
}

fn record(key: &Key, hlc: u64, value: Option<&'static str>) -> Record {
    Record::seal(key, version(hlc), Hlc(hlc), value.map_or(Content::Tombstone, Content::value))
}

fn floor(g: u64) -> Floor {
    Floor { written: Hlc(g), version: version(g), ballot: Ballot::sealing(Hlc(g)) }
}

impl Three {
    fn put(&self, node: usize, key: &Key, record: &Record) {
        self.stores[node - 1].put(key, record.clone());
    }

    fn token(&self, key: &Key) -> Token {
        self.routing.ring().unwrap().token(key)
    }

    async fn rebuilt(&self) {
        tokio::time::timeout(Duration::from_secs(600), self.transfer.run()).await.unwrap().unwrap();
    }

    fn held(&self, key: &Key) -> Option<u64> {
        self.stores[0].record(key).map(|record| record.version.hlc.0)
    }
}

#[tokio::test(start_paused = true)]
async fn only_differing_rows_are_sent() {
    let three = three();
    let keys: Vec<Key> = (0..500).map(|n| key(&format!("k{n}"))).collect();
    for key in &keys {
        let record = record(key, 5, Some("v"));
        (1..=3).for_each(|node| three.put(node, key, &record));
    }
    // One key was written since, and only one source has the newer record of another.
    for (at, nodes) in [(7, &[2, 3][..]), (8, &[3])] {
        nodes.iter().for_each(|node| three.put(*node, &keys[at], &record(&keys[at], 9, Some("w"))));
    }
    let new = key("new");
    (2..=3).for_each(|node| three.put(node, &new, &record(&new, 9, Some("n"))));
    three.rebuilt().await;
    assert_eq!([three.held(&keys[7]), three.held(&keys[8]), three.held(&new)], [Some(9); 3]);
    assert!(keys.iter().all(|key| three.held(key).is_some()));
    let sent = three.others.sent.lock().len();
    assert!((3..10).contains(&sent), "{sent} of 501 keys were sent");
    assert!(!three.routing.is_rebuilding());
}

#[tokio::test(start_paused = true)]
async fn slot_is_sent_once_when_the_store_is_empty() {
    let three = three();
    let key = key("k");
    (2..=3).for_each(|node| three.put(node, &key, &record(&key, 5, Some("v"))));
    three.rebuilt().await;
    // The second source compares with the rows that the first one sent.
    let (sent, compared) = (three.others.sent.lock().len(), *three.others.compared.lock());
    assert_eq!((three.held(&key), sent, compared), (Some(5), 1, 256));
}

/// The keys were deleted and purged after the backup was taken. Only the floor covers them.
#[tokio::test(start_paused = true)]
async fn keys_purged_after_the_backup_stay_deleted() {
    let three = three();
    let (purged, tombstone, newer, missed, other) =
        (key("a"), key("b"), key("c"), key("d"), key("e"));
    three.put(1, &purged, &record(&purged, 5, Some("old")));
    three.put(1, &tombstone, &record(&tombstone, 9, None));
    // A write that the sources missed is above their floor, so it stays.
    three.put(1, &newer, &record(&newer, 10, Some("new")));
    // Below the floor, a record stays if all sources have it, or only one of them.
    for node in [1, 2, 3] {
        three.put(node, &other, &record(&other, 4, Some("same")));
    }
    three.put(1, &missed, &record(&missed, 3, Some("here")));
    three.put(3, &missed, &record(&missed, 3, Some("here")));
    // Only one source has the newest floor.
    three.stores[1].raise_floor(floor(9));
    three.stores[2].raise_floor(floor(7));
    three.rebuilt().await;
    assert_eq!((three.held(&purged), three.held(&tombstone)), (None, None));
    assert_eq!(
        (three.held(&newer), three.held(&other), three.held(&missed)),
        (Some(10), Some(4), Some(3))
    );
    let kept = three.stores[0].kept(three.token(&purged).slot()).floor;
    assert_eq!(kept, floor(9), "the greatest floor of the sources is stored");
}

/// One existing value is older than the sources' value, and one is newer but below their floor. The
/// third was deleted at the sources, which still have the tombstone.
#[tokio::test(start_paused = true)]
async fn existing_rows_below_floor_are_replaced_by_source_rows() {
    let three = three();
    let (behind, ahead, deleted) = (key("a"), key("b"), key("c"));
    three.put(1, &behind, &record(&behind, 5, Some("old")));
    three.put(1, &ahead, &record(&ahead, 6, Some("never acknowledged")));
    three.put(1, &deleted, &record(&deleted, 5, Some("old")));
    for node in [2, 3] {
        three.put(node, &behind, &record(&behind, 8, Some("new")));
        three.put(node, &ahead, &record(&ahead, 2, Some("acknowledged")));
        three.put(node, &deleted, &record(&deleted, 20, None));
        three.stores[node - 1].raise_floor(floor(9));
    }
    three.rebuilt().await;
    assert_eq!(
        [three.held(&behind), three.held(&ahead), three.held(&deleted)],
        [Some(8), Some(2), Some(20)]
    );
}

#[tokio::test(start_paused = true)]
async fn registers_are_merged_from_sources_when_records_match() {
    let three = three();
    let key = key("k");
    let same = record(&key, 5, Some("v"));
    (1..=3).for_each(|node| three.put(node, &key, &same));
    let ballot = |hlc| Ballot { hlc: Hlc(hlc), writer: Writer(1) };
    let accepted = |hlc| Accepted {
        ballot: ballot(hlc),
        op: OpId(uuid::Uuid::nil()),
        record: Some(same.clone()),
        recent: IdempotencyHistory::NONE,
    };
    three.stores[0].rows().copy_bytes_max = usize::MAX;
    let registers = [(1, 3, 3), (2, 9, 4), (3, 7, 7)];
    for (node, promised, at) in registers {
        let register = Register { promised: ballot(promised), accepted: Some(accepted(at)) };
        three.stores[node - 1].rows().registers.insert(key.clone(), register);
    }
    three.rebuilt().await;
    let merged = Register { promised: ballot(9), accepted: Some(accepted(7)) };
    assert_eq!(three.stores[0].rows().registers.get(&key), Some(&merged));
    assert!(three.others.sent.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn rebuild_waits_when_only_one_of_two_sources_replies() {
    let three = three();
    let purged = key("a");
    three.put(1, &purged, &record(&purged, 5, Some("old")));
    // The source that has purged the key does not answer.
    three.stores[2].raise_floor(floor(9));
    three.put(2, &purged, &record(&purged, 6, None));
    three.others.silent.lock().insert(NodeNum(3));
    let running = three.transfer.run();
    tokio::pin!(running);
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut running).await.is_err());
    assert!(three.routing.is_rebuilding());
    three.others.silent.lock().clear();
    running.await.unwrap();
    assert_eq!(three.held(&purged), Some(6), "the other source still has the tombstone");
}

/// The comparison asks two of four copies, and the fetch may ask others: the source with the
/// greatest floor is not asked each time.
#[tokio::test(start_paused = true)]
async fn floor_from_comparison_still_applies_during_transfer() {
    let four = of(4);
    // The key is in the first slot, which is tried first.
    let purged =
        (0..).map(|n| key(&n.to_string())).find(|key| four.token(key).slot() == Slot(0)).unwrap();
    four.put(1, &purged, &record(&purged, 7, Some("old")));
    for (node, g) in [(2, 5), (3, 5), (4, 9)] {
        four.stores[node - 1].raise_floor(floor(g));
    }
    four.others.without_pages.lock().insert(NodeNum(3));
    four.rebuilt().await;
    assert_eq!(four.held(&purged), None);
}

/// The source with the other copy answers the comparison, and sends no pages.
#[tokio::test(start_paused = true)]
async fn member_keeps_its_previous_rows_while_it_catches_up() {
    let three = three();
    let leaves = Arc::new(begin(&topology(1, 3, 2), &TopologyRequest::Leave(NodeNum(3))).unwrap());
    three
        .others
        .nodes
        .lock()
        .values()
        .for_each(|other| other.parts.routing.install(Arc::clone(&leaves)));
    three.routing.install(Arc::clone(&leaves));
    three.routing.set_rebuilding(false);
    let shared = |key: &Key| {
        leaves.previous_replicas(three.token(key).slot()) == Some(&[NodeNum(3), NodeNum(1)])
    };
    let mine = (0..).map(|n| key(&n.to_string())).find(shared).unwrap();
    three.put(1, &mine, &record(&mine, 5, Some("acknowledged")));
    three.put(3, &mine, &record(&mine, 8, Some("one copy of another")));
    for node in [0, 2] {
        three.stores[node].raise_floor(floor(9));
    }
    three.others.without_pages.lock().insert(NodeNum(3));
    let running = Arc::clone(&three.transfer).follow_topology();
    tokio::pin!(running);
    assert!(tokio::time::timeout(Duration::from_secs(10), &mut running).await.is_err());
    assert_eq!(three.held(&mine), Some(5));
    three.others.without_pages.lock().clear();
    assert!(tokio::time::timeout(Duration::from_secs(10), &mut running).await.is_err());
    assert_eq!(three.held(&mine), Some(8));
    assert!(three.transfer.status.lock().caught_up);
}

/// Read repair stored the key here before the transfer. The sources' floor is above their rows, and
/// covers what they have purged.
#[tokio::test(start_paused = true)]
async fn row_that_sources_have_is_never_missing_during_catch_up() {
    let three = three();
    let more = Arc::new(begin(&topology(1, 3, 2), &TopologyRequest::ReplicationFactor(3)).unwrap());
    three
        .others
        .nodes
        .lock()
        .values()
        .for_each(|other| other.parts.routing.install(Arc::clone(&more)));
    three.routing.install(Arc::clone(&more));
    three.routing.set_rebuilding(false);
    let gained = |key: &Key| {
        more.previous_replicas(three.token(key).slot()).is_some_and(|b| !b.contains(&NodeNum(1)))
    };
    let old = (0..).map(|n| key(&n.to_string())).find(gained).unwrap();
    let beside =
        |key: &Key| *key != old && Leaf::of(three.token(key)) == Leaf::of(three.token(&old));
    let mut others = (0..).map(|n| key(&n.to_string())).filter(beside);
    let (purged, new) = (others.next().unwrap(), others.next().unwrap());
    (1..=3).for_each(|node| three.put(node, &old, &record(&old, 5, Some("old"))));
    three.put(1, &purged, &record(&purged, 4, Some("purged")));
    three.put(1, &new, &record(&new, 20, Some("under way")));
    (2..=3).for_each(|node| three.stores[node - 1].raise_floor(floor(9)));
    let (store, held) = (Arc::clone(&three.stores[0]), old.clone());
    *three.others.look.lock() = Some(Box::new(move || {
        assert!(store.record(&held).is_some(), "the record is missing during the transfer")
    }));
    let running = Arc::clone(&three.transfer).follow_topology();
    tokio::pin!(running);
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut running).await.is_err());
    assert!(three.transfer.status.lock().caught_up);
    assert_eq!([&old, &purged, &new].map(|key| three.held(key)), [Some(5), None, Some(20)]);
}
