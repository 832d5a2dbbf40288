//! The totals of a slot: its keys, tombstones and bytes.

use a3_types::{Key, Record};

/// What one row adds to its slot's [`SlotCount`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowSize {
    pub(crate) is_tombstone: bool,
    /// The combined size of the key, content type and value.
    pub(crate) bytes: u64,
}

impl RowSize {
    pub(crate) fn from_record(key: &Key, record: &Record) -> Self {
        let bytes = key.as_bytes().len() as u64 + record.content_bytes() as u64;
        Self { is_tombstone: record.is_tombstone(), bytes }
    }
}

/// The totals of a slot, or the change that a commit makes to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotCount {
    pub(crate) keys: i64,
    pub(crate) tombstones: i64,
    pub(crate) bytes: i64,
}

impl SlotCount {
    pub(crate) fn add(&mut self, size: RowSize, sign: i64) {
        if size.is_tombstone {
            self.tombstones += sign;
        } else {
            self.keys += sign;
        }
        self.bytes += sign * size.bytes as i64;
    }

    pub(crate) fn merge(&mut self, other: SlotCount, sign: i64) {
        self.keys += sign * other.keys;
        self.tombstones += sign * other.tombstones;
        self.bytes += sign * other.bytes;
    }
}
