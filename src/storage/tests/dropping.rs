//! Dropping whole slots: nothing of them remains, and nothing else changes.

use a3_ports::{HashTreeStore, HintStore, PurgeStore, RecordStore, TransferStore};
use a3_types::{Ballot, Floor, HashSum, Slot, SlotSet};

use super::rare::{eventually, wait};
use super::register::{accepted, ballot};
use super::*;
use crate::engine::drop_slots::STEP_ROWS_MAX;

const DROPPED_SLOT: Slot = Slot(7);
const KEPT_SLOT: Slot = Slot(8);

/// Generates keys that hash to this slot, in no particular order.
pub(super) fn keys_of(slot: Slot) -> impl Iterator<Item = Key> {
    (0u32..).map(|n| key(&format!("k{n}"))).filter(move |key| key.token(seed()).slot() == slot)
}

fn only(slot: Slot) -> SlotSet {
    [slot].into_iter().collect()
}

pub(super) fn put(key: &Key, content: Content) -> ReplicaRequest {
    ReplicaRequest::Write { key: key.clone(), record: record(key, 5, content) }
}

fn accept(key: &Key, size: usize) -> ReplicaRequest {
    let state = accepted(9, Some(record(key, 6, Content::value(vec![6; size]))), 1);
    ReplicaRequest::Accept { key: key.clone(), accepted: Box::new(state), next: Ballot::default() }
}

/// Writes some of everything: small and large values, one with an expiry time, a tombstone,
/// registers with and without a record, and a hint.
fn fill(store: &SqliteStore, slot: Slot) -> Vec<Key> {
    let keys: Vec<Key> = keys_of(slot).take(6).collect();
    let expiring =
        Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(1 << 40) };
    let requests = vec![
        put(&keys[0], Content::value("small")),
        put(&keys[1], Content::value(vec![slot.0; 5000])),
        put(&keys[2], expiring),
        put(&keys[3], Content::Tombstone),
        accept(&keys[1], 3000),
        accept(&keys[4], 10),
        ReplicaRequest::Prepare { key: keys[5].clone(), ballot: ballot(4), results_of: Vec::new() },
        ReplicaRequest::Hint {
            target: NodeNum(2),
            key: keys[0].clone(),
            record: record(&keys[0], 7, Content::value(vec![7; 900])),
            counted: true,
        },
    ];

    for reply in call_all(store, requests) {
        assert!(reply.is_ok());
    }
    keys
}

fn count(conn: &rusqlite::Connection, table: &str) -> u32 {
    conn.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0)).unwrap()
}

pub(super) fn connect(dir: &Path) -> rusqlite::Connection {
    let conn = rusqlite::Connection::open(dir.join("a3.db")).unwrap();
    conn.busy_timeout(Duration::from_secs(20)).unwrap();
    conn
}

const TABLES: [&str; 6] = ["records", "registers", "large_values", "ends", "tombstones", "hints"];

#[test]
fn dropping_a_slot_deletes_its_rows_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    fill(&store, KEPT_SLOT);
    eventually("the slots are counted", || store.totals().counted);

    let conn = connect(dir.path());
    let counts = || TABLES.map(|table| count(&conn, table));
    let baseline = counts();
    let totals = store.totals();
    let sums = store.slot_sums();
    let kept = wait(store.slot_page(KEPT_SLOT, None));

    let keys = fill(&store, DROPPED_SLOT);
    let floor = Floor { written: Hlc(3), version: version(3), ballot: ballot(3) };
    wait(store.raise_floors(vec![(DROPPED_SLOT, floor)]));
    wait(store.seal(only(DROPPED_SLOT), Hlc(3)));
    assert_eq!(counts(), baseline.map(|rows| 2 * rows));
    let last_change = store.changes().head();

    assert_eq!(wait(store.drop_slots(only(DROPPED_SLOT))), 4 + 3);

    let mut remaining = baseline;
    // The hint and its large value stay.
    remaining[2] += 1;
    remaining[5] += 1;
    assert_eq!(counts(), remaining);
    let now = store.totals();
    assert_eq!(
        (now.keys, now.tombstones, now.bytes),
        (totals.keys, totals.tombstones, totals.bytes)
    );
    assert_eq!(store.slot_sums(), sums, "the sums change with the rows, without a recount");
    assert_eq!(wait(store.slot_page(KEPT_SLOT, None)), kept);
    assert_eq!(store.changes().head(), last_change, "a dropped slot is no change");

    let prepare =
        ReplicaRequest::Prepare { key: keys[5].clone(), ballot: ballot(1), results_of: Vec::new() };
    assert!(
        matches!(call(&*store, prepare), ReplicaReply::Promised(_)),
        "floor, seal and promise are deleted"
    );

    assert_eq!(wait(store.drop_slots(only(DROPPED_SLOT))), 1);
    assert_eq!(wait(store.drop_slots(only(DROPPED_SLOT))), 0);
    assert_eq!(wait(store.hints(NodeNum(2), None, 10)).len(), 2);
}

/// After the slot moves back, read repair may write a value that is older than its former floor.
#[test]
fn returned_slot_accepts_values_below_its_former_floor() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let key = keys_of(DROPPED_SLOT).next().unwrap();
    let floor = |at| Floor { written: Hlc(at), version: version(at), ballot: ballot(at) };
    wait(store.raise_floors(vec![(DROPPED_SLOT, floor(9)), (KEPT_SLOT, floor(9))]));
    let write = || put(&key, Content::value("old"));
    assert!(matches!(call(&*store, write()), ReplicaReply::BelowFloor { .. }));

    wait(store.drop_slots(only(DROPPED_SLOT)));
    let floors = |store: &SqliteStore| {
        [DROPPED_SLOT, KEPT_SLOT].map(|slot| wait(store.survey(only(slot)))[0].floor)
    };
    assert_eq!(floors(&store), [Floor::default(), floor(9)]);

    drop(store);
    let store = open(dir.path());
    assert_eq!(floors(&store), [Floor::default(), floor(9)], "also on disk");
    assert_eq!(call(&*store, write()), ReplicaReply::Stored { replaced: None });

    wait(store.raise_floors(vec![(DROPPED_SLOT, floor(5))]));
    assert_eq!(floors(&store), [floor(5), floor(9)], "the floor of the sources applies");
}

#[test]
fn many_rows_are_dropped_in_several_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys: Vec<Key> = keys_of(DROPPED_SLOT).take(2 * STEP_ROWS_MAX + 3).collect();
    let other_keys = keys_of(KEPT_SLOT).take(3);
    call_all(
        &*store,
        keys.iter().cloned().chain(other_keys).map(|key| put(&key, Content::value("v"))).collect(),
    );
    let prepare = |key: &Key| ReplicaRequest::Prepare {
        key: key.clone(),
        ballot: ballot(4),
        results_of: Vec::new(),
    };
    call_all(&*store, keys[..STEP_ROWS_MAX].iter().map(prepare).collect());
    eventually("the slots are counted", || store.totals().counted);

    let step = || match wait(store.mutate(Mutation::DropSlot { seed: seed(), slot: DROPPED_SLOT }))
    {
        MutationOutcome::DroppedPart(dropped, more) => {
            (dropped, more, store.totals().keys, store.slot_sums()[DROPPED_SLOT.index()])
        }
        other => panic!("{other:?}"),
    };

    let step_rows = STEP_ROWS_MAX as u64;
    let record_count = |sum: Option<HashSum>| sum.unwrap().records;
    let (dropped, more, keys_left, sum) = step();
    assert_eq!(
        (dropped, more, keys_left, record_count(sum)),
        (step_rows, true, step_rows + 6, step_rows + 3),
        "the sums are exact after each step"
    );

    // A few records are left, and as many registers as one transaction drops.
    assert_eq!(wait(store.drop_slots(only(DROPPED_SLOT))), step_rows + 3 + step_rows);
    assert_eq!(store.totals().keys, 3);
    assert_eq!(store.slot_sums()[DROPPED_SLOT.index()], Some(HashSum::default()));
}

#[test]
fn large_values_are_dropped_a_few_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for key in keys_of(DROPPED_SLOT).take(6) {
        call_all(&*store, vec![put(&key, Content::value(vec![1; 1 << 20])), accept(&key, 1 << 20)]);
    }

    let step = || wait(store.mutate(Mutation::DropSlot { seed: seed(), slot: DROPPED_SLOT }));
    let steps: Vec<_> = std::iter::repeat_with(step).take(3).collect();

    assert_eq!(
        steps,
        [(4, true), (2 + 4, true), (2, false)]
            .map(|(dropped, more)| MutationOutcome::DroppedPart(dropped, more))
    );
    assert_eq!(count(&connect(dir.path()), "large_values"), 0);
}

#[test]
fn damaged_rows_are_dropped_except_registers_of_unknown_keys() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys = fill(&store, DROPPED_SLOT);
    let other_keys = fill(&store, KEPT_SLOT);
    eventually("the slots are counted", || store.totals().counted);
    let baseline = store.slot_sums()[KEPT_SLOT.index()];

    let conn = connect(dir.path());
    let change = |sql: &str, key: &Key| {
        let of_slot = i64::from(key.token(seed()).slot().0);
        assert_eq!(
            conn.execute(sql, rusqlite::params![of_slot, key.as_bytes()]).unwrap(),
            1,
            "{sql}"
        );
    };

    // A damaged value, a pointer to another row's large value, a damaged key, and a row whose slot
    // was changed to this one.
    change("UPDATE records SET value = x'00' WHERE slot = ?1 AND key = ?2", &keys[0]);
    let others = "SELECT large FROM records WHERE slot = 8 AND large IS NOT NULL";
    change(
        &format!("UPDATE records SET large = ({others}) WHERE slot = ?1 AND key = ?2"),
        &keys[1],
    );
    change("UPDATE records SET key = x'ff' WHERE slot = ?1 AND key = ?2", &keys[3]);
    change("UPDATE records SET slot = 7 WHERE slot = ?1 AND key = ?2", &other_keys[0]);
    // A damaged promise, and a damaged key.
    change("UPDATE registers SET promised_hlc = 1 WHERE slot = ?1 AND key = ?2", &keys[4]);
    change("UPDATE registers SET key = x'ff' WHERE slot = ?1 AND key = ?2", &keys[5]);

    assert_eq!(wait(store.drop_slots(only(DROPPED_SLOT))), 5 + 2);

    let remaining = |table| {
        conn.query_row(&format!("SELECT count(*) FROM {table} WHERE slot = 7"), [], |row| {
            row.get(0)
        })
    };
    assert_eq!((remaining("records"), remaining("tombstones")), (Ok(0u32), Ok(0)));
    assert_eq!(remaining("registers"), Ok(1), "it may belong to another slot");

    let large =
        ReplicaRequest::Read { key: other_keys[1].clone(), part: ReadPart::Record, hints: false };
    assert_eq!(
        value_of(call(&*store, large)).map(|value| value.len()),
        Some(5000),
        "a damaged row pointed to this value"
    );

    eventually("both slots are recounted", || {
        store.slot_sums().iter().all(Option::is_some) && store.totals().keys == 2
    });
    assert_eq!(store.slot_sums()[DROPPED_SLOT.index()], Some(HashSum::default()));
    assert_eq!(
        store.slot_sums()[KEPT_SLOT.index()].unwrap().records,
        baseline.unwrap().records - 1,
        "one row was moved to another slot"
    );
}

#[test]
fn dropping_a_slot_always_syncs() {
    let drop = Mutation::DropSlot { seed: seed(), slot: DROPPED_SLOT };
    assert!(drop.always_syncs());
}

#[test]
fn floor_stays_until_the_last_row_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys = keys_of(DROPPED_SLOT).take(STEP_ROWS_MAX + 1);
    call_all(&*store, keys.map(|key| put(&key, Content::value("v"))).collect());
    let floor = Floor { written: Hlc(3), version: version(3), ballot: ballot(3) };
    wait(store.raise_floors(vec![(DROPPED_SLOT, floor)]));

    wait(store.mutate(Mutation::DropSlot { seed: seed(), slot: DROPPED_SLOT }));

    assert_eq!(store.floor(DROPPED_SLOT).floor, floor);
}

#[test]
fn damaged_row_is_not_deleted_once_it_has_been_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 5, "v"));
    connect(dir.path()).execute("UPDATE records SET value = x'00'", []).unwrap();
    call(&*store, write("k", 6, "repaired"));

    let slot = key("k").token(seed()).slot();
    let deleted = wait(store.delete_damaged(slot, vec![(slot.0.into(), b"k".to_vec())]));

    assert_eq!(deleted, 0);
    assert_eq!(value_of(call(&*store, read("k"))), Some("repaired".into()));
}
