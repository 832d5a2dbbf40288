//! Parses NDJSON from a body that arrives in pieces. A line that is too long is reported and
//! skipped, and never kept in memory.

use bytes::{Buf, Bytes, BytesMut};

use super::json_record::parse_line;
use super::key_columns::KeyColumns;
use super::line::{LineError, NumberedLine};
use crate::http::problem::Code;

#[derive(Debug)]
pub(super) struct NdjsonLines {
    buffer: BytesMut,
    /// The number of bytes in `buffer` that are known to have no newline.
    searched: usize,
    line_bytes_max: usize,
    number: u64,
    /// Whether the rest of a line that is too long is still to come.
    skipping: bool,
    key_columns: Option<KeyColumns>,
}

impl NdjsonLines {
    pub(super) fn new(line_bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            searched: 0,
            line_bytes_max,
            number: 0,
            skipping: false,
            key_columns: None,
        }
    }

    /// Reads each line as a row of a table, if there are key columns.
    pub(super) fn with_key_columns(self, key_columns: Option<KeyColumns>) -> Self {
        Self { key_columns, ..self }
    }

    pub(super) fn push(&mut self, bytes: &Bytes) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next complete line that is not blank. With `ended`, the rest of the body is a
    /// line, too.
    pub(super) fn next(&mut self, ended: bool) -> Option<NumberedLine> {
        loop {
            let end = self.buffer[self.searched..]
                .iter()
                .position(|byte| *byte == b'\n')
                .map(|at| self.searched + at);
            let (line, complete) = match end {
                Some(end) => {
                    let line = self.buffer.split_to(end);
                    self.buffer.advance(1);
                    (line, true)
                }
                None if ended && !self.buffer.is_empty() => (self.buffer.split(), true),
                None if self.buffer.len() > self.line_bytes_max => (self.buffer.split(), false),
                None => {
                    self.searched = self.buffer.len();
                    return None;
                }
            };
            self.searched = 0;
            if std::mem::replace(&mut self.skipping, !complete) {
                continue;
            }
            self.number += 1;
            if line.len() > self.line_bytes_max {
                return Some((self.number, Err(too_long(self.line_bytes_max))));
            }
            if !line.trim_ascii().is_empty() {
                let row = self.key_columns.as_ref().map(|columns| columns.record(&line));
                return Some((self.number, row.unwrap_or_else(|| parse_line(&line))));
            }
        }
    }
}

pub(super) fn too_long(line_bytes_max: usize) -> LineError {
    let detail = format!("a line can be at most {line_bytes_max} bytes long");
    LineError { code: Code::LineTooLong, detail, key: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number and key of each line of a body that arrives in pieces of this size.
    fn parse_lines(
        body: &[u8],
        piece: usize,
        line_bytes_max: usize,
    ) -> Vec<(u64, Result<Option<String>, Code>)> {
        let (mut lines, mut parsed) = (NdjsonLines::new(line_bytes_max), Vec::new());
        let mut take = |lines: &mut NdjsonLines, ended| {
            while let Some((number, line)) = lines.next(ended) {
                parsed.push((number, line.map(|members| members.key).map_err(|fault| fault.code)));
            }
        };
        for piece in body.chunks(piece) {
            lines.push(&Bytes::copy_from_slice(piece));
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
        for piece in [1, 2, 3, 7, 50, 1000] {
            assert_eq!(parse_lines(body.as_bytes(), piece, 40), expected, "pieces of {piece}");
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
