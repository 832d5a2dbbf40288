//! Recognises how a body is written, by its start.

use bytes::{Bytes, BytesMut};
use serde::de::IgnoredAny;
use serde_json::Deserializer;

use super::TransferFormat;
use super::csv::{CsvLayout, CsvRows};
use super::encoding::TextDecoder;
use super::json_values::JsonValues;
use super::key_columns::{KeyColumns, ROW_BYTES_MAX, SeenKeys};
use super::line::NumberedLine;
use super::ndjson::NdjsonLines;
use crate::http::problem::{Code, Problem};

/// Maximum length of the start that is searched.
const START_BYTES_MAX: usize = 64 * 1024;
/// How often the start is searched after a new line. So a client that sends single lines does not
/// wait.
const LINE_SEARCHES_MAX: usize = 64;
/// The members of a response of etcd. Programs such as `jq -S` change their order.
const ETCD_NAMES: [&[u8]; 4] = [b"\"header\"", b"\"kvs\"", b"\"more\"", b"\"count\""];

/// How the records of a body are written.
#[derive(Clone, Debug, PartialEq, Eq)]
enum BodyLayout {
    /// One JSON object on each line.
    JsonLines,
    /// JSON objects over several lines, or in an array.
    Json,
    /// An array of JSON objects from Consul.
    ConsulJson,
    /// The response of etcd: a JSON object with an array of records.
    EtcdJson,
    Csv(CsvLayout),
}

impl BodyLayout {
    /// Returns the layout, or `None` if the start of the body is too short to show it. A format
    /// that the client stated is not questioned.
    ///
    /// # Errors
    /// If the body is in no known format.
    fn of_start(
        start: &[u8],
        ended: bool,
        stated: Option<TransferFormat>,
        key_columns: Option<&KeyColumns>,
    ) -> Result<Option<Self>, Problem> {
        let packed = [
            (&b"PK\x03\x04"[..], "the body is a ZIP file, such as a spreadsheet; save it as CSV"),
            (b"\xd0\xcf\x11\xe0", "the body is an Excel file (.xls); save it as CSV"),
            (
                b"\x1f\x8b",
                "the body is compressed with gzip; unpack it first, as with `gunzip -c FILE`",
            ),
        ];
        if let Some((_, reason)) = packed.iter().find(|(magic, _)| start.starts_with(magic)) {
            return Err(Problem::new(Code::BadRequest, *reason));
        }
        match (stated, start.trim_ascii_start().first()) {
            (_, None) if start.len() < START_BYTES_MAX => Ok(None),
            (Some(TransferFormat::Ndjson), _) | (None, Some(b'{' | b'[')) => {
                let ended = ended || start.len() >= START_BYTES_MAX;
                Ok(match Self::of_json(start.trim_ascii_start(), ended) {
                    // A table may have columns such as `flags`.
                    Some(Self::ConsulJson | Self::EtcdJson) if key_columns.is_some() => {
                        Some(Self::Json)
                    }
                    layout => layout,
                })
            }
            (Some(TransferFormat::Csv), _) => csv(start, ended, key_columns),
            (None, _) => match csv(start, ended, key_columns) {
                // The first lines may be no records, such as the messages of a program.
                Err(_) if has_json_line(start) => Ok(Some(BodyLayout::JsonLines)),
                result => result,
            },
        }
    }

    /// Does the same for JSON without blanks before it.
    fn of_json(start: &[u8], ended: bool) -> Option<Self> {
        if start.starts_with(b"[") {
            // Records of Consul have flags.
            let record =
                &start[..start.iter().position(|byte| *byte == b'}').unwrap_or(start.len())];
            if has_any(record, &[b"\"flags\"", b"\"Flags\""]) {
                return Some(BodyLayout::ConsulJson);
            }
            return (record.len() < start.len() || ended).then_some(BodyLayout::Json);
        }
        let (line, rest) = match start.iter().position(|byte| *byte == b'\n') {
            Some(end) => start.split_at(end),
            None if ended => (start, &b""[..]),
            None => return None,
        };
        let first_name = start.get(1..).unwrap_or_default().trim_ascii_start();
        if ETCD_NAMES.iter().any(|name| first_name.starts_with(name)) {
            // Another file may begin with such a name, too.
            if has_any(start, &[b"\"cluster_id\"", b"\"mod_revision\""]) {
                return Some(BodyLayout::EtcdJson);
            }
            if !ended {
                return None;
            }
        }
        let mut objects = Deserializer::from_slice(line).into_iter::<IgnoredAny>();
        match objects.next() {
            // No JSON text goes on in the next line, so only this line is broken.
            Some(Err(error)) if error.to_string().starts_with("EOF while parsing a string") => {
                Some(BodyLayout::JsonLines)
            }
            // The object goes on in the next line, unless another one begins there.
            Some(Err(error)) if error.is_eof() => match rest.trim_ascii_start().first() {
                None if !ended => None,
                None | Some(b'{') => Some(BodyLayout::JsonLines),
                Some(_) => Some(BodyLayout::Json),
            },
            // Another object follows in this line.
            Some(Ok(_)) if !line[objects.byte_offset()..].trim_ascii().is_empty() => {
                Some(BodyLayout::Json)
            }
            _ => Some(BodyLayout::JsonLines),
        }
    }

    /// Describes the layout for people.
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

fn csv(
    start: &[u8],
    ended: bool,
    key_columns: Option<&KeyColumns>,
) -> Result<Option<BodyLayout>, Problem> {
    let error = match CsvLayout::of_start(start, ended, key_columns) {
        Ok(None) if start.len() >= START_BYTES_MAX => Problem::new(
            Code::BadRequest,
            "the body does not begin with JSON, or with a line that names the columns of a CSV file",
        ),
        Ok(layout) => return Ok(layout.map(BodyLayout::Csv)),
        Err(error) => error,
    };
    if start.contains(&0) {
        let detail = "the body is a binary file; an import reads CSV and JSON";
        return Err(Problem::new(Code::BadRequest, detail));
    }
    Err(error)
}

fn has_any(text: &[u8], parts: &[&[u8]]) -> bool {
    parts.iter().any(|part| text.windows(part.len()).any(|found| found == *part))
}

fn has_json_line(start: &[u8]) -> bool {
    start.split(|byte| *byte == b'\n').any(|line| line.trim_ascii_start().starts_with(b"{\""))
}

/// Splits the text of a body.
enum Splitter {
    Lines(NdjsonLines),
    Values(JsonValues),
    Csv(Box<CsvRows>),
}

/// The records of a body that arrives in pieces, in any format that an import reads.
pub(super) struct BodyRecords {
    stated: Option<TransferFormat>,
    line_bytes_max: usize,
    decoder: TextDecoder,
    /// The start of the body, until its layout is known.
    start: BytesMut,
    /// How often the start was searched.
    searches: usize,
    /// The start is searched again when it has this length. Each search doubles the length, because
    /// a body may arrive in tiny pieces.
    next_search: usize,
    splitter: Option<Splitter>,
    read_as: String,
    key_columns: Option<KeyColumns>,
    seen_keys: SeenKeys,
}

impl BodyRecords {
    /// `stated` is the format that the client stated.
    pub(super) fn new(stated: Option<TransferFormat>, line_bytes_max: usize) -> Self {
        Self {
            stated,
            line_bytes_max,
            decoder: TextDecoder::default(),
            start: BytesMut::new(),
            searches: 0,
            next_search: 1,
            splitter: None,
            read_as: String::new(),
            key_columns: None,
            seen_keys: SeenKeys::default(),
        }
    }

    /// Reads the body as a table, if there are key columns.
    pub(super) fn with_key_columns(mut self, key_columns: Option<KeyColumns>) -> Self {
        if key_columns.is_some() {
            self.line_bytes_max = self.line_bytes_max.min(ROW_BYTES_MAX);
        }
        Self { key_columns, ..self }
    }

    /// Adds a piece of the body. All previous records must have been read. `ended` means that it is
    /// the last piece.
    ///
    /// # Errors
    /// If the body is in no known format.
    pub(super) fn push(&mut self, piece: Bytes, ended: bool) -> Result<(), Problem> {
        let text = self.decoder.decode(piece, ended)?;
        match &mut self.splitter {
            Some(Splitter::Lines(lines)) => lines.push(&text),
            Some(Splitter::Values(values)) => values.push(text),
            Some(Splitter::Csv(rows)) => rows.push(text),
            None => {
                self.start.extend_from_slice(&text);
                let has_line = text.contains(&b'\n') && self.searches < LINE_SEARCHES_MAX;
                let has_grown = self.start.len() >= self.next_search.min(START_BYTES_MAX);
                if ended || has_line || has_grown {
                    self.searches += 1;
                    self.next_search = 2 * self.start.len();
                    self.recognise(ended)?;
                }
            }
        }
        Ok(())
    }

    fn recognise(&mut self, ended: bool) -> Result<(), Problem> {
        let key_columns = self.key_columns.clone();
        let layout = BodyLayout::of_start(&self.start, ended, self.stated, key_columns.as_ref())?;
        let Some(layout) = layout else {
            return Ok(());
        };
        self.read_as = layout.describe(if self.decoder.is_utf16() { "UTF-16" } else { "UTF-8" });
        let (start, line_bytes_max) = (self.start.split().freeze(), self.line_bytes_max);
        self.splitter = Some(match layout {
            BodyLayout::JsonLines => {
                let mut lines = NdjsonLines::new(line_bytes_max).with_key_columns(key_columns);
                lines.push(&start);
                Splitter::Lines(lines)
            }
            BodyLayout::Json | BodyLayout::ConsulJson => {
                let values = JsonValues::new(false, start, line_bytes_max);
                Splitter::Values(values.with_key_columns(key_columns))
            }
            BodyLayout::EtcdJson => Splitter::Values(JsonValues::new(true, start, line_bytes_max)),
            BodyLayout::Csv(layout) => {
                Splitter::Csv(Box::new(CsvRows::new(layout, start, line_bytes_max)))
            }
        });
        Ok(())
    }

    /// Returns the next complete record. With `ended`, the rest of the body is a record, too.
    pub(super) fn next(&mut self, ended: bool) -> Option<NumberedLine> {
        let (number, record) = match self.splitter.as_mut()? {
            Splitter::Lines(lines) => lines.next(ended),
            Splitter::Values(values) => values.next(ended),
            Splitter::Csv(rows) => rows.next(ended),
        }?;
        Some(match self.key_columns {
            Some(_) => (number, record.and_then(|record| self.seen_keys.first(record))),
            None => (number, record),
        })
    }

    /// Returns the bytes in memory that belong to an incomplete line.
    pub(super) fn buffered_bytes(&self) -> usize {
        match &self.splitter {
            None => self.start.len(),
            Some(Splitter::Lines(lines)) => lines.buffered_bytes(),
            Some(Splitter::Values(values)) => values.buffered_bytes(),
            Some(Splitter::Csv(rows)) => rows.buffered_bytes(),
        }
    }

    /// Whether an export in this format has a last line.
    pub(super) fn has_end_line(&self) -> bool {
        matches!(self.splitter, Some(Splitter::Lines(_) | Splitter::Values(_)))
    }

    /// Returns the reason why records are missing, once the body has ended.
    pub(super) fn why_incomplete(&self) -> Option<&'static str> {
        match &self.splitter {
            Some(Splitter::Values(values)) => values.why_incomplete(),
            _ => None,
        }
    }

    /// Describes the format for people. Empty until it is known.
    pub(super) fn read_as(&self) -> &str {
        &self.read_as
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the description of a body in pieces of this size, and its keys.
    fn read(body: &[u8], stated: Option<TransferFormat>, piece: usize) -> (String, Vec<String>) {
        let (mut records, mut keys) = (BodyRecords::new(stated, 1000), Vec::new());
        let pieces = body.chunks(piece).map(|piece| (Bytes::copy_from_slice(piece), false));
        for (piece, ended) in pieces.chain([(Bytes::new(), true)]) {
            records.push(piece, ended).unwrap();
            while let Some((_, record)) = records.next(ended) {
                let key = record.ok().and_then(|fields| fields.key.or(fields.key_base64));
                keys.push(key.unwrap_or_else(|| "-".into()));
            }
        }
        (records.read_as, keys)
    }

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().chain([0x0a]).flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn format_is_recognised_by_the_start() {
        let record = r#"{"key":"a","value":"1"}"#;
        let etcd = r#"{"header":{"cluster_id":9},"kvs":[{"key":"a","mod_revision":3}],"count":1}"#;
        let sorted =
            r#"{"count":1,"header":{"cluster_id":9},"kvs":[{"key":"a","mod_revision":3}]}"#;
        for (body, read_as) in [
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
            for piece in [1, 3, 1000] {
                let expected = (read_as.to_owned(), vec!["a".to_owned()]);
                assert_eq!(read(&body, None, piece), expected, "pieces of {piece}");
            }
        }
        assert_eq!(read(b"", None, 1), (String::new(), vec![]));
        assert_eq!(read(b"\n \n", None, 1), (String::new(), vec![]));
    }

    #[test]
    fn first_record_does_not_wait_for_the_next() {
        for (header, record) in [("", "{\"key\":\"a\"}\n"), ("key,value\n", "a,1\n")] {
            let mut records = BodyRecords::new(None, 1000);
            records.push(Bytes::from(header), false).unwrap();
            assert!(records.next(false).is_none());
            let (start, rest) = record.split_at(record.len() - 1);
            for (piece, found) in [(start, false), (rest, true)] {
                records.push(Bytes::from(piece), false).unwrap();
                assert_eq!(records.next(false).is_some(), found, "{record:?}");
            }
        }
    }

    #[test]
    fn broken_first_line_does_not_hide_the_others() {
        let record = "{\"key\":\"a\"}\n";
        for first in ["{\"key\":\"x\n", "{\"key\":}\n", "{\"key\":\n", "Connected.\n"] {
            let body = format!("{first}{record}{record}");
            let (read_as, keys) = read(body.as_bytes(), None, 1000);
            assert_eq!(
                (read_as.as_str(), keys),
                ("JSON lines, UTF-8", ["-", "a", "a"].map(str::to_owned).to_vec())
            );
        }
        assert_eq!(read(b"{\"count\":1}\n", None, 5).1, ["-"], "this is no response of etcd");
        let torn = format!("{{\"key\":\"x\",\"value\":\"1\n2\"}}\n{record}");
        assert_eq!(read(torn.as_bytes(), None, 1000).1, ["-", "-", "a"]);
        let stated = Some(TransferFormat::Ndjson);
        assert_eq!(read(b"x\ny\n", stated, 1000).1, ["-", "-"]);
    }

    #[test]
    fn body_in_no_known_format_is_rejected() {
        let why = |body: &[u8]| {
            let problem = BodyRecords::new(None, 1000).push(Bytes::copy_from_slice(body), true);
            problem.unwrap_err().detail().to_owned()
        };
        assert!(why(b"PK\x03\x04\x14\0").contains("save it as CSV"));
        assert!(why(b"\x1f\x8b\x08\0").contains("gunzip"));
        assert!(why(b"\0\0bolt\n").contains("binary file"));
        assert!(why(b"city,Fes\n").contains("line 1 is \"city,Fes\""));
        let long = BodyRecords::new(None, 1000).push(vec![b'x'; 100_000].into(), false);
        assert!(long.unwrap_err().detail().contains("names the columns"));
    }
}
