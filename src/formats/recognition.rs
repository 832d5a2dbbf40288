//! Feeds a file to the right parser: a first `{` or `[` means JSON, and anything else CSV.

use bytes::{Bytes, BytesMut};

use super::csv::{CsvLayout, CsvRowReader, HEADER_BYTES_MAX};
use super::encoding::TextDecoder;
use super::fields::{FileError, NumberedLine};
use super::json::JsonRecordReader;
use super::key_columns::{KeyColumns, ROW_BYTES_MAX, SeenKeys};

/// Up to this size, each of the first lines may complete the header, so that a client that sends
/// them one by one does not stall. Otherwise the input has to double, which keeps the time linear.
const EAGER_DETECTION_BYTES: usize = 4096;
const EAGER_DETECTION_LINES: usize = 32;
/// Advice for a table that has no line break, and therefore no row.
const SINGLE_LINE_ADVICE: &str = "the body is a single line; `curl -d` strips newlines, so send \
    the file with --data-binary or -T";
/// The magic numbers of files that are often uploaded by mistake, and the error for each.
const UNSUPPORTED_FORMATS: [(&[u8], &str); 4] = [
    (b"PK\x03\x04", "the body is a ZIP file, such as a spreadsheet; save it as CSV"),
    (b"\xd0\xcf\x11\xe0", "the body is an Excel file (.xls); save it as CSV"),
    (b"\x1f\x8b", "the body is compressed with gzip; decompress it first with `gunzip -c FILE`"),
    (
        b"SQLite format 3\0",
        "the body is a SQLite database; to restore a node from its backup, use `a3 restore`. To \
         bring back missing keys from it, run `a3 export --backup FILE | a3 import --if-absent`",
    ),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferFormat {
    Ndjson,
    Csv,
}

/// How to read a file.
#[derive(Default)]
pub(crate) struct ReadOptions {
    pub(crate) format: Option<TransferFormat>,
    /// If set, the file is a table whose rows are stored as JSON objects.
    pub(crate) key_columns: Option<KeyColumns>,
    /// How many keys of a table are remembered to detect duplicates.
    pub(crate) table_keys_max: usize,
    /// Whether the client may have stripped the newlines, as `curl -d` does.
    pub(crate) may_lack_newlines: bool,
}

enum Parser {
    /// The start of the body, and its length at the last attempt to detect the format.
    Unknown(BytesMut, usize),
    Json(Box<JsonRecordReader>),
    Csv(Box<CsvRowReader>),
}

/// An incremental parser for all supported import formats.
pub(crate) struct BodyRecordReader {
    options: ReadOptions,
    line_bytes_max: usize,
    decoder: TextDecoder,
    parser: Parser,
    format_description: String,
    seen_keys: SeenKeys,
}

impl BodyRecordReader {
    pub(crate) fn new(options: ReadOptions, line_bytes_max: usize) -> Self {
        let row_bytes_max = if options.key_columns.is_some() { ROW_BYTES_MAX } else { usize::MAX };
        Self {
            seen_keys: SeenKeys::new(options.table_keys_max),
            options,
            line_bytes_max: line_bytes_max.min(row_bytes_max),
            decoder: TextDecoder::Unknown(Vec::new()),
            parser: Parser::Unknown(BytesMut::new(), 0),
            format_description: String::new(),
        }
    }

    /// Adds a chunk of the body. The caller must have consumed all earlier records, and must set
    /// `at_eof` for the last chunk.
    ///
    /// # Errors
    /// Fails if the format is not supported.
    pub(crate) fn push(&mut self, chunk: Bytes, at_eof: bool) -> Result<(), FileError> {
        let text = self.decoder.decode(chunk, at_eof)?;
        match &mut self.parser {
            Parser::Json(records) => records.push(&text),
            Parser::Csv(rows) => rows.push(text),
            Parser::Unknown(start, tried_bytes) => {
                start.extend_from_slice(&text);
                let is_eager = start.len() <= EAGER_DETECTION_BYTES
                    && text.contains(&b'\n')
                    && start[..].split(|byte| *byte == b'\n').count() <= EAGER_DETECTION_LINES;
                if at_eof || is_eager || start.len() >= HEADER_BYTES_MAX.min(2 * *tried_bytes) {
                    *tried_bytes = start.len();
                    let start = Bytes::copy_from_slice(start);
                    self.select_parser(start, at_eof)?;
                }
            }
        }
        Ok(())
    }

    /// Hands `start` to the parser for its format, unless more input is needed to tell.
    fn select_parser(&mut self, start: Bytes, at_eof: bool) -> Result<(), FileError> {
        for (magic, reason) in UNSUPPORTED_FORMATS {
            if start.starts_with(magic) {
                return Err(FileError::Unsupported(reason));
            }
        }

        match (self.options.format, start.trim_ascii_start().first()) {
            (_, None) if start.len() < HEADER_BYTES_MAX => {}
            (Some(TransferFormat::Ndjson), _) | (None, Some(b'{' | b'[')) => {
                let key_columns = self.options.key_columns.clone();
                let mut records = JsonRecordReader::new(key_columns, self.line_bytes_max);
                records.may_be_csv = self.options.format.is_none();
                records.push(&start);
                self.parser = Parser::Json(Box::new(records));
            }
            _ => self.select_csv(start, at_eof)?,
        }
        Ok(())
    }

    fn select_csv(&mut self, start: Bytes, at_eof: bool) -> Result<(), FileError> {
        let is_single_line = !start.contains(&b'\n') && !start.contains(&b'\r');
        let layout = match CsvLayout::detect(&start, at_eof, self.options.key_columns.as_ref()) {
            Ok(None) => return Ok(()),
            // Without its newlines, a table would pass for a header that no rows follow.
            Ok(_) if is_single_line && self.options.may_lack_newlines => {
                return Err(FileError::bad_column("key", SINGLE_LINE_ADVICE));
            }
            Ok(Some(layout)) => layout,
            Err(_) if start.contains(&0) => {
                let reason = "the body is a binary file; only CSV and JSON can be imported";
                return Err(FileError::Unsupported(reason));
            }
            Err(FileError::BadHeader(mut columns)) if is_single_line => {
                let first = columns.swap_remove(0);
                let reason = format!("{}; {SINGLE_LINE_ADVICE}", first.reason);
                return Err(FileError::bad_column(first.name, reason));
            }
            Err(error) => return Err(error),
        };

        self.format_description = layout.describe(self.decoder.name());
        if is_single_line {
            self.format_description += &format!("; {SINGLE_LINE_ADVICE}");
        }
        self.parser = Parser::Csv(Box::new(CsvRowReader::new(layout, start, self.line_bytes_max)));
        Ok(())
    }

    /// Returns the next complete record. At the end of the body, any leftover input counts as one.
    pub(crate) fn next_record(&mut self, at_eof: bool) -> Option<NumberedLine> {
        let (number, record) = match &mut self.parser {
            Parser::Unknown(..) => None,
            Parser::Csv(rows) => rows.next_row(at_eof),
            Parser::Json(records) => {
                let record = records.next_record(at_eof);
                if self.format_description.is_empty() && (record.is_some() || at_eof) {
                    let kind = records.description.unwrap_or("JSON");
                    self.format_description = format!("{kind}, {}", self.decoder.name());
                }
                record
            }
        }?;

        Some(match self.options.key_columns {
            Some(_) => {
                (number, record.and_then(|record| self.seen_keys.check_unique(number, record)))
            }
            None => (number, record),
        })
    }

    /// Returns the line after which a table's rows may repeat a key unnoticed, if there is one yet.
    pub(crate) fn last_checked_line(&self) -> Option<u64> {
        self.seen_keys.full_at_line
    }

    /// Returns how many bytes are buffered for the current partial line.
    pub(crate) fn buffered_bytes(&self) -> usize {
        match &self.parser {
            Parser::Unknown(start, _) => start.len(),
            Parser::Json(records) => records.buffered_bytes(),
            Parser::Csv(rows) => rows.buffered_bytes(),
        }
    }

    /// Whether exports in this format finish with an `end` line.
    pub(crate) fn format_has_end_line(&self) -> bool {
        matches!(self.parser, Parser::Json(_))
    }

    /// Returns the reason why the file looks incomplete, if any. Call this at the end of the body.
    pub(crate) fn incomplete_reason(&self) -> Option<&'static str> {
        match &self.parser {
            Parser::Json(records) => records.incomplete_reason(),
            _ => None,
        }
    }

    /// Returns a human-readable description of the format, which is empty until it is detected.
    pub(crate) fn format_description(&self) -> &str {
        &self.format_description
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `body` in chunks of the given size, and returns its format description and keys.
    fn read(
        body: &[u8],
        declared_format: Option<TransferFormat>,
        chunk: usize,
    ) -> (String, Vec<String>) {
        let mut records = BodyRecordReader::new(
            ReadOptions { format: declared_format, ..ReadOptions::default() },
            1000,
        );
        let mut keys = Vec::new();

        let chunks = body.chunks(chunk).map(|chunk| (Bytes::copy_from_slice(chunk), false));
        for (chunk, at_eof) in chunks.chain([(Bytes::new(), true)]) {
            records.push(chunk, at_eof).unwrap();
            while let Some((_, record)) = records.next_record(at_eof) {
                let key = record.ok().and_then(|fields| fields.key.or(fields.key_base64));
                keys.push(key.unwrap_or_else(|| "-".into()));
            }
        }
        (records.format_description, keys)
    }

    fn utf16(text: &str) -> Vec<u8> {
        format!("\u{feff}{text}\n").encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn format_is_detected_from_the_first_bytes() {
        let record = r#"{"key":"a","value":"1"}"#;
        let etcd = r#"{"header":{"cluster_id":9},"kvs":[{"key":"a","mod_revision":3}],"count":1}"#;
        let sorted =
            r#"{"count":1,"header":{"cluster_id":9},"kvs":[{"key":"a","mod_revision":3}]}"#;
        for (body, format_description) in [
            (record.into(), "JSON lines, UTF-8"),
            (format!("\n\n{record}\n").into_bytes(), "JSON lines, UTF-8"),
            (format!("[{record}]").into_bytes(), "JSON, UTF-8"),
            (format!("{record},\r\n").into_bytes(), "JSON, UTF-8"),
            (b"{\n  \"key\": \"a\",\n  \"value\": 1\n}\n".to_vec(), "JSON, UTF-8"),
            (
                b"[{\"key\": \"a\", \"flags\": 0, \"value\": \"\"}]".to_vec(),
                "JSON of Consul, UTF-8",
            ),
            (etcd.into(), "JSON of etcd, UTF-8"),
            (sorted.into(), "JSON of etcd, UTF-8"),
            (b"key,value\na,1\n".to_vec(), "CSV, \",\", UTF-8, 2 columns"),
            (utf16("Key;Value\na;1"), "CSV, \";\", UTF-16, 2 columns"),
            (utf16(record), "JSON lines, UTF-16"),
        ] {
            for chunk in [1, 3, 1000] {
                let expected = (format_description.to_owned(), vec!["a".to_owned()]);
                assert_eq!(read(&body, None, chunk), expected, "pieces of {chunk}");
            }
        }

        assert_eq!(read(b"", None, 1), (String::new(), vec![]));
        assert_eq!(read(b"\n \n", None, 1), (String::new(), vec![]));
    }

    #[test]
    fn first_record_does_not_wait_for_the_next() {
        for (header, record) in [("", "{\"key\":\"a\"}\n"), ("key,value\n", "a,1\n")] {
            let mut records = BodyRecordReader::new(ReadOptions::default(), 1000);
            records.push(Bytes::from(header), false).unwrap();
            assert!(records.next_record(false).is_none());
            let (start, rest) = record.split_at(record.len() - 1);
            for (chunk, found) in [(start, false), (rest, true)] {
                records.push(Bytes::from(chunk), false).unwrap();
                assert_eq!(records.next_record(false).is_some(), found, "{record:?}");
            }
        }
    }

    #[test]
    fn broken_first_line_does_not_hide_the_others() {
        let record = "{\"key\":\"a\"}\n";
        for first in ["{\"key\":\"x\n", "{\"key\":}\n", "{\"key\":\n"] {
            let body = format!("{first}{record}{record}");
            let (format_description, keys) = read(body.as_bytes(), None, 1000);
            assert_eq!(
                (format_description.as_str(), keys),
                ("JSON lines, UTF-8", ["-", "a", "a"].map(str::to_owned).to_vec())
            );
        }

        assert_eq!(read(b"{\"count\":1}\n", None, 5).1, ["-"], "this is no response of etcd");
        let torn = format!("{{\"key\":\"x\",\"value\":\"1\n2\"}}\n{record}");
        assert_eq!(read(torn.as_bytes(), None, 1000).1, ["-", "-", "a"]);
        let declared_format = Some(TransferFormat::Ndjson);
        assert_eq!(read(b"x\ny\n", declared_format, 1000).1, ["-", "-"]);
    }

    #[test]
    fn body_in_no_known_format_is_rejected() {
        let detail = |body: &[u8]| {
            let problem = BodyRecordReader::new(ReadOptions::default(), 1000)
                .push(Bytes::copy_from_slice(body), true);
            problem.unwrap_err().detail()
        };

        assert!(detail(b"PK\x03\x04\x14\0").contains("save it as CSV"));
        assert!(detail(b"\x1f\x8b\x08\0").contains("gunzip"));
        assert!(detail(b"SQLite format 3\0\x10\0").contains("`a3 restore`"));
        assert!(detail(b"\0\0bolt\n").contains("binary file"));
        assert!(detail(b"city,Fes\n").contains("line 1 is \"city,Fes\""));
        assert!(detail(b"Connected.\n{\"key\":\"a\"}\n").contains("--format ndjson"));
        let long = BodyRecordReader::new(ReadOptions::default(), 1000)
            .push(vec![b'x'; HEADER_BYTES_MAX].into(), false);
        assert!(long.unwrap_err().detail().contains("a header row"));
    }

    /// Returns the reason for each rejected record.
    fn rejections(body: &str, options: ReadOptions) -> Vec<String> {
        let mut reader = BodyRecordReader::new(options, usize::MAX);
        reader.push(Bytes::from(body.to_owned()), true).unwrap();

        let records = std::iter::from_fn(|| reader.next_record(true));
        records.filter_map(|(_, record)| Some(record.err()?.detail)).collect()
    }

    #[test]
    fn byte_order_mark_of_a_second_file_is_named() {
        let record = r#"{"key":"a","value":1}"#;
        for file in [format!("{record}\n"), record.to_owned(), format!("[\n  {record}\n]\n")] {
            let body = format!("\u{feff}{file}").repeat(2);

            let reasons = rejections(&body, ReadOptions::default());

            assert!(reasons[0].contains("byte order mark"), "{file}: {reasons:?}");
        }

        let in_value = rejections("{\"key\":1,\"value\":\"}\u{feff}\"}", ReadOptions::default());
        assert!(!in_value[0].contains("byte order mark"), "{in_value:?}");
    }

    #[test]
    fn csv_that_was_taken_for_json_is_named() {
        let names_csv = |body, format| {
            let reasons = rejections(body, ReadOptions { format, ..ReadOptions::default() });
            reasons[0].contains("--format csv")
        };

        for csv in ["[id],[name]\n7,Ada\n", "[Report]\nkey,value\n", "{id},name\n", "[a,b\n"] {
            assert!(names_csv(csv, None), "{csv}");
            assert!(!names_csv(csv, Some(TransferFormat::Ndjson)), "{csv}");
        }
        for json in ["[{ \"key\":1}]", "{\"key\":\"a\"}\njunk\n"] {
            assert!(!names_csv(json, None), "{json}");
        }
    }

    #[test]
    fn huge_text_outside_the_value_is_rejected_without_being_copied() {
        let huge = "x".repeat(1024 * 1024 + 1);
        for body in [
            format!(r#"{{"key":"{huge}","value":1}}"#),
            format!(r#"{{"key":"a","{huge}":1}}"#),
            format!(r#"{{"key":"a","deleted":"{huge}", broken"#) + "}",
            format!(r#"[{{"key":"a","expires_at_ms":"{huge}"}}]"#),
            format!(r#"{{"kvs":["{huge}"]}}"#),
            format!("key,value,content_type\na,1,{huge}\n"),
        ] {
            let reasons = rejections(&body, ReadOptions::default());

            let lengths: Vec<_> = reasons.iter().map(String::len).collect();
            assert!(matches!(lengths[..], [..300]), "{}: {lengths:?}", &body[..30]);
        }

        for body in [
            format!(r#"{{"Key":"a","Value":"{huge}"}}"#),
            format!(r#"[{{"key":"a","flags":0,"value":"{huge}"}}]"#),
            format!(r#"{{"kvs":[{{"key":"YQ==","mod_revision":3,"value":"{huge}"}}]}}"#),
            format!("key,value_base64\na,{huge}\n"),
        ] {
            assert_eq!(rejections(&body, ReadOptions::default()), [""; 0], "{}", &body[..30]);
        }
    }
}
