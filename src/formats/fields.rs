//! What the parsers yield in every format: the unvalidated fields of a record, or an error.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::json_strings::{text_only, text_or_json};
use crate::rest::problem::BadParameter;

/// The limit for every part of a record except its value. No valid field comes close to it, and the
/// others may be copied several times, or quoted in an error.
pub(super) const FIELD_BYTES_MAX: usize = 1024 * 1024;

/// A line number, and the result of parsing that line.
pub(crate) type NumberedLine = (u64, Result<LineFields, RecordError>);

/// The fields of one line. `end` and `error` appear only in the last line of an export.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LineFields {
    // The capitalized aliases accept JSON from PowerShell, which writes `Key` and `Value`.
    #[serde(alias = "Key")]
    pub(crate) key: Option<String>,
    pub(crate) key_base64: Option<String>,
    pub(crate) version: Option<String>,
    /// The time of the original write, as a hybrid logical clock timestamp in hexadecimal.
    pub(crate) written: Option<String>,
    #[serde(alias = "Value", deserialize_with = "text_or_json")]
    pub(crate) value: Option<String>,
    #[serde(deserialize_with = "text_only")]
    pub(crate) value_base64: Option<String>,
    pub(crate) content_type: Option<String>,
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) ttl: Option<String>,
    pub(crate) deleted: bool,
    /// Whether the record was damaged when it was exported, in which case the line has no value.
    pub(crate) damaged: bool,
    /// The checksum of the record, from a CSV export.
    pub(crate) checksum: Option<String>,
    /// The value's length. Listings include this field, so an import accepts and ignores it.
    pub(crate) bytes: Option<IgnoredAny>,
    pub(crate) end: Option<IgnoredAny>,
    pub(crate) error: Option<IgnoredAny>,
}

pub(super) fn is_value_field(name: &str) -> bool {
    matches!(name, "value" | "Value" | "value_base64")
}

/// Fails if a field other than the value exceeds [`FIELD_BYTES_MAX`].
pub(super) fn check_field_length(name: &str, text: &str) -> Result<(), String> {
    if name.len() > FIELD_BYTES_MAX {
        return Err(format!("the name of a field can be at most {FIELD_BYTES_MAX} bytes long"));
    }
    if text.len() > FIELD_BYTES_MAX && !is_value_field(name) {
        return Err(format!("{name}: only the value can be longer than {FIELD_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Why a record cannot be parsed. The other records are not affected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RecordError {
    pub(crate) detail: String,
    pub(crate) key: Option<String>,
    pub(crate) is_too_long: bool,
}

impl RecordError {
    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), key: None, is_too_long: false }
    }

    pub(super) fn too_long(line_bytes_max: usize) -> Self {
        let detail = format!("a line can be at most {line_bytes_max} bytes long");
        Self { detail, key: None, is_too_long: true }
    }
}

/// Why a whole file cannot be read.
#[derive(Debug, PartialEq)]
pub(crate) enum FileError {
    Unsupported(&'static str),
    /// The columns of a CSV header that are missing or invalid.
    BadHeader(Vec<BadParameter>),
}

impl FileError {
    pub(super) fn bad_column(name: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::BadHeader(vec![BadParameter { name: name.into(), reason: reason.into() }])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl FileError {
        /// Returns the reason, and for a header the name of the first bad column.
        pub(crate) fn detail(&self) -> String {
            match self {
                Self::Unsupported(reason) => (*reason).to_owned(),
                Self::BadHeader(columns) => format!("{}: {}", columns[0].name, columns[0].reason),
            }
        }
    }
}
