//! `?key_column=`: imports any table. Some columns make the key, and the whole row is the value, as
//! a JSON object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use super::line::{LineError, LineFields};
use crate::http::request::parameter::{ParameterKind, pattern};

/// Maximum length of a row, in bytes. All of its members are in memory at once.
pub(super) const ROW_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of keys that an import remembers. Their hashes take about 20 MiB.
const SEEN_KEYS_MAX: usize = 1_000_000;

pub(super) const KEY_COLUMNS: ParameterKind<KeyColumns> = ParameterKind::new(
    "the name of a column, or several with commas between them",
    |text| {
        let names = std::str::from_utf8(text).ok()?.split(',');
        let names = names.map(|name| (!name.is_empty()).then(|| name.to_owned()));
        names.collect::<Option<_>>().map(KeyColumns)
    },
    || pattern("^[^,]+(,[^,]+)*$"),
);

/// The names of the columns whose cells make the key, with `/` between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyColumns(Arc<[String]>);

impl KeyColumns {
    /// Returns the first of the columns that a header does not have.
    pub(super) fn missing_from(&self, header: &[String]) -> Option<&str> {
        let has = |name: &str| header.iter().any(|cell| column_name(cell) == column_name(name));
        self.0.iter().map(String::as_str).find(|name| !has(name))
    }

    /// Returns the record for a row, which is a JSON object.
    ///
    /// # Errors
    /// If it is no object, or a part of its key is missing.
    pub(super) fn record(&self, row: &[u8]) -> Result<LineFields, LineError> {
        let invalid = || LineError::bad("the line is not a valid JSON object");
        let row = std::str::from_utf8(row).map_err(|_| invalid())?.trim_ascii();
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(row).map_err(|_| invalid())?;
        let parts = self.0.iter().map(|name| {
            let similar = || members.iter().find(|(has, _)| column_name(has) == column_name(name));
            let member = members.get_key_value(name).or_else(similar);
            member.and_then(|(_, json)| key_part(json.get())).ok_or_else(|| {
                LineError::bad(format!("{name}: missing or empty; a key needs text or a number"))
            })
        });
        Ok(LineFields {
            key: Some(parts.collect::<Result<Vec<_>, _>>()?.join("/")),
            value: Some(row.to_owned()),
            content_type: Some("application/json".to_owned()),
            ..LineFields::default()
        })
    }
}

/// Returns a JSON string without its quotes, or a number with all its digits.
fn key_part(json: &str) -> Option<String> {
    if json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return Some(json.to_owned());
    }
    serde_json::from_str(json).ok().filter(|text: &String| !text.is_empty())
}

/// Returns the name of a column as an import spells it: `Content Type` is `content_type`.
pub(super) fn column_name(cell: &str) -> String {
    cell.trim().to_lowercase().replace([' ', '-'], "_")
}

/// The hashes of the first keys of a table. If its key columns are not unique, a row would silently
/// replace an earlier one.
#[derive(Debug, Default)]
pub(super) struct SeenKeys(BTreeSet<u64>);

impl SeenKeys {
    /// Returns the record if no earlier row has its key.
    ///
    /// # Errors
    /// If one has.
    pub(super) fn first(&mut self, record: LineFields) -> Result<LineFields, LineError> {
        let hash = xxh3_64(record.key.as_deref().unwrap_or_default().as_bytes());
        if self.0.contains(&hash) {
            let detail = "an earlier row has the same key; add a column that makes it unique, as in --key-column first,second";
            return Err(LineError { key: record.key, ..LineError::bad(detail) });
        }
        if self.0.len() < SEEN_KEYS_MAX {
            self.0.insert(hash);
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_each_column_and_the_value_is_the_row() {
        let columns = KEY_COLUMNS.read(b"user id,day").unwrap();
        let row = r#"{"day": 1.50, "User-Id": "\u00e9", "tags": [1]}"#;
        let record = columns.record(format!("{row}\r").as_bytes()).unwrap();
        assert_eq!(
            (record.key.unwrap(), record.value.unwrap()),
            ("\u{e9}/1.50".into(), row.into())
        );
        for day in ["null", "\"\"", "true", "[1]"] {
            let error = columns.record(format!(r#"{{"user id":1,"day":{day}}}"#).as_bytes());
            assert!(error.unwrap_err().detail.starts_with("day: missing or empty"), "{day}");
        }
        assert!(columns.record(b"[1]").is_err() && KEY_COLUMNS.read(b"a,").is_err());
    }
}
