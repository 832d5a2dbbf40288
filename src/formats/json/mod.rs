//! Reads JSON records incrementally: one per line or indented, in an array, or in an etcd response.
//!
//! [`partial`] finds the end of each record, and [`record`] parses it.
//!
//! Invariants:
//! - A nested object is not a record, and a broken line of JSON lines costs only itself. Lines that
//!   fit both readings are rejected together.
//! - At most `line_bytes_max` of a record is buffered. A longer one is reported and skipped.

mod partial;
mod record;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use serde::de::IgnoredAny;

use super::fields::{LineFields, NumberedLine, RecordError};
use super::key_columns::KeyColumns;
use partial::{LOOKAHEAD_BYTES, PartialRecord, Position};
use record::EtcdResponse;

const ETCD_JSON: &str = "JSON of etcd";
const BYTE_ORDER_MARK_ADVICE: &str = "; it contains a byte order mark, which is allowed only at \
    the start of the file. If you have joined several files, import them one by one";
const CSV_ADVICE: &str = "; the file was read as JSON because it begins with [ or {. If it is \
    CSV, use --format csv (REST: ?format=csv)";

#[derive(Debug, Default)]
pub(super) struct JsonRecordReader {
    line_bytes_max: usize,
    key_columns: Option<KeyColumns>,
    input: VecDeque<u8>,
    /// How many bytes at the front of `input` are being read for the second time.
    reread_bytes: usize,
    position: Position,
    in_array: bool,
    record: Option<PartialRecord>,
    /// The object around the current array, which continues after the array's records.
    etcd_response: Option<PartialRecord>,
    /// Whether the last etcd response left out some keys.
    etcd_has_more: bool,
    is_truncated: bool,
    /// Whether the first record had a line to itself. Later lines are then expected to be whole
    /// records too, so none of them opens an array of records or is in Consul's format.
    is_json_lines: bool,
    /// Whether the format was only guessed from the first character.
    pub(super) may_be_csv: bool,
    /// The kind of file, judged by its first record.
    pub(super) description: Option<&'static str>,
}

impl JsonRecordReader {
    /// If key columns are given, treats each object as a table row.
    pub(super) fn new(key_columns: Option<KeyColumns>, line_bytes_max: usize) -> Self {
        Self { line_bytes_max, key_columns, ..Self::default() }
    }

    /// Adds a chunk of the body. All earlier input must have been consumed.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.input = bytes.to_vec().into();
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.record.as_ref().map_or(0, |record| record.text.len())
    }

    /// Returns the reason why the file looks incomplete, if any. Call this at the end of the body.
    pub(super) fn incomplete_reason(&self) -> Option<&'static str> {
        if self.in_array || self.is_truncated {
            return Some("unexpected end of JSON; the file may be truncated");
        }
        self.etcd_has_more.then_some(
            "etcd returned only some of its keys (\"more\": true); run etcdctl get without --limit",
        )
    }

    /// Returns the next record. At the end of the body, a partial record is an error.
    pub(super) fn next_record(&mut self, at_eof: bool) -> Option<NumberedLine> {
        loop {
            if !self.scan_to_record_end() {
                if !at_eof {
                    return None;
                }
                self.end_last_record();
            }

            // A huge line that was read again has to make way before its fields are copied.
            if self.input.len() < self.input.capacity() / 4 {
                self.input.shrink_to(HUGE_VALUE_BYTES_MIN);
            }

            let record = self.record.take()?;
            if let Some(line) = self.finish(&record) {
                return Some(line);
            }
        }
    }

    /// Consumes input up to the end of a record. Returns false if the input runs out first.
    fn scan_to_record_end(&mut self) -> bool {
        while let Some(&byte) = self.input.front() {
            if self.record.is_none() {
                self.scan_between_records(byte);
            } else if self.end_record_before(byte) {
                return true;
            }

            self.extend_record(byte);
            self.input.pop_front();
            self.position.advance(byte);

            let (input, _) = self.input.as_slices();
            let text_bytes = match &mut self.record {
                Some(record) => record.push_string_text(input, self.line_bytes_max),
                None => 0,
            };
            self.input.drain(..text_bytes);
            self.reread_bytes = self.reread_bytes.saturating_sub(1 + text_bytes);
        }
        false
    }

    /// Returns true if the record does not continue with `byte`, or has turned out to be cut short.
    fn end_record_before(&mut self, byte: u8) -> bool {
        let Some(record) = &mut self.record else { return false };
        let has_ended = record.syntax.ends_before(byte, self.in_array, self.is_json_lines);
        if has_ended || self.in_array {
            return has_ended;
        }

        // Looking ahead again from every broken line would take quadratic time. There is no need to
        // look ahead from one of JSON lines that ends within a string.
        let must_decide = self.reread_bytes > 0
            || record.text.len() >= self.line_bytes_max
            || (self.is_json_lines && record.syntax.has_unclosed_string);
        record.inspect_line_start(byte, self.position);
        let is_cut_short = record.is_cut_short(if must_decide { 0 } else { LOOKAHEAD_BYTES });
        if is_cut_short {
            self.restart();
        }
        is_cut_short
    }

    fn extend_record(&mut self, byte: u8) {
        let may_be_etcd = self.may_be_etcd();
        let Some(record) = &mut self.record else { return };
        record.push(byte, self.position, self.line_bytes_max);

        let opens_field = byte == b'[' && record.syntax.depth == 2 && !self.in_array;
        if opens_field && may_be_etcd && EtcdResponse::opens_records(&record.text) {
            self.etcd_response = self.record.take();
            self.in_array = true;
        }
    }

    /// Whether an etcd response may follow, which it cannot after records of another kind.
    fn may_be_etcd(&self) -> bool {
        self.key_columns.is_none() && matches!(self.description, None | Some(ETCD_JSON))
    }

    fn scan_between_records(&mut self, byte: u8) {
        match byte {
            b'[' if !self.in_array && !self.is_json_lines => self.in_array = true,
            b']' if self.in_array => {
                self.in_array = false;
                self.record = self.etcd_response.take();
            }
            _ if byte == b',' || byte.is_ascii_whitespace() => {}
            _ => self.record = Some(PartialRecord { start: self.position, ..Default::default() }),
        }
    }

    /// Decides whether a record that is open at the end of the body is a line that was cut short,
    /// or the file is truncated.
    fn end_last_record(&mut self) {
        let Some(record) = &self.record else { return };

        // No program starts a field's value on a new line in a file of JSON lines.
        let precedes_last_line = self.is_json_lines
            && record.restart.as_ref().is_some_and(|restart| restart.is_field_value);
        if precedes_last_line || record.is_cut_short(0) {
            self.restart();
        } else {
            self.is_truncated = record.syntax.depth > 0;
        }
    }

    /// Ends the record where it was cut short, and returns its later lines to the input.
    fn restart(&mut self) {
        let Some(record) = &mut self.record else { return };
        let Some(restart) = record.restart.take() else { return };

        let returned_bytes = record.text.len() - restart.offset;
        self.reread_bytes += returned_bytes;
        self.input.reserve(returned_bytes);
        for byte in record.text.drain(restart.offset..).rev() {
            self.input.push_front(byte);
        }
        self.position = restart.position;
        record.end = restart.record_end;
        record.was_cut_short = true;
    }

    /// Parses a record whose end has been found. Returns `None` for what remains of an etcd
    /// response without its records.
    fn finish(&mut self, record: &PartialRecord) -> Option<NumberedLine> {
        let first_line = record.start.line_breaks + 1;
        let last_line = record.end.line_breaks + 1;
        let text = record.text.trim_ascii_end();
        if self.description.is_none() {
            let ends_line = !self.position.is_past_indent
                || self.input.front().is_none_or(|byte| *byte == b'\n');
            let has_separator = text.ends_with(b",") && !record.was_cut_short;
            self.is_json_lines =
                !self.in_array && first_line == last_line && ends_line && !has_separator;
        }

        let text = text.strip_suffix(b",").unwrap_or(text);
        // Describing a record may parse it, so do that before its fields take up memory.
        let description = self.description.unwrap_or_else(|| self.describe(text));
        let mut fields = self.parse(record, text);
        if fields.is_err()
            && self.may_be_etcd()
            && let Some(response) = EtcdResponse::parse(text)
        {
            self.etcd_has_more = response.more;
            self.description.get_or_insert(ETCD_JSON);
            return None;
        }

        if let Err(error) = &mut fields {
            // A broken record may have swallowed others, so say how far it reaches.
            if first_line < last_line && serde_json::from_slice::<IgnoredAny>(text).is_err() {
                error.detail +=
                    &format!("; lines {first_line} to {last_line} were read as one record");
            }
            error.detail += self.likely_cause(record).unwrap_or_default();
        }
        self.description = Some(description);
        Some((first_line, fields))
    }

    /// Explains a rejected record if the mistake lies in how the file was made or sent.
    fn likely_cause(&self, record: &PartialRecord) -> Option<&'static str> {
        if record.has_stray_byte_order_mark() {
            return Some(BYTE_ORDER_MARK_ADVICE);
        }

        let is_first_record = self.description.is_none();
        (self.may_be_csv && is_first_record && !record.begins_with_field()).then_some(CSV_ADVICE)
    }

    fn parse(&self, record: &PartialRecord, text: &[u8]) -> Result<LineFields, RecordError> {
        match &self.key_columns {
            _ if record.is_too_long => Err(RecordError::too_long(self.line_bytes_max)),
            _ if self.is_truncated => Err(RecordError::invalid(
                "the body ends in the middle of this record; the file may be truncated",
            )),
            Some(columns) => columns.to_record(text),
            None if self.etcd_response.is_some() => record::parse_etcd_record(text),
            None if self.is_json_lines => record::parse_line(text),
            None => record::parse_record(text),
        }
    }

    fn describe(&self, first_record: &[u8]) -> &'static str {
        if self.etcd_response.is_some() {
            ETCD_JSON
        } else if self.is_json_lines {
            "JSON lines"
        } else if self.key_columns.is_none() && record::is_consul_record(first_record) {
            "JSON of Consul"
        } else {
            "JSON"
        }
    }
}
