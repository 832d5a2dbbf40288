//! Tests that an import reads what an export writes, in both formats, and rejects invalid lines.

use std::time::Duration;

use a3_node::kv::import::ImportEntry;
use a3_node::listing::ListedKey;
use a3_types::{
    Content, ContentType, Hlc, Key, NewContent, Record, RecordInfo, Ttl, Version, WriterId,
};
use bytes::Bytes;
use proptest::prelude::*;

use super::line::{LineError, ParsedLine};
use super::writer::{CSV_HEADER, write_csv_row};
use super::*;
use crate::formats::{BodyRecordReader, NumberedLine, ReadOptions};
use crate::http::kv::list_documents::write_line;
use crate::http::options::Options;
use crate::http::problem::Code;
use crate::http::request::body::BodyBudget;
use crate::rest::records::{ExportEndBody, ExportEndLine, RecordLine};

const VALUE_BYTES_MAX: usize = 3000;

fn bodies() -> BodyBudget {
    BodyBudget::new(&Options {
        value_bytes_max: VALUE_BYTES_MAX,
        body_timeout: Duration::from_secs(1),
        ..Options::default()
    })
}

/// Splits a body that arrives in chunks of the given size into its records.
fn read(body: &[u8], chunk: usize, line_bytes_max: usize) -> Vec<NumberedLine> {
    let mut reader = BodyRecordReader::new(ReadOptions::default(), line_bytes_max);
    let mut records = Vec::new();
    for chunk in body.chunks(chunk).chain([&[][..]]) {
        reader.push(Bytes::copy_from_slice(chunk), chunk.is_empty()).unwrap();
        records.extend(std::iter::from_fn(|| reader.next_record(chunk.is_empty())));
    }
    records
}

fn first_line(body: &[u8]) -> Result<ParsedLine, LineError> {
    let (_, fields) = read(body, usize::MAX, 100_000).remove(0);
    fields?.parse(b"", false, &bodies())
}

fn json(line: &str) -> Result<ParsedLine, LineError> {
    first_line(line.as_bytes())
}

fn entry(line: &str) -> ImportEntry {
    match json(line) {
        Ok(ParsedLine::Entry { entry, .. }) => entry,
        other => panic!("{line}: {other:?}"),
    }
}

fn version_at(hlc: u64, rmw: u32) -> Version {
    Version { hlc: Hlc(hlc), writer: WriterId(7), rmw }
}

#[test]
fn line_with_version_is_imported_as_exact_record() {
    let value =
        |bytes: &'static str, content_type: Option<&'static str>, expires_at_ms| Content::Value {
            bytes: bytes.into(),
            content_type: content_type.map(|kind| ContentType::new(kind).unwrap()),
            expires_at_ms,
        };
    let of = |line: &str| match entry(line) {
        ImportEntry::Exact { version, written, content } => (version, written, content),
        new => panic!("{new:?}"),
    };

    let plain = of(r#"{"key":"k","version":"0000000000050000-7-0","value":"v"}"#);
    assert_eq!(plain, (version_at(0x50000, 0), Hlc(0x50000), value("v", None, None)));

    let whole = of(
        r#"{"key":"k","key_base64":"a2s=","version":"0000000000050000-7-2","written":"0000000000060000","value_base64":"dg==","content_type":"text/plain","expires_at_ms":9,"bytes":1}"#,
    );
    assert_eq!(
        whole,
        (version_at(0x50000, 2), Hlc(0x60000), value("v", Some("text/plain"), Some(9)))
    );

    let deleted = of(
        r#"{"key":"k","version":"0000000000050000-7-0","written":"0000000000050000","deleted":true}"#,
    );
    assert_eq!(deleted.2, Content::Tombstone);

    let expired = of(
        r#"{"key":"k","version":"0000000000050000-7-1","written":"0000000000060000","deleted":true}"#,
    );
    assert_eq!(expired, (version_at(0x50000, 1), Hlc(0x60000), Content::Tombstone));

    // A conditional write or one with an Idempotency-Key created this key.
    let created = of(
        r#"{"key":"k","version":"0000000000000000-0-2","written":"0000000000060000","value":"v"}"#,
    );
    let from_nothing = Version { rmw: 2, ..Version::default() };
    assert_eq!(created, (from_nothing, Hlc(0x60000), value("v", None, None)));

    // `key_base64` overrides `key`.
    let both = json(r#"{"key":"\ufffd","key_base64":"/w==","value":"v"}"#);
    assert!(matches!(both, Ok(ParsedLine::Entry { key, .. }) if key.as_bytes() == [0xff]));
}

#[test]
fn exported_value_may_exceed_limit_for_new_values() {
    let long = "x".repeat(VALUE_BYTES_MAX + 1);
    let stored =
        entry(&format!(r#"{{"key":"k","version":"0000000000050000-7-0","value":"{long}"}}"#));
    assert!(matches!(stored, ImportEntry::Exact { content, .. } if content.size() == long.len()));
    assert_eq!(
        json(&format!(r#"{{"key":"k","value":"{long}"}}"#)).unwrap_err().code,
        Code::ValueTooLarge
    );
}

#[test]
fn line_without_version_is_a_new_write() {
    let new = |bytes: &'static str, ttl| NewContent::Value {
        bytes: bytes.into(),
        content_type: None,
        ttl,
    };
    let entry_of = |content, expires_at_ms| ImportEntry::New { content, expires_at_ms };

    assert_eq!(entry(r#"{"key":"k","value":""}"#), entry_of(new("", None), None));
    assert_eq!(
        entry(r#"{"key":"k","value":"v","ttl":"60s"}"#),
        entry_of(new("v", Ttl::from_ms(60_000)), None)
    );
    assert_eq!(
        entry(r#"{"key":"k","value":"v","expires_at_ms":1700000000000}"#),
        entry_of(new("v", None), Some(1_700_000_000_000))
    );
    assert_eq!(entry(r#"{"key":"k","deleted":true}"#), entry_of(NewContent::Tombstone, None));

    assert_eq!(json(r#"{"end":{"keys":1}}"#), Ok(ParsedLine::ExportEnd));
    assert_eq!(json(r#"{"error":{"code":"unavailable"}}"#), Ok(ParsedLine::ExportError));
}

#[test]
fn invalid_lines_are_rejected_with_a_reason() {
    let version = r#""key":"k","version":"0000000000050000-7-0""#;
    let long = "x".repeat(VALUE_BYTES_MAX + 1);

    for (line, code, prefix) in [
        ("{}".to_owned(), Code::BadLine, "key: missing"),
        (r#"{"value":"v"}"#.to_owned(), Code::BadLine, "key: missing"),
        (r#"{"key":"","value":"v"}"#.to_owned(), Code::BadKey, ""),
        (format!(r#"{{"key":"{}","value":"v"}}"#, "k".repeat(1025)), Code::KeyTooLong, ""),
        (r#"{"key_base64":"?","value":"v"}"#.to_owned(), Code::BadLine, "key_base64: must be base64"),
        (r#"{"key":"k"}"#.to_owned(), Code::BadLine, "value: missing"),
        (
            r#"{"key":"k","value":"v","value_base64":"dg=="}"#.to_owned(),
            Code::BadLine,
            "value_base64: must not be combined",
        ),
        (r#"{"key":"k","value_base64":"dg="}"#.to_owned(), Code::BadLine, "value_base64: must be base64"),
        (format!(r#"{{"key":"k","value":"{long}"}}"#), Code::ValueTooLarge, ""),
        (r#"{"key":"k","value":"v","deleted":true}"#.to_owned(), Code::BadLine, "deleted: "),
        (r#"{"key":"k","deleted":true,"ttl":"1s"}"#.to_owned(), Code::BadLine, "deleted: "),
        (r#"{"key":"k","value":"v","expires_at_ms":0}"#.to_owned(), Code::BadLine, "expires_at_ms: "),
        (r#"{"key":"k","value":"v","expires_at_ms":1900000000}"#.to_owned(), Code::BadLine, "expires_at_ms: "),
        (r#"{"key":"k","value":"v","ttl":"soon"}"#.to_owned(), Code::BadLine, "ttl: "),
        (
            r#"{"key":"k","value":"v","ttl":"1s","expires_at_ms":1}"#.to_owned(),
            Code::BadLine,
            "ttl: must not be combined",
        ),
        (r#"{"key":"k","value":"v","content_type":"é"}"#.to_owned(), Code::BadLine, "content_type: "),
        (r#"{"key":"k","value":"v","written":"0000000000050000"}"#.to_owned(), Code::BadLine, "written: "),
        (r#"{"key":"k","value":"v","version":"5-7-0"}"#.to_owned(), Code::BadLine, "version: "),
        (r#"{"key":"k","value":"v","version":"0000000000000000-7-0"}"#.to_owned(), Code::BadLine, "version: "),
        (format!(r#"{{{version},"value":"v","written":"50000"}}"#), Code::BadLine, "written: must be 16"),
        (format!(r#"{{{version},"value":"v","written":"+000000000050000"}}"#), Code::BadLine, "written: must be 16"),
        (format!(r#"{{{version},"value":"v","written":"0000000000060000"}}"#), Code::BadLine, "version: "),
        (
            r#"{"key":"k","value":"v","version":"0000000000050000-7-2","written":"000000000004ffff"}"#.to_owned(),
            Code::BadLine,
            "version: does not match",
        ),
        (r#"{"end":{},"key":"k","value":"v"}"#.to_owned(), Code::BadLine, "end, error: "),
        (r#"{"end":{},"error":{}}"#.to_owned(), Code::BadLine, "end, error: "),
        (r#"{"error":{},"deleted":true}"#.to_owned(), Code::BadLine, "end, error: "),
        (r#"{"end":{},"bytes":1}"#.to_owned(), Code::BadLine, "end, error: "),
        (format!(r#"{{{version},"value":"v","ttl":"1s"}}"#), Code::BadLine, "ttl: "),
        (format!(r#"{{{version},"value":"v","expires_at_ms":18446744073709551615}}"#), Code::BadLine, "expires_at_ms"),
        (format!(r#"{{{version},"deleted":true,"content_type":"text/plain"}}"#), Code::BadLine, "deleted: "),
        (format!(r#"{{{version},"damaged":true}}"#), Code::BadLine, "damaged: "),
        (r#"{"key":"k","value":"v","version":"0000000000050000-7-2"}"#.to_owned(), Code::BadLine, "written: missing"),
        (
            r#"{"key":"k","value":"v","version":"0000000000050000-7-1","written":"0000000000060000"}"#.to_owned(),
            Code::BadLine,
            "version: ends in an odd number",
        ),
    ] {
        let error = json(&line).unwrap_err();
        assert_eq!(error.code, code, "{line}: {error:?}");
        assert!(error.detail.starts_with(prefix), "{line}: {error:?}");

        let has_key = line.contains("\"k\"") && !line.contains("kk") && !line.contains("\"end\"");
        assert_eq!(error.key.as_deref() == Some("k"), has_key, "{line}: {error:?}");
    }
}

/// Backups write values by the same rule (`a3_types::text`).
#[test]
fn large_values_of_escaped_characters_round_trip() {
    let bodies = BodyBudget::new(&Options::default());
    for value in [vec![1; 512 * 1024], vec![b'\n'; 1024 * 1024], vec![b'"'; 1024 * 1024]] {
        let key = Key::new(vec![1; 1024]).unwrap();
        let record = Record::new(&key, version_at(0x50000, 0), Hlc(0x50000), Content::value(value));

        let mut line = Vec::new();
        let item =
            ListedKey { key: key.clone(), outline: Some(RecordInfo::from_record(&record, true)) };
        write_line(&RecordLine::from(&item), &mut line);

        let longest = line_bytes_max(bodies.largest_value_bytes());
        let (_, fields) = read(&line, usize::MAX, longest).remove(0);
        assert_eq!(
            exact_record(fields.unwrap().parse(b"", false, &bodies).unwrap()),
            (key, record)
        );
    }
}

/// Builds a record and exports it as a CSV row.
fn exported_row(key: &str, value: &str, content_type: Option<&str>) -> (Key, Record, String) {
    let key = Key::new(key.to_owned()).unwrap();
    let content = Content::Value {
        bytes: value.to_owned().into(),
        content_type: content_type.map(|kind| ContentType::new(kind.to_owned()).unwrap()),
        expires_at_ms: None,
    };
    let record = Record::new(&key, version_at(0x50000, 0), Hlc(0x50000), content);

    let mut row = Vec::new();
    let item =
        ListedKey { key: key.clone(), outline: Some(RecordInfo::from_record(&record, true)) };
    assert!(write_csv_row(&item, &mut row));
    (key, record, String::from_utf8(row).unwrap())
}

fn imported_row(row: &str) -> Result<ParsedLine, LineError> {
    first_line(&[CSV_HEADER, row.as_bytes()].concat())
}

#[test]
fn export_encodes_cells_that_a_spreadsheet_would_run_as_formulas() {
    let formula = "=HYPERLINK(\"http://a\";\"b\")";
    let hidden = format!("a;{formula};b");
    let lines = format!("a\n{formula}");
    let plain = [
        "-5",
        "+1.5",
        "a=b",
        "1-2",
        "user@example.org",
        "text",
        "a;+212 600",
        "a; - b",
        "a|-5|+1.5",
        "f(x);-5;g(x)",
        "+212 600",
        "- a",
        "-----BEGIN KEY-----",
        "@user/1",
    ];
    let other = ["@SUM(A1)", "+A1", "-A1+2", "+SUM(A1; A2)", " =A1", "\u{ff1d}A1", "'=A1"];
    let signed = ["a;+SUM(1+1);b", "a|-SUM(A1)", "a\n+SUM(A1)", "a;-2+cmd|x"];

    for text in [formula, &hidden, &lines].into_iter().chain(other).chain(signed).chain(plain) {
        let content_type = text.is_ascii().then(|| text.replace('\n', " "));
        let (key, record, row) = exported_row(text, text, content_type.as_deref());
        let is_plain = plain.contains(&text) || text == "'=A1";
        assert_eq!(row.contains(text), is_plain, "{row}");
        assert_eq!(exact_record(imported_row(&row).unwrap()), (key, record), "{row}");
    }
}

#[test]
fn row_that_a_spreadsheet_changed_is_refused() {
    let (.., row) = exported_row("007", "1.10", None);
    assert!(imported_row(&row).is_ok());

    for (before, after) in [("007,", "7,"), ("1.10", "1.1"), (",x", ",X")] {
        let error = imported_row(&row.replacen(before, after, 1)).unwrap_err();
        assert!(error.detail.starts_with("checksum: the row was changed"), "{error:?}");
    }

    // Without its version, the row is a new write.
    let version = version_at(0x50000, 0).to_string();
    let written = "0000000000050000";
    let edited = row.replace("1.10", "2").replace(&version, "").replace(written, "");
    assert!(matches!(
        imported_row(&edited),
        Ok(ParsedLine::Entry { entry: ImportEntry::New { .. }, .. })
    ));
}

fn records() -> impl Strategy<Value = (Key, Record)> {
    let byte = prop_oneof![
        Just(b'"'),
        Just(b','),
        Just(b'\n'),
        Just(b'\r'),
        Just(0u8),
        Just(b'a'),
        any::<u8>()
    ];
    let bytes = |least, most| prop::collection::vec(byte.clone(), least..most);
    let text = "[\"\\\\,\r\n \u{feff}a\u{e9}\u{0}]{0,300}".prop_map(String::into_bytes);
    let value = prop_oneof![
        bytes(0, 60),
        text,
        Just(vec![0; VALUE_BYTES_MAX]),
        Just(vec![b'"'; VALUE_BYTES_MAX])
    ];
    let key = prop_oneof![bytes(1, 20), "[a-z,\"\u{feff}]{1,9}".prop_map(String::into_bytes)];
    let kind = prop::option::of("[!-~]{1,30}");

    (key, value, kind, prop::option::of(1u64..1 << 40), 1u64..1 << 60, any::<u16>(), any::<bool>())
        .prop_map(|(key, value, kind, ttl, hlc, rmw, plain)| {
            let key = Key::new(key).unwrap();
            let rmw = if plain { 0 } else { u32::from(rmw | 1) + 1 };
            let version = Version { hlc: Hlc(hlc), writer: WriterId(3), rmw };
            let written = if plain { Hlc(hlc) } else { Hlc(hlc + 77) };
            let content_type = kind.and_then(|kind| {
                crate::http::request::parameter::VALUE_TYPE.read(kind.as_bytes()).unwrap()
            });
            let expires_at_ms =
                ttl.map(|ttl| (written.ms() + ttl).min(written.ms() + 999_999_999_999));
            let content = Content::Value { bytes: value.into(), content_type, expires_at_ms };
            let record = Record::new(&key, version, written, content);
            (key, record)
        })
}

fn exact_record(parsed: ParsedLine) -> (Key, Record) {
    let ParsedLine::Entry { key, entry: ImportEntry::Exact { version, written, content } } = parsed
    else {
        panic!("{parsed:?}");
    };
    let record = Record::new(&key, version, written, content);
    (key, record)
}

proptest! {
    #[test]
    fn exported_records_round_trip(
        all in prop::collection::vec(records(), 1..6), chunk in 1usize..5000,
    ) {
        let mut lines = Vec::new();
        let mut rows = CSV_HEADER.to_vec();
        for (key, record) in &all {
            let item = ListedKey { key: key.clone(), outline: Some(RecordInfo::from_record(record, true)) };
            write_line(&RecordLine::from(&item), &mut lines);
            prop_assert!(write_csv_row(&item, &mut rows));
        }

        let mut converted = CSV_HEADER.to_vec();
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            prop_assert!(write_line_as_csv_row(serde_json::from_slice(line).unwrap(), &mut converted));
        }
        prop_assert_eq!(&converted, &rows);

        let end = ExportEndBody { keys: 1, damaged: 0, strict: true, ..ExportEndBody::default() };
        write_line(&ExportEndLine { end }, &mut lines);
        let longest = line_bytes_max(VALUE_BYTES_MAX);
        let bodies = bodies();

        let mut found = Vec::new();
        for (number, fields) in read(&lines, chunk, longest) {
            prop_assert_eq!(number, found.len() as u64 + 1);
            found.push(fields.unwrap().parse(b"", false, &bodies).unwrap());
        }
        prop_assert_eq!(found.pop(), Some(ParsedLine::ExportEnd));
        prop_assert_eq!(found.into_iter().map(exact_record).collect::<Vec<_>>(), all.clone());

        let mut found = Vec::new();
        for (_, fields) in read(&rows, chunk, longest) {
            found.push(exact_record(fields.unwrap().parse(b"", false, &bodies).unwrap()));
        }
        prop_assert_eq!(found, all);
    }
}
