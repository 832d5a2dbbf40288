//! Scans: compared with an ordered map, their limits, and damaged rows.

use std::collections::BTreeMap;

use a3_ports::RecordStore;
use a3_protocol::listing::scan_rows;
use a3_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{Direction, KeyRange, RecordInfo, ScanPage, ScanRequest, Slot, SlotSet};
use bytes::Bytes;

use super::rare::wait;
use super::*;

/// A request for all keys, from the beginning.
pub(super) fn every_slot() -> ScanRequest {
    ScanRequest {
        slots: Slot::all().collect(),
        prefix: Bytes::new(),
        range: KeyRange::default(),
        delimiter: Bytes::new(),
        samples: 1,
        limit: u32::MAX,
        values: false,
        now: Hlc::ZERO,
        omits_tombstones: false,
        omits_huge: false,
    }
}

/// The page that `scan_rows` makes from an ordered map.
fn model(records: &BTreeMap<Key, Record>, scan: &ScanRequest) -> ScanPage {
    let here = records.iter().filter(|(key, _)| scan.slots.contains(key.token(seed()).slot()));
    scan_rows(
        here.map(|(key, record)| (key.clone(), Some(RecordInfo::from_record(record, scan.values)))),
        scan,
    )
}

#[test]
fn scan_leaves_out_tombstones_unless_they_hide_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let write = |name: &str, content| ReplicaRequest::Write {
        key: key(name),
        record: record(&key(name), 2, content),
    };
    let deleted = (0..3000).map(|n| write(&format!("a{n}"), Content::Tombstone));
    call_all(&*store, deleted.chain([write("b", Content::value("v"))]).collect());

    let scan = ScanRequest { omits_tombstones: true, limit: 1, ..every_slot() };
    let page = wait(store.scan(scan.clone()));
    assert!(page.has_omitted);
    assert_eq!(page.entries.len(), 1);
    assert_eq!(page.entries[0].key, key("b"));

    let live_only = wait(store.scan(ScanRequest { prefix: "b".into(), ..scan.clone() }));
    assert!(!live_only.has_omitted);

    let key = key("a0");
    let record = record(&key, 1, Content::value("old"));
    call_all(
        &*store,
        vec![ReplicaRequest::Hint { target: NodeNum(2), key, record, counted: true }],
    );
    let page = wait(store.scan(scan));
    assert_eq!(page.entries[0].key.as_bytes(), b"a0");
    assert!(page.has_omitted);
    assert!(page.entries[0].copy.as_ref().unwrap().tombstone);
}

#[test]
fn scan_merges_records_and_hints_in_key_order() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut records: BTreeMap<Key, Record> = BTreeMap::new();
    let mut batch = Vec::new();
    for n in 0..3000u64 {
        let name = format!("{}/{}{}", n % 7, ["", "b/", "c/d/"][n as usize % 3], n);
        let content = match n % 11 {
            3 => Content::Tombstone,
            7 => Content::value(vec![n as u8; 2000]),
            _ => Content::value(n.to_string()),
        };
        let record = record(&key(&name), n % 3 + 1, content);
        batch.push(ReplicaRequest::Write { key: key(&name), record: record.clone() });
        records.insert(key(&name), record);
    }

    // Hints: newer and older ones, and some for keys without a record.
    for n in (0..3000u64).step_by(50) {
        let name = format!("{}/{}{}", n % 7, ["", "b/", "c/d/"][n as usize % 3], n + n % 100);
        let hinted = record(
            &key(&name),
            n % 4,
            Content::value(vec![7; if n % 200 == 0 { 3000 } else { 3 }]),
        );
        for target in [NodeNum(2), NodeNum(3)] {
            let record = hinted.clone();
            batch.push(ReplicaRequest::Hint { target, key: key(&name), record, counted: true });
        }
        if records.get(&key(&name)).is_none_or(|record| hinted.supersedes(record)) {
            records.insert(key(&name), hinted);
        }
    }
    call_all(&*store, batch);

    let some: SlotSet = Slot::all().filter(|slot| slot.0 % 3 == 1).collect();
    let mut compared = 0;
    for slots in [every_slot().slots, some, SlotSet::NONE] {
        for prefix in ["", "3", "3/b/", "4/c/d/1", "9"] {
            for (delimiter, samples) in [("", 1), ("/", 1), ("/", 3), ("d/", 1)] {
                for (limit, from, before, direction, values) in [
                    (1, "", None, Direction::Forward, false),
                    (40, "3/b/2", Some("4/c/d/19"), Direction::Forward, true),
                    (u32::MAX, "", None, Direction::Forward, false),
                    (1, "", None, Direction::Reverse, false),
                    (40, "3/b/2", Some("4/c/d/19"), Direction::Reverse, true),
                    (u32::MAX, "", Some("4/b"), Direction::Reverse, false),
                ] {
                    let [prefix, delimiter, from] = [prefix, delimiter, from].map(Bytes::from);
                    let range = KeyRange { from, before: before.map(Bytes::from), direction };
                    let scan = ScanRequest {
                        slots,
                        prefix,
                        delimiter,
                        samples,
                        limit,
                        range,
                        values,
                        now: Hlc::from_ms(1),
                        omits_tombstones: false,
                        omits_huge: false,
                    };
                    assert_eq!(wait(store.scan(scan.clone())), model(&records, &scan), "{scan:?}");
                    compared += 1;
                }
            }
        }
    }
    assert_eq!(compared, 360);
}

#[test]
fn scan_pages_are_limited_and_continue_without_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call_all(&*store, (0..5000).map(|n| write(&format!("k{n:04}"), 1, "v")).collect());
    call_all(&*store, (0..10).map(|n| write(&format!("large{n}"), 1, vec![1; 200_000])).collect());

    let mut scan = every_slot();
    let mut found = Vec::new();
    let mut pages = 0;
    loop {
        let page = wait(store.scan(scan.clone()));
        assert!(page.entries.len() <= SCAN_ROWS_MAX);
        found.extend(page.entries.into_iter().map(|entry| entry.key.to_string()));
        pages += 1;
        let Some(next) = page.next else { break };
        scan.range.from = next;
    }
    assert_eq!((found.len(), pages, found.is_sorted()), (5010, 3, true));

    let values = ScanRequest { prefix: Bytes::from_static(b"large"), values: true, ..every_slot() };
    let page = wait(store.scan(values));
    let bytes: usize =
        page.entries.iter().map(|e| e.copy.as_ref().unwrap().value.as_ref().unwrap().len()).sum();
    assert!((SCAN_BYTES_MAX..SCAN_BYTES_MAX + 200_000).contains(&bytes), "{bytes}");
    assert!(page.next.is_some());
}

#[test]
fn expired_value_does_not_count_towards_the_scan_limit() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let expiring = key("a/1");
    let content = Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(5) };
    call(&*store, ReplicaRequest::Write { record: record(&expiring, 1, content), key: expiring });
    call_all(&*store, ["a/2", "a/3", "b"].map(|name| write(name, 1, "v")).to_vec());

    let keys_at = |now| {
        let scan = ScanRequest {
            delimiter: Bytes::from_static(b"/"),
            limit: 1,
            now: Hlc::from_ms(now),
            ..every_slot()
        };
        wait(store.scan(scan))
            .entries
            .into_iter()
            .map(|entry| entry.key.to_string())
            .collect::<Vec<_>>()
    };

    assert_eq!(
        (keys_at(4), keys_at(5)),
        (vec!["a/1".to_owned()], vec!["a/1".to_owned(), "a/2".to_owned()])
    );
}

fn tampered_store(sql: &str, at: impl rusqlite::Params) -> (tempfile::TempDir, Arc<SqliteStore>) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call_all(
        &*store,
        (0..1000).map(|n| write(&format!("k{n:03}"), 1, format!("value {n}"))).collect(),
    );

    let conn = rusqlite::Connection::open(dir.path().join("a3.db")).unwrap();
    assert_eq!(conn.execute(sql, at).unwrap(), 1);
    (dir, store)
}

#[test]
fn damaged_row_is_reported_and_does_not_end_the_scan() {
    let (_dir, store) =
        tampered_store("UPDATE records SET value = x'00' WHERE key = CAST('k500' AS BLOB)", []);

    let page = wait(store.scan(every_slot()));
    assert_eq!((page.entries.len(), page.next, page.doubtful), (1000, None, SlotSet::NONE));
    let damaged: Vec<_> = page.entries.iter().filter(|entry| entry.copy.is_none()).collect();
    assert_eq!(damaged.len(), 1);
    assert_eq!(damaged[0].key, key("k500"));
}

#[test]
fn key_whose_row_has_a_damaged_key_is_reported_as_damaged() {
    let sql = "UPDATE records SET key = CAST('stray' AS BLOB) WHERE key = CAST('k500' AS BLOB)";
    let (_dir, store) = tampered_store(sql, []);

    let page = wait(store.scan(every_slot()));
    assert_eq!((page.entries.len(), page.next, page.doubtful), (1000, None, SlotSet::NONE));
    assert_eq!((&page.entries[500].key, &page.entries[500].copy), (&key("k500"), &None));
}
