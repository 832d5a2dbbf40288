//! Floors, seals and purging on disk.

use a3_ports::{PurgeStore, RecordStore, TransferStore};
use a3_protocol::repair::purge::RegisterRetention;
use a3_protocol::repair::purge::UNSETTLED_KEYS_PER_SLOT_MAX;
use a3_types::{
    Accepted, Ballot, DropRequest, DropResult, Floor, IdempotencyHistory, OpId, SealResult, Slot,
    SlotSet, SlotSurvey,
};

use super::dropping::connect;
use super::rare::{eventually, wait};
use super::register::{accepted, ballot};
use super::*;
use crate::query::tombstones::PURGE_BATCH_KEYS_MAX;

const ANY_AGE: RegisterRetention =
    RegisterRetention { now: Hlc::ZERO, promised_up_to: Hlc(u64::MAX) };

fn slot(text: &str) -> Slot {
    key(text).token(seed()).slot()
}

fn only(text: &str) -> SlotSet {
    [slot(text)].into_iter().collect()
}

fn floor(written: u64, version_hlc: u64) -> Floor {
    Floor {
        written: Hlc(written),
        version: version(version_hlc),
        ballot: Ballot::highest_at(Hlc(written)),
    }
}

fn delete(text: &str, hlc: u64) -> ReplicaRequest {
    let key = key(text);
    let record = record(&key, hlc, Content::Tombstone);
    ReplicaRequest::Write { key, record }
}

fn prepare(text: &str, hlc: u64) -> ReplicaRequest {
    ReplicaRequest::Prepare { key: key(text), ballot: ballot(hlc), results_of: Vec::new() }
}

fn accept(text: &str, at: u64, version: u64) -> ReplicaRequest {
    let record = Some(record(&key(text), version, Content::value(vec![7; 2000])));
    let accepted = Accepted {
        ballot: ballot(at),
        op: OpId(Uuid::nil()),
        record,
        recent: IdempotencyHistory::NONE,
    };
    ReplicaRequest::Accept { key: key(text), accepted: Box::new(accepted), next: Ballot::default() }
}

fn drop_request(text: &str, floor: Floor, up_to: u64) -> Vec<DropRequest> {
    vec![DropRequest { slot: slot(text), floor, up_to: Hlc(up_to) }]
}

#[test]
fn floor_rejects_purged_versions_and_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, delete("k", 5));
    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    let before = wait(store.survey(only("k")));
    assert_eq!((before[0].tombstones, before[0].floor), (1, floor(9, 5)));

    assert_eq!(
        wait(store.drop_tombstones(drop_request("k", floor(10, 5), 6), ANY_AGE)),
        DropResult::default(),
        "the replica has another floor"
    );
    assert_eq!(
        wait(store.drop_tombstones(drop_request("k", floor(9, 5), 4), ANY_AGE)),
        DropResult::default(),
        "the tombstone is too new"
    );

    let purged = DropResult { tombstones: 1, ..DropResult::default() };
    assert_eq!(wait(store.drop_tombstones(drop_request("k", floor(9, 5), 5), ANY_AGE)), purged);
    assert_eq!(call(&*store, read("k")), ReplicaReply::Record { record: None, floor: floor(9, 5) });
    assert_eq!(
        call(&*store, write("k", 4, "old")),
        ReplicaReply::BelowFloor { floor: floor(9, 5) }
    );

    wait(store.raise_floors(vec![(slot("k"), floor(7, 8))]));
    let both = floor(9, 5).merge(&floor(7, 8));
    eventually("the slots are counted", || store.totals().counted);
    assert_eq!(store.totals().tombstones, 0);

    store.close();
    drop(store);
    let store = open(dir.path());
    assert_eq!(wait(store.survey(only("k")))[0].floor, both, "no part of the floor decreases");
    assert_eq!(call(&*store, write("k", 4, "old")), ReplicaReply::BelowFloor { floor: both });
    assert!(matches!(
        call(&*store, write("k", 10, "new")),
        ReplicaReply::Stored { replaced: None }
    ));
}

#[test]
fn seal_preempts_lower_ballots_and_lists_unsettled_keys() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, write("k", 3, "v"));
    assert_eq!(call(&*store, accept("k", 5, 4)), ReplicaReply::Accepted);

    let sealed = wait(store.seal(only("k"), Hlc(7)));
    assert_eq!(sealed[0].unsettled, [key("k")]);

    let preempted = ReplicaReply::Preempted { promised: Ballot::highest_at(Hlc(7)) };
    assert_eq!(call(&*store, prepare("k", 7)), preempted);
    assert_eq!(call(&*store, accept("k", 6, 4)), preempted);

    let ReplicaReply::Promised(promise) = call(&*store, prepare("k", 8)) else {
        panic!("the ballot is above the seal")
    };
    assert_eq!(
        promise.floor,
        Floor::default(),
        "a seal is not a floor, so the accepted state is valid"
    );
    assert_eq!(promise.accepted.map(|accepted| accepted.ballot), Some(ballot(5)));

    call(&*store, write("k", 4, "v"));
    assert!(wait(store.seal(only("k"), Hlc(7)))[0].unsettled.is_empty());
}

#[test]
fn tombstone_is_purged_only_together_with_its_register() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, accept("k", 5, 4));
    call(&*store, delete("k", 6));
    wait(store.raise_floors(vec![(slot("k"), floor(4, 6))]));
    wait(store.raise_floors(vec![(slot("k"), Floor { written: Hlc(9), ..floor(4, 6) })]));
    let reached = Floor { written: Hlc(9), ..floor(4, 6) };

    let kept = DropResult { kept: 1, ..DropResult::default() };
    assert_eq!(
        wait(store.drop_tombstones(drop_request("k", reached, 6), ANY_AGE)),
        kept,
        "the promise is above the floor"
    );

    wait(store.raise_floors(vec![(slot("k"), floor(9, 6))]));
    let purged = DropResult { tombstones: 1, registers: 1, kept: 0 };
    assert_eq!(wait(store.drop_tombstones(drop_request("k", floor(9, 6), 6), ANY_AGE)), purged);

    call(&*store, prepare("orphan", 11));
    wait(store.raise_floors(vec![(slot("orphan"), floor(20, 0))]));
    assert_eq!(wait(store.survey(only("orphan")))[0].orphans, 1);
    assert_eq!(
        wait(store.drop_tombstones(drop_request("orphan", floor(20, 0), 10), ANY_AGE)).registers,
        0
    );
    assert_eq!(
        wait(store.drop_tombstones(drop_request("orphan", floor(20, 0), 11), ANY_AGE)).registers,
        1
    );

    store.close();
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    for table in ["records", "registers", "large_values"] {
        let count: u32 =
            conn.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0)).unwrap();
        assert_eq!(count, 0, "{table}");
    }
}

/// Two proposers found the tombstone, and both want to create the key again.
#[test]
fn promise_above_the_floor_survives_the_purge() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, delete("k", 5));
    for at in [11, 12] {
        assert!(matches!(call(&*store, prepare("k", at)), ReplicaReply::Promised(_)));
    }

    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    wait(store.drop_tombstones(drop_request("k", floor(9, 5), 5), ANY_AGE));

    let preempted = ReplicaReply::Preempted { promised: ballot(12) };
    assert_eq!(
        call(&*store, accept("k", 11, 6)),
        preempted,
        "two accepted states would have one version"
    );
    assert_eq!(call(&*store, accept("k", 12, 6)), ReplicaReply::Accepted);
}

#[test]
fn hints_and_tombstones_are_selected_by_write_time() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, hint(2, "a", 5, "v", true));
    assert!(wait(store.slots_with_hints(Hlc(4))).is_empty());
    assert_eq!(wait(store.slots_with_hints(Hlc(5))), only("a"));

    call(&*store, delete("k", 5));
    assert_eq!(wait(store.max_tombstone_version(slot("k"), Hlc(4))), Version::default());
    assert_eq!(wait(store.max_tombstone_version(slot("k"), Hlc(5))), version(5));
    assert_eq!(wait(store.survey(only("k")))[0].oldest, Some(Hlc(5)));
}

#[test]
fn damaged_floor_is_detected_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    store.close();
    drop(store);

    for (column, value) in [("written", 8), ("rmw", 1), ("slot", 1), ("sealed", 3), ("checksum", 0)]
    {
        let path = dir.path().join(format!("{column}.db"));
        std::fs::copy(dir.path().join("a3.db"), &path).unwrap();
        let conn = rusqlite::Connection::open(&path).unwrap();
        conn.execute(&format!("UPDATE floors SET {column} = {value}"), []).unwrap();
        drop(conn);

        let opened = Engine::open(&path, NodeNum(1), SyncMode::Full, 1);
        assert!(matches!(opened, Err(OpenError::Damaged { .. })), "{column}");
    }
}

/// Returns this many keys of one slot.
fn keys_in_one_slot(count: usize) -> Vec<String> {
    let wanted = slot("k");
    (0..).map(|n| format!("many-{n}")).filter(|text| slot(text) == wanted).take(count).collect()
}

#[test]
fn seal_lists_a_limited_number_of_keys_and_reports_more() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys = keys_in_one_slot(UNSETTLED_KEYS_PER_SLOT_MAX + 1);
    for key in &keys[..UNSETTLED_KEYS_PER_SLOT_MAX] {
        call(&*store, accept(key, 5, 4));
    }

    let sealed = |at| wait(store.seal(only("k"), Hlc(at))).remove(0);
    assert_eq!((sealed(7).unsettled.len(), sealed(7).more), (UNSETTLED_KEYS_PER_SLOT_MAX, false));

    // From now on, a ballot below the seal is rejected.
    call(&*store, accept(&keys[UNSETTLED_KEYS_PER_SLOT_MAX], 8, 4));
    assert_eq!((sealed(7).unsettled.len(), sealed(7).more), (UNSETTLED_KEYS_PER_SLOT_MAX, true));

    for key in &keys {
        let record = record(&super::key(key), 4, Content::value(vec![7; 2000]));
        call(&*store, ReplicaRequest::Write { key: super::key(key), record });
    }
    assert_eq!(sealed(7), SealResult::empty(slot("k")), "every accepted record is stored");
}

#[test]
fn accepted_write_is_settled_once_a_newer_one_is_stored() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());

    for (accepted, written) in [(4, 6), (8, 7)] {
        call(&*store, accept("k", accepted + 1, accepted));
        call(&*store, write("k", written, "plain"));
        let unsettled = wait(store.seal(only("k"), Hlc(3))).remove(0).unsettled;
        assert_eq!(!unsettled.is_empty(), accepted > written, "{accepted} {written}");
    }

    wait(store.raise_floors(vec![(slot("k"), floor(10, 1))]));
    assert_eq!(
        wait(store.seal(only("k"), Hlc(3))),
        [SealResult::empty(slot("k"))],
        "the accepted state is below the floor"
    );
}

#[test]
fn accepted_tombstone_below_the_floor_is_settled() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    let record = Some(record(&key("k"), 5, Content::Tombstone));
    let accepted = Accepted {
        ballot: ballot(12),
        op: OpId(Uuid::nil()),
        record,
        recent: IdempotencyHistory::NONE,
    };
    call(
        &*store,
        ReplicaRequest::Accept {
            key: key("k"),
            accepted: Box::new(accepted),
            next: Ballot::default(),
        },
    );

    assert!(
        matches!(call(&*store, delete("k", 5)), ReplicaReply::BelowFloor { .. }),
        "the floor rejects this tombstone"
    );
    assert_eq!(wait(store.seal(only("k"), Hlc(9))), [SealResult::empty(slot("k"))]);

    // The damaged record may be the accepted one, or an older one.
    call(&*store, write("k", 10, "v"));
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute("UPDATE records SET hlc = hlc + 1", []).unwrap();
    assert_eq!(wait(store.seal(only("k"), Hlc(9)))[0].unsettled, [key("k")]);
}

#[test]
fn damaged_register_affects_only_the_seal_of_its_slot() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let other = (0..).map(|n| format!("other-{n}")).find(|text| slot(text) != slot("k")).unwrap();
    call(&*store, accept("k", 5, 4));
    call(&*store, accept(&other, 5, 4));

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute("UPDATE registers SET promised_hlc = 6 WHERE key = x'6b'", []).unwrap();

    let mut both = only("k");
    both.insert(slot(&other));
    let sealed = wait(store.seal(both, Hlc(3)));
    for result in sealed {
        let is_damaged = result.slot == slot("k");
        assert_eq!(
            (result.damaged, result.unsettled.is_empty()),
            (is_damaged, is_damaged),
            "{}",
            result.slot
        );
    }
}

#[test]
fn slot_is_purged_in_several_steps() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys = keys_in_one_slot(2 * PURGE_BATCH_KEYS_MAX + 10);
    let (orphans, tombstones) = keys.split_at(PURGE_BATCH_KEYS_MAX + 5);
    for key in orphans {
        call(&*store, prepare(key, 4));
    }
    for key in tombstones {
        call(&*store, delete(key, 5));
    }
    call(&*store, write("k", 5, "stays"));

    let survey = wait(store.survey(only("k"))).remove(0);
    assert_eq!(
        (survey.tombstones, survey.orphans),
        (tombstones.len() as u64, orphans.len() as u64)
    );
    assert_eq!(
        (survey.oldest, survey.oldest_orphan, survey.promised),
        (Some(Hlc(5)), Some(Hlc(4)), Hlc(4))
    );

    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    let dropped = wait(store.drop_tombstones(drop_request("k", floor(9, 5), 5), ANY_AGE));

    let all = DropResult {
        tombstones: tombstones.len() as u64,
        registers: orphans.len() as u64,
        kept: 0,
    };
    assert_eq!(dropped, all);
    let survey = wait(store.survey(only("k"))).remove(0);
    assert_eq!(survey, SlotSurvey::empty(slot("k"), floor(9, 5)));
    assert!(matches!(call(&*store, read("k")), ReplicaReply::Record { record: Some(_), .. }));
}

#[test]
fn tombstone_list_follows_the_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    let listed = || -> Vec<i64> {
        let mut select = conn.prepare("SELECT written FROM tombstones ORDER BY written").unwrap();
        select.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };

    let mut steps = vec![];
    for request in [delete("k", 5), delete("k", 7), write("k", 8, "again"), delete("k", 9)] {
        call(&*store, request);
        steps.push(listed());
    }
    assert_eq!(steps, [vec![5], vec![7], vec![], vec![9]]);

    // The damaged record may be a tombstone. A superfluous entry is deleted when a purge finds it.
    conn.execute("INSERT INTO tombstones VALUES (?1, 2, x'6b'), (?1, 3, x'6162')", [slot("k").0])
        .unwrap();
    conn.execute("UPDATE records SET hlc = hlc + 1", []).unwrap();
    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    assert_eq!(
        wait(store.drop_tombstones(drop_request("k", floor(9, 5), 9), ANY_AGE)),
        DropResult::default()
    );
    assert_eq!(listed(), [2, 9]);

    call(&*store, write("k", 10, "healed"));
    assert_eq!(
        wait(store.drop_tombstones(drop_request("k", floor(9, 5), 9), ANY_AGE)),
        DropResult::default()
    );
    assert!(listed().is_empty());
}

#[test]
fn slot_transfer_includes_the_purge_floor() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    wait(store.raise_floors(vec![(slot("k"), floor(9, 5))]));
    assert_eq!(wait(store.slot_page(slot("k"), None)).floor, floor(9, 5));
}

#[test]
fn tombstone_list_is_added_to_an_older_database() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, delete("k", 5));
    store.close();
    drop(store);

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute_batch(
        "DROP TABLE tombstones; DROP TABLE results; DROP TABLE tokens; DROP TABLE old_copies; \
         DROP TABLE result_log; DROP TABLE live_keys; DROP TABLE deleted_keys; \
         DROP TABLE unlisted_slots; \
         PRAGMA user_version = 5",
    )
    .unwrap();
    drop(conn);

    let store = open(dir.path());
    let survey = wait(store.survey(only("k"))).remove(0);
    assert_eq!((survey.tombstones, survey.oldest), (1, Some(Hlc(5))));
}

/// The scan listed the key as a tombstone or as an orphaned register, and then a request arrived.
#[test]
fn purge_keeps_a_key_that_has_changed_since_the_scan() {
    for (listed_at, request) in [(Some(Hlc(5)), write("k", 6, "v")), (None, prepare("k", 20))] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        call(&*store, request);
        wait(store.raise_floors(vec![(slot("k"), floor(9, 9))]));

        let outcome = wait(store.mutate(Mutation::Purge {
            seed: seed(),
            drop: drop_request("k", floor(9, 9), 9)[0],
            age: ANY_AGE,
            keys: vec![(b"k".to_vec(), listed_at)],
        }));

        assert_eq!(outcome, MutationOutcome::Purged(DropResult::default()), "{listed_at:?}");
    }
}

#[test]
fn purge_keeps_a_tombstone_whose_register_is_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call_all(&*store, vec![delete("k", 5), prepare("k", 20)]);
    wait(store.raise_floors(vec![(slot("k"), floor(9, 9))]));
    connect(dir.path()).execute("UPDATE registers SET promised_hlc = 0", []).unwrap();

    let dropped = wait(store.drop_tombstones(drop_request("k", floor(9, 9), 9), ANY_AGE));

    assert_eq!(dropped, DropResult::default());
}

#[test]
fn purge_keeps_a_register_whose_results_a_retry_may_need() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let tombstone = record(&key("k"), 5, Content::Tombstone);
    let with_result = Box::new(accepted(5, Some(tombstone), 1));
    let accept = ReplicaRequest::Accept { key: key("k"), accepted: with_result, next: ballot(5) };
    call_all(&*store, vec![accept, delete("k", 5)]);
    wait(store.raise_floors(vec![(slot("k"), floor(9, 9))]));

    let retention = RegisterRetention { promised_up_to: Hlc(4), ..ANY_AGE };
    let dropped = wait(store.drop_tombstones(drop_request("k", floor(9, 9), 9), retention));

    assert_eq!(dropped, DropResult { tombstones: 1, ..DropResult::default() });
}
