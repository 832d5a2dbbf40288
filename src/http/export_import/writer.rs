//! Writes the lines of an export: a record as a JSON object, or as a row of CSV.
//!
//! A value is written as text if it is UTF-8 and not much longer than its base64 ([`text`]).
//! Otherwise the line might be too long for an import.
//!
//! People open CSV files in spreadsheets, which run cells that look like formulas, and change
//! numbers and dates when they save the file. So CSV has texts with formulas in base64, and a
//! checksum of each record.

use std::borrow::Cow;

use a3_node::listing::ListedKey;
use a3_types::{Hlc, text};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::line::{ENCODED_TYPE, checksum_text};
use crate::rest::key_texts;
use crate::rest::records::RecordLine;

/// The columns in their order.
pub(super) const HEADER: &[u8] =
    b"key,key_base64,version,written,value,value_base64,content_type,expires_at_ms,checksum\r\n";
/// The first characters of formulas. Excel also accepts the wide ones in some languages.
const FORMULA_SIGNS: [char; 2] = ['=', '\u{ff1d}'];
/// The first characters of functions, and of many names.
const FUNCTION_SIGNS: [char; 2] = ['@', '\u{ff20}'];
/// The first characters of formulas, numbers and lists.
const NUMBER_SIGNS: [char; 4] = ['+', '-', '\u{ff0b}', '\u{ff0d}'];
/// A formula needs one of these to call a function, or to read another sheet or program.
const CALL_SIGNS: [char; 3] = ['(', '!', '|'];

pub(super) fn written_text(written: Hlc) -> String {
    format!("{:016x}", written.0)
}

/// Returns the number of bytes that a byte of text takes in a quoted cell.
fn csv_cost(byte: u8) -> usize {
    if byte == b'"' { 2 } else { 1 }
}

impl<'a> From<&'a ListedKey> for RecordLine<'a> {
    fn from(item: &'a ListedKey) -> Self {
        let (key, key_base64) = key_texts(item.key.as_bytes());
        let outline = item.outline.as_ref();
        let value = outline.map(|outline| outline.value.as_deref().unwrap_or_default());
        let text = value.and_then(|value| text::as_text(value, text::json_cost));
        Self {
            key,
            key_base64,
            version: outline.map(|outline| outline.version.to_string()),
            written: outline.map(|outline| written_text(outline.written)),
            value: text.map(Cow::Borrowed),
            value_base64: value
                .filter(|_| text.is_none())
                .map(|value| BASE64_STANDARD.encode(value)),
            content_type: outline
                .and_then(|outline| outline.content_type.as_ref())
                .map(|kind| kind.as_str().into()),
            expires_at_ms: outline.and_then(|outline| outline.expires_at_ms),
            damaged: outline.is_none(),
        }
    }
}

/// Adds a record as a row (RFC 4180). Writes nothing and returns false if only the key is known.
pub(super) fn csv_row(item: &ListedKey, rows: &mut Vec<u8>) -> bool {
    let Some(outline) = &item.outline else { return false };
    let value = outline.value.as_deref().unwrap_or_default();
    let text = text::as_text(value, csv_cost).filter(|text| !has_formula(text));
    let encoded = if text.is_none() { BASE64_STANDARD.encode(value) } else { String::new() };
    let key = std::str::from_utf8(item.key.as_bytes()).ok().filter(|key| !has_formula(key));
    let key_base64 =
        key.map_or_else(|| BASE64_STANDARD.encode(item.key.as_bytes()), |_| String::new());
    let expires = outline.expires_at_ms.map(|at| at.to_string()).unwrap_or_default();
    let content_type = outline.content_type.as_ref().map_or("", |kind| kind.as_str());
    let content_type = escaped_type(content_type);
    let cells = [
        key.unwrap_or_default(),
        &key_base64,
        &outline.version.to_string(),
        &written_text(outline.written),
        text.unwrap_or_default(),
        &encoded,
        &content_type,
        &expires,
        &checksum_text(outline.checksum),
    ];
    for (at, cell) in cells.into_iter().enumerate() {
        if at > 0 {
            rows.push(b',');
        }
        write_cell(cell, rows);
    }
    rows.extend_from_slice(b"\r\n");
    true
}

/// Returns a content type for a cell. One with a formula is in base64, with a prefix.
fn escaped_type(kind: &str) -> Cow<'_, str> {
    if has_formula(kind) || kind.starts_with(ENCODED_TYPE) {
        Cow::Owned(format!("{ENCODED_TYPE}{}", BASE64_STANDARD.encode(kind)))
    } else {
        Cow::Borrowed(kind)
    }
}

/// Whether a spreadsheet may run a part of this text. A spreadsheet may take `;` or a tab for the
/// separator, and thus begin new cells within the text. So `=` and `@` count at the start of each.
///
/// Ordinary text stays readable. `@` counts only before a function. `+` and `-` count only at the
/// start of the text, and not before a number, or in a text with spaces that calls nothing: lists,
/// telephone numbers and certificates begin like that. Base64 may begin with a sign, but it has no
/// brackets, so it calls no function.
fn has_formula(text: &str) -> bool {
    let has_call = text.contains(CALL_SIGNS);
    let is_number = |rest: &str| rest.chars().all(|c| c.is_ascii_digit() || c == '.');
    let is_sum = |rest: &str| has_call || !rest.contains(char::is_whitespace) && !is_number(rest);
    start(text).strip_prefix(NUMBER_SIGNS).is_some_and(is_sum)
        || text.split([';', '\t', '|', '\r', '\n']).map(start).any(|cell| {
            cell.starts_with(FORMULA_SIGNS) || has_call && cell.starts_with(FUNCTION_SIGNS)
        })
}

fn start(cell: &str) -> &str {
    cell.trim_start_matches([' ', '"'])
}

fn write_cell(cell: &str, rows: &mut Vec<u8>) {
    // A byte order mark at the start of a file does not belong to its first cell. A cell that
    // begins with one is therefore quoted.
    let plain = !cell.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n'))
        && !cell.starts_with('\u{feff}');
    if plain {
        return rows.extend_from_slice(cell.as_bytes());
    }
    rows.push(b'"');
    for byte in cell.bytes() {
        if byte == b'"' {
            rows.push(b'"');
        }
        rows.push(byte);
    }
    rows.push(b'"');
}
