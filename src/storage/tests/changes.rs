//! The change log has everything that was stored, in that order, and nothing else.

use a3_ports::{ChangeLog, RecordStore};
use a3_types::{ChangeKind, KeyChange, LogPosition};

use super::*;

fn changes_in(log: &ChangeLog) -> Vec<(String, u64, ChangeKind)> {
    let page = log.all(LogPosition { boot: log.head().boot, seq: 0 });
    assert!(page.reaches && !page.more);
    let row = |change: &KeyChange| (change.key.to_string(), change.version.hlc.0, change.kind);
    page.changes.iter().map(row).collect()
}

#[test]
fn change_log_contains_exactly_the_stored_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let put = |key: &str, hlc, ends| (key.to_owned(), hlc, ChangeKind::Put { expires_at_ms: ends });
    let deleted =
        ReplicaRequest::Write { key: key("a"), record: record(&key("a"), 7, Content::Tombstone) };
    let ends = SystemClock.wall_ms() + 1;
    let content =
        Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(ends) };
    let ending = ReplicaRequest::Write { key: key("c"), record: record(&key("c"), 4, content) };
    let requests = vec![
        write("a", 5, "five"),
        write("a", 4, "dominated"),
        hint(2, "b", 3, "kept", true),
        hint(2, "b", 2, "older", true),
        ending,
        deleted,
        read("a"),
    ];
    ask_all(&*store, requests);
    let log = store.changes();
    let mut wanted = vec![
        put("a", 5, None),
        put("b", 3, None),
        put("c", 4, Some(ends)),
        ("a".into(), 7, ChangeKind::Delete),
    ];
    assert_eq!(changes_in(&log), wanted);
    assert_eq!(rare::wait(store.expire_due(Hlc::from_ms(ends), 10)).len(), 1);
    wanted.push(("c".into(), 4, ChangeKind::Expire));
    assert_eq!(changes_in(&log), wanted);
    let before = log.head();
    store.close();
    drop(store);
    let log = open(dir.path()).changes();
    assert!(log.head().boot != before.boot && log.head().seq == 0, "a restart begins a new log");
}
