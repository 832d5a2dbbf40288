//! Generators and validation tests for listing messages.

use a3_types::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX, SCAN_ROWS_MAX};
use a3_types::{Direction, KeyRange, RecordInfo, ScanEntry, ScanPage, ScanRequest};
use bytes::Bytes;

use super::tree::slot_set;
use super::*;

fn bytes(len_max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..len_max).prop_map(Bytes::from)
}

fn scan_request() -> impl Strategy<Value = ScanRequest> {
    let numbers = (1..u32::MAX, 1..u32::MAX, any::<bool>(), any::<u64>());
    (slot_set(), bytes(20), bytes(20), bytes(DELIMITER_BYTES_MAX), numbers).prop_map(
        |(slots, prefix, from, delimiter, (samples, limit, values, now))| ScanRequest {
            slots,
            prefix,
            range: KeyRange { from, ..KeyRange::default() },
            delimiter,
            samples,
            limit,
            values,
            now: Hlc(now),
            omits_tombstones: now % 3 == 0,
            omits_huge: now % 2 == 0,
        },
    )
}

fn page() -> impl Strategy<Value = ScanPage> {
    let copy = (record(), any::<bool>())
        .prop_map(|(record, with_value)| RecordInfo::from_record(&record, with_value));
    let entries = prop::collection::btree_map(key(), (prop::option::of(copy), any::<bool>()), 0..5);
    (entries, any::<bool>(), slot_set()).prop_map(|(entries, more, doubtful)| {
        let entries: Vec<ScanEntry> = entries
            .into_iter()
            .map(|(key, (copy, skips))| ScanEntry { key, copy, skips })
            .collect();
        let next = entries
            .last()
            .filter(|_| more)
            .map(|entry| [entry.key.as_bytes(), &[0]].concat().into());
        ScanPage { has_omitted: entries.len() == 2, entries, next, doubtful }
    })
}

/// The reply begins at the requested key.
pub(super) fn exchange() -> impl Strategy<Value = (PeerRequest, PeerReply)> {
    (epoch(), scan_request(), page()).prop_map(|(epoch, scan, page)| {
        let from = page.entries.first().map(|entry| entry.key.bytes().clone()).unwrap_or_default();
        let range = KeyRange { from, before: page.next.clone(), direction: Direction::Forward };
        (PeerRequest::Scan { epoch, scan: ScanRequest { range, ..scan } }, PeerReply::Scanned(page))
    })
}

/// Returns a scan that begins at this position.
fn from(from: Bytes) -> PeerRequest {
    proto::ScanRequest { from, ..Default::default() }.read().unwrap()
}

#[test]
fn malformed_scans_are_rejected() {
    let long = Bytes::from(vec![1; KEY_BYTES_MAX + 2]);
    for request in [
        proto::ScanRequest {
            delimiter: vec![1; DELIMITER_BYTES_MAX + 1].into(),
            ..Default::default()
        },
        proto::ScanRequest { prefix: long.clone(), ..Default::default() },
        proto::ScanRequest { from: long, ..Default::default() },
        proto::ScanRequest { slots: Bytes::from_static(b"short"), ..Default::default() },
    ] {
        assert!(request.read().is_err());
    }

    let read = |keys: &[&'static str], next: Option<&'static str>| {
        let entry =
            |key: &&'static str| proto::ScanEntry { key: (*key).into(), ..Default::default() };
        let entries = keys.iter().map(entry).collect();
        let reply = proto::ScanReply { entries, next: next.map(Bytes::from), ..Default::default() };
        read_reply(&from("b".into()), reply).map_err(|error| error.to_string())
    };
    assert!(read(&["b", "c"], Some("c\0")).is_ok());
    assert!(read(&[], Some("c")).is_ok());
    assert!(read(&[], None).is_ok());

    for (keys, next) in [(&["c", "b"][..], None), (&["a", "b"], None), (&["b", "b"], None)] {
        assert_eq!(read(keys, next).unwrap_err(), "the scanned keys are not in order", "{keys:?}");
    }
    for (keys, next) in [(&["b", "c"][..], "c"), (&["b", "c"], "b"), (&[], "b")] {
        assert_eq!(
            read(keys, Some(next)).unwrap_err(),
            "the next page begins before the end of this one",
            "{keys:?}"
        );
    }

    let many: Vec<proto::ScanEntry> = (0..=SCAN_ROWS_MAX)
        .map(|n| proto::ScanEntry { key: format!("k{n:05}").into(), ..Default::default() })
        .collect();
    let many = proto::ScanReply { entries: many, ..Default::default() };
    assert!(read_reply(&from(Bytes::new()), many).is_err());
}

#[test]
fn reverse_scan_rejects_an_ascending_reply() {
    let scan = proto::ScanRequest { before: Some("d".into()), reverse: true, ..Default::default() };
    let scan = scan.read().unwrap();
    let is_valid = |keys: [&'static str; 2], next: &'static str| {
        let entries = keys.map(|key| proto::ScanEntry { key: key.into(), ..Default::default() });
        let (entries, next) = (entries.into(), Some(next.into()));
        read_reply(&scan, proto::ScanReply { entries, next, ..Default::default() }).is_ok()
    };

    assert!(is_valid(["c", "b"], "b"));
    assert!(!is_valid(["b", "c"], "b"));
    assert!(!is_valid(["d", "b"], "b"));
    assert!(!is_valid(["c", "b"], "b\0"));
}
