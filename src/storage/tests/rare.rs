//! Hints, singleton values, totals and the write-ahead log.

use a3_ports::{Hint, HintStore, HintTotals, NodeStateStore, RecordStore, Refusal, StoreError};
use a3_types::{Epoch, FeatureLevel, InstanceId, Member, Slot, Token, Topology};
use futures_util::future::BoxFuture;

use super::*;

pub(super) fn wait<T>(future: BoxFuture<'static, Result<T, StoreError>>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future).unwrap()
}

/// Polls until background work makes the condition true.
pub(super) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let started_at = tokio::time::Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < Duration::from_secs(120), "{what}");
        std::thread::yield_now();
    }
}

fn totals(store: &SqliteStore, target: u16) -> HintTotals {
    store
        .hint_totals()
        .into_iter()
        .find(|(node, _)| *node == NodeNum(target))
        .map(|(_, totals)| totals)
        .unwrap_or_default()
}

/// Delivers the first hint for n2, as hinted handoff does.
fn deliver_hint(store: &SqliteStore) {
    let Hint { target, slot, key, record, .. } = wait(store.hints(NodeNum(2), None, 1)).remove(0);
    wait(store.delete_delivered_hints(vec![(target, slot, key, record.version)]));
}

#[test]
fn fallback_reports_a_newer_hint_for_any_target_even_after_its_delivery() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let newer_hint = |key, hlc| call(&*store, hint(3, key, hlc, "later", true)).newer_hint();
    call(&*store, hint(2, "a", 9, "earlier", true));

    assert_eq!(newer_hint("a", 5), Some(Hlc(9)));
    assert_eq!(newer_hint("b", 5), None);

    deliver_hint(&store);

    assert_eq!(newer_hint("a", 6), Some(Hlc(9)));
    assert_eq!(newer_hint("a", 10), None);
    assert_eq!(newer_hint("b", 6), None, "the key is in another slot");
}

#[test]
fn handoff_floor_survives_a_crash_and_a_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, hint(2, "a", 9, "earlier", true));
    deliver_hint(&store);

    // The files of a running store are what a crash would leave.
    let crashed = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(dir.path()).unwrap().map(Result::unwrap) {
        if file.file_type().unwrap().is_file() {
            std::fs::copy(file.path(), crashed.path().join(file.file_name())).unwrap();
        }
    }
    wait(store.shrink_clock_reservation(Hlc(1)));
    drop(store);

    for dir in [crashed, dir] {
        let reply = call(&*open(dir.path()), hint(3, "a", 5, "later", true));

        assert_eq!(reply.newer_hint(), Some(Hlc(9)));
    }
}

#[test]
fn hints_are_listed_merged_into_reads_and_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let with_hints =
        |text| ReplicaRequest::Read { key: key(text), part: ReadPart::Record, hints: true };

    assert_eq!(call(&*store, hint(2, "a", 5, "old", false)), ReplicaReply::Hinted);
    assert_eq!(call(&*store, hint(3, "a", 6, "new", true)), ReplicaReply::Hinted);
    assert_eq!(call(&*store, hint(2, "b", 7, vec![1; 4000], true)), ReplicaReply::Hinted);
    call(&*store, write("a", 4, "own"));

    assert_eq!(value_of(call(&*store, with_hints("a"))), Some("new".into()));
    assert_eq!(value_of(call(&*store, read("a"))), Some("own".into()));
    let before = totals(&store, 2);
    assert_eq!((before.count, before.bytes), (2, 1 + 3 + 1 + 4000));
    store.close();
    drop(store);

    let store = open(dir.path());
    assert_eq!(totals(&store, 2), before, "the totals survive a restart");
    let all = wait(store.hints(NodeNum(2), None, 10));
    assert_eq!(all.len(), 2);
    assert!(all.is_sorted_by_key(|h| (h.slot, h.key.clone())));
    let page = wait(store.hints(NodeNum(2), Some((all[0].slot, all[0].key.clone())), 10));
    assert_eq!(page, all[1..]);

    let hint_id = |h: &Hint, v| (h.target, h.slot, h.key.clone(), v);
    wait(store.delete_delivered_hints(vec![
        hint_id(&all[0], version(1)),
        hint_id(&all[1], all[1].record.version),
    ]));
    assert_eq!(wait(store.hints(NodeNum(2), None, 10)), all[..1], "a newer hint stays");
    assert_eq!(totals(&store, 2).count, 1);
}

#[test]
fn hints_have_a_size_limit_and_old_uncounted_ones_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    assert_eq!(call(&*store, hint(2, "a", 1, vec![0; 600_000], false)), ReplicaReply::Hinted);
    let full = ReplicaReply::Refused(Refusal::HintsFull);
    assert_eq!(call(&*store, hint(3, "b", 1, vec![0; 600_000], true)), full);

    assert_eq!(
        call(&*store, hint(2, "a", 2, vec![0; 900_000], false)),
        ReplicaReply::Hinted,
        "the new hint replaces the old one"
    );

    call(&*store, hint(2, "c", 1, "counted", true));
    assert_eq!(wait(store.drop_hints_before(1)), 0);
    assert_eq!(wait(store.drop_hints_before(u64::MAX / 2)), 1);
    let left = totals(&store, 2);
    assert_eq!((left.count, left.dropped, left.bytes), (1, 1, 8));
    assert!(left.oldest_ms > 0);

    assert_eq!(call(&*store, hint(3, "b", 1, vec![0; 600_000], true)), ReplicaReply::Hinted);
}

#[test]
fn damaged_hint_is_not_served_and_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call(&*store, hint(2, "a", 1, "aaaa", true));
    call(&*store, hint(2, "b", 1, "bbbb", true));

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute("UPDATE hints SET value = x'62626263' WHERE value = x'62626262'", []).unwrap();

    let request = ReplicaRequest::Read { key: key("b"), part: ReadPart::Record, hints: true };
    assert_eq!(call(&*store, request), ReplicaReply::Refused(Refusal::Damaged));
    assert_eq!(wait(store.hints(NodeNum(2), None, 10)).len(), 1);
    assert_eq!(totals(&store, 2).count, 1);
}

#[test]
fn large_hints_are_replaced_read_and_deleted_with_their_values() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();

    for length in [65_536, 65_537, 1_000_000] {
        for hlc in [1, 3, 2] {
            call(&*store, hint(2, "a", hlc, vec![hlc as u8; length], true));
        }
        let newest = vec![3; length];

        let request = ReplicaRequest::Read { key: key("a"), part: ReadPart::Record, hints: true };
        assert!(value_of(call(&*store, request)).unwrap() == newest);
        let listed = wait(store.hints(NodeNum(2), None, 10)).remove(0);
        assert!(listed.record == record(&listed.key, 3, Content::value(newest)));
        assert!(listed.counted);

        let delivered = (listed.target, listed.slot, listed.key, version(3));
        wait(store.delete_delivered_hints(vec![delivered]));
        assert_eq!(totals(&store, 2).bytes, 0);
        assert!(!conn.prepare("SELECT id FROM large_values").unwrap().exists([]).unwrap());
    }
}

#[test]
fn damaged_large_hint_is_not_served_and_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    let value = vec![1; 100_000];
    let store_hint = || call(&*store, hint(2, "a", 1, value.clone(), true));
    let read_hint = || {
        call(&*store, ReplicaRequest::Read { key: key("a"), part: ReadPart::Record, hints: true })
    };
    store_hint();

    for damage in [
        "UPDATE large_values SET value = zeroblob(100000)",
        "UPDATE large_values SET value = x'01'",
        "DELETE FROM large_values",
    ] {
        conn.execute(damage, []).unwrap();
        assert!(read_hint() == ReplicaReply::Refused(Refusal::Damaged), "{damage}");

        store_hint();
        assert!(value_of(read_hint()).unwrap() == value, "{damage}");
    }
}

#[test]
fn totals_are_exact_after_a_restart_and_during_a_recount() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call_all(&*store, (0..5000).map(|n| write(&format!("k{n}"), 1, "value")).collect());
    let large = key("large");
    call(&*store, write("large", 1, vec![0; 2000]));
    let tombstone = record(&large, 2, Content::Tombstone);
    call(&*store, ReplicaRequest::Write { key: large, record: tombstone });

    eventually("counted", || store.totals().counted);
    let before = store.totals();
    assert_eq!((before.keys, before.tombstones), (5000, 1));
    store.close();
    drop(store);

    let store = open(dir.path());
    // These writes race the recount.
    call_all(&*store, (4000..6000).map(|n| write(&format!("k{n}"), 2, "other")).collect());
    eventually("counted", || store.totals().counted);
    let after = store.totals();
    assert_eq!((after.keys, after.tombstones), (6000, 1));
    let added: u64 = (5000..6000).map(|n| format!("k{n}").len() as u64 + 5).sum();
    assert_eq!(after.bytes, before.bytes + added);
}

pub(crate) fn topology(epoch: u64) -> Arc<Topology> {
    let member = Member {
        node: NodeNum(1),
        instance: InstanceId(Uuid::from_u128(9)),
        writer: WriterId(1),
        zone: None,
        weight: 1,
        mesh_address: "127.0.0.1:1".into(),
        http_address: "127.0.0.1:2".into(),
    };
    Arc::new(Topology {
        epoch: Epoch(epoch),
        cluster_id: ClusterId(Uuid::from_u128(1)),
        rf: 1,
        members: vec![member],
        ring: vec![vec![NodeNum(1)]; Slot::COUNT],
        next_writer: WriterId(2),
        moving: None,
        features: FeatureLevel::SUPPORTED,
        data_losses: Vec::new(),
    })
}

#[test]
fn saved_topology_and_clock_never_go_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut durable = options(dir.path());
    durable.durability = SyncMode::Normal;
    let store = SqliteStore::open(durable, Arc::new(SystemClock), &TestEntropy).unwrap();
    assert_eq!(wait(store.topology()), None);
    assert_eq!(wait(store.clock_reservation()), Hlc::ZERO);

    wait(store.save_bootstrap_proposal(topology(1)));
    assert_eq!(wait(store.bootstrap_proposal()).as_ref(), Some(&*topology(1)));
    wait(store.save_topology(topology(2)));
    wait(store.save_topology(topology(1)));
    wait(store.reserve_clock(Hlc(10)));
    wait(store.reserve_clock(Hlc(9)));
    let mut identity = store.identity();
    identity.cluster = Some(ClusterId(Uuid::from_u128(1)));
    wait(save(&*store, &Identity { node: NodeNum(9), ..identity.clone() }));
    store.close();
    drop(store);

    let store = open(dir.path());
    assert_eq!(wait(store.topology()).as_ref(), Some(&*topology(2)));
    assert_eq!(wait(store.bootstrap_proposal()), None, "the proposal was committed");
    assert_eq!(wait(store.clock_reservation()), Hlc(10));
    assert_eq!(store.identity(), Identity { generation: 2, ..identity });

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute("UPDATE facts SET checksum = checksum + 1", []).unwrap();
    let damaged =
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(store.topology());
    assert!(matches!(damaged, Err(StoreError::Damaged(_))));
}

#[test]
fn log_stays_below_its_limit_and_is_checkpointed_when_idle() {
    let dir = tempfile::tempdir().unwrap();
    let wal_bytes_max = 24 << 20;
    let small = Options { wal_bytes_max, ..options(dir.path()) };
    let store = SqliteStore::open(small, Arc::new(SystemClock), &TestEntropy).unwrap();

    for round in 0..60 {
        call_all(
            &*store,
            (0..20).map(|n| write(&format!("k{n}"), round + 1, vec![0; 60_000])).collect(),
        );
    }

    let length = || std::fs::metadata(dir.path().join("a3.db-wal")).unwrap().len();
    assert!(length() <= wal_bytes_max + (2 << 20), "{} bytes of log for 72 MB written", length());

    // When the store is idle, everything is checkpointed: a copy of the database file is complete.
    eventually("the log is checkpointed", || {
        let copy = dir.path().join("copy.db");
        std::fs::copy(dir.path().join("a3.db"), &copy).unwrap();
        let conn = rusqlite::Connection::open(&copy).unwrap();
        conn.query_row("SELECT min(hlc) FROM records", [], |row| row.get::<_, Option<i64>>(0))
            .is_ok_and(|oldest| oldest == Some(60))
    });
}

#[test]
fn open_transaction_of_another_reader_does_not_block_writes() {
    let dir = tempfile::tempdir().unwrap();
    let small = Options { wal_bytes_max: 4 << 20, ..options(dir.path()) };
    let store = SqliteStore::open(small, Arc::new(SystemClock), &TestEntropy).unwrap();
    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    conn.execute_batch("BEGIN; SELECT 1 FROM records").unwrap();
    let fill = |from: u64| {
        for round in from..from + 20 {
            call_all(
                &*store,
                (0..10).map(|n| write(&format!("k{n}"), round, vec![0; 60_000])).collect(),
            );
        }
        std::fs::metadata(dir.path().join("a3.db-wal")).unwrap().len()
    };

    let pinned = fill(1);
    assert!(pinned > 8 << 20, "{pinned}");

    conn.execute_batch("COMMIT").unwrap();
    let length = || std::fs::metadata(dir.path().join("a3.db-wal")).unwrap().len();
    eventually("the log shrinks without a further write", || length() <= 4 << 20);
    assert!(length() > 0);
    assert!(fill(21) < pinned);
}

#[test]
fn engine_works_in_memory() {
    let mut engine = Engine::open(Path::new(":memory:"), NodeNum(1), SyncMode::Full, 100).unwrap();
    let key = key("k");
    let token = Token(3 << 56);
    let record = record(&key, 1, Content::value("v"));
    let change = Mutation::Write { token, key: key.clone(), record };

    let stored = MutationOutcome::Reply(ReplicaReply::Stored { replaced: None });
    assert_eq!(engine.apply(BatchTime::default(), &[change]).unwrap(), [stored]);
    assert_eq!(
        value_of(engine.read(Hlc(1), token.slot(), &key, ReadPart::Record, true)),
        Some("v".into())
    );
    engine.apply(BatchTime::default(), &[Mutation::ReserveClock(Hlc(1))]).unwrap();
}
