//! Parses NDJSON incrementally. An oversized line is reported and skipped without being buffered in
//! full.

use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use bytes::{Buf, Bytes, BytesMut};

use super::json::record::parse_line;
use super::key_columns::KeyColumns;
use super::line::{LineError, NumberedLine};
use crate::http::problem::Code;

#[derive(Debug)]
pub(super) struct NdjsonLineReader {
    buffer: BytesMut,
    /// How much of `buffer` has already been searched for a newline.
    searched_bytes: usize,
    line_bytes_max: usize,
    line_number: u64,
    /// Whether we are discarding the rest of an oversized line.
    is_skipping_long_line: bool,
    key_columns: Option<KeyColumns>,
}

impl NdjsonLineReader {
    pub(super) fn new(line_bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            searched_bytes: 0,
            line_bytes_max,
            line_number: 0,
            is_skipping_long_line: false,
            key_columns: None,
        }
    }

    /// If key columns are given, treats each line as a table row.
    pub(super) fn with_key_columns(self, key_columns: Option<KeyColumns>) -> Self {
        Self { key_columns, ..self }
    }

    pub(super) fn push(&mut self, bytes: &Bytes) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next nonblank line. The body's last line does not need a trailing newline.
    pub(super) fn next_line(&mut self, at_eof: bool) -> Option<NumberedLine> {
        loop {
            let (line, is_complete) = self.split_line(at_eof)?;
            if line.len() >= HUGE_VALUE_BYTES_MIN {
                // The buffer shares its allocation with the line, and would keep it alive.
                self.buffer = BytesMut::from(&self.buffer[..]);
            }

            let was_skipping = std::mem::replace(&mut self.is_skipping_long_line, !is_complete);
            if was_skipping {
                continue;
            }

            self.line_number += 1;
            if line.len() > self.line_bytes_max {
                return Some((self.line_number, Err(line_too_long_error(self.line_bytes_max))));
            }
            if line.trim_ascii().is_empty() {
                continue;
            }

            let fields = match &self.key_columns {
                Some(columns) => columns.to_record(&line),
                None => parse_line(&line),
            };
            return Some((self.line_number, fields));
        }
    }

    /// Removes the next line from the buffer, and reports whether it is complete. An oversized line
    /// is removed in fragments.
    fn split_line(&mut self, at_eof: bool) -> Option<(BytesMut, bool)> {
        let start = std::mem::take(&mut self.searched_bytes);
        match self.buffer[start..].iter().position(|byte| *byte == b'\n') {
            Some(offset) => {
                let line = self.buffer.split_to(start + offset);
                self.buffer.advance(1);
                Some((line, true))
            }
            None if at_eof && !self.buffer.is_empty() => Some((self.buffer.split(), true)),
            None if self.buffer.len() > self.line_bytes_max => Some((self.buffer.split(), false)),
            None => {
                self.searched_bytes = self.buffer.len();
                None
            }
        }
    }
}

pub(super) fn line_too_long_error(line_bytes_max: usize) -> LineError {
    let detail = format!("a line can be at most {line_bytes_max} bytes long");
    LineError { code: Code::LineTooLong, detail, key: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `body` in chunks of the given size, and returns each line's number and key.
    fn parse_lines(
        body: &[u8],
        chunk: usize,
        line_bytes_max: usize,
    ) -> Vec<(u64, Result<Option<String>, Code>)> {
        let mut lines = NdjsonLineReader::new(line_bytes_max);
        let mut parsed = Vec::new();
        let mut take = |lines: &mut NdjsonLineReader, at_eof| {
            while let Some((line_number, line)) = lines.next_line(at_eof) {
                parsed
                    .push((line_number, line.map(|fields| fields.key).map_err(|error| error.code)));
            }
        };

        for chunk in body.chunks(chunk) {
            lines.push(&Bytes::copy_from_slice(chunk));
            take(&mut lines, false);
            assert!(lines.buffer.len() <= line_bytes_max, "at most one line is buffered");
        }
        take(&mut lines, true);
        parsed
    }

    #[test]
    fn lines_do_not_depend_on_chunk_boundaries() {
        let long = format!("{{\"key\":\"{}\"}}", "x".repeat(100));
        let body = format!(
            "{{\"key\":\"a\"}}\n\n  \r\n{long}\n{{\"key\":\"b\"}}\r\nnot\n{{\"key\":\"c\"}}"
        );
        let key = |key: &str| Ok(Some(key.to_owned()));
        let expected = [
            (1, key("a")),
            (4, Err(Code::LineTooLong)),
            (5, key("b")),
            (6, Err(Code::BadLine)),
            (7, key("c")),
        ];

        for chunk in [1, 2, 3, 7, 50, 1000] {
            assert_eq!(parse_lines(body.as_bytes(), chunk, 40), expected, "pieces of {chunk}");
        }

        assert_eq!(parse_lines(body.as_bytes(), 9, 200)[1], (4, key(&"x".repeat(100))));
        assert_eq!(parse_lines(b"", 1, 40), []);
        assert_eq!(parse_lines(b"\n\n", 1, 40), []);
        assert_eq!(
            parse_lines(long.as_bytes(), 5, 40),
            [(1, Err(Code::LineTooLong))],
            "the last line, too"
        );
    }
}
