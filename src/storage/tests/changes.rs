//! The change log contains exactly the stored writes, in order.

use a3_ports::{ChangeLog, RecordStore, TransferStore};
use a3_types::{ChangeKind, KeyChange, LogPosition};

use super::*;

fn changes_in(log: &ChangeLog) -> Vec<(String, u64, ChangeKind)> {
    let page = log.unfiltered_page(LogPosition { boot: log.head().boot, seq: 0 });
    assert!(page.reaches);
    assert!(!page.more);

    let row = |change: &KeyChange| (change.key.to_string(), change.version.hlc.0, change.kind);
    page.changes.iter().map(row).collect()
}

#[test]
fn change_log_contains_exactly_the_stored_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let put = |key: &str, hlc, expiry_ms| {
        (key.to_owned(), hlc, ChangeKind::Put { expires_at_ms: expiry_ms })
    };
    let deleted =
        ReplicaRequest::Write { key: key("a"), record: record(&key("a"), 7, Content::Tombstone) };
    let expiry_ms = SystemClock.wall_ms() + 1;
    let content =
        Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(expiry_ms) };
    let expiring = ReplicaRequest::Write { key: key("c"), record: record(&key("c"), 4, content) };

    let requests = vec![
        write("a", 5, "five"),
        write("a", 4, "dominated"),
        hint(2, "b", 3, "kept", true),
        hint(2, "b", 2, "older", true),
        expiring,
        deleted,
        read("a"),
    ];
    call_all(&*store, requests);

    let log = store.changes();
    let mut expected = vec![
        put("a", 5, None),
        put("b", 3, None),
        put("c", 4, Some(expiry_ms)),
        ("a".into(), 7, ChangeKind::Delete),
    ];
    assert_eq!(changes_in(&log), expected);

    assert_eq!(rare::wait(store.expire_values(Hlc::from_ms(expiry_ms), 10)).len(), 1);
    expected.push(("c".into(), 4, ChangeKind::Expire));
    assert_eq!(changes_in(&log), expected);

    let before = log.head();
    store.close();
    drop(store);
    let log = open(dir.path()).changes();
    assert_ne!(log.head().boot, before.boot, "a restart begins a new log");
    assert_eq!(log.head().seq, 0);
}

#[test]
fn merged_records_enter_the_change_log_only_if_logged() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());

    for (name, logging) in [("missed", MergeLogging::Logged), ("gained", MergeLogging::Unlogged)] {
        let key = key(name);
        let entry = (key.clone(), Some(record(&key, 5, Content::Tombstone)), None);
        rare::wait(store.merge_slot(vec![(key.token(seed()), entry)], logging));
    }

    assert_eq!(changes_in(&store.changes()), [("missed".into(), 5, ChangeKind::Delete)]);
}
