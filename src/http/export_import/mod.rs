//! `/export` writes all records as lines, and `/import` reads such lines.
//!
//! Both use the same two formats: JSON objects, one on each line (NDJSON), and CSV. [`line`] reads
//! what [`writer`] writes. [`export`] follows the pages of a listing. [`import`] reads a body of
//! any length without keeping it in memory.
//!
//! An import also reads files as people have them. [`recognition`] finds out how a file is written,
//! [`encoding`] converts it to UTF-8, and [`json_record`] knows the records of Consul and etcd.
//! [`key_columns`] makes records from the rows of any table.

mod csv;
mod encoding;
mod export;
mod import;
mod json_record;
mod json_values;
mod key_columns;
mod line;
mod ndjson;
mod recognition;
mod result;
mod writer;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::limits::VALUE_BYTES_CEILING;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::ApiState;
use super::request::parameter::{ParameterKind, words};

pub(super) use import::IMPORTS_MAX;

const NDJSON: &str = "application/x-ndjson";
const CSV: &str = "text/csv";
/// Maximum size of a line without its value, in bytes: the key twice, and everything else, even if
/// it is escaped. It also covers the bytes by which a value as text may exceed its base64
/// (`a3_types::text`).
const LINE_REST_BYTES: usize = 16 * 1024;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(export::export)).routes(routes!(import::import))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferFormat {
    Ndjson,
    Csv,
}

const FORMAT: ParameterKind<TransferFormat> = ParameterKind::new(
    "ndjson, jsonl (the same) or csv",
    |text| match text {
        b"ndjson" | b"jsonl" => Some(TransferFormat::Ndjson),
        b"csv" => Some(TransferFormat::Csv),
        _ => None,
    },
    || words(["ndjson", "jsonl", "csv"]),
);

impl TransferFormat {
    /// Returns the format that the Content-Type of a body states, or `None` for the types that
    /// clients send by default. `Err` if an import does not read the type.
    fn of_body(headers: &HeaderMap) -> Result<Option<Self>, String> {
        let Some(given) = headers.get(CONTENT_TYPE) else { return Ok(None) };
        let text = String::from_utf8_lossy(given.as_bytes()).to_ascii_lowercase();
        match text.split(';').next().unwrap_or_default().trim() {
            // Browsers on Windows send CSV files as those of Excel.
            ""
            | "text/plain"
            | "application/octet-stream"
            | "application/x-www-form-urlencoded"
            | "application/vnd.ms-excel" => Ok(None),
            NDJSON
            | "application/ndjson"
            | "application/jsonl"
            | "application/x-jsonlines"
            | "application/json" => Ok(Some(TransferFormat::Ndjson)),
            CSV | "text/tab-separated-values" => Ok(Some(TransferFormat::Csv)),
            "multipart/form-data" => Err(
                "the body is a form; send the file itself, as curl does with -T or --data-binary"
                    .to_owned(),
            ),
            _ => Err(format!(
                "the Content-Type of the body is neither {NDJSON} nor {CSV}; set the format with format="
            )),
        }
    }
}

/// Maximum length of a line, in bytes, with the longest value that any node stores.
const LINE_BYTES_MAX: usize = line_bytes_max(VALUE_BYTES_CEILING);

/// Returns the maximum length of a line, in bytes, for this maximum length of values. The worst
/// case is base64.
const fn line_bytes_max(value_bytes_max: usize) -> usize {
    value_bytes_max.div_ceil(3) * 4 + LINE_REST_BYTES
}
