//! Validates the fields of an imported line, in any file format, and converts them to a record.

use a3_node::kv::import::ImportEntry;
use a3_types::limits::{TTL_MS_MAX, VALUE_BYTES_CEILING};
use a3_types::{Content, Hlc, Key, NewContent, Record, Version};
use bytes::Bytes;

use crate::formats::{LineFields, RecordError};
use crate::http::problem::{Code, Problem};
use crate::http::request::body::BodyBudget;
use crate::http::request::key;
use crate::http::request::parameter::{BASE64, ParameterKind, TTL, VALUE_TYPE};

/// The prefix of a base64-encoded content type. A CSV export encodes a content type if a
/// spreadsheet might otherwise evaluate it as a formula.
pub(super) const BASE64_TYPE_PREFIX: &str = "base64:";
/// A time in 1973. A lower expiry time is in seconds, or is meant as "never".
const EXPIRY_MS_MIN: u64 = 100_000_000_000;
const CHECKSUM_MISMATCH: &str = "checksum: the row was changed after it was exported. Spreadsheets \
    reformat numbers and dates when they save a file. To store the rows as they are now, import \
    the file with restamp=true";

/// Formats a checksum for CSV. The leading letter keeps spreadsheets from treating it as a number.
pub(super) fn checksum_text(checksum: u64) -> String {
    format!("x{checksum:016x}")
}

/// The content of a valid line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParsedLine {
    Entry {
        key: Key,
        entry: ImportEntry,
    },
    /// The last line of a complete export.
    ExportEnd,
    /// The last line of a failed export.
    ExportError,
}

/// Why a line was rejected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LineError {
    pub(super) code: Code,
    pub(super) detail: String,
    /// The line's key as text, if it has one.
    pub(super) key: Option<String>,
}

impl LineError {
    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self { code: Code::BadLine, detail: detail.into(), key: None }
    }

    pub(super) fn with_key(self, key: &Key) -> Self {
        Self { key: Some(String::from_utf8_lossy(key.as_bytes()).into_owned()), ..self }
    }
}

impl From<RecordError> for LineError {
    fn from(RecordError { detail, key, is_too_long }: RecordError) -> Self {
        Self { code: if is_too_long { Code::LineTooLong } else { Code::BadLine }, detail, key }
    }
}

impl From<Problem> for LineError {
    fn from(problem: Problem) -> Self {
        Self { code: problem.code(), detail: problem.detail().to_owned(), key: None }
    }
}

impl LineFields {
    /// Validates the line and converts it to a record whose key starts with `prefix`.
    ///
    /// # Errors
    /// Fails if the line is invalid.
    pub(super) fn parse(
        mut self,
        prefix: &[u8],
        restamp: bool,
        bodies: &BodyBudget,
    ) -> Result<ParsedLine, LineError> {
        if self.end.is_some() || self.error.is_some() {
            return self.parse_last_line();
        }

        let original_key = parse_key(self.key.as_deref(), self.key_base64.as_deref())?;
        let key = key::parse_key(Bytes::from([prefix, original_key.as_bytes()].concat()))?;

        // Only CSV exports encode content types in base64, and only their rows have a checksum.
        let checksum = self.checksum.take();
        if checksum.is_some() {
            self.decode_content_type()?;
        }
        let entry = self.into_entry(&key, bodies).map_err(|error| error.with_key(&key))?;

        // An edited row must not be stored under its original version.
        if !restamp
            && checksum.is_some_and(|checksum| !matches_checksum(&original_key, &entry, &checksum))
        {
            return Err(LineError::invalid(CHECKSUM_MISMATCH).with_key(&key));
        }
        Ok(ParsedLine::Entry { key, entry })
    }

    fn decode_content_type(&mut self) -> Result<(), LineError> {
        if let Some(text) = &self.content_type
            && let Some(base64) = text.strip_prefix(BASE64_TYPE_PREFIX)
        {
            let bytes = parse_field("content_type", &BASE64, base64)?;
            self.content_type = Some(String::from_utf8_lossy(&bytes).into_owned());
        }
        Ok(())
    }

    /// Parses the last line of an export, which must contain nothing but `end` or `error`.
    fn parse_last_line(mut self) -> Result<ParsedLine, LineError> {
        match (self.end.take(), self.error.take()) {
            (Some(_), None) if self == Self::default() => Ok(ParsedLine::ExportEnd),
            (None, Some(_)) if self == Self::default() => Ok(ParsedLine::ExportError),
            _ => Err(LineError::invalid(
                "end, error: must not be combined with other fields; they belong only in the last \
                 line of an export",
            )),
        }
    }

    fn into_entry(mut self, key: &Key, bodies: &BodyBudget) -> Result<ImportEntry, LineError> {
        if self.damaged {
            return Err(LineError::invalid(
                "damaged: this record was damaged when it was exported, so the line has no value",
            ));
        }

        let version = self.version.as_deref().map(str::parse::<Version>).transpose();
        let version = version.map_err(|error| LineError::invalid(format!("version: {error}")))?;
        let value = self.value(key, bodies, version.is_some())?;
        match version {
            Some(version) => self.versioned_entry(version, value),
            None => self.into_unversioned_entry(value),
        }
    }

    /// Returns the value, or `None` for a deletion.
    fn value(
        &mut self,
        key: &Key,
        bodies: &BodyBudget,
        has_version: bool,
    ) -> Result<Option<Bytes>, LineError> {
        let bytes: Bytes = match (self.value.take(), self.value_base64.take()) {
            (Some(_), Some(_)) => {
                return Err(LineError::invalid("value_base64: must not be combined with value"));
            }
            (Some(text), None) => text.into(),
            (None, Some(encoded)) => parse_field("value_base64", &BASE64, &encoded)?,
            (None, None) if self.deleted => return Ok(None),
            (None, None) => {
                return Err(LineError::invalid(
                    "value: missing; send value, value_base64 or deleted",
                ));
            }
        };
        if self.deleted {
            return Err(LineError::invalid("deleted: must not be combined with a value"));
        }

        // A value with a version comes from an export, so a cluster has already accepted it,
        // possibly under a higher `VALUE_BYTES_MAX`. Only the hard size limit applies here.
        if has_version && bytes.len() <= VALUE_BYTES_CEILING {
            return Ok(Some(bytes));
        }
        bodies.check_value(key, &bytes)?;
        Ok(Some(bytes))
    }

    fn content_type(&self) -> Result<Option<a3_types::ContentType>, LineError> {
        parse_field("content_type", &VALUE_TYPE, self.content_type.as_deref().unwrap_or_default())
    }

    /// Builds a record that keeps its original version. Fails if the fields contradict each other,
    /// which cannot happen in an unedited export.
    fn versioned_entry(
        self,
        version: Version,
        value: Option<Bytes>,
    ) -> Result<ImportEntry, LineError> {
        if self.ttl.is_some() {
            return Err(LineError::invalid(
                "ttl: must not be combined with a version; use expires_at_ms",
            ));
        }
        let written = self.write_time(version, value.is_none())?;

        let Some(bytes) = value else {
            if self.expires_at_ms.is_some() || self.content_type.is_some() {
                return Err(LineError::invalid(
                    "deleted: must not be combined with an expiry time or a content type",
                ));
            }
            return Ok(ImportEntry::Exact { version, written, content: Content::Tombstone });
        };

        if version.is_expiry() {
            return Err(LineError::invalid(
                "version: ends in an odd number, which is reserved for expired values",
            ));
        }
        let latest_expiry = written.ms() + TTL_MS_MAX;
        if self.expires_at_ms.is_some_and(|at| at > latest_expiry) {
            return Err(LineError::invalid(
                "expires_at_ms: must be at most 9999 days after the `written` timestamp",
            ));
        }

        let content = Content::Value {
            bytes,
            content_type: self.content_type()?,
            expires_at_ms: self.expires_at_ms,
        };
        Ok(ImportEntry::Exact { version, written, content })
    }

    /// Parses the `written` field, and checks that it is consistent with the version.
    fn write_time(&self, version: Version, is_tombstone: bool) -> Result<Hlc, LineError> {
        let written = match self.written.as_deref() {
            Some(text) => parse_hlc(text).ok_or_else(|| {
                LineError::invalid("written: must be 16 lowercase hexadecimal digits")
            })?,
            None if version.rmw == 0 => version.hlc,
            None => {
                return Err(LineError::invalid(
                    "written: missing; it is optional only if the version ends in -0",
                ));
            }
        };

        // A tombstone that has been through an earlier import may have a write time that is later
        // than the timestamp in its version.
        let was_imported =
            is_tombstone && written > version.hlc && version.is_plausible_at(version.hlc);
        if !version.is_plausible_at(written) && !was_imported {
            return Err(LineError::invalid(
                "version: does not match the `written` timestamp; copy both from the same exported \
                 line",
            ));
        }
        Ok(written)
    }

    /// Builds a record that will be assigned a new version.
    fn into_unversioned_entry(self, value: Option<Bytes>) -> Result<ImportEntry, LineError> {
        if self.written.is_some() {
            return Err(LineError::invalid("written: must not be sent without a version"));
        }
        if self.ttl.is_some() && self.expires_at_ms.is_some() {
            return Err(LineError::invalid("ttl: must not be combined with expires_at_ms"));
        }
        // An expired line deletes its key, which a mistaken unit must not do.
        if self.expires_at_ms.is_some_and(|ms| ms < EXPIRY_MS_MIN) {
            return Err(LineError::invalid(
                "expires_at_ms: must be in milliseconds since 1970; omit it if the value never \
                 expires",
            ));
        }

        let ttl = self.ttl.as_ref().map(|text| parse_field("ttl", &TTL, text)).transpose()?;
        let content = match value {
            Some(bytes) => NewContent::Value { bytes, content_type: self.content_type()?, ttl },
            None if ttl.is_some()
                || self.expires_at_ms.is_some()
                || self.content_type.is_some() =>
            {
                return Err(LineError::invalid(
                    "deleted: must not be combined with an expiry time or a content type",
                ));
            }
            None => NewContent::Tombstone,
        };
        Ok(ImportEntry::New { content, expires_at_ms: self.expires_at_ms })
    }
}

/// Verifies a record's checksum. A line without a version always passes, as it may be edited
/// freely.
fn matches_checksum(key: &Key, entry: &ImportEntry, checksum: &str) -> bool {
    match entry {
        ImportEntry::Exact { version, written, content } => {
            let record = Record::new(key, *version, *written, content.clone());
            checksum_text(record.checksum) == checksum
        }
        ImportEntry::New { .. } => true,
    }
}

fn parse_field<T>(name: &str, kind: &ParameterKind<T>, text: &str) -> Result<T, LineError> {
    kind.read(text.as_bytes()).map_err(|reason| LineError::invalid(format!("{name}: {reason}")))
}

/// Parses the key. `key_base64` takes precedence, because an export writes both fields for a key
/// that is not valid UTF-8.
fn parse_key(text: Option<&str>, encoded: Option<&str>) -> Result<Key, LineError> {
    let bytes = match (text, encoded) {
        (_, Some(encoded)) => parse_field("key_base64", &BASE64, encoded)?,
        (Some(text), None) => Bytes::copy_from_slice(text.as_bytes()),
        (None, None) => return Err(LineError::invalid("key: missing; send key or key_base64")),
    };
    Ok(key::parse_key(bytes)?)
}

fn parse_hlc(text: &str) -> Option<Hlc> {
    if text.len() != 16 || !text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u64::from_str_radix(text, 16).ok().map(Hlc)
}
