//! Formats an exported record as a JSON object or a CSV row.
//!
//! A value is written as text only if it is valid UTF-8 and, once escaped, not much longer than its
//! base64 form (see [`text`]). Otherwise the line could be too long to import.
//!
//! CSV files get opened in spreadsheets, which evaluate anything that looks like a formula, and
//! reformat numbers and dates on saving. A CSV export therefore encodes formula-like text in
//! base64, and includes a checksum for each record.

use std::borrow::Cow;

use a3_node::listing::ListedKey;
use a3_types::{Content, ContentType, Hlc, Key, Record, RecordInfo, text};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::line::{BASE64_TYPE_PREFIX, checksum_text};
use crate::rest::records::RecordLine;
use crate::rest::{encode_key, key_bytes};

/// The header row of a CSV export.
pub(crate) const CSV_HEADER: &[u8] =
    b"key,key_base64,version,written,value,value_base64,content_type,expires_at_ms,checksum\r\n";
/// Characters that start a formula. In some locales, Excel also accepts the full-width forms.
const FORMULA_PREFIXES: [char; 2] = ['=', '\u{ff1d}'];
/// Characters that start a function call in a spreadsheet. They also appear at the start of
/// harmless text such as `@user`.
const FUNCTION_PREFIXES: [char; 2] = ['@', '\u{ff20}'];
/// Characters that can start a formula, but also a number or a list item.
const NUMBER_SIGNS: [char; 4] = ['+', '-', '\u{ff0b}', '\u{ff0d}'];
/// A spreadsheet formula needs one of these characters to call a function, refer to another sheet
/// or launch a program.
const FORMULA_CALL_CHARS: [char; 3] = ['(', '!', '|'];
/// The separators that a spreadsheet may assume instead of the comma.
const OTHER_SEPARATORS: [char; 3] = [';', '\t', '|'];

pub(super) fn format_hlc(written: Hlc) -> String {
    format!("{:016x}", written.0)
}

/// Returns how many bytes it takes to encode `byte` in a quoted cell.
fn csv_encoded_len(byte: u8) -> usize {
    if byte == b'"' { 2 } else { 1 }
}

impl<'a> From<&'a ListedKey> for RecordLine<'a> {
    fn from(item: &'a ListedKey) -> Self {
        let (key, key_base64) = encode_key(item.key.as_bytes());
        let outline = item.outline.as_ref();
        let value = outline.map(|outline| outline.value.as_deref().unwrap_or_default());
        let text = value.and_then(|value| text::as_text_if_compact(value, text::json_escaped_len));
        let binary = if text.is_none() { value } else { None };

        Self {
            key,
            key_base64,
            version: outline.map(|outline| outline.version.to_string()),
            written: outline.map(|outline| format_hlc(outline.written)),
            value: text.map(Cow::Borrowed),
            value_base64: binary.map(|value| BASE64_STANDARD.encode(value)),
            content_type: outline
                .and_then(|outline| outline.content_type.as_ref())
                .map(|kind| kind.as_str().into()),
            expires_at_ms: outline.and_then(|outline| outline.expires_at_ms),
            damaged: outline.is_none(),
        }
    }
}

/// Appends a record as a CSV row (RFC 4180). Returns false, writing nothing, if it is damaged.
pub(super) fn write_csv_row(item: &ListedKey, rows: &mut Vec<u8>) -> bool {
    let Some(outline) = &item.outline else { return false };

    let (key, key_base64) = match std::str::from_utf8(item.key.as_bytes()) {
        Ok(key) if !has_formula(key) => (key, String::new()),
        _ => ("", BASE64_STANDARD.encode(item.key.as_bytes())),
    };
    let bytes = outline.value.as_deref().unwrap_or_default();
    let (value, value_base64) = match text::as_text_if_compact(bytes, csv_encoded_len) {
        Some(text) if !has_formula(text) => (text, String::new()),
        _ => ("", BASE64_STANDARD.encode(bytes)),
    };
    let expires = outline.expires_at_ms.map(|at| at.to_string()).unwrap_or_default();
    let content_type = outline.content_type.as_ref().map_or("", |kind| kind.as_str());
    let content_type = escape_content_type(content_type);

    let cells = [
        key,
        &key_base64,
        &outline.version.to_string(),
        &format_hlc(outline.written),
        value,
        &value_base64,
        &content_type,
        &expires,
        &checksum_text(outline.checksum),
    ];
    for (index, cell) in cells.into_iter().enumerate() {
        if index > 0 {
            rows.push(b',');
        }
        write_cell(cell, rows);
    }
    rows.extend_from_slice(b"\r\n");
    true
}

/// Appends the CSV row for a line of a JSON export, exactly as a CSV export would have it. Returns
/// false, writing nothing, if the line is not an intact record.
pub(crate) fn write_line_as_csv_row(line: RecordLine<'_>, rows: &mut Vec<u8>) -> bool {
    listed_key_of(line).is_some_and(|item| write_csv_row(&item, rows))
}

fn listed_key_of(line: RecordLine<'_>) -> Option<ListedKey> {
    let key = Key::new(key_bytes(&line.key, line.key_base64.as_deref())).ok()?;
    let version = line.version?.parse().ok()?;
    let written = Hlc(u64::from_str_radix(&line.written?, 16).ok()?);

    let bytes = match line.value {
        Some(text) => text.into_owned().into_bytes(),
        None => BASE64_STANDARD.decode(line.value_base64?).ok()?,
    };
    let content_type = line.content_type.map(|kind| ContentType::new(kind.into_owned()));
    let content = Content::Value {
        bytes: bytes.into(),
        content_type: content_type.transpose().ok()?,
        expires_at_ms: line.expires_at_ms,
    };

    let record = Record::new(&key, version, written, content);
    Some(ListedKey { key, outline: Some(RecordInfo::from_record(&record, true)) })
}

/// Encodes a content type as `base64:...` if a spreadsheet could mistake it for a formula, or if it
/// happens to start with that prefix itself.
fn escape_content_type(kind: &str) -> Cow<'_, str> {
    if has_formula(kind) || kind.starts_with(BASE64_TYPE_PREFIX) {
        Cow::Owned(format!("{BASE64_TYPE_PREFIX}{}", BASE64_STANDARD.encode(kind)))
    } else {
        Cow::Borrowed(kind)
    }
}

/// Whether a spreadsheet might evaluate any part of `text`. The rules are narrow enough to keep
/// ordinary text readable.
///
/// Base64 is a safe substitute. It can start with `+`, but without parentheses it cannot call a
/// function.
fn has_formula(text: &str) -> bool {
    let has_call = text.contains(FORMULA_CALL_CHARS);

    // A leading `+` or `-` is harmless in a number. It is also harmless in text that has whitespace
    // and no function call, such as a list item, a phone number or a PEM certificate.
    if let Some(rest) = trim_cell_start(text).strip_prefix(NUMBER_SIGNS) {
        let is_number = rest.chars().all(|c| c.is_ascii_digit() || c == '.');
        let looks_harmless = is_number || rest.contains(char::is_whitespace);
        if has_call || !looks_harmless {
            return true;
        }
    }

    // A spreadsheet that assumes a different separator would start new cells inside the text.
    let cells = OTHER_SEPARATORS.iter().flat_map(|&separator| text.split([separator, '\r', '\n']));
    cells.map(trim_cell_start).any(|cell| {
        cell.starts_with(FORMULA_PREFIXES)
            || (has_call && cell.starts_with(FUNCTION_PREFIXES))
            || (cell.starts_with(NUMBER_SIGNS) && cell.contains(FORMULA_CALL_CHARS))
    })
}

fn trim_cell_start(cell: &str) -> &str {
    cell.trim_start_matches([' ', '"'])
}

fn write_cell(cell: &str, rows: &mut Vec<u8>) {
    // Quote a leading byte order mark too, or a parser might strip it.
    let needs_quotes = cell.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n'))
        || cell.starts_with('\u{feff}');
    if !needs_quotes {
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
