//! `/export` streams out all records, one per line, and `/import` reads them back in.
//!
//! Both support newline-delimited JSON (NDJSON) and CSV. [`export`] pages through a listing, and
//! [`writer`] formats each record. [`import`] streams a body of any length through the parsers in
//! [`crate::formats`], and [`line`] turns each line back into a record.

mod export;
mod import;
mod line;
mod long_line;
mod result;
mod writer;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::limits::VALUE_BYTES_CEILING;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::ApiState;
use super::request::parameter::{ParameterKind, string_enum};
use crate::formats::TransferFormat;

pub(super) use import::IMPORTS_MAX;
pub(crate) use writer::{CSV_HEADER, write_line_as_csv_row};

const NDJSON: &str = "application/x-ndjson";
const CSV: &str = "text/csv";
/// An upper bound on the size of a line, excluding the value. This covers the key as text and as
/// base64, and all metadata after escaping. It also includes a margin for text values that are
/// slightly longer than their base64 form (see `a3_types::text`).
const LINE_OVERHEAD_BYTES: usize = 16 * 1024;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(export::export)).routes(routes!(import::import))
}

const FORMAT: ParameterKind<TransferFormat> = ParameterKind::new(
    "ndjson, its alias jsonl, or csv",
    |text| match text {
        b"ndjson" | b"jsonl" => Some(TransferFormat::Ndjson),
        b"csv" => Some(TransferFormat::Csv),
        _ => None,
    },
    || string_enum(["ndjson", "jsonl", "csv"]),
);

/// The content type that curl sends by default. With `-d`, curl also strips a file's newlines.
const FORM: &str = "application/x-www-form-urlencoded";

/// Returns a content type in lowercase, and without parameters such as its charset.
fn media_type(content_type: &HeaderValue) -> String {
    let text = String::from_utf8_lossy(content_type.as_bytes());
    text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns the format that the `Content-Type` header declares, or `None` for the generic types
/// that clients send by default. Fails if the type is not supported.
fn declared_format(headers: &HeaderMap) -> Result<Option<TransferFormat>, String> {
    let Some(content_type) = headers.get(CONTENT_TYPE) else { return Ok(None) };

    match media_type(content_type).as_str() {
        // Browsers on Windows label CSV files with Excel's content type.
        "" | "text/plain" | "application/octet-stream" | FORM | "application/vnd.ms-excel" => {
            Ok(None)
        }
        NDJSON
        | "application/ndjson"
        | "application/jsonl"
        | "application/x-jsonlines"
        | "application/json" => Ok(Some(TransferFormat::Ndjson)),
        CSV | "text/tab-separated-values" => Ok(Some(TransferFormat::Csv)),
        "multipart/form-data" => {
            Err("the body is a multipart form; send the raw file with curl -T or --data-binary"
                .to_owned())
        }
        _ => Err(format!(
            "the Content-Type is neither {NDJSON} nor {CSV}; specify the format with ?format="
        )),
    }
}

/// The length limit for a line that holds the largest value any node can store.
const LINE_BYTES_MAX: usize = line_bytes_max(VALUE_BYTES_CEILING);

/// Returns how long a line can get, given a value size limit. The worst case is a base64 value.
const fn line_bytes_max(value_bytes_max: usize) -> usize {
    value_bytes_max.div_ceil(3) * 4 + LINE_OVERHEAD_BYTES
}
