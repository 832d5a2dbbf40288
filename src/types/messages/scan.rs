//! The messages with which a listing scans a replica's keys and, optionally, their values.

use bytes::Bytes;

use super::hashtree::SlotSet;
use crate::key::Key;
use crate::key_range::KeyRange;
use crate::limits::HUGE_VALUE_BYTES_MIN;
use crate::record::{Content, ContentType, CopyOrder, Record};
use crate::version::{Hlc, Version};

/// A request to list the keys in the given slots, in sorted order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRequest {
    pub slots: SlotSet,
    /// Only keys that begin with these bytes.
    pub prefix: Bytes,
    pub range: KeyRange,
    /// Keys that contain this delimiter after `prefix` are grouped under a *common prefix*, which
    /// extends through the first such delimiter. An empty delimiter disables grouping.
    pub delimiter: Bytes,
    /// How many live keys to return per common prefix before skipping the rest. At least 1.
    pub samples: u32,
    /// The maximum number of live keys and common prefixes to return. At least 1.
    pub limit: u32,
    /// Whether to return values, too.
    pub values: bool,
    /// Whether the reply may omit huge values.
    pub omits_huge: bool,
    /// The time used to decide whether a value has expired.
    pub now: Hlc,
    /// Whether the reply may omit tombstones.
    pub omits_tombstones: bool,
}

/// A record's metadata, plus its value if the scan requested values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordInfo {
    pub version: Version,
    /// When the record was created. See [`Record::written`].
    pub written: Hlc,
    pub tombstone: bool,
    pub checksum: u64,
    /// Length of the value.
    pub bytes: u64,
    pub content_type: Option<ContentType>,
    pub expires_at_ms: Option<u64>,
    pub value: Option<Bytes>,
}

impl RecordInfo {
    pub fn from_record(record: &Record, with_value: bool) -> Self {
        let (value, content_type) = match &record.content {
            Content::Tombstone => (None, None),
            Content::Value { bytes, content_type, .. } => (Some(bytes), content_type.clone()),
        };

        Self {
            version: record.version,
            written: record.written,
            tombstone: value.is_none(),
            checksum: record.checksum,
            bytes: value.map_or(0, |bytes| bytes.len() as u64),
            content_type,
            expires_at_ms: record.expires_at_ms(),
            value: if with_value { value.cloned() } else { None },
        }
    }

    fn copy_order(&self) -> CopyOrder {
        let Self { version, tombstone, checksum, .. } = *self;
        CopyOrder { version, tombstone, checksum }
    }

    /// Whether this record replaces the other on a replica.
    pub fn supersedes(&self, other: &RecordInfo) -> bool {
        self.copy_order() > other.copy_order()
    }

    /// Whether a read at `now` returns a value.
    pub fn is_live(&self, now: Hlc) -> bool {
        !self.tombstone && self.expires_at_ms.is_none_or(|at| at > now.ms())
    }

    /// Whether the value is larger than 1 MiB and was left out of the scan's reply.
    pub fn is_huge_value_omitted(&self) -> bool {
        self.value.is_none() && self.bytes >= HUGE_VALUE_BYTES_MIN as u64
    }

    /// Returns the approximate size in a message, in bytes, without the key.
    pub fn message_bytes(&self) -> usize {
        let content_type = self.content_type.as_ref().map_or(0, |kind| kind.bytes().len());
        56 + content_type + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// One key of a [`ScanPage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanEntry {
    pub key: Key,
    /// `None` if the row is damaged.
    pub copy: Option<RecordInfo>,
    /// Whether the scan skipped the remaining keys that share this key's common prefix.
    pub skips: bool,
}

/// The reply to a [`ScanRequest`]. Apart from skipped keys, it lists everything that the replica
/// stores for the requested slots up to `next`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Unique entries in the scan's direction, including tombstones and expired values.
    pub entries: Vec<ScanEntry>,
    /// The position at which the next page starts, or `None` if this is the last page.
    pub next: Option<Bytes>,
    /// Slots of which the page may be missing keys, because of damage.
    pub doubtful: SlotSet,
    /// Whether tombstones were omitted, in which case a key missing from the page may have been
    /// deleted.
    pub has_omitted: bool,
}
