//! Scans: compared with an ordered map, their limits, and damaged rows.

use std::collections::BTreeMap;

use a3_ports::RecordStore;
use a3_protocol::listing::scan_rows;
use a3_types::limits::{SCAN_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{RecordInfo, ScanPage, ScanRequest, Slot, SlotSet};
use bytes::Bytes;

use super::rare::wait;
use super::*;

/// A request for all keys, from the beginning.
pub(super) fn every_slot() -> ScanRequest {
    ScanRequest {
        slots: Slot::all().collect(),
        prefix: Bytes::new(),
        from: Bytes::new(),
        delimiter: Bytes::new(),
        samples: 1,
        limit: u32::MAX,
        values: false,
        now: Hlc::ZERO,
        omitted_max: 0,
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

    let scan = ScanRequest { omitted_max: 100, limit: 1, ..every_slot() };
    let page = wait(store.scan(scan.clone()));
    assert!(page.has_omitted);
    assert_eq!(page.entries.len(), 1);
    assert_eq!(page.entries[0].key, key("b"));

    let short = wait(store.scan(ScanRequest { omitted_max: 2, ..scan.clone() }));
    assert_eq!(short.entries.len(), 1);
    assert!(short.next.is_some_and(|next| next.starts_with(b"a")));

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
                for (limit, from, values) in
                    [(1, "", false), (40, "3/b/2", true), (u32::MAX, "", false)]
                {
                    let [prefix, delimiter, from] = [prefix, delimiter, from].map(Bytes::from);
                    let scan = ScanRequest {
                        slots,
                        prefix,
                        delimiter,
                        samples,
                        limit,
                        from,
                        values,
                        now: Hlc::from_ms(1),
                        omitted_max: 0,
                        omits_huge: false,
                    };
                    assert_eq!(wait(store.scan(scan.clone())), model(&records, &scan), "{scan:?}");
                    compared += 1;
                }
            }
        }
    }
    assert_eq!(compared, 180);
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
        scan.from = next;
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
fn slot_with_a_foreign_key_is_reported_as_doubtful() {
    let slot = key("k500").token(seed()).slot();
    // Give the slot's first row a key that still sorts first, but hashes to another slot.
    let sql = "UPDATE records SET key = CAST(?2 AS BLOB) \
               WHERE slot = ?1 AND key = (SELECT min(key) FROM records WHERE slot = ?1)";
    let stray =
        (0..).map(|n| format!("a{n}")).find(|name| key(name).token(seed()).slot() != slot).unwrap();
    let (_dir, store) = tampered_store(sql, rusqlite::params![slot.0, stray]);

    let page = wait(store.scan(every_slot()));
    assert_eq!((page.entries.len(), page.next), (999, None));
    // The row is between two slots, and may have been the last one of the slot before.
    assert!(page.doubtful.contains(slot), "{:?}", page.doubtful);
    assert!(page.doubtful.count() <= 2, "{:?}", page.doubtful);

    // Even a scan that starts after the row cannot rule out that the original key was in its range.
    let later_scan = ScanRequest { prefix: Bytes::from_static(b"k"), ..every_slot() };
    assert!(wait(store.scan(later_scan)).doubtful.contains(slot));
}

#[test]
fn damaged_key_does_not_hide_the_rows_after_it() {
    let slot_of = |name: &str| key(name).token(seed()).slot();
    let in_slot = |letter: char| {
        let mut names = (1000..).map(|n| format!("{letter}-key-{n}"));
        names.find(|name| slot_of(name) == Slot(7)).unwrap()
    };
    let first = in_slot('a');
    let hidden = in_slot('b');
    let too_high = in_slot('z');
    assert_ne!(slot_of("m"), Slot(7));

    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    call_all(&*store, [&first, &hidden, "m"].map(|name| write(name, 1, "value")).into());
    store.close();

    // Startup checks all pages, so damage the file only after opening it.
    let store = open(dir.path());
    let path = dir.path().join("a3.db");
    let bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(first.len()).position(|window| window == first.as_bytes()).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, too_high.as_bytes(), at as u64).unwrap();

    let scan = ScanRequest {
        limit: 1,
        slots: [Slot(7), slot_of("m")].into_iter().collect(),
        ..every_slot()
    };
    let page =
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(store.scan(scan));
    assert!(matches!(&page, Err(StoreError::Damaged(what)) if what.contains("order")), "{page:?}");
}
