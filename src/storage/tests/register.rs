//! Registers on disk: promises and accepted states survive a crash, and a damaged register is never
//! treated as an empty one.

use a3_ports::Refusal;
use a3_types::{
    Accepted, Ballot, Floor, IdempotencyHistory, IdempotencyId, IdempotencyRecord,
    IdempotentResult, OpId, Promise,
};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;
use crate::engine::to_mutation;
use crate::metrics::STORE_DAMAGED;
use crate::tables::register::put_accepted;

pub(super) fn ballot(hlc: u64) -> Ballot {
    Ballot { hlc: Hlc(hlc), writer: WriterId(3) }
}

pub(super) fn accepted(at: u64, record: Option<Record>, result_count: usize) -> Accepted {
    let entry = |n: usize| IdempotencyRecord {
        request: IdempotencyId { key: n as u128, request: u128::MAX - n as u128 },
        answer: IdempotentResult::Replaced,
        version: version(at),
        until_ms: at,
    };
    let recent = IdempotencyHistory::new((0..result_count).map(entry).collect());
    Accepted { ballot: ballot(at), op: OpId(Uuid::from_u128(at.into())), record, recent }
}

fn value(text: &str, hlc: u64, value: impl Into<bytes::Bytes>) -> Option<Record> {
    Some(record(&key(text), hlc, Content::value(value)))
}

fn prepare(text: &str, hlc: u64) -> ReplicaRequest {
    ReplicaRequest::Prepare { key: key(text), ballot: ballot(hlc), results_of: Vec::new() }
}

fn accept(text: &str, accepted: Accepted) -> ReplicaRequest {
    ReplicaRequest::Accept { key: key(text), accepted: Box::new(accepted), next: Ballot::default() }
}

fn promised(accepted: Option<Accepted>, record: Option<Record>) -> ReplicaReply {
    ReplicaReply::Promised(Box::new(Promise {
        accepted,
        record,
        floor: Floor::default(),
        results: Default::default(),
    }))
}

const DAMAGED: ReplicaReply = ReplicaReply::Refused(Refusal::Damaged);

fn engine(dir: &Path) -> Engine {
    Engine::open(&dir.join("a3.db"), NodeNum(1), SyncMode::Full, 1 << 30).unwrap()
}

/// Applies all requests in one transaction.
fn apply(engine: &mut Engine, requests: Vec<ReplicaRequest>) -> Vec<MutationOutcome> {
    engine.apply(BatchTime::default(), &changes(requests)).unwrap()
}

fn changes(requests: Vec<ReplicaRequest>) -> Vec<Mutation> {
    let change = |request: ReplicaRequest| {
        let token = request.key().token(seed());
        to_mutation(token, request).unwrap()
    };
    requests.into_iter().map(change).collect()
}

fn large_values(conn: &rusqlite::Connection) -> u32 {
    conn.query_row("SELECT count(*) FROM large_values", [], |row| row.get(0)).unwrap()
}

#[test]
fn promises_and_accepted_states_survive_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let normal = Options { durability: SyncMode::Normal, ..options(dir.path()) };
    let store = SqliteStore::open(normal, Arc::new(SystemClock), &TestEntropy).unwrap();
    let small = accepted(5, value("small", 5, "v"), 2);
    let large = accepted(5, value("large", 5, vec![5; 1 << 20]), 8);
    let none = accepted(5, None, 0);

    for (text, state) in [("small", &small), ("large", &large), ("none", &none)] {
        assert_eq!(call(&*store, prepare(text, 5)), promised(None, None));
        assert_eq!(call(&*store, accept(text, state.clone())), ReplicaReply::Accepted);
        assert_eq!(call(&*store, prepare(text, 9)), promised(Some(state.clone()), None));
    }

    // The files as a crash leaves them: the store is neither closed nor checkpointed.
    let crashed = tempfile::tempdir().unwrap();
    for file in ["a3.db", "a3.db-wal"] {
        std::fs::copy(dir.path().join(file), crashed.path().join(file)).unwrap();
    }

    let mut engine = engine(crashed.path());
    for (text, state) in [("small", small), ("large", large), ("none", none)] {
        let batch = vec![prepare(text, 8), accept(text, accepted(8, None, 0)), prepare(text, 10)];
        let preempted = || MutationOutcome::Reply(ReplicaReply::Preempted { promised: ballot(9) });
        let expected = MutationOutcome::Reply(promised(Some(state), None));
        assert_eq!(apply(&mut engine, batch), [preempted(), preempted(), expected], "{text}");
    }
}

#[test]
fn ballot_promised_with_an_accept_is_prepared_without_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let state = accepted(3, value("k", 3, "three"), 0);
    let accept = ReplicaRequest::Accept {
        key: key("k"),
        accepted: Box::new(state.clone()),
        next: ballot(7),
    };
    let replies = apply(&mut engine(dir.path()), vec![accept]);
    assert_eq!(replies, [MutationOutcome::Reply(ReplicaReply::Accepted)]);

    let mut engine = engine(dir.path());
    let replies = apply(&mut engine, vec![prepare("k", 6)]);
    assert_eq!(replies, [MutationOutcome::Reply(ReplicaReply::Preempted { promised: ballot(7) })]);

    let log = || std::fs::metadata(dir.path().join("a3.db-wal")).unwrap().len();
    let before = log();
    let replies = apply(&mut engine, vec![prepare("k", 7)]);
    assert_eq!(replies, [MutationOutcome::Reply(promised(Some(state), None))]);
    assert_eq!(log(), before);

    apply(&mut engine, vec![prepare("k", 8)]);
    assert!(log() > before, "a new promise is written");
}

#[test]
fn register_changes_always_sync() {
    let syncs = |request| changes(vec![request]).remove(0).always_syncs();

    assert!(syncs(prepare("k", 1)));
    assert!(syncs(accept("k", accepted(1, None, 0))));
    assert!(!syncs(write("k", 1, "v")));
    assert!(!syncs(hint(2, "k", 1, "v", true)));
}

#[test]
fn prepare_sees_earlier_writes_of_its_batch() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    let one = value("k", 1, "one");
    let two = value("k", 2, "two");
    let state = accepted(3, value("k", 3, "three"), 0);

    let batch = vec![
        write("k", 1, "one"),
        prepare("k", 2),
        accept("k", state.clone()),
        write("k", 2, "two"),
        prepare("k", 4),
        prepare("k", 4),
    ];
    let replies = apply(&mut engine, batch);

    assert_eq!(replies[1], MutationOutcome::Reply(promised(None, one)));
    assert_eq!(
        replies[2],
        MutationOutcome::Reply(ReplicaReply::Accepted),
        "an accept with a higher ballot also promises it"
    );
    assert_eq!(replies[4], MutationOutcome::Reply(promised(Some(state), two.clone())));
    assert_eq!(replies[5], replies[4]);

    // Reads do not see the register.
    let key = key("k");
    let slot = key.token(seed()).slot();
    let read = engine.read(Hlc(9), slot, &key, ReadPart::Record, false);
    assert_eq!(read, ReplicaReply::Record { record: two, floor: Floor::default() });
}

#[test]
fn replaced_state_leaves_no_large_value_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    apply(&mut engine, vec![write("k", 1, vec![1; 5000])]);

    for (at, bytes, kept) in [
        (1, Some(5000), 1),
        (2, Some(70_000), 2),
        (3, Some(5), 1),
        (4, Some(1 << 20), 2),
        (5, None, 1),
        (6, Some(600), 2),
    ] {
        let state =
            accepted(at, bytes.and_then(|length| value("k", at, vec![at as u8; length])), 0);
        let replies = apply(&mut engine, vec![accept("k", state.clone()), prepare("k", at + 1)]);
        let expected = promised(Some(state), value("k", 1, vec![1; 5000]));
        // The next state has the ballot that is promised here.
        assert_eq!(replies[1], MutationOutcome::Reply(expected));
        assert_eq!(large_values(&engine.conn), kept, "after {bytes:?}");
    }

    apply(&mut engine, vec![accept("k", accepted(4, None, 0)), write("k", 2, "small")]);
    assert_eq!(large_values(&engine.conn), 1, "a preempted accept deletes nothing");
}

#[test]
fn promise_does_not_rewrite_the_accepted_value() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    apply(&mut engine, vec![accept("k", accepted(1, value("k", 1, vec![1; 1 << 20]), 8))]);
    engine.conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();

    apply(&mut engine, vec![prepare("k", 2)]);
    let log = std::fs::metadata(dir.path().join("a3.db-wal")).unwrap().len();
    assert!((1..20_000).contains(&log), "{log} bytes of log for a promise");
}

/// Flips three bits of each byte of a register's row, in the file, between two runs.
#[test]
fn flipped_bit_never_revokes_a_promise() {
    let dir = tempfile::tempdir().unwrap();
    let marker: &[u8] = b"the-key-of-the-damaged-register";
    let text = std::str::from_utf8(marker).unwrap();
    let state = accepted(5, value(text, 5, "a-value-in-the-row"), 2);
    let slot = key(text).token(seed()).slot();
    let in_slot =
        |key: Key, ballot| Mutation::Prepare { slot, key, ballot, results_of: Vec::new() };

    let mut first = engine(dir.path());
    apply(&mut first, vec![accept(text, state.clone()), prepare(text, 9)]);
    // Add a neighbor on each side, in the same slot.
    first
        .apply(BatchTime::default(), &[in_slot(key("a"), ballot(3)), in_slot(key("z"), ballot(3))])
        .unwrap();
    drop(first);

    let file = dir.path().join("a3.db");
    let clean = std::fs::read(&file).unwrap();
    let at = clean.windows(marker.len()).position(|window| window == marker).unwrap();
    let mut found = 0;

    // Before the key are the cell's header and the slot. After it are the other columns, up to the
    // end of the page: this was its first row.
    let flips = (at - 24..(at / 4096 + 1) * 4096)
        .flat_map(|offset| [0x01, 0x10, 0x80].map(|bit| (offset, bit)));
    for (offset, bit) in flips {
        let mut bytes = clean.clone();
        bytes[offset] ^= bit;
        std::fs::write(&file, bytes).unwrap();

        let mut engine = engine(dir.path());
        // Skip the syncs, because the engine is opened a thousand times and never loses power.
        engine.conn.pragma_update(None, "synchronous", "OFF").unwrap();
        let mut send =
            |request| match apply(&mut engine, vec![request, write("other", 1, "v")]).remove(0) {
                MutationOutcome::Reply(reply) => reply,
                MutationOutcome::Damaged => DAMAGED,
                other => panic!("{other:?}"),
            };

        let preempted = ReplicaReply::Preempted { promised: ballot(9) };
        let replies = [send(prepare(text, 8)), send(accept(text, accepted(8, None, 0)))];
        assert!(
            replies.iter().all(|reply| *reply == preempted || *reply == DAMAGED),
            "{replies:?} with {bit:#x} of byte {offset} flipped"
        );

        let next_reply = send(prepare(text, 10));
        assert!(
            next_reply == DAMAGED || next_reply == promised(Some(state.clone()), None),
            "{next_reply:?} with {bit:#x} of byte {offset} flipped"
        );
        found += usize::from(replies[0] == DAMAGED);
    }
    assert!(found > 300, "only {found} flips were noticed");
}

#[test]
fn damaged_row_rejects_ballots_and_is_counted() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = PrometheusBuilder::new().build_recorder();
    let mut engine = ::metrics::with_local_recorder(&recorder, || engine(dir.path()));
    let damaged_rows = || {
        let text = recorder.handle().render();
        let line =
            text.lines().find(|line| line.starts_with(STORE_DAMAGED.name)).map(str::to_owned);
        line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
    };
    let state = accepted(5, value("k", 5, vec![5; 5000]), 0);
    apply(&mut engine, vec![write("k", 1, "record"), accept("k", state.clone())]);
    let refused = MutationOutcome::Reply(DAMAGED);

    // The promise is damaged.
    engine.conn.execute("UPDATE registers SET promised_hlc = 0", []).unwrap();
    let batch = vec![prepare("k", 6), accept("k", accepted(6, None, 0)), write("other", 1, "v")];
    let replies = apply(&mut engine, batch);
    assert!(replies[..2].iter().all(|outcome| *outcome == refused), "{replies:?}");
    assert_eq!(
        replies[2],
        MutationOutcome::Reply(ReplicaReply::Stored { replaced: None }),
        "the other requests of the batch succeed"
    );
    assert_eq!((damaged_rows(), large_values(&engine.conn)), (2, 1));
    engine.conn.execute("UPDATE registers SET promised_hlc = 5", []).unwrap();

    // The key's record is damaged.
    engine.conn.execute("UPDATE records SET value = x'00' WHERE key = x'6b'", []).unwrap();
    assert_eq!(apply(&mut engine, vec![prepare("k", 7)])[0], refused);
    apply(&mut engine, vec![write("k", 2, "healed")]);
    assert_eq!(
        apply(&mut engine, vec![prepare("k", 6)]),
        [MutationOutcome::Reply(promised(Some(state), value("k", 2, "healed")))]
    );

    // The accepted value is damaged. The promise is known, so a new state may replace it.
    engine.conn.execute("UPDATE large_values SET value = x'00'", []).unwrap();
    assert_eq!(apply(&mut engine, vec![prepare("k", 9)]), [refused]);
    let next = accepted(7, value("k", 7, "next"), 0);
    let replies = apply(&mut engine, vec![accept("k", next.clone()), prepare("k", 8)]);
    assert_eq!(replies[1], MutationOutcome::Reply(promised(Some(next), value("k", 2, "healed"))));
    assert_eq!(large_values(&engine.conn), 0);
}

#[test]
fn damaged_register_rejects_only_its_own_key_if_it_is_known() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    // This is the only register, so every other key is beside it.
    apply(&mut engine, vec![accept("k", accepted(5, value("k", 5, "v"), 1))]);
    let refused = MutationOutcome::Reply(DAMAGED);

    engine.conn.execute("UPDATE registers SET promised_hlc = 0", []).unwrap();
    let replies = apply(&mut engine, vec![prepare("before", 1), prepare("k", 9), prepare("z", 1)]);
    assert_eq!(
        replies,
        [
            MutationOutcome::Reply(promised(None, None)),
            refused.clone(),
            MutationOutcome::Reply(promised(None, None))
        ]
    );

    // If the key checksum fails as well, the row could belong to any key that sorts next to it.
    for damage in ["key = x'6c'", "place = place + 1", "place = NULL", "slot = slot + 1"] {
        engine.conn.execute("DELETE FROM registers WHERE promised_hlc > 0", []).unwrap();
        engine.conn.execute(&format!("UPDATE registers SET {damage}"), []).unwrap();
        assert_eq!(
            apply(&mut engine, vec![prepare("other", 1)]),
            std::slice::from_ref(&refused),
            "{damage}"
        );
        engine.conn.execute("DELETE FROM registers", []).unwrap();
        apply(&mut engine, vec![accept("k", accepted(5, value("k", 5, "v"), 1))]);
        engine.conn.execute("UPDATE registers SET promised_hlc = 0", []).unwrap();
    }
}

#[test]
fn damaged_page_fails_one_request_and_not_its_batch() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = engine(dir.path());
    apply(&mut first, vec![accept("k", accepted(5, value("k", 5, vec![7; 100_000]), 0))]);
    drop(first);

    let file = dir.path().join("a3.db");
    let mut bytes = std::fs::read(&file).unwrap();
    // An overflow page of the value begins with the number of the next one.
    let page = bytes.chunks(4096).position(|page| page[4..].iter().all(|b| *b == 7)).unwrap();
    bytes[page * 4096..][..4].fill(0xff);
    std::fs::write(&file, bytes).unwrap();

    let mut engine = engine(dir.path());
    let batch = vec![
        prepare("a", 1),
        prepare("k", 9),
        accept("b", accepted(1, None, 0)),
        write("c", 1, "v"),
    ];
    let replies = apply(&mut engine, batch);

    assert_eq!(replies[0], MutationOutcome::Reply(promised(None, None)));
    assert_eq!(replies[1], MutationOutcome::Damaged);
    assert_eq!(replies[2], MutationOutcome::Reply(ReplicaReply::Accepted));
    assert_eq!(replies[3], MutationOutcome::Reply(ReplicaReply::Stored { replaced: None }));

    let again = apply(&mut engine, vec![prepare("k", 4), prepare("a", 0)]);
    assert_eq!(
        again[0],
        MutationOutcome::Reply(ReplicaReply::Preempted { promised: ballot(5) }),
        "the damaged request promised nothing"
    );
    assert_eq!(again[1], MutationOutcome::Reply(ReplicaReply::Preempted { promised: ballot(1) }));
}

#[test]
fn full_disk_stores_no_promise() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    apply(&mut engine, vec![prepare("k", 1)]);
    let limit = |engine: &Engine, pages: u32| {
        engine.conn.pragma_update_and_check(None, "max_page_count", pages, |_| Ok(())).unwrap();
    };

    limit(&engine, 20);
    let batch = || {
        changes(vec![prepare("k", 2), accept("k", accepted(2, value("k", 2, vec![2; 200_000]), 0))])
    };
    assert_eq!(engine.apply(BatchTime::default(), &batch()), Err(BatchError::DiskFull));

    limit(&engine, 200);
    let replies = engine.apply(BatchTime::default(), &batch()).unwrap();
    assert_eq!(
        replies,
        [
            MutationOutcome::Reply(promised(None, None)),
            MutationOutcome::Reply(ReplicaReply::Accepted)
        ]
    );
}

#[test]
fn accept_has_the_size_of_its_value() {
    let weight = |request| changes(vec![request]).remove(0).content_bytes();
    assert_eq!(weight(accept("k", accepted(1, value("k", 1, vec![0; 700]), 8))), 700);
    assert_eq!(weight(accept("k", accepted(1, None, 8))), 0);
    assert_eq!(weight(prepare("k", 1)), 0);
}

#[test]
fn stored_results_survive_a_restart_until_they_expire() {
    let dir = tempfile::tempdir().unwrap();
    let state = accepted(5, None, 10);
    let overflow = state.recent.overflow_entries().to_vec();
    let mut engine = engine(dir.path());
    let remember = ReplicaRequest::Remember { key: key("k"), results: overflow.clone() };
    apply(&mut engine, vec![accept("k", state), remember.clone(), remember]);
    drop(engine);

    let mut engine = self::engine(dir.path());
    let found = |engine: &mut Engine, text: &str| {
        let results_of = vec![1, 7];
        let prepare = ReplicaRequest::Prepare { key: key(text), ballot: ballot(6), results_of };
        match apply(engine, vec![prepare]).remove(0) {
            MutationOutcome::Reply(ReplicaReply::Promised(promise)) => promise.results,
            other => panic!("{other:?}"),
        }
    };
    let expire = |engine: &mut Engine, ms| {
        let expire = Mutation::ExpireResults { now: Hlc::from_ms(ms), limit: 100 };
        engine.apply(BatchTime::default(), &[expire]).unwrap().remove(0)
    };

    assert_eq!(engine.result_row_count.get(), 2);
    assert_eq!(expire(&mut engine, 4), MutationOutcome::Dropped(0));
    let results = found(&mut engine, "k");
    assert_eq!((&results.matches[..], results.has_overflow), (&overflow[1..], true));
    assert_eq!(found(&mut engine, "other"), Default::default());

    engine.result_row_count.set(a3_types::limits::STORED_RESULTS_MAX);
    assert!(found(&mut engine, "k").is_full);
    assert_eq!(expire(&mut engine, 5), MutationOutcome::Dropped(2));
    assert_eq!(found(&mut engine, "k"), Default::default());
}

#[test]
fn damaged_result_is_never_treated_as_a_missing_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    let results = accepted(5, None, 1).recent.entries().to_vec();
    apply(&mut engine, vec![ReplicaRequest::Remember { key: key("k"), results }]);

    engine.conn.execute("UPDATE results SET checksum = ~checksum", []).unwrap();
    let prepare = ReplicaRequest::Prepare { key: key("k"), ballot: ballot(6), results_of: vec![0] };
    assert_eq!(apply(&mut engine, vec![prepare]), [MutationOutcome::Reply(DAMAGED)]);
}

fn write_of(text: &str, record: Option<Record>) -> ReplicaRequest {
    ReplicaRequest::Write { key: key(text), record: record.unwrap() }
}

#[test]
fn large_value_is_stored_once_and_deleted_with_its_row() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    let large = value("k", 5, vec![5; 50_000]);
    let state = accepted(5, large.clone(), 2);
    apply(&mut engine, vec![accept("k", state.clone())]);
    assert!(engine.is_value_already_stored(&changes(vec![write_of("k", large.clone())])[0]));
    assert!(
        !engine.is_value_already_stored(&changes(vec![write_of("k", value("k", 5, "rival"))])[0])
    );

    let replies = apply(&mut engine, vec![write_of("k", large.clone()), prepare("k", 6)]);
    assert_eq!(replies[1], MutationOutcome::Reply(promised(Some(state), large.clone())));
    apply(&mut engine, vec![accept("k", accepted(7, large, 2))]);
    assert_eq!(large_values(&engine.conn), 1);

    apply(&mut engine, vec![write_of("k", Some(record(&key("k"), 8, Content::Tombstone)))]);
    assert_eq!(large_values(&engine.conn), 0);
}

#[test]
fn damaged_copy_or_row_replaces_no_intact_value() {
    let large = value("k", 5, vec![5; 200_000]);
    let state = accepted(5, large.clone(), 0);
    let accept = accept("k", state);
    let write = write_of("k", large);

    for (first, second) in [(accept.clone(), write.clone()), (write, accept)] {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = engine(dir.path());
        apply(&mut engine, vec![first]);

        engine.conn.execute("UPDATE large_values SET value = zeroblob(200000)", []).unwrap();
        apply(&mut engine, vec![second]);
        engine.conn.execute("DELETE FROM large_values WHERE value = zeroblob(200000)", []).unwrap();
        assert_eq!(large_values(&engine.conn), 1);
    }
}

#[test]
fn stub_promises_nothing_until_its_discarded_row_is_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = engine(dir.path());
    let large = value("k", 5, vec![5; 50_000]);
    let state = accepted(5, large.clone(), 0);
    apply(&mut engine, vec![accept("k", state.clone()), write_of("k", large.clone())]);

    engine.conn.execute("DELETE FROM records", []).unwrap();
    let batch = vec![prepare("k", 6), write_of("k", large.clone()), prepare("k", 6)];
    let replies = apply(&mut engine, batch);

    assert_eq!(replies[0], MutationOutcome::Reply(DAMAGED));
    assert_eq!(replies[2], MutationOutcome::Reply(promised(Some(state), large)));
}

#[test]
fn legacy_copies_are_dropped_unless_newer_than_their_rows() {
    let dir = tempfile::tempdir().unwrap();
    let mut old = engine(dir.path());
    let state_of = |text: &str| accepted(5, value(text, 5, vec![5; 2000]), 1);
    let row_of = |text: &str, number: u64| value(text, 4 + number % 3, vec![5; 2000]);

    for number in 0..150 {
        let text = format!("k{number}");
        apply(&mut old, vec![write_of(&text, row_of(&text, number))]);
        let slot = key(&text).token(seed()).slot();
        let state = state_of(&text);
        put_accepted(&old.conn, slot, &key(&text), &state, ballot(7), None).unwrap();
    }

    old.conn
        .execute_batch(
            "DROP TABLE old_copies; DROP TABLE result_log; DROP TABLE live_keys; \
             DROP TABLE deleted_keys; DROP TABLE unlisted_slots; PRAGMA user_version = 8",
        )
        .unwrap();
    drop(old);

    let mut engine = engine(dir.path());
    while engine.has_legacy_register_values() {
        engine.apply(BatchTime::default(), &[Mutation::DropRedundantRegisterValues]).unwrap();
    }

    assert_eq!(large_values(&engine.conn), 150 + 50);
    for (text, number) in [("k0", 0), ("k1", 1)] {
        let preempted = ReplicaReply::Preempted { promised: ballot(7) };
        assert_eq!(
            apply(&mut engine, vec![prepare(text, 6), prepare(text, 8)]),
            [preempted, promised(Some(state_of(text)), row_of(text, number))]
                .map(MutationOutcome::Reply)
        );
    }
}
