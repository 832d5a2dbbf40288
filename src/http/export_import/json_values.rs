//! Splits JSON into its records if they are not one on each line: an array, objects over several
//! lines, or the response of etcd. The body arrives in pieces.
//!
//! Invariant: at most one record is in memory. One that is too long is reported and skipped.

use bytes::Bytes;

use super::json_record::parse_record;
use super::key_columns::KeyColumns;
use super::line::{LineError, NumberedLine};
use super::ndjson::too_long;

#[derive(Debug)]
pub(super) struct JsonValues {
    /// Whether the records are in an array within an object. Everything outside of it is skipped.
    wrapped: bool,
    line_bytes_max: usize,
    input: Bytes,
    /// The part of the current record that was in earlier pieces.
    record: Vec<u8>,
    too_long: bool,
    /// The line in which the current record begins.
    first_line: u64,
    line: u64,
    position: JsonPosition,
    wrapper: EtcdWrapper,
    key_columns: Option<KeyColumns>,
}

/// The last response of etcd, without its records. Earlier ones may be earlier pages.
#[derive(Clone, Copy, Debug, Default)]
struct EtcdWrapper {
    /// The number of open braces.
    depth: usize,
    /// The number of bytes of [`Self::MORE`] that came last.
    matched: usize,
    has_more: bool,
}

impl EtcdWrapper {
    const MORE: &[u8] = b"\"more\":true";

    fn next(&mut self, byte: u8) {
        match byte {
            b' ' | b'\t' | b'\r' | b'\n' => return,
            b'{' => (self.has_more, self.depth) = (self.has_more && self.depth > 0, self.depth + 1),
            b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        let goes_on = Self::MORE.get(self.matched) == Some(&byte);
        self.matched = if goes_on { self.matched + 1 } else { usize::from(byte == b'"') };
        self.has_more |= self.matched == Self::MORE.len();
    }
}

/// The position of the next byte.
#[derive(Clone, Copy, Debug, Default)]
struct JsonPosition {
    in_array: bool,
    in_record: bool,
    in_text: bool,
    /// Whether the last byte was a backslash in a text.
    escaped: bool,
    /// The number of open brackets within the record.
    depth: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ByteRole {
    Between,
    Within,
    /// The last byte of a record.
    Last,
    /// The first byte after a record that has no closing bracket, such as a number.
    After,
}

impl JsonPosition {
    fn next(&mut self, byte: u8, wrapped: bool) -> ByteRole {
        if self.in_text {
            return self.next_in_text(byte);
        }
        match byte {
            b'[' if !self.in_record && !self.in_array => self.in_array = true,
            _ if !self.in_record && !self.in_array && wrapped => {}
            b',' | b']' | b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => {
                if std::mem::take(&mut self.in_record) {
                    return ByteRole::After;
                }
                self.in_array &= byte != b']';
            }
            _ => {
                self.in_record = true;
                self.in_text = byte == b'"';
                match byte {
                    b'{' | b'[' => self.depth += 1,
                    b'}' | b']' => return self.close(),
                    _ => {}
                }
                return ByteRole::Within;
            }
        }
        ByteRole::Between
    }

    fn next_in_text(&mut self, byte: u8) -> ByteRole {
        let escaped = std::mem::take(&mut self.escaped);
        match byte {
            b'\\' => self.escaped = !escaped,
            // JSON has no line end within a text. A missing quote thus affects one record only.
            b'\n' => self.in_text = false,
            b'"' if !escaped => self.in_text = false,
            _ => {}
        }
        ByteRole::Within
    }

    fn close(&mut self) -> ByteRole {
        self.depth = self.depth.saturating_sub(1);
        self.in_record = self.depth > 0;
        if self.in_record { ByteRole::Within } else { ByteRole::Last }
    }
}

impl JsonValues {
    pub(super) fn new(wrapped: bool, start: Bytes, line_bytes_max: usize) -> Self {
        Self {
            wrapped,
            line_bytes_max,
            input: start,
            record: Vec::new(),
            too_long: false,
            first_line: 1,
            line: 1,
            position: JsonPosition::default(),
            wrapper: EtcdWrapper::default(),
            key_columns: None,
        }
    }

    /// Reads each object as a row of a table, if there are key columns.
    pub(super) fn with_key_columns(self, key_columns: Option<KeyColumns>) -> Self {
        Self { key_columns, ..self }
    }

    /// Adds a piece of the body. All previous input must have been read.
    pub(super) fn push(&mut self, bytes: Bytes) {
        self.input = bytes;
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.record.len()
    }

    /// Returns the reason why records are missing, if the body ends here.
    pub(super) fn why_incomplete(&self) -> Option<&'static str> {
        if self.position.in_array || self.wrapper.depth > 0 {
            return Some("its JSON has no end, so the file may be cut");
        }
        self.wrapper.has_more.then_some(
            "etcd returned only some of its keys (\"more\": true); run etcdctl get without --limit",
        )
    }

    /// Returns the next record. With `ended`, an incomplete record is an error.
    pub(super) fn next(&mut self, ended: bool) -> Option<NumberedLine> {
        let input = std::mem::take(&mut self.input);
        let mut begin = 0;
        for (at, byte) in input.iter().enumerate() {
            if !self.position.in_record {
                (begin, self.first_line) = (at, self.line);
            }
            let role = self.position.next(*byte, self.wrapped);
            if self.wrapped && role == ByteRole::Between {
                self.wrapper.next(*byte);
            }
            let end = match role {
                ByteRole::After => at,
                _ => at + 1,
            };
            self.line += u64::from(*byte == b'\n' && role != ByteRole::After);
            if matches!(role, ByteRole::Last | ByteRole::After) {
                self.keep(&input[begin..end]);
                self.input = input.slice(end..);
                return Some(self.finish());
            }
        }
        if self.position.in_record {
            self.keep(&input[begin..]);
        }
        if ended && std::mem::take(&mut self.position.in_record) {
            self.record.clear();
            let why = "the body ends within this record, so the file may be cut";
            return Some((self.first_line, Err(LineError::bad(why))));
        }
        None
    }

    fn keep(&mut self, bytes: &[u8]) {
        self.too_long |= self.record.len() + bytes.len() > self.line_bytes_max;
        if self.too_long {
            self.record = Vec::new();
        } else {
            self.record.extend_from_slice(bytes);
        }
    }

    fn finish(&mut self) -> NumberedLine {
        let record = std::mem::take(&mut self.record);
        if std::mem::take(&mut self.too_long) {
            return (self.first_line, Err(too_long(self.line_bytes_max)));
        }
        let row = self.key_columns.as_ref().map(|columns| columns.record(&record));
        (self.first_line, row.unwrap_or_else(|| parse_record(&record)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::problem::Code;

    type ParsedRecords = Vec<(u64, Result<Option<String>, Code>)>;

    /// Returns the number and key of each record of a body that arrives in pieces of this size, and
    /// whether the body is cut.
    fn parse(body: &str, wrapped: bool, piece: usize) -> (ParsedRecords, bool) {
        let (mut values, mut parsed) = (JsonValues::new(wrapped, Bytes::new(), 100), Vec::new());
        let mut take = |values: &mut JsonValues, ended| {
            while let Some((number, record)) = values.next(ended) {
                let key = record.map(|fields| fields.key.or(fields.key_base64));
                parsed.push((number, key.map_err(|fault| fault.code)));
            }
        };
        for piece in body.as_bytes().chunks(piece) {
            values.push(Bytes::copy_from_slice(piece));
            take(&mut values, false);
            assert!(values.buffered_bytes() <= 100, "at most one record is buffered");
        }
        take(&mut values, true);
        (parsed, values.why_incomplete().is_some())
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
            for piece in [1, 2, 7, 1000] {
                let expected = vec![(lines[0], key("a")), (lines[1], key("b"))];
                assert_eq!(parse(&body, false, piece), (expected, false), "{body}");
            }
        }
        let mixed = format!("[{long}, 1, \"a,b\", {{\"kez\":1}}, {b}, {{\"key\":");
        for piece in [1, 3, 1000] {
            let (parsed, cut) = parse(&mixed, false, piece);
            let bad = || (1, Err(Code::BadLine));
            let expected = [(1, Err(Code::LineTooLong)), bad(), bad(), bad(), (1, key("b")), bad()];
            assert_eq!((&parsed[..], cut), (&expected[..], true), "pieces of {piece}");
        }
    }

    #[test]
    fn missing_quote_affects_one_record() {
        let body = "[{\"key\": \"a},\n{\"key\": \"b\"}\n},\n{\"key\": \"c\"}]";
        let (parsed, cut) = parse(body, false, 5);
        assert_eq!((&parsed[..], cut), (&[(1, Err(Code::BadLine)), (4, key("c"))][..], false));
    }

    #[test]
    fn records_of_etcd_are_within_an_object() {
        let page = r#"{"header":{"revision":9},"kvs":[{"key":"YQ==","mod_revision":3}],"count":1}"#;
        for piece in [1, 5, 1000] {
            let expected = vec![(1, key("YQ==")), (2, key("YQ=="))];
            assert_eq!(parse(&format!("{page}\n{page}\n"), true, piece), (expected, false));
        }
        assert_eq!(parse(r#"{"header":{"revision":9}}"#, true, 4), (vec![], false));
        assert!(parse(&page[..60], true, 9).1, "the array has no end");
        assert!(parse(&page[..page.len() - 1], true, 9).1, "the response has no end");
        let first = page.replace("\"count", "\"more\" : true,\"count");
        for piece in [1, 1000] {
            assert!(parse(&first, true, piece).1, "etcd has more keys");
            assert!(!parse(&format!("{first}{page}"), true, piece).1, "the last page follows");
        }
    }
}
