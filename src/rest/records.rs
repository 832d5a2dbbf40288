//! JSON bodies for keys and values: single records, listings, exports, watches and batches.
//!
//! Listings, exports and watches expose different fields of a record, so each has its own type.

use std::borrow::Cow;
use std::collections::BTreeMap;

use a3_types::{Content, Key, Record};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::problem::ProblemBody;
use super::{NodeName, encode_key};

/// The content type of a JSON merge patch (RFC 7396).
pub(crate) const MERGE_PATCH_CONTENT_TYPE: &str = "application/merge-patch+json";

/// JSON that is passed through verbatim, so that numbers keep their precision.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct JsonText(pub Box<RawValue>);

impl PartialEq for JsonText {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

documents! {

/// The response to a successful write, including which replicas acknowledged it.
#[schema(as = Receipt)]
struct ReceiptBody {
    /// Always true, because a failed write returns an error response instead.
    ok: bool,
    /// `stored`, `added`, `merged`, `touched` or `deleted`.
    #[schema(example = "stored")]
    message: String,
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(example = "name")]
    key: String,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key_base64: Option<String>,
    /// The version of the write, which is its ETag without the quotes.
    #[schema(example = "018f3c5a1b2c0000-1-0")]
    version: String,
    #[schema(example = "quorum")]
    consistency: String,
    /// The home replicas of the key.
    replicas: Vec<NodeName>,
    /// The home replicas that have the write on disk.
    acked: Vec<NodeName>,
    /// Maps each unreachable home replica to the node that stores its hint.
    #[schema(value_type = BTreeMap<String, String>, example = json!({"n2": "n3"}))]
    hinted: BTreeMap<NodeName, NodeName>,
    /// Whether a majority of the home replicas acknowledged the write.
    strict: bool,
    /// The expiration time in milliseconds since 1970. Absent if the value does not expire or the
    /// result is replayed for an `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    expires_at_ms: Option<u64>,
    /// The new value after an increment or merge. A merged value is omitted if it exceeds 64 KiB or
    /// the result is replayed for an `Idempotency-Key`.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(value_type = Option<serde_json::Value>)]
    value: Option<JsonText>,
}

/// The copy of a key on one node.
#[schema(as = Copy)]
struct CopyBody {
    node: NodeName,
    /// The version of the copy. Null if the node has none.
    version: Option<String>,
    /// Whether the copy is a value and not a tombstone.
    live: bool,
}

/// The summary at the end of a streamed listing.
#[schema(as = KeysEndBody)]
struct ListingEndBody {
    /// The number of keys and common prefixes that were listed.
    items: u64,
    /// False if some slot was read from less than a majority of its home replicas.
    strict: bool,
    /// With `partial=true`, the slots that lacked a quorum at any point. Some of their keys may be
    /// missing.
    unreachable_slots: Vec<String>,
}

/// The summary of an export.
#[schema(as = ExportEndBody)]
struct ExportEndBody {
    /// The number of exported records.
    keys: u64,
    /// The number of keys whose reachable copies are all damaged.
    damaged: u64,
    /// False if some slot was read from less than a majority of its home replicas.
    strict: bool,
    /// Whether the export is guaranteed to include every write acknowledged at `quorum` or above,
    /// which is always the case at `quorum`. Present only if `strict` is false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    covered: Option<bool>,
    /// With `partial=true`, the slots that lacked a quorum at any point. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unreachable_slots: Vec<String>,
    /// With `part=true`, the `cursor` of the next part. Absent in the last part.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    next: Option<String>,
}

}

/// A record, along with the copy on each node that replied.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Record)]
pub struct RecordBody<'a> {
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(value_type = String, example = "name")]
    pub key: Cow<'a, str>,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key_base64: Option<String>,
    /// The value as text. Present only if the value is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value: Option<Cow<'a, str>>,
    /// The value in base64. Present only if the value is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value_base64: Option<String>,
    /// The length of the value in bytes.
    pub bytes: usize,
    #[schema(example = "text/plain")]
    pub content_type: &'a str,
    #[schema(example = "018f3c5a1b2c0000-1-0")]
    pub version: String,
    /// When the value was written, in milliseconds since 1970.
    pub written_ms: u64,
    /// The expiry time in milliseconds since 1970. Absent if the value does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expires_at_ms: Option<u64>,
    /// False if a fallback stood in for a home replica.
    pub strict: bool,
    /// The home replicas of the key.
    pub replicas: Vec<NodeName>,
    /// The copies on the nodes that replied.
    pub copies: Vec<CopyBody>,
}

impl<'a> RecordBody<'a> {
    /// Builds the JSON body for a record, leaving `replicas` and `copies` empty. Returns `None` for
    /// a tombstone.
    pub(crate) fn without_copies(key: &'a Key, record: &'a Record) -> Option<Self> {
        let Content::Value { bytes, content_type, .. } = &record.content else { return None };
        let text = a3_types::text::json_text(bytes);
        let (key, key_base64) = encode_key(key.as_bytes());

        Some(Self {
            key,
            key_base64,
            value: text.map(Cow::Borrowed),
            value_base64: text.is_none().then(|| BASE64_STANDARD.encode(bytes)),
            bytes: bytes.len(),
            content_type: content_type.as_ref().map_or("application/octet-stream", |c| c.as_str()),
            version: record.version.to_string(),
            written_ms: record.written.ms(),
            expires_at_ms: record.expires_at_ms(),
            strict: false,
            replicas: Vec::new(),
            copies: Vec::new(),
        })
    }
}

/// A page of keys.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyPage)]
pub struct PageBody<'a> {
    /// The keys, sorted bytewise.
    pub items: Vec<ItemBody<'a>>,
    /// The common prefixes, sorted bytewise. Empty without a delimiter.
    pub common_prefixes: Vec<CommonPrefixBody<'a>>,
    /// The `cursor` of the next page. Null on the last page.
    pub next: Option<String>,
    /// False if some slot was read from less than a majority of its home replicas.
    pub strict: bool,
    /// Whether the page is guaranteed to reflect every write acknowledged at `quorum` or above,
    /// which is always the case at `quorum`. Present only if `strict` is false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub covered: Option<bool>,
    /// With `partial=true`, the slots without a quorum, named as in `/cluster/ring`. Their keys
    /// are not listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable_slots: Vec<String>,
}

/// A key and its metadata.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyItem)]
pub struct ItemBody<'a> {
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(value_type = String, example = "name")]
    pub key: Cow<'a, str>,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key_base64: Option<String>,
    /// The version of the value, which is its ETag without the quotes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "018f3c5a1b2c0000-1-0")]
    pub version: Option<String>,
    /// The length of the value in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "text/plain")]
    pub content_type: Option<Cow<'a, str>>,
    /// The expiry time in milliseconds since 1970. Absent if the value does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expires_at_ms: Option<u64>,
    /// With `values`, the value as text. Present only if the value is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value: Option<Cow<'a, str>>,
    /// With `values`, the value in base64. Present only if the value is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value_base64: Option<String>,
    /// True if all reachable copies are damaged. The item then has only the key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
}

/// A prefix shared by several keys, up to and including the delimiter.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = CommonPrefix)]
pub struct CommonPrefixBody<'a> {
    /// The prefix as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(value_type = String, example = "users/")]
    pub prefix: Cow<'a, str>,
    /// The prefix in base64. Present only if the prefix is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub prefix_base64: Option<String>,
}

/// One line of a streamed listing.
#[derive(Debug, ToSchema)]
#[schema(as = KeyLine)]
#[serde(untagged)]
pub enum ListingLineBody<'a> {
    Key(ItemBody<'a>),
    CommonPrefix(CommonPrefixBody<'a>),
    End(ListingEndLine),
    Error(ErrorLine),
}

/// The last line of a complete stream.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeysEnd)]
pub struct ListingEndLine {
    pub end: ListingEndBody,
}

/// The last line of a stream that failed.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeysError)]
pub struct ErrorLine {
    /// The problem that stopped the stream.
    #[schema(value_type = Object)]
    pub error: Box<ProblemBody>,
}

/// One line of an export.
#[derive(Debug, ToSchema)]
#[schema(as = ExportLine)]
#[serde(untagged)]
pub enum ExportLineBody<'a> {
    Record(RecordLine<'a>),
    End(ExportEndLine),
    Error(ErrorLine),
}

/// An exported record.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ExportedRecord)]
pub struct RecordLine<'a> {
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(value_type = String, example = "name")]
    pub key: Cow<'a, str>,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key_base64: Option<String>,
    /// The version of the value, which is its ETag without the quotes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "018f3c5a1b2c0000-1-0")]
    pub version: Option<String>,
    /// The write timestamp from the cluster's clock, in hexadecimal. It consists of a 48-bit Unix
    /// time in milliseconds followed by a 16-bit counter.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "018f3c5a1b2c0000")]
    pub written: Option<String>,
    /// The value as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value: Option<Cow<'a, str>>,
    /// The value in base64. Present only if the value is not valid UTF-8, or if base64 is shorter.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub value_base64: Option<String>,
    /// The content type of the value. If absent, it is `application/octet-stream`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "text/plain")]
    pub content_type: Option<Cow<'a, str>>,
    /// The expiry time in milliseconds since 1970. Absent if the value does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expires_at_ms: Option<u64>,
    /// True if all reachable copies are damaged. The line then contains only the key and cannot be
    /// imported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
}

/// The last line of a complete export.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ExportEnd)]
pub struct ExportEndLine {
    pub end: ExportEndBody,
}

/// The payload of a `put`, `delete` or `expire` event. In a `cursor` event, the strings are empty.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyChange)]
pub struct KeyChangeBody<'a> {
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(value_type = String, example = "name")]
    pub key: Cow<'a, str>,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key_base64: Option<String>,
    /// The version of the value or tombstone. A value's version is its ETag without the quotes.
    #[schema(example = "018f3c5a1b2c0000-1-0")]
    pub version: String,
    /// The expiry time in milliseconds since 1970. Absent if the value does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expires_at_ms: Option<u64>,
}

/// The results of a batch.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchResults)]
pub struct BatchBody<'a> {
    /// Whether all operations succeeded.
    pub ok: bool,
    #[schema(example = "3 operations: 2 succeeded, 1 failed (a batch is not atomic)")]
    pub message: String,
    /// The number of operations with a status below 400.
    pub done: usize,
    /// The number of operations that failed.
    pub failed: usize,
    /// One result for each operation, in the order of `ops`.
    pub results: Vec<ResultBody<'a>>,
}

/// The result of one operation.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchResult)]
pub struct ResultBody<'a> {
    /// The HTTP status that a standalone request would have returned. A `get` returns 304 if
    /// `if_none_match` matches the current version.
    #[schema(minimum = 200, maximum = 599)]
    pub status: u16,
    /// The receipt of a successful write.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub receipt: Option<ReceiptBody>,
    /// The record, if the operation is a `get` that found a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub record: Option<RecordBody<'a>>,
    /// The problem, if the status is 400 or above.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub problem: Option<ProblemBody>,
    /// The key's current version, returned with an error or a 304. For a deleted key, this is the
    /// tombstone's version. Absent if there is no known version.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "018f3c5a1b2c0000-1-0")]
    pub version: Option<String>,
}

impl ExportEndBody {
    /// Whether the export includes every write that a majority of home replicas acknowledged.
    pub(crate) fn is_covered(&self) -> bool {
        self.covered.unwrap_or(self.strict)
    }
}
