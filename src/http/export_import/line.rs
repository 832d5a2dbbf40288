//! Converts the members of a line to a record, whatever format they were parsed from.

use a3_node::kv::import::ImportEntry;
use a3_types::limits::{TTL_MS_MAX, VALUE_BYTES_CEILING};
use a3_types::{Content, Hlc, Key, NewContent, Record, Version};
use bytes::Bytes;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::http::problem::{Code, Problem};
use crate::http::request::body::BodyBudget;
use crate::http::request::key;
use crate::http::request::parameter::{BASE64, ParameterKind, TTL, VALUE_TYPE};

/// The prefix of a content type in base64. A CSV export has it where a spreadsheet might run the
/// text.
pub(super) const ENCODED_TYPE: &str = "base64:";
/// Why a row with a version and another checksum is refused.
const CHANGED_ROW: &str = "checksum: the row was changed after its export. Spreadsheets change numbers and dates when they save a file. To store the rows as they are now, import the file with restamp=true";

/// The members of a line. `end` and `error` are the last lines of an export.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct LineFields {
    // PowerShell names the members after the columns of a table.
    #[serde(alias = "Key")]
    pub(super) key: Option<String>,
    pub(super) key_base64: Option<String>,
    pub(super) version: Option<String>,
    pub(super) written: Option<String>,
    #[serde(alias = "Value", deserialize_with = "text_or_json")]
    pub(super) value: Option<String>,
    pub(super) value_base64: Option<String>,
    pub(super) content_type: Option<String>,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) ttl: Option<String>,
    pub(super) deleted: bool,
    pub(super) damaged: bool,
    /// The checksum of the record, from a CSV export. See [`checksum_text`].
    pub(super) checksum: Option<String>,
    /// The length of the value. Lines of a listing have it, but an import does not need it.
    pub(super) bytes: Option<IgnoredAny>,
    pub(super) end: Option<IgnoredAny>,
    pub(super) error: Option<IgnoredAny>,
}

/// Reads a text as it is, and any other JSON value as its JSON text, with all of its digits.
fn text_or_json<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let Some(json) = Option::<&RawValue>::deserialize(deserializer)?.map(RawValue::get) else {
        return Ok(None);
    };
    if json.starts_with('"') {
        serde_json::from_str(json).map_err(D::Error::custom)
    } else {
        Ok(Some(json.to_owned()))
    }
}

/// Returns the checksum of a record as a CSV export has it. It begins with a letter, so that a
/// spreadsheet does not take it for a number.
pub(super) fn checksum_text(checksum: u64) -> String {
    format!("x{checksum:016x}")
}

/// The number of a line, with its members or its error.
pub(super) type NumberedLine = (u64, Result<LineFields, LineError>);

/// The content of a valid line.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParsedLine {
    Entry {
        key: Key,
        entry: ImportEntry,
    },
    /// The last line of a complete export.
    End,
    /// The last line of a failed export.
    Error,
}

/// The reason why a line is rejected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LineError {
    pub(super) code: Code,
    pub(super) detail: String,
    /// The line's key as text, if it has one.
    pub(super) key: Option<String>,
}

impl LineError {
    pub(super) fn bad(detail: impl Into<String>) -> Self {
        Self { code: Code::BadLine, detail: detail.into(), key: None }
    }
}

impl From<Problem> for LineError {
    fn from(problem: Problem) -> Self {
        Self { code: problem.code(), detail: problem.detail().to_owned(), key: None }
    }
}

impl LineFields {
    /// Converts the line. If it is written as a new version (`restamp`), it may have been changed.
    ///
    /// # Errors
    /// If the line is invalid.
    pub(super) fn parse(
        mut self,
        prefix: &[u8],
        restamp: bool,
        bodies: &BodyBudget,
    ) -> Result<ParsedLine, LineError> {
        if self.end.is_some() || self.error.is_some() {
            return self.last();
        }
        let in_file = key_of(self.key.as_deref(), self.key_base64.as_deref())?;
        let key = key::key(Bytes::from([prefix, in_file.as_bytes()].concat()))?;
        let checksum = self.checksum.take();
        if let Some(encoded) =
            self.content_type.as_deref().and_then(|t| t.strip_prefix(ENCODED_TYPE))
            && checksum.is_some()
        {
            let kind = read("content_type", &BASE64, encoded)?;
            self.content_type = Some(String::from_utf8_lossy(&kind).into_owned());
        }
        let entry = self.entry(&key, bodies).and_then(|entry| {
            let is_intact = restamp
                || checksum.is_none_or(|checksum| has_checksum(&in_file, &entry, &checksum));
            if is_intact { Ok(entry) } else { Err(LineError::bad(CHANGED_ROW)) }
        });
        match entry {
            Ok(entry) => Ok(ParsedLine::Entry { key, entry }),
            Err(fault) => Err(LineError {
                key: Some(String::from_utf8_lossy(key.as_bytes()).into_owned()),
                ..fault
            }),
        }
    }

    /// Parses the last line of an export. It has no other members.
    fn last(mut self) -> Result<ParsedLine, LineError> {
        let (end, error) = (self.end.take(), self.error.take());
        match (end, error) {
            (Some(_), None) if self == Self::default() => Ok(ParsedLine::End),
            (None, Some(_)) if self == Self::default() => Ok(ParsedLine::Error),
            _ => Err(LineError::bad(
                "end, error: must not be combined with other members; only the last line of an export has them",
            )),
        }
    }

    fn entry(mut self, key: &Key, bodies: &BodyBudget) -> Result<ImportEntry, LineError> {
        if self.damaged {
            return Err(LineError::bad(
                "damaged: this record was damaged when it was exported, so the line has no value",
            ));
        }
        let version = self.version.as_deref().map(str::parse::<Version>).transpose();
        let version = version.map_err(|error| LineError::bad(format!("version: {error}")))?;
        let value = self.value(key, bodies, version.is_some())?;
        match version {
            Some(version) => self.exact(version, value),
            None => self.new_write(value),
        }
    }

    /// Returns the value, or `None` for a deletion. `VALUE_BYTES_MAX` does not apply to a value
    /// that was `stored` before.
    fn value(
        &mut self,
        key: &Key,
        bodies: &BodyBudget,
        stored: bool,
    ) -> Result<Option<Bytes>, LineError> {
        let bytes: Bytes = match (self.value.take(), self.value_base64.take()) {
            (Some(_), Some(_)) => {
                return Err(LineError::bad("value_base64: must not be combined with value"));
            }
            (Some(text), None) => text.into(),
            (None, Some(encoded)) => read("value_base64", &BASE64, &encoded)?,
            (None, None) if self.deleted => return Ok(None),
            (None, None) => {
                return Err(LineError::bad("value: missing; send value, value_base64 or deleted"));
            }
        };
        if self.deleted {
            return Err(LineError::bad("deleted: must not be combined with a value"));
        }
        if stored && bytes.len() <= VALUE_BYTES_CEILING {
            return Ok(Some(bytes));
        }
        bodies.check_value(key, &bytes)?;
        Ok(Some(bytes))
    }

    fn content_type(&self) -> Result<Option<a3_types::ContentType>, LineError> {
        read("content_type", &VALUE_TYPE, self.content_type.as_deref().unwrap_or_default())
    }

    /// Returns a record with its original version. Rejects one that no node could have written.
    fn exact(self, version: Version, value: Option<Bytes>) -> Result<ImportEntry, LineError> {
        if self.ttl.is_some() {
            return Err(LineError::bad(
                "ttl: must not be combined with a version; use expires_at_ms",
            ));
        }
        let written = match self.written.as_deref() {
            Some(text) => hlc_of(text).ok_or_else(|| {
                LineError::bad("written: must be 16 hexadecimal digits in lower case")
            })?,
            None if version.rmw == 0 => version.hlc,
            None => {
                return Err(LineError::bad(
                    "written: missing; it is optional only if the version ends in -0",
                ));
            }
        };
        // An earlier import gave this tombstone a later time.
        let was_imported =
            value.is_none() && written > version.hlc && version.can_be_of(version.hlc);
        if !version.can_be_of(written) && !was_imported {
            return Err(LineError::bad(
                "version: does not fit the time in written; copy both from the same exported line",
            ));
        }
        let Some(bytes) = value else {
            if self.expires_at_ms.is_some() || self.content_type.is_some() {
                return Err(LineError::bad(
                    "deleted: must not be combined with an expiry time or a content type",
                ));
            }
            return Ok(ImportEntry::Exact { version, written, content: Content::Tombstone });
        };
        if version.is_expiry() {
            return Err(LineError::bad(
                "version: this is the version of an expired value, as its last part is odd",
            ));
        }
        let latest = written.ms() + TTL_MS_MAX;
        if self.expires_at_ms.is_some_and(|at| at > latest) {
            return Err(LineError::bad(
                "expires_at_ms: must be at most 9999 days after the time in written",
            ));
        }
        let content = Content::Value {
            bytes,
            content_type: self.content_type()?,
            expires_at_ms: self.expires_at_ms,
        };
        Ok(ImportEntry::Exact { version, written, content })
    }

    /// Returns a record that gets a new version.
    fn new_write(self, value: Option<Bytes>) -> Result<ImportEntry, LineError> {
        if self.written.is_some() {
            return Err(LineError::bad("written: must not be sent without a version"));
        }
        if self.ttl.is_some() && self.expires_at_ms.is_some() {
            return Err(LineError::bad("ttl: must not be combined with expires_at_ms"));
        }
        let ttl = self.ttl.as_ref().map(|text| read("ttl", &TTL, text)).transpose()?;
        let content = match value {
            Some(bytes) => NewContent::Value { bytes, content_type: self.content_type()?, ttl },
            None if ttl.is_some()
                || self.expires_at_ms.is_some()
                || self.content_type.is_some() =>
            {
                return Err(LineError::bad(
                    "deleted: must not be combined with an expiry time or a content type",
                ));
            }
            None => NewContent::Tombstone,
        };
        Ok(ImportEntry::New { content, expires_at_ms: self.expires_at_ms })
    }
}

/// Whether a record has this checksum. A new write has none, as its row may have been edited.
fn has_checksum(key: &Key, entry: &ImportEntry, checksum: &str) -> bool {
    match entry {
        ImportEntry::Exact { version, written, content } => {
            let record = Record::seal(key, *version, *written, content.clone());
            checksum_text(record.checksum) == checksum
        }
        ImportEntry::New { .. } => true,
    }
}

fn read<T>(name: &str, kind: &ParameterKind<T>, text: &str) -> Result<T, LineError> {
    kind.read(text.as_bytes()).map_err(|reason| LineError::bad(format!("{name}: {reason}")))
}

/// Returns the key. `key_base64` overrides `key`, because an export writes both for a key that is
/// not UTF-8.
fn key_of(text: Option<&str>, encoded: Option<&str>) -> Result<Key, LineError> {
    let bytes = match (text, encoded) {
        (_, Some(encoded)) => read("key_base64", &BASE64, encoded)?,
        (Some(text), None) => Bytes::copy_from_slice(text.as_bytes()),
        (None, None) => return Err(LineError::bad("key: missing; send key or key_base64")),
    };
    Ok(key::key(bytes)?)
}

fn hlc_of(text: &str) -> Option<Hlc> {
    let valid =
        text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u64::from_str_radix(text, 16).ok().filter(|_| valid).map(Hlc)
}
