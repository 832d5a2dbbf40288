//! `GET /export`: streams all live records in key order, one per line.
//!
//! The last line of an NDJSON export reports success or failure. CSV has no such line, so a failure
//! aborts the connection instead, which HTTP clients report as an error.

use std::io;
use std::time::Duration;

use a3_node::listing::{KeyPage, ListRequest, ListedKey};
use a3_protocol::peers::patience::Timeout;
use a3_types::limits::SCAN_ROWS_MAX;
use a3_types::{Direction, KeyRange, Level, SlotSet};
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use bytes::Bytes;

use super::writer::{CSV_HEADER, write_csv_row};
use super::{CSV, FORMAT, NDJSON, TransferFormat};
use crate::http::Api;
use crate::http::kv::list::{CURSOR, LISTING_LEVEL_HELP, encode_cursor};
use crate::http::kv::list_documents::{slot_names, write_line};
use crate::http::kv::list_stream::{PageTimeouts, PageWriter, check_running, stream_pages};
use crate::http::problem::{Code, Problem};
use crate::http::request::accept::strictly_prefers;
use crate::http::request::parameter::{FLAG, LISTING_LEVEL, PREFIX};
use crate::http::request::query::parameters;
use crate::http::request::shares::Requester;
use crate::rest::records::{ErrorLine, ExportEndBody, ExportEndLine, ExportLineBody, RecordLine};

/// A failed page is retried for about as long as it takes a member to restart.
const PAGE_TIMEOUTS: PageTimeouts = PageTimeouts {
    per_page: Timeout { duration: Duration::from_secs(10), patience: Duration::ZERO },
    retry_window: Duration::from_secs(10),
};

/// With `?part`, the export finishes the current page and stops once it has sent this many keys or
/// `BYTES_PER_PART` bytes.
const KEYS_PER_PART: u64 = 50_000;
const BYTES_PER_PART: usize = 64 * 1024 * 1024;

parameters! {
    ExportParameters {
        prefix: Bytes = PREFIX, "Exports only keys with this percent-encoded prefix.";
        format: TransferFormat = FORMAT,
            "`ndjson` (default), its alias `jsonl`, or `csv`. You can also request CSV with \
             `Accept: text/csv`.";
        part: bool = FLAG,
            "Stops the export after about 50,000 keys or 64 MiB. To continue, pass the last line's \
             `next` value as `cursor`. Not supported for CSV.";
        cursor: Bytes = CURSOR, "The previous part's `next` value, valid on any node.";
        consistency: Level = LISTING_LEVEL, LISTING_LEVEL_HELP;
        partial: bool = FLAG,
            "Skips slots that lack a quorum and lists them in `unreachable_slots`. Not supported \
             for CSV.";
    }
}

/// Export all keys
///
/// Returns all live keys and their values, sorted bytewise by key. Use `POST /import` to load the
/// result into this or another cluster. An export is not a point-in-time snapshot. Keys that exist
/// throughout the export appear exactly once, while keys written or deleted during the export may
/// or may not appear.
///
/// The default format is JSON Lines. The last line is `{"end":{...}}` on success or `{"error":...}`
/// on failure. If neither is present, the connection was interrupted.
///
/// With `format=csv`, the response consists of a header row and one row per record (RFC 4180). CSV
/// has no end marker, so the node signals a failure by closing the connection early, which makes
/// curl exit with code 18. A proxy may hide that, so use JSON Lines or `a3 export` behind one.
///
/// A node serves up to 64 exports and streamed listings at a time.
#[utoipa::path(
    get,
    path = "/export",
    operation_id = "exportRecords",
    tag = "export-import",
    params(ExportParameters),
    responses((
        status = 200,
        description = "The records.",
        content((ExportLineBody = "application/x-ndjson"), (String = "text/csv"))
    )),
)]
pub(super) async fn export(
    State(api): Api,
    client: Requester,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let (request, format, is_part) = parse_export_request(&uri, &headers)?;
    check_running(&api.node)?;

    let (content_type, header) = match format {
        TransferFormat::Ndjson => (NDJSON, &b""[..]),
        TransferFormat::Csv => ("text/csv; charset=utf-8; header=present", CSV_HEADER),
    };
    let summary = ExportEndBody { strict: true, ..ExportEndBody::default() };
    let writer = RecordWriter {
        format,
        level: request.level,
        header,
        summary,
        is_part,
        bytes_written: 0,
        missing_slots: SlotSet::NONE,
    };
    stream_pages(&api, &client, request, PAGE_TIMEOUTS, content_type, writer).await
}

/// Parses an export request. Returns the listing to run, the output format, and whether the client
/// asked for a size-limited part of the export (`?part`).
fn parse_export_request(
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(ListRequest, TransferFormat, bool), Problem> {
    let (params, mut query) = ExportParameters::read(uri.query());
    let preferred_format = if strictly_prefers(headers, CSV, NDJSON) {
        TransferFormat::Csv
    } else {
        TransferFormat::Ndjson
    };
    let format = params.format.unwrap_or(preferred_format);

    let is_part = params.part.unwrap_or_default();
    let partial = params.partial.unwrap_or_default();
    for (name, is_set) in [("part", is_part), ("partial", partial)] {
        if is_set && format == TransferFormat::Csv {
            query.add_error(name, "is not supported for CSV, which has no summary line");
        }
    }
    query.finish()?;

    let request = ListRequest {
        prefix: params.prefix.unwrap_or_default(),
        delimiter: Bytes::new(),
        range: KeyRange { from: params.cursor.unwrap_or_default(), ..KeyRange::default() },
        limit: SCAN_ROWS_MAX,
        values: true,
        partial,
        level: params.consistency.unwrap_or(Level::Quorum),
    };
    Ok((request, format, is_part))
}

/// Formats the records of an export, and collects totals for the summary line.
struct RecordWriter {
    format: TransferFormat,
    level: Level,
    /// The CSV header row. Empty once it has been written.
    header: &'static [u8],
    summary: ExportEndBody,
    is_part: bool,
    bytes_written: usize,
    missing_slots: SlotSet,
}

impl RecordWriter {
    fn write_record(&mut self, item: &ListedKey, lines: &mut Vec<u8>) -> Result<(), Problem> {
        if item.outline.is_some() {
            self.summary.keys += 1;
        } else {
            self.summary.damaged += 1;
        }

        match self.format {
            TransferFormat::Ndjson => write_line(&RecordLine::from(item), lines),
            TransferFormat::Csv => {
                // CSV has no way to mark a record as damaged, so the export has to fail.
                if !write_csv_row(item, lines) {
                    let detail = format!("all reachable copies of {} are damaged", item.key);
                    return Err(Problem::new(Code::Unavailable, detail));
                }
            }
        }
        Ok(())
    }
}

impl PageWriter for RecordWriter {
    fn write_page(&mut self, page: &KeyPage, lines: &mut Vec<u8>) -> Result<(), Problem> {
        lines.extend_from_slice(std::mem::take(&mut self.header));
        if !page.strict {
            self.summary.covered = Some(page.is_covered(self.level));
        }
        self.summary.strict &= page.strict;

        for item in &page.items {
            self.write_record(item, lines)?;
        }

        self.bytes_written += lines.len();
        self.missing_slots = self.missing_slots.iter().chain(page.missing.iter()).collect();
        if self.is_part
            && (self.summary.keys >= KEYS_PER_PART || self.bytes_written >= BYTES_PER_PART)
        {
            self.summary.next =
                page.next.as_ref().map(|next| encode_cursor(Direction::Forward, next));
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.summary.next.is_some()
    }

    fn write_end(&self, lines: &mut Vec<u8>) {
        if self.format == TransferFormat::Ndjson {
            let end = ExportEndBody {
                unreachable_slots: slot_names(self.missing_slots),
                ..self.summary.clone()
            };
            write_line(&ExportEndLine { end }, lines);
        }
    }

    fn write_failure(&self, problem: &Problem, id: &str, lines: &mut Vec<u8>) -> io::Result<()> {
        tracing::warn!(request_id = id, "export failed: {}", problem.detail());
        if self.format == TransferFormat::Csv {
            return Err(io::Error::other("the export failed"));
        }
        write_line(&ErrorLine { error: problem.to_document(Some(id)).into() }, lines);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use a3_types::limits::KEY_BYTES_MAX;
    use axum::http::HeaderValue;
    use axum::http::header::ACCEPT;

    use super::*;

    fn format(query: &str, accept: &'static str) -> Result<TransferFormat, Code> {
        let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
        parse_export_request(&format!("/export?{query}").parse().unwrap(), &headers)
            .map(|(_, format, _)| format)
            .map_err(|problem| problem.code())
    }

    #[test]
    fn format_parameter_overrides_accept_header() {
        assert_eq!(format("", "*/*"), Ok(TransferFormat::Ndjson));
        assert_eq!(format("", "text/csv, */*"), Ok(TransferFormat::Csv));
        assert_eq!(format("", "text/csv;q=0.5, */*"), Ok(TransferFormat::Ndjson));
        assert_eq!(format("", "application/x-ndjson, text/csv"), Ok(TransferFormat::Ndjson));
        assert_eq!(format("format=jsonl", "text/csv"), Ok(TransferFormat::Ndjson));
        assert_eq!(format("format=csv", "application/x-ndjson"), Ok(TransferFormat::Csv));

        for bad in
            ["format=xml", "format=", "limit=5", "values=true", "prefix=%zz", "format=csv&part"]
        {
            assert_eq!(format(bad, "*/*"), Err(Code::BadParameters), "{bad}");
        }
        assert_eq!(
            format(&format!("prefix={}", "x".repeat(KEY_BYTES_MAX + 1)), "*/*"),
            Err(Code::BadParameters)
        );
    }
}
