//! Transfers and scans of a slot. Unlike the model store, SQLite reads a large slot in parts.

use a3_ports::{HashTreeStore, Refusal, TransferStore};
use a3_types::{Floor, Leaf, Slot};

use super::damage::wait_for;
use super::dropping::{connect, keys_of, put};
use super::rare::wait;
use super::register::ballot;
use super::*;

const SLOT: Slot = Slot(7);
const DAMAGE_PROMISE: &str = "UPDATE registers SET promised_hlc = 0";

/// Writes `count` values to the slot, and returns their keys in order.
fn fill(store: &SqliteStore, count: usize, value_bytes: usize) -> Vec<Key> {
    let mut keys: Vec<Key> = keys_of(SLOT).take(count).collect();
    keys.sort();

    let content = Content::value(vec![7; value_bytes]);
    call_all(store, keys.iter().map(|key| put(key, content.clone())).collect());
    keys
}

fn prepare(key: &Key) -> ReplicaRequest {
    ReplicaRequest::Prepare { key: key.clone(), ballot: ballot(4), results_of: Vec::new() }
}

#[test]
fn pages_of_a_large_slot_contain_every_key_once() {
    for (count, value_bytes) in [(1100, 1), (3, 400_000)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let keys = fill(&store, count, value_bytes);

        let first = wait(store.slot_page(SLOT, None));
        assert!(first.next.is_some(), "{count} keys need a second page");
        let second = wait(store.slot_page(SLOT, first.next));

        let entries = first.entries.into_iter().chain(second.entries);
        assert_eq!(entries.map(|(key, ..)| key).collect::<Vec<_>>(), keys);
        assert_eq!(second.next, None);
    }
}

#[test]
fn page_with_a_damaged_row_is_not_sent() {
    for sql in [
        "UPDATE records SET checksum = 0",
        "UPDATE records SET slot = 8 WHERE key = (SELECT max(key) FROM records)",
        DAMAGE_PROMISE,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let keys = fill(&store, 3, 400_000);
        call(&*store, prepare(&keys[0]));
        connect(dir.path()).execute(sql, []).unwrap();

        let error = wait_for(store.slot_page(SLOT, None)).err();

        assert!(matches!(error, Some(StoreError::Damaged(_))), "{sql}: {error:?}");
    }
}

#[test]
fn merge_into_a_damaged_register_fails() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let key = keys_of(SLOT).next().unwrap();
    call(&*store, prepare(&key));
    let entry = wait(store.slot_page(SLOT, None)).entries.remove(0);
    connect(dir.path()).execute(DAMAGE_PROMISE, []).unwrap();

    let result = wait_for(store.merge_slot(vec![(key.token(seed()), entry)], MergeLogging::Logged));

    assert!(matches!(result, Err(StoreError::Damaged(_))), "{result:?}");
}

#[test]
fn scan_of_a_whole_slot_finds_a_damaged_promise() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let key = keys_of(SLOT).next().unwrap();
    call(&*store, prepare(&key));
    connect(dir.path()).execute(DAMAGE_PROMISE, []).unwrap();

    let leaves = (0..=u16::MAX).map(Leaf).filter(|leaf| leaf.slot() == SLOT).collect();
    let contents = wait(store.leaf_contents(SLOT, leaves));

    assert_eq!(contents.lost, [key.as_bytes()]);
}

#[test]
fn scan_of_selected_leaves_continues_past_its_first_chunk() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys = fill(&store, 5, 1 << 20);

    let leaves = keys.iter().map(|key| Leaf::from_token(key.token(seed()))).collect();
    let contents = wait(store.leaf_contents(SLOT, leaves));

    assert_eq!(contents.intact.len(), keys.len());
}

#[test]
fn only_intact_records_below_the_floor_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("damaged", 5, "v"));
    connect(dir.path()).execute("UPDATE records SET checksum = 0", []).unwrap();
    call_all(&*store, vec![write("old", 5, "v"), write("new", 10, "v")]);

    let floor = Floor { written: Hlc(9), version: version(9), ballot: ballot(9) };
    let keys = ["damaged", "old", "new"].map(key).map(|key| (key.token(seed()), key));
    let dropped = wait(store.drop_records_below_floor(floor, keys.into()));

    assert_eq!(dropped, 1);
    assert_eq!(value_of(call(&*store, read("new"))), Some("v".into()));
    assert_eq!(call(&*store, read("damaged")), ReplicaReply::Refused(Refusal::Damaged));
}
