//! Parses a JSON record from `a3 export`, `consul kv export` or `etcdctl get`.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

use crate::formats::fields::{FIELD_BYTES_MAX, LineFields, RecordError, check_field_length};
use crate::formats::json_strings::text_only;

/// An upper bound on the text before the records of an etcd response.
const ETCD_HEAD_BYTES_MAX: usize = 1024;
/// The error for an object that has unknown fields and no key.
const MISSING_KEY_ERROR: &str = "the object has no \"key\". To store each field under its name, \
    run `jq -c 'to_entries[]' FILE | a3 import` (jq before 1.7 rounds large integers). To store \
    the whole object, choose its key field with --key-column NAME (REST: ?key_column=NAME)";

/// A record from `consul kv export` (lowercase names) or Consul's HTTP API. The value is base64.
#[derive(Deserialize)]
struct ConsulRecord {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Flags")]
    flags: u64,
    #[serde(default, alias = "Value", deserialize_with = "text_only")]
    value: Option<String>,
}

/// A record from `etcdctl get -w json`. Both the key and the value are base64.
#[derive(Deserialize)]
struct EtcdRecord {
    key: String,
    #[serde(default, deserialize_with = "text_only")]
    value: Option<String>,
    #[serde(rename = "mod_revision")]
    _revision: IgnoredAny,
    lease: Option<IgnoredAny>,
}

/// The output of `etcdctl get -w json`, without the records in `kvs`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EtcdResponse {
    header: Option<EtcdHeader>,
    kvs: Option<[IgnoredAny; 0]>,
    #[serde(rename = "count")]
    _count: Option<IgnoredAny>,
    /// Whether etcd left out some keys.
    #[serde(default)]
    pub(super) more: bool,
}

#[derive(Deserialize)]
struct EtcdHeader {
    cluster_id: Option<IgnoredAny>,
}

impl EtcdResponse {
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let response: Self = parse_object(text).ok()?;

        // Other files may also have a `header` or a `count`, so look for a field only etcd uses.
        let cluster_id = response.header.as_ref().and_then(|header| header.cluster_id);
        let is_from_etcd = cluster_id.is_some() || response.kvs.is_some();
        is_from_etcd.then_some(response)
    }

    /// Whether `head` is a response up to the bracket that opens its records.
    pub(super) fn opens_records(head: &[u8]) -> bool {
        head.len() <= ETCD_HEAD_BYTES_MAX
            && Self::parse(&[head, b"]}"].concat()).is_some_and(|response| response.kvs.is_some())
    }
}

pub(super) fn is_consul_record(text: &[u8]) -> bool {
    parse_object::<ConsulRecord>(text).is_ok()
}

/// Parses a record within an etcd response.
pub(super) fn parse_etcd_record(text: &[u8]) -> Result<LineFields, RecordError> {
    let record = parse_object::<EtcdRecord>(text);
    record.map_err(|error| RecordError::invalid(explain_error(&error, text)))?.into_fields()
}

/// Parses one record in the a3, Consul or etcd format.
///
/// # Errors
/// Fails if the record matches none of them.
pub(super) fn parse_record(text: &[u8]) -> Result<LineFields, RecordError> {
    let error = match parse_line(text) {
        Ok(fields) => return Ok(fields),
        Err(error) => error,
    };

    if let Ok(record) = parse_object::<ConsulRecord>(text) {
        return record.into_fields();
    }
    if let Ok(record) = parse_object::<EtcdRecord>(text) {
        return record.into_fields();
    }
    Err(error)
}

/// Parses an NDJSON line, accepting only the a3 format. Neither Consul nor etcd writes NDJSON, so a
/// line that resembles their records comes from some other tool, and decoding its value as base64
/// could corrupt it.
///
/// # Errors
/// Fails if the line is not a valid record.
pub(super) fn parse_line(text: &[u8]) -> Result<LineFields, RecordError> {
    if !is_object(text) {
        return Err(RecordError::invalid("the line is not a JSON object"));
    }
    parse_object(text).map_err(|error| RecordError::invalid(explain_error(&error, text)))
}

/// Deserializes an object, after making sure that serde cannot copy or quote a huge part of it.
fn parse_object<T: DeserializeOwned>(text: &[u8]) -> serde_json::Result<T> {
    if !is_object(text) {
        return Err(serde_json::Error::custom("expected an object"));
    }
    if text.len() > FIELD_BYTES_MAX {
        serde_json::Deserializer::from_slice(text).deserialize_map(FieldLengthCheck)?;
    }
    serde_json::from_slice(text)
}

/// Applies [`check_field_length`] to each field of an object, without copying any.
struct FieldLengthCheck;

impl<'de> Visitor<'de> for FieldLengthCheck {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        while let Some((name, json)) = object.next_entry::<&RawValue, &RawValue>()? {
            check_field_length(name.get().trim_matches('"'), json.get())
                .map_err(A::Error::custom)?;
        }
        Ok(())
    }
}

/// Rewrites a serde error into advice for someone who is importing a file.
fn explain_error(error: &serde_json::Error, text: &[u8]) -> String {
    // serde sees only this record, so its line number would be misleading.
    let reason = error.to_string();
    let reason = reason.split(" at line ").next().unwrap_or_default();

    match reason.split_once(", expected one of") {
        Some(_) if lacks_key(text) => MISSING_KEY_ERROR.to_owned(),
        Some((unknown, _)) => format!(
            "{unknown}, expected `key`, `value`, `content_type` or `ttl`; to store whole objects, \
             use --key-column key (REST: ?key_column=key)"
        ),
        None => format!("the line is not a valid record: {reason} (column {})", error.column()),
    }
}

/// Whether `text` is an object without a key field, such as a config file or a table row.
fn lacks_key(text: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct KeyField {
        #[serde(alias = "Key", alias = "key_base64")]
        key: Option<IgnoredAny>,
    }
    parse_object(text).is_ok_and(|object: KeyField| object.key.is_none())
}

/// Whether `text` starts like a JSON object. This check is needed because serde would also
/// deserialize a struct from an array.
fn is_object(text: &[u8]) -> bool {
    text.trim_ascii_start().first() == Some(&b'{')
}

impl ConsulRecord {
    fn into_fields(self) -> Result<LineFields, RecordError> {
        if self.flags != 0 {
            let detail = "flags: a3 does not store flags; set them to 0 to import only the value";
            return Err(RecordError { key: Some(self.key), ..RecordError::invalid(detail) });
        }
        let value_base64 = Some(self.value.unwrap_or_default());
        Ok(LineFields { key: Some(self.key), value_base64, ..LineFields::default() })
    }
}

impl EtcdRecord {
    fn into_fields(self) -> Result<LineFields, RecordError> {
        if self.lease.is_some() {
            let key = BASE64_STANDARD.decode(&self.key).ok();
            let detail = "lease: the file does not include the lease's expiration time; write the \
                 key with a ttl";
            return Err(RecordError {
                key: key.map(|key| String::from_utf8_lossy(&key).into_owned()),
                ..RecordError::invalid(detail)
            });
        }

        Ok(LineFields {
            key_base64: Some(self.key),
            value_base64: Some(self.value.unwrap_or_default()),
            ..LineFields::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_other_types_become_their_json_text() {
        for (json, text) in [
            (r#""a\n\u00e9""#, "a\n\u{e9}"),
            ("7", "7"),
            ("1.10", "1.10"),
            ("123456789012345678901234567890", "123456789012345678901234567890"),
            ("true", "true"),
            (r#"{"b": [1, 2],  "a": null}"#, r#"{"b": [1, 2],  "a": null}"#),
        ] {
            let record = format!(r#"{{"key":"k","value":{json}}}"#);
            assert_eq!(parse_record(record.as_bytes()).unwrap().value.as_deref(), Some(text));
        }

        assert_eq!(parse_record(br#"{"key":"k","value":null}"#).unwrap().value, None);
        assert!(parse_record(br#"{"key":"k","value":"\ud800"}"#).is_err());

        let table = parse_record(br#"{"Key":"k","Value":"MQ=="}"#).unwrap();
        assert_eq!((table.key.as_deref(), table.value.as_deref()), (Some("k"), Some("MQ==")));
    }

    #[test]
    fn consul_and_etcd_records_are_recognized() {
        let consul = parse_record(br#"{"key": "a/b", "flags": 0, "value": "MQ=="}"#).unwrap();
        assert_eq!(
            (consul.key.as_deref(), consul.value_base64.as_deref()),
            (Some("a/b"), Some("MQ=="))
        );

        let api =
            r#"{"LockIndex":0,"Key":"a","Flags":0,"Value":null,"CreateIndex":7,"ModifyIndex":7}"#;
        assert_eq!(parse_record(api.as_bytes()).unwrap().value_base64.as_deref(), Some(""));

        assert!(parse_line(br#"{"key": "a", "flags": 0, "value": "true"}"#).is_err());
        let flags = parse_record(br#"{"key": "a", "flags": 42, "value": "MQ=="}"#).unwrap_err();
        assert_eq!(flags.key.as_deref(), Some("a"));
        assert!(flags.detail.starts_with("flags: "));

        let etcd =
            r#"{"key":"YQ==","create_revision":2,"mod_revision":3,"version":2,"value":"MQ=="}"#;
        let etcd = parse_record(etcd.as_bytes()).unwrap();
        assert_eq!(
            (etcd.key_base64.as_deref(), etcd.value_base64.as_deref()),
            (Some("YQ=="), Some("MQ=="))
        );

        let empty = parse_record(br#"{"key":"YQ==","mod_revision":3,"version":2}"#).unwrap();
        assert_eq!(empty.value_base64.as_deref(), Some(""));

        let leased = br#"{"key":"YQ==","mod_revision":3,"value":"MQ==","lease":7587862094720129}"#;
        let leased = parse_record(leased).unwrap_err();
        assert_eq!(leased.key.as_deref(), Some("a"));
        assert!(leased.detail.starts_with("lease: "));
    }

    #[test]
    fn invalid_json_is_rejected_with_its_position() {
        let detail = |line: &str| parse_record(line.as_bytes()).unwrap_err().detail;
        assert_eq!(detail(r#"{"city":"Fes"}"#), MISSING_KEY_ERROR);
        assert!(detail(r#"{"key":"a","kez":1}"#).contains("unknown field `kez`, expected `key`, "));
        assert_eq!(
            detail("{"),
            "the line is not a valid record: EOF while parsing an object (column 1)"
        );
        assert!(detail("{\"key\":\"a\",\"key\":\"b\"}").contains("duplicate field"));

        for bad in [
            "[\"a\",\"b\"]",
            "1",
            "\"a\"",
            "{\"key\":1}",
            "{\"deleted\":\"yes\"}",
            "{\"expires_at_ms\":-1}",
            "{\"key\":\"\\ud800\"}",
        ] {
            assert!(parse_record(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
