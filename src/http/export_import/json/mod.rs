//! Incrementally splits JSON into records, for input that does not have one record per line: an
//! array, pretty-printed objects, or an etcd response.
//!
//! Invariant: at most one record is buffered. An oversized record is reported and skipped.

use bytes::Bytes;

pub(super) mod record;

use record::parse_record;

use super::key_columns::KeyColumns;
use super::line::{LineError, NumberedLine};
use super::ndjson::line_too_long_error;

#[derive(Debug)]
pub(super) struct JsonRecordReader {
    /// Whether the records are in an array inside an object. The rest of that object is skipped.
    has_wrapper: bool,
    line_bytes_max: usize,
    input: Bytes,
    /// The part of the current record that arrived in earlier chunks.
    record: Vec<u8>,
    too_long: bool,
    /// The line on which the current record starts.
    first_line: u64,
    line_number: u64,
    scanner: JsonScanner,
    wrapper: EtcdMoreFlagScanner,
    key_columns: Option<KeyColumns>,
}

/// Scans the object around etcd's records for `"more": true`, which means that etcd left out some
/// keys. If a file contains several pages of results, only the last page's flag counts.
#[derive(Clone, Copy, Debug, Default)]
struct EtcdMoreFlagScanner {
    /// The number of open braces.
    depth: usize,
    /// How many bytes of [`Self::MORE_FLAG`] have matched so far.
    matched_bytes: usize,
    has_more: bool,
}

impl EtcdMoreFlagScanner {
    const MORE_FLAG: &[u8] = b"\"more\":true";

    fn scan_byte(&mut self, byte: u8) {
        match byte {
            b' ' | b'\t' | b'\r' | b'\n' => return,
            b'{' => {
                // A new top-level object is a new page of results, so forget the previous page's
                // `more` flag.
                if self.depth == 0 {
                    self.has_more = false;
                }
                self.depth += 1;
            }
            b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }

        let extends_match = Self::MORE_FLAG.get(self.matched_bytes) == Some(&byte);
        self.matched_bytes =
            if extends_match { self.matched_bytes + 1 } else { usize::from(byte == b'"') };
        self.has_more |= self.matched_bytes == Self::MORE_FLAG.len();
    }
}

/// Tracks just enough JSON syntax to find the boundaries between records.
#[derive(Clone, Copy, Debug, Default)]
struct JsonScanner {
    in_array: bool,
    in_record: bool,
    in_string: bool,
    /// Whether the previous byte started an escape sequence in a string.
    in_escape: bool,
    /// The number of open brackets within the record.
    depth: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ByteRole {
    BetweenRecords,
    InRecord,
    /// The last byte of a record.
    EndOfRecord,
    /// The first byte after a record that has no closing bracket, such as a number.
    AfterRecord,
}

impl JsonScanner {
    fn scan_byte(&mut self, byte: u8, has_wrapper: bool) -> ByteRole {
        if self.in_string {
            return self.scan_string_byte(byte);
        }

        match byte {
            b'[' if !self.in_record && !self.in_array => self.in_array = true,
            _ if !self.in_record && !self.in_array && has_wrapper => {}
            b',' | b']' | b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => {
                if std::mem::take(&mut self.in_record) {
                    return ByteRole::AfterRecord;
                }
                self.in_array &= byte != b']';
            }
            _ => {
                self.in_record = true;
                self.in_string = byte == b'"';
                match byte {
                    b'{' | b'[' => self.depth += 1,
                    b'}' | b']' => return self.close_bracket(),
                    _ => {}
                }
                return ByteRole::InRecord;
            }
        }
        ByteRole::BetweenRecords
    }

    fn scan_string_byte(&mut self, byte: u8) -> ByteRole {
        let escaped = std::mem::take(&mut self.in_escape);
        match byte {
            b'\\' => self.in_escape = !escaped,
            // JSON strings cannot span lines. End the string here, so that a missing quote
            // invalidates only one record.
            b'\n' => self.in_string = false,
            b'"' if !escaped => self.in_string = false,
            _ => {}
        }
        ByteRole::InRecord
    }

    fn close_bracket(&mut self) -> ByteRole {
        self.depth = self.depth.saturating_sub(1);
        self.in_record = self.depth > 0;
        if self.in_record { ByteRole::InRecord } else { ByteRole::EndOfRecord }
    }
}

impl JsonRecordReader {
    pub(super) fn new(has_wrapper: bool, start: Bytes, line_bytes_max: usize) -> Self {
        Self {
            has_wrapper,
            line_bytes_max,
            input: start,
            record: Vec::new(),
            too_long: false,
            first_line: 1,
            line_number: 1,
            scanner: JsonScanner::default(),
            wrapper: EtcdMoreFlagScanner::default(),
            key_columns: None,
        }
    }

    /// If key columns are given, treats each object as a table row.
    pub(super) fn with_key_columns(self, key_columns: Option<KeyColumns>) -> Self {
        Self { key_columns, ..self }
    }

    /// Adds a chunk of the body. All earlier input must have been consumed.
    pub(super) fn push(&mut self, bytes: Bytes) {
        self.input = bytes;
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.record.len()
    }

    /// Returns the reason why the file looks incomplete, if any. Call this at the end of the body.
    pub(super) fn incomplete_reason(&self) -> Option<&'static str> {
        if self.scanner.in_array || self.wrapper.depth > 0 {
            return Some("unexpected end of JSON; the file may be truncated");
        }
        self.wrapper.has_more.then_some(
            "etcd returned only some of its keys (\"more\": true); run etcdctl get without --limit",
        )
    }

    /// Returns the next record. At the end of the body, a partial record is an error.
    pub(super) fn next_record(&mut self, at_eof: bool) -> Option<NumberedLine> {
        let input = std::mem::take(&mut self.input);
        let mut record_start = 0;
        for (offset, byte) in input.iter().enumerate() {
            if !self.scanner.in_record {
                record_start = offset;
                self.first_line = self.line_number;
            }

            let role = self.scanner.scan_byte(*byte, self.has_wrapper);
            if self.has_wrapper && role == ByteRole::BetweenRecords {
                self.wrapper.scan_byte(*byte);
            }

            // A delimiter after a record stays in the input, and is scanned again on the next call.
            let end = match role {
                ByteRole::AfterRecord => offset,
                _ => offset + 1,
            };
            self.line_number += u64::from(*byte == b'\n' && role != ByteRole::AfterRecord);
            if matches!(role, ByteRole::EndOfRecord | ByteRole::AfterRecord) {
                self.append_to_record(&input[record_start..end]);
                self.input = input.slice(end..);
                return Some(self.finish_record());
            }
        }

        if self.scanner.in_record {
            self.append_to_record(&input[record_start..]);
        }
        if at_eof && std::mem::take(&mut self.scanner.in_record) {
            self.record.clear();
            let detail = "the body ends in the middle of this record; the file may be truncated";
            return Some((self.first_line, Err(LineError::invalid(detail))));
        }
        None
    }

    fn append_to_record(&mut self, bytes: &[u8]) {
        self.too_long |= self.record.len() + bytes.len() > self.line_bytes_max;
        if self.too_long {
            self.record = Vec::new();
        } else {
            self.record.extend_from_slice(bytes);
        }
    }

    fn finish_record(&mut self) -> NumberedLine {
        let record = std::mem::take(&mut self.record);
        if std::mem::take(&mut self.too_long) {
            return (self.first_line, Err(line_too_long_error(self.line_bytes_max)));
        }

        let fields = match &self.key_columns {
            Some(columns) => columns.to_record(&record),
            None => parse_record(&record),
        };
        (self.first_line, fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::problem::Code;

    type ParsedRecords = Vec<(u64, Result<Option<String>, Code>)>;

    /// Parses `body` in chunks of the given size. Returns each record's line number and key, and
    /// whether the body is incomplete.
    fn parse(body: &str, has_wrapper: bool, chunk: usize) -> (ParsedRecords, bool) {
        let mut values = JsonRecordReader::new(has_wrapper, Bytes::new(), 100);
        let mut parsed = Vec::new();
        let mut take = |values: &mut JsonRecordReader, at_eof| {
            while let Some((number, record)) = values.next_record(at_eof) {
                let key = record.map(|fields| fields.key.or(fields.key_base64));
                parsed.push((number, key.map_err(|error| error.code)));
            }
        };

        for chunk in body.as_bytes().chunks(chunk) {
            values.push(Bytes::copy_from_slice(chunk));
            take(&mut values, false);
            assert!(values.buffered_bytes() <= 100, "at most one record is buffered");
        }
        take(&mut values, true);
        (parsed, values.incomplete_reason().is_some())
    }

    fn key(key: &str) -> Result<Option<String>, Code> {
        Ok(Some(key.to_owned()))
    }

    #[test]
    fn records_are_found_in_arrays_and_over_several_lines() {
        let a = "{\n  \"key\": \"a\",\n  \"value\": \"}]\\\\\\\"\"\n}";
        let b = r#"{"key":"b","value":{"x":[1,{}]}}"#;
        let long = format!("{{\"key\":\"{}\"}}", "x".repeat(100));

        for (body, lines) in [
            (format!("{a}\n{b}"), [1, 5]),
            (format!("{a}{b}"), [1, 4]),
            (format!("[{a},{b}]"), [1, 4]),
            (format!("\n[\n{a} ,\n{b}\n]\n"), [3, 7]),
            (format!("[{a}]\n[{b}]\n[]"), [1, 5]),
        ] {
            for chunk in [1, 2, 7, 1000] {
                let expected = vec![(lines[0], key("a")), (lines[1], key("b"))];
                assert_eq!(parse(&body, false, chunk), (expected, false), "{body}");
            }
        }

        let mixed = format!("[{long}, 1, \"a,b\", {{\"kez\":1}}, {b}, {{\"key\":");
        for chunk in [1, 3, 1000] {
            let (parsed, is_incomplete) = parse(&mixed, false, chunk);
            let bad = || (1, Err(Code::BadLine));
            let expected = [(1, Err(Code::LineTooLong)), bad(), bad(), bad(), (1, key("b")), bad()];
            assert_eq!((&parsed[..], is_incomplete), (&expected[..], true), "pieces of {chunk}");
        }
    }

    #[test]
    fn missing_quote_affects_one_record() {
        let body = "[{\"key\": \"a},\n{\"key\": \"b\"}\n},\n{\"key\": \"c\"}]";
        let (parsed, is_incomplete) = parse(body, false, 5);
        assert_eq!(
            (&parsed[..], is_incomplete),
            (&[(1, Err(Code::BadLine)), (4, key("c"))][..], false)
        );
    }

    #[test]
    fn records_of_etcd_are_within_an_object() {
        let page = r#"{"header":{"revision":9},"kvs":[{"key":"YQ==","mod_revision":3}],"count":1}"#;
        for chunk in [1, 5, 1000] {
            let expected = vec![(1, key("YQ==")), (2, key("YQ=="))];
            assert_eq!(parse(&format!("{page}\n{page}\n"), true, chunk), (expected, false));
        }

        assert_eq!(parse(r#"{"header":{"revision":9}}"#, true, 4), (vec![], false));
        assert!(parse(&page[..60], true, 9).1, "the array has no end");
        assert!(parse(&page[..page.len() - 1], true, 9).1, "the response has no end");

        let first = page.replace("\"count", "\"more\" : true,\"count");
        for chunk in [1, 1000] {
            assert!(parse(&first, true, chunk).1, "etcd has more keys");
            assert!(!parse(&format!("{first}{page}"), true, chunk).1, "the last page follows");
        }
    }
}
