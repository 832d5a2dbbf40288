//! Detects the format of an import from its first bytes, and feeds the body to the right parser.

use axum::http::HeaderValue;
use bytes::{Bytes, BytesMut};
use serde::de::IgnoredAny;
use serde_json::Deserializer;

use super::csv::{CsvLayout, CsvRowReader, HEADER_BYTES_MAX, bad_header};
use super::encoding::TextDecoder;
use super::json::JsonRecordReader;
use super::key_columns::{KeyColumns, ROW_BYTES_MAX, SeenKeys};
use super::line::{DETECTION_BYTES_MAX, NumberedLine};
use super::ndjson::NdjsonLineReader;
use super::{FORM, TransferFormat, media_type};
use crate::http::problem::{Code, Problem};

/// How many times format detection may be retried as soon as a new line arrives. Without these
/// early retries, a client that sends one line at a time could stall while we wait for more input.
const EAGER_DETECTIONS_MAX: usize = 64;
/// Advice for a table that has no line break, and therefore no row.
const SINGLE_LINE_ADVICE: &str = "the body is a single line; `curl -d` strips newlines, so send \
    the file with --data-binary or -T";
/// The fields of an etcd response. Any can come first, since tools such as `jq -S` reorder them.
const ETCD_FIELDS: [&[u8]; 4] = [b"\"header\"", b"\"kvs\"", b"\"more\"", b"\"count\""];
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

/// The detected format of a body.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BodyLayout {
    /// One JSON object on each line.
    JsonLines,
    /// JSON objects that span several lines or are wrapped in an array.
    Json,
    /// An array of JSON objects from Consul.
    ConsulJson,
    /// An etcd response: a JSON object that contains an array of records.
    EtcdJson,
    Csv(CsvLayout),
}

impl BodyLayout {
    /// Detects the layout, or returns `None` if more input is needed. If the client declared a
    /// format, only that format is considered.
    ///
    /// # Errors
    /// Fails if the format is not supported.
    fn detect(
        start: &[u8],
        at_eof: bool,
        declared_format: Option<TransferFormat>,
        key_columns: Option<&KeyColumns>,
    ) -> Result<Option<Self>, Problem> {
        for (magic, reason) in UNSUPPORTED_FORMATS {
            if start.starts_with(magic) {
                return Err(Problem::new(Code::BadRequest, reason));
            }
        }

        match (declared_format, start.trim_ascii_start().first()) {
            (_, None) if start.len() < DETECTION_BYTES_MAX => Ok(None),
            (Some(TransferFormat::Ndjson), _) | (None, Some(b'{' | b'[')) => {
                let at_eof = at_eof || start.len() >= DETECTION_BYTES_MAX;
                Ok(match Self::detect_json(start.trim_ascii_start(), at_eof) {
                    // An ordinary table with a column such as `flags` can be mistaken for a Consul
                    // or etcd export.
                    Some(Self::ConsulJson | Self::EtcdJson) if key_columns.is_some() => {
                        Some(Self::Json)
                    }
                    layout => layout,
                })
            }
            (Some(TransferFormat::Csv), _) => detect_csv(start, at_eof, key_columns),
            (None, _) => match detect_csv(start, at_eof, key_columns) {
                // JSON lines may be preceded by other text, such as a tool's log messages.
                Err(_) if has_json_line(start) => Ok(Some(BodyLayout::JsonLines)),
                result => result,
            },
        }
    }

    /// Distinguishes between the JSON layouts. `start` must not have leading whitespace.
    fn detect_json(start: &[u8], at_eof: bool) -> Option<Self> {
        if start.starts_with(b"[") {
            return Self::detect_array(start, at_eof);
        }

        let (line, rest) = match start.iter().position(|byte| *byte == b'\n') {
            Some(end) => start.split_at(end),
            None if at_eof => (start, &b""[..]),
            None => return None,
        };

        let first_field = start.get(1..).unwrap_or_default().trim_ascii_start();
        if ETCD_FIELDS.iter().any(|name| first_field.starts_with(name)) {
            // Other files may also have fields such as `header` or `count`, so look for a field
            // that only etcd uses.
            if contains_any(start, &[b"\"cluster_id\"", b"\"mod_revision\""]) {
                return Some(BodyLayout::EtcdJson);
            }
            if !at_eof {
                return None;
            }
        }

        Self::detect_objects(line, rest, at_eof)
    }

    /// Distinguishes a Consul export from a plain array, by the `flags` field in its first record.
    fn detect_array(start: &[u8], at_eof: bool) -> Option<Self> {
        let record_end = start.iter().position(|byte| *byte == b'}');
        let first_record = &start[..record_end.unwrap_or(start.len())];

        if contains_any(first_record, &[b"\"flags\"", b"\"Flags\""]) {
            return Some(BodyLayout::ConsulJson);
        }
        (record_end.is_some() || at_eof).then_some(BodyLayout::Json)
    }

    /// Decides from the first `line` whether there is exactly one object per line.
    fn detect_objects(line: &[u8], rest: &[u8], at_eof: bool) -> Option<Self> {
        let mut objects = Deserializer::from_slice(line).into_iter::<IgnoredAny>();
        match objects.next() {
            // The line ends inside a string. JSON strings cannot span lines, so this is a malformed
            // line rather than the start of a multiline object.
            Some(Err(error)) if error.to_string().starts_with("EOF while parsing a string") => {
                Some(BodyLayout::JsonLines)
            }
            // The first line holds an unfinished object. If the next line starts a new object, the
            // first one is just malformed. Otherwise, this is pretty-printed JSON.
            Some(Err(error)) if error.is_eof() => match rest.trim_ascii_start().first() {
                None if !at_eof => None,
                None | Some(b'{') => Some(BodyLayout::JsonLines),
                Some(_) => Some(BodyLayout::Json),
            },
            // Another object follows on the same line.
            Some(Ok(_)) if !line[objects.byte_offset()..].trim_ascii().is_empty() => {
                Some(BodyLayout::Json)
            }
            _ => Some(BodyLayout::JsonLines),
        }
    }

    /// Returns a human-readable description of the layout.
    fn describe(&self, encoding: &str) -> String {
        let json = match self {
            BodyLayout::JsonLines => "JSON lines",
            BodyLayout::Json => "JSON",
            BodyLayout::ConsulJson => "JSON of Consul",
            BodyLayout::EtcdJson => "JSON of etcd",
            BodyLayout::Csv(layout) => return layout.describe(encoding),
        };
        format!("{json}, {encoding}")
    }
}

fn detect_csv(
    start: &[u8],
    at_eof: bool,
    key_columns: Option<&KeyColumns>,
) -> Result<Option<BodyLayout>, Problem> {
    let error = match CsvLayout::detect(start, at_eof, key_columns) {
        Ok(None) if start.len() >= HEADER_BYTES_MAX => Problem::new(
            Code::BadRequest,
            "unrecognized format: expected JSON, or CSV with a header row in its first 1 MiB",
        ),
        Ok(layout) => return Ok(layout.map(BodyLayout::Csv)),
        Err(error) => error,
    };

    if start.contains(&0) {
        let detail = "the body is a binary file; only CSV and JSON can be imported";
        return Err(Problem::new(Code::BadRequest, detail));
    }
    if is_single_line(start) && !start.trim_ascii().is_empty() {
        return Err(error.with_advice(SINGLE_LINE_ADVICE));
    }
    Err(error)
}

fn is_single_line(text: &[u8]) -> bool {
    !contains_any(text, &[b"\n", b"\r"])
}

fn contains_any(text: &[u8], parts: &[&[u8]]) -> bool {
    parts.iter().any(|part| text.windows(part.len()).any(|found| found == *part))
}

fn has_json_line(start: &[u8]) -> bool {
    start.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_start().starts_with(b"{\""))
}

/// The parser that splits the body into records.
enum RecordSplitter {
    JsonLines(NdjsonLineReader),
    JsonValues(JsonRecordReader),
    Csv(Box<CsvRowReader>),
}

/// An incremental parser for all supported import formats.
pub(super) struct BodyRecordReader {
    declared_format: Option<TransferFormat>,
    /// Whether the client may have stripped the newlines, as `curl -d` does.
    may_lack_newlines: bool,
    line_bytes_max: usize,
    decoder: TextDecoder,
    /// Buffers the start of the body until its layout is known.
    detection_buffer: BytesMut,
    detection_attempts: usize,
    /// Detection is retried once the buffer is this long. The threshold doubles each time, so
    /// that a body that arrives in tiny chunks does not take quadratic time.
    retry_detection_at_bytes: usize,
    splitter: Option<RecordSplitter>,
    format_description: String,
    key_columns: Option<KeyColumns>,
    seen_keys: SeenKeys,
}

impl BodyRecordReader {
    /// Creates a parser. `declared_format` comes from the query or the `Content-Type` header.
    pub(super) fn new(declared_format: Option<TransferFormat>, line_bytes_max: usize) -> Self {
        Self {
            declared_format,
            may_lack_newlines: false,
            line_bytes_max,
            decoder: TextDecoder::default(),
            detection_buffer: BytesMut::new(),
            detection_attempts: 0,
            retry_detection_at_bytes: 1,
            splitter: None,
            format_description: String::new(),
            key_columns: None,
            seen_keys: SeenKeys::default(),
        }
    }

    /// If key columns are given, treats the body as a table whose rows are stored as JSON objects.
    pub(super) fn with_key_columns(mut self, key_columns: Option<KeyColumns>) -> Self {
        if key_columns.is_some() {
            self.line_bytes_max = self.line_bytes_max.min(ROW_BYTES_MAX);
        }
        Self { key_columns, ..self }
    }

    pub(super) fn with_content_type(self, content_type: Option<&HeaderValue>) -> Self {
        Self {
            may_lack_newlines: content_type.is_some_and(|found| media_type(found) == FORM),
            ..self
        }
    }

    /// Adds a chunk of the body. The caller must have consumed all earlier records, and must set
    /// `at_eof` for the last chunk.
    ///
    /// # Errors
    /// Fails if the format is not supported.
    pub(super) fn push(&mut self, chunk: Bytes, at_eof: bool) -> Result<(), Problem> {
        let text = self.decoder.decode(chunk, at_eof)?;
        match &mut self.splitter {
            Some(RecordSplitter::JsonLines(lines)) => lines.push(&text),
            Some(RecordSplitter::JsonValues(values)) => values.push(text),
            Some(RecordSplitter::Csv(rows)) => rows.push(text),
            None => {
                self.detection_buffer.extend_from_slice(&text);
                let length = self.detection_buffer.len();
                let is_short = length < DETECTION_BYTES_MAX;
                let is_eager = is_short && self.detection_attempts < EAGER_DETECTIONS_MAX;
                let has_grown = length >= self.retry_detection_at_bytes;

                if at_eof || has_grown || (is_eager && text.contains(&b'\n')) {
                    let next_limit = if is_short { DETECTION_BYTES_MAX } else { HEADER_BYTES_MAX };
                    self.detection_attempts += 1;
                    self.retry_detection_at_bytes = (2 * length).min(next_limit);
                    self.select_parser(at_eof)?;
                }
            }
        }
        Ok(())
    }

    /// Tries to detect the layout. On success, passes the buffered input to the matching parser.
    fn select_parser(&mut self, at_eof: bool) -> Result<(), Problem> {
        let key_columns = self.key_columns.clone();
        let layout = BodyLayout::detect(
            &self.detection_buffer,
            at_eof,
            self.declared_format,
            key_columns.as_ref(),
        )?;
        let Some(layout) = layout else {
            return Ok(());
        };

        // Without its newlines, a table would pass for a header that no rows follow.
        let is_lone_header =
            matches!(layout, BodyLayout::Csv(_)) && is_single_line(&self.detection_buffer);
        if is_lone_header && self.may_lack_newlines {
            return Err(bad_header(SINGLE_LINE_ADVICE.into()));
        }

        self.format_description =
            layout.describe(if self.decoder.is_utf16() { "UTF-16" } else { "UTF-8" });
        if is_lone_header {
            self.format_description += &format!("; {SINGLE_LINE_ADVICE}");
        }

        let start = self.detection_buffer.split().freeze();
        let line_bytes_max = self.line_bytes_max;
        self.splitter = Some(match layout {
            BodyLayout::JsonLines => {
                let mut lines = NdjsonLineReader::new(line_bytes_max).with_key_columns(key_columns);
                lines.push(&start);
                RecordSplitter::JsonLines(lines)
            }
            BodyLayout::Json | BodyLayout::ConsulJson => {
                let values = JsonRecordReader::new(false, start, line_bytes_max);
                RecordSplitter::JsonValues(values.with_key_columns(key_columns))
            }
            BodyLayout::EtcdJson => {
                RecordSplitter::JsonValues(JsonRecordReader::new(true, start, line_bytes_max))
            }
            BodyLayout::Csv(layout) => {
                RecordSplitter::Csv(Box::new(CsvRowReader::new(layout, start, line_bytes_max)))
            }
        });
        Ok(())
    }

    /// Returns the next complete record. At the end of the body, any leftover input counts as one.
    pub(super) fn next_record(&mut self, at_eof: bool) -> Option<NumberedLine> {
        let (number, record) = match self.splitter.as_mut()? {
            RecordSplitter::JsonLines(lines) => lines.next_line(at_eof),
            RecordSplitter::JsonValues(values) => values.next_record(at_eof),
            RecordSplitter::Csv(rows) => rows.next_row(at_eof),
        }?;

        Some(match self.key_columns {
            Some(_) => (number, record.and_then(|record| self.seen_keys.check_unique(record))),
            None => (number, record),
        })
    }

    /// Returns how many bytes are buffered for the current partial line.
    pub(super) fn buffered_bytes(&self) -> usize {
        match &self.splitter {
            None => self.detection_buffer.len(),
            Some(RecordSplitter::JsonLines(lines)) => lines.buffered_bytes(),
            Some(RecordSplitter::JsonValues(values)) => values.buffered_bytes(),
            Some(RecordSplitter::Csv(rows)) => rows.buffered_bytes(),
        }
    }

    /// Whether exports in this format finish with an `end` line.
    pub(super) fn format_has_end_line(&self) -> bool {
        matches!(self.splitter, Some(RecordSplitter::JsonLines(_) | RecordSplitter::JsonValues(_)))
    }

    /// Returns the reason why the file looks incomplete, if any. Call this at the end of the body.
    pub(super) fn incomplete_reason(&self) -> Option<&'static str> {
        match &self.splitter {
            Some(RecordSplitter::JsonValues(values)) => values.incomplete_reason(),
            _ => None,
        }
    }

    /// Returns a human-readable description of the format, which is empty until it is detected.
    pub(super) fn format_description(&self) -> &str {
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
        let mut records = BodyRecordReader::new(declared_format, 1000);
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
        text.encode_utf16().chain([0x0a]).flat_map(u16::to_le_bytes).collect()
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
            let mut records = BodyRecordReader::new(None, 1000);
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
        for first in ["{\"key\":\"x\n", "{\"key\":}\n", "{\"key\":\n", "Connected.\n"] {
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
            let problem =
                BodyRecordReader::new(None, 1000).push(Bytes::copy_from_slice(body), true);
            problem.unwrap_err().detail().to_owned()
        };

        assert!(detail(b"PK\x03\x04\x14\0").contains("save it as CSV"));
        assert!(detail(b"\x1f\x8b\x08\0").contains("gunzip"));
        assert!(detail(b"SQLite format 3\0\x10\0").contains("`a3 restore`"));
        assert!(detail(b"\0\0bolt\n").contains("binary file"));
        assert!(detail(b"city,Fes\n").contains("line 1 is \"city,Fes\""));
        let long =
            BodyRecordReader::new(None, 1000).push(vec![b'x'; HEADER_BYTES_MAX].into(), false);
        assert!(long.unwrap_err().detail().contains("a header row"));
    }
}
