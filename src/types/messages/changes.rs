//! Changes: the versions of keys that a replica stored, in the order in which it stored them.
//!
//! A replica's log numbers them from 1 in each life. A [`LogPosition`] is valid in one life.

use bytes::Bytes;

use crate::key::Key;
use crate::record::Record;
use crate::version::Version;

/// A stored version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Key,
    pub version: Version,
    pub kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Put {
        /// Expiry time of the value, in wall milliseconds.
        expires_at_ms: Option<u64>,
    },
    Delete,
    /// The value expired.
    Expire,
}

impl KeyChange {
    /// Returns the change that storing the record makes. It copies the key's bytes: the original is
    /// part of a message of up to a mebibyte, which the log would keep in memory.
    pub fn of(key: &Key, record: &Record) -> Self {
        let kind = match record.is_tombstone() {
            false => ChangeKind::Put { expires_at_ms: record.expires_at_ms() },
            true if record.version.is_expiry() => ChangeKind::Expire,
            true => ChangeKind::Delete,
        };
        Self { key: key.detached(), version: record.version, kind }
    }
}

/// A position in the log of a replica: after the change of that number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// Identifies one life of the replica. It is random, because a data directory that was copied
    /// back repeats its count of starts.
    pub boot: u64,
    pub seq: u64,
}

/// The keys of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFilter {
    One(Key),
    /// All keys that begin with these bytes.
    Prefix(Bytes),
}

impl WatchFilter {
    pub fn matches(&self, key: &Key) -> bool {
        match self {
            WatchFilter::One(one) => one == key,
            WatchFilter::Prefix(prefix) => key.as_bytes().starts_with(prefix),
        }
    }
}

/// A request for the changes of a replica after a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesRequest {
    pub watched: WatchFilter,
    /// If absent, the reply has only the current position of the log.
    pub from: Option<LogPosition>,
    /// How long the replica may wait for a change before it replies without one.
    pub wait_ms: u32,
}

/// The reply to a [`ChangesRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangesPage {
    /// In the order in which they were stored.
    pub changes: Vec<KeyChange>,
    /// The position up to which the page has the changes.
    pub at: LogPosition,
    /// Whether the log reaches back to the requested position. If not, there are no changes, and
    /// `at` is the end of the log.
    pub reaches: bool,
    /// Whether the log has more changes after `at`.
    pub more: bool,
}
