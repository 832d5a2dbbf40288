//! Work on large values is split into transactions by the bytes that it touches, and repair
//! loads them within the memory for reads.

use a3_ports::{CommitObserver, DiskChange, HashTreeStore, HintStore, Refusal, TransferStore};
use a3_types::memory::MemoryPlan;
use a3_types::{Floor, LeafSet, Slot, SlotSet, Token};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::dropping::{connect, keys_of, put};
use super::rare::wait;
use super::*;
use crate::engine::{BATCH_BYTES_MAX, STEP_BYTES_MAX};

const VALUE_BYTES: usize = 1 << 20;
const VALUES: usize = 40;
const EXPIRES_AT_MS: u64 = 1 << 40;

/// Records the number of changes in each transaction.
#[derive(Default)]
struct Transactions(Mutex<Vec<usize>>);

impl CommitObserver for Transactions {
    fn before_commit(&self, changes: &[DiskChange]) {
        self.0.lock().push(changes.len());
    }

    fn after_commit(&self) {}
}

fn large_value() -> Content {
    let bytes = vec![7; VALUE_BYTES].into();
    Content::Value { bytes, content_type: None, expires_at_ms: Some(EXPIRES_AT_MS) }
}

#[test]
fn large_value_is_not_read_for_a_reader_that_omits_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(options(dir.path()));
    let key = key("photo");
    call(&*store, put(&key, large_value()));

    for part in [ReadPart::RecordUnlessLarge, ReadPart::VersionUnlessLarge] {
        let reply = call(&*store, ReplicaRequest::Read { key: key.clone(), part, hints: false });
        assert_eq!(reply, ReplicaReply::Refused(Refusal::TooLarge { bytes: VALUE_BYTES as u64 }));
    }
}

/// Stores large values, and checks that `remove` frees them all, at most `bytes_max` at a time.
fn check_removal(
    bytes_max: u64,
    request_for: impl Fn(&Key, Content) -> ReplicaRequest,
    remove: impl FnOnce(&SqliteStore, Vec<(Token, Key)>),
) {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(Options { hint_bytes_max: u64::MAX / 2, ..options(dir.path()) });
    let keys: Vec<Key> = (0..VALUES).map(|n| key(&format!("photo/{n}"))).collect();
    for key in &keys {
        call(&*store, request_for(key, large_value()));
    }

    let transactions = Arc::new(Transactions::default());
    store.set_commit_observer(transactions.clone());
    remove(&store, keys.into_iter().map(|key| (key.token(seed()), key)).collect());

    let sizes = transactions.0.lock();
    assert_eq!(sizes.iter().sum::<usize>(), VALUES);
    // A transaction may exceed its limit by one step.
    let values_max = (bytes_max + STEP_BYTES_MAX) as usize / VALUE_BYTES;
    assert!(sizes.iter().all(|values| *values <= values_max), "{sizes:?}");

    let conn = connect(dir.path());
    assert!(!conn.prepare("SELECT id FROM large_values").unwrap().exists([]).unwrap());
}

#[test]
fn expiry_frees_a_few_values_per_transaction() {
    check_removal(STEP_BYTES_MAX, put, |store, _| {
        let expire = |limit| wait(store.expire_values(Hlc::from_ms(EXPIRES_AT_MS), limit)).len();
        assert_eq!(expire(VALUES - 3), VALUES - 3, "fewer would mean that nothing is due");
        assert_eq!(expire(VALUES), 3);
    });
}

#[test]
fn deletes_that_arrive_together_are_split_into_transactions() {
    check_removal(BATCH_BYTES_MAX, put, |store, keys| {
        let delete = |(_, key): (Token, Key)| {
            let record = record(&key, 6, Content::Tombstone);
            ReplicaRequest::Write { key, record }
        };
        for reply in call_all(store, keys.into_iter().map(delete).collect()) {
            assert!(matches!(reply, Ok(ReplicaReply::Stored { replaced: Some(_) })), "{reply:?}");
        }
    });
}

#[test]
fn transferred_tombstones_are_split_into_transactions() {
    check_removal(STEP_BYTES_MAX, put, |store, keys| {
        let entry = |(token, key): (Token, Key)| {
            let tombstone = record(&key, 6, Content::Tombstone);
            (token, (key, Some(tombstone), None))
        };
        wait(store.merge_slot(keys.into_iter().map(entry).collect(), MergeLogging::Logged));
    });
}

#[test]
fn values_below_a_floor_are_dropped_in_several_transactions() {
    check_removal(STEP_BYTES_MAX, put, |store, keys| {
        let floor = Floor { written: Hlc(9), version: version(9), ..Floor::default() };
        assert_eq!(wait(store.drop_records_below_floor(floor, keys)), VALUES as u64);
    });
}

#[test]
fn slots_share_a_transaction_only_while_it_stays_small() {
    check_removal(STEP_BYTES_MAX, put, |store, _| {
        assert_eq!(wait(store.drop_slots(SlotSet::ALL)), VALUES as u64);
    });
}

#[test]
fn old_hints_are_dropped_a_few_per_transaction() {
    let hint = |key: &Key, content| ReplicaRequest::Hint {
        target: NodeNum(2),
        key: key.clone(),
        record: record(key, 5, content),
        counted: false,
    };
    check_removal(STEP_BYTES_MAX, hint, |store, _| {
        assert_eq!(wait(store.drop_hints_before(u64::MAX / 2)), VALUES as u64);
    });
}

#[test]
fn stale_entries_of_the_expiry_list_do_not_hide_expired_values() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, put(&key("photo"), large_value()));
    let stale_entries = "INSERT INTO ends VALUES (1, 1, x'61'), (2, 1, x'61'), (3, 1, x'61')";
    connect(dir.path()).execute(stale_entries, []).unwrap();

    assert_eq!(wait(store.expire_values(Hlc::from_ms(EXPIRES_AT_MS), 3)).len(), 1);
}

#[test]
fn page_reads_no_value_that_the_receiver_already_has() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for key in keys_of(Slot(7)).take(3) {
        call(&*store, put(&key, large_value()));
    }

    let page = wait(store.slot_page_for_leaves(Slot(7), LeafSet::NONE, None));

    assert_eq!(page.next, None);
    assert!(page.entries.iter().all(|(_, record, _)| record.is_none()));
}

const HUGE_BYTES: usize = 2 << 20;

/// Opens a store whose memory for reads holds two huge values. It has one such record and hint.
fn store_with_room_for_two(dir: &Path) -> Arc<SqliteStore> {
    let memory = MemoryPlan { read_bytes: 2 * HUGE_BYTES, ..MemoryPlan::LARGEST };
    let store = open_with(Options { hint_bytes_max: u64::MAX / 2, memory, ..options(dir) });
    call(&*store, write("huge", 1, vec![1; HUGE_BYTES]));
    call(&*store, hint(2, "hinted", 1, vec![2; HUGE_BYTES], false));
    store
}

/// Loads the store's hint as handoff does, or its record as anti-entropy does.
async fn load_for_repair(store: &SqliteStore, is_hint: bool) -> Record {
    if is_hint {
        return store.hints(NodeNum(2), None, 10).await.unwrap().remove(0).record;
    }

    let keys = vec![(key("huge").token(seed()).slot(), key("huge"))];
    store.records(keys).await.unwrap().0.remove(0).1
}

#[tokio::test]
async fn repair_holds_one_huge_value_at_a_time_and_leaves_room_for_clients() {
    for is_hint in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_room_for_two(dir.path());

        let first = load_for_repair(&store, is_hint).await;
        let mut second = Box::pin(load_for_repair(&store, !is_hint));
        assert!(timeout(Duration::from_millis(100), &mut second).await.is_err());
        assert!(store.read_value_pool().reserve(HUGE_BYTES).is_some());

        drop(first);
        assert_eq!(second.await.content_bytes(), HUGE_BYTES);
    }
}

#[tokio::test(start_paused = true)]
async fn page_of_records_stays_whole_while_clients_use_the_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_room_for_two(dir.path());
    call(&*store, write("small", 1, "value"));
    let _clients = store.read_value_pool().reserve(2 * HUGE_BYTES);
    let keys = ["absent", "small", "huge"].map(|name| (key(name).token(seed()).slot(), key(name)));
    let started_at = Instant::now();

    let (records, looked_up) = store.records(keys.to_vec()).await.unwrap();

    assert_eq!((records.len(), looked_up), (2, 3));
    assert_eq!(started_at.elapsed().as_secs(), 10);
}
