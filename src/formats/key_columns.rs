//! Implements `?key_column=`, which imports an arbitrary table. The chosen columns form the key,
//! and the whole row is stored as a JSON object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use super::fields::{LineFields, RecordError};

/// Maximum size of a row. The limit is needed because a row's fields are all parsed into memory.
pub(super) const ROW_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Gives enough buckets that an insertion moves only a few kilobytes, even among millions of keys.
const BUCKET_BITS: u32 = 14;
const OBJECT_KEY_ADVICE: &str = ". Choose another column, or replace the object with one of its \
    fields. For a MongoDB export: jq -c '._id |= .[\"$oid\"]' FILE";

/// The columns whose values are joined with `/` to form the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyColumns(Arc<[String]>);

impl KeyColumns {
    /// Parses a column name, or several separated by commas.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let names = std::str::from_utf8(text).ok()?.split(',');
        let names = names.map(|name| (!name.is_empty()).then(|| name.to_owned()));
        names.collect::<Option<_>>().map(Self)
    }

    /// Returns the first key column that does not appear in `header`.
    pub(super) fn missing_from(&self, header: &[String]) -> Option<&str> {
        let columns: BTreeSet<_> = header.iter().map(|cell| normalize_column_name(cell)).collect();
        self.0
            .iter()
            .map(String::as_str)
            .find(|name| !columns.contains(&normalize_column_name(name)))
    }

    /// Converts a row, given as a JSON object, to a record.
    ///
    /// # Errors
    /// Fails if the row is not an object, or lacks one of the key columns.
    pub(super) fn to_record(&self, row: &[u8]) -> Result<LineFields, RecordError> {
        let invalid = || RecordError::invalid("the line is not a valid JSON object");
        let row = std::str::from_utf8(row).map_err(|_| invalid())?.trim_ascii();
        let fields: BTreeMap<String, &RawValue> =
            serde_json::from_str(row).map_err(|_| invalid())?;

        let mut key_parts = Vec::new();
        for name in self.0.iter() {
            let json = find_field(&fields, name).unwrap_or_default();
            let part = key_part(json).ok_or_else(|| unusable_key_error(name, json))?;
            key_parts.push(part);
        }

        Ok(LineFields {
            key: Some(key_parts.join("/")),
            value: Some(row.to_owned()),
            content_type: Some("application/json".to_owned()),
            ..LineFields::default()
        })
    }
}

/// Returns a field's raw JSON. An exact match on the name takes precedence over a normalized one.
fn find_field<'a>(fields: &BTreeMap<String, &'a RawValue>, name: &str) -> Option<&'a str> {
    let (_, json) = fields.get_key_value(name).or_else(|| {
        fields.iter().find(|(field, _)| normalize_column_name(field) == normalize_column_name(name))
    })?;
    Some(json.get())
}

/// Converts a JSON string or number to part of a key. Numbers keep their exact spelling.
fn key_part(json: &str) -> Option<String> {
    if json.starts_with(|first: char| first == '-' || first.is_ascii_digit()) {
        return Some(json.to_owned());
    }
    serde_json::from_str(json).ok().filter(|text: &String| !text.is_empty())
}

/// Explains why the raw `json` of a field cannot be part of a key.
fn unusable_key_error(name: &str, json: &str) -> RecordError {
    let (problem, advice) = match json.bytes().next() {
        Some(b'{') => ("is an object", OBJECT_KEY_ADVICE),
        Some(b'[') => ("is an array", ""),
        Some(b't' | b'f') => ("is a Boolean", ""),
        _ => ("missing or empty", ""),
    };
    RecordError::invalid(format!(
        "{name}: {problem}; a key column must contain text or a number{advice}"
    ))
}

/// Normalizes a column name. For example, `Content Type` becomes `content_type`.
pub(super) fn normalize_column_name(cell: &str) -> String {
    cell.trim().to_lowercase().replace([' ', '-'], "_")
}

/// Hashes of the keys imported so far. They detect duplicates, which would otherwise silently
/// overwrite earlier rows.
#[derive(Debug, Default)]
pub(super) struct SeenKeys {
    /// Sorted hashes, grouped by their first [`BUCKET_BITS`]. A set would take twice the memory.
    buckets: BTreeMap<u64, Vec<u64>>,
    /// How many more keys can be remembered.
    remaining_keys: usize,
    /// The line of the first key that was not remembered. Later rows may be unnoticed duplicates.
    pub(super) full_at_line: Option<u64>,
}

impl SeenKeys {
    pub(super) fn new(keys_max: usize) -> Self {
        Self { remaining_keys: keys_max, ..Self::default() }
    }

    /// Passes the record through, or fails if an earlier row is known to have had the same key.
    pub(super) fn check_unique(
        &mut self,
        line: u64,
        record: LineFields,
    ) -> Result<LineFields, RecordError> {
        let hash = xxh3_64(record.key.as_deref().unwrap_or_default().as_bytes());
        let bucket = self.buckets.entry(hash >> (u64::BITS - BUCKET_BITS)).or_default();
        let Err(position) = bucket.binary_search(&hash) else {
            let detail = "an earlier row has the same key; add a column that makes it unique, as \
                in --key-column first,second";
            return Err(RecordError { key: record.key, ..RecordError::invalid(detail) });
        };

        if self.remaining_keys == 0 {
            self.full_at_line.get_or_insert(line);
            return Ok(record);
        }

        // Doubling the capacity would leave up to half of the memory unused.
        if bucket.len() == bucket.capacity() {
            bucket.reserve_exact(bucket.len() / 8 + 1);
        }
        bucket.insert(position, hash);
        self.remaining_keys -= 1;
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_joins_the_key_columns_and_value_is_the_whole_row() {
        let columns = KeyColumns::parse(b"user id,day").unwrap();
        let row = r#"{"day": 1.50, "User-Id": "\u00e9", "tags": [1]}"#;

        let record = columns.to_record(format!("{row}\r").as_bytes()).unwrap();
        assert_eq!(
            (record.key.unwrap(), record.value.unwrap()),
            ("\u{e9}/1.50".into(), row.into())
        );

        for (day, problem) in [
            ("null", "missing or empty"),
            ("\"\"", "missing or empty"),
            ("true", "is a Boolean"),
            ("[1]", "is an array"),
            (r#"{"$oid":"ab12"}"#, "is an object"),
        ] {
            let error = columns.to_record(format!(r#"{{"user id":1,"day":{day}}}"#).as_bytes());
            assert!(error.unwrap_err().detail.starts_with(&format!("day: {problem}")), "{day}");
        }
        assert!(columns.to_record(b"[1]").is_err());
        assert!(KeyColumns::parse(b"a,").is_none());
    }
}
