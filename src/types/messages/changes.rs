//! Messages for reading a replica's change log, which lists writes in the order they were stored.
//!
//! A replica numbers its changes from 1 after each start, so a [`LogPosition`] is valid only until
//! the replica restarts.

use bytes::Bytes;

use crate::key::Key;
use crate::record::Record;
use crate::version::Version;

/// A change log entry, which records that a replica stored a new version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Key,
    pub version: Version,
    pub kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Put {
        /// When the value expires, in Unix milliseconds.
        expires_at_ms: Option<u64>,
    },
    Delete,
    /// The value expired.
    Expire,
}

impl KeyChange {
    /// Creates the log entry for a stored record. The key is copied, because sharing its buffer
    /// would keep a network message of up to 1 MiB in memory.
    pub fn from_record(key: &Key, record: &Record) -> Self {
        let kind = if !record.is_tombstone() {
            ChangeKind::Put { expires_at_ms: record.expires_at_ms() }
        } else if record.version.is_expiry() {
            ChangeKind::Expire
        } else {
            ChangeKind::Delete
        };
        Self { key: key.deep_copy(), version: record.version, kind }
    }
}

/// The position just after change number `seq` in a replica's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// Identifies one run of the replica's process. It is random, because a restart counter would
    /// repeat if the data directory were restored from a copy.
    pub boot: u64,
    pub seq: u64,
}

/// The keys that a watch observes.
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

/// A request for the entries in a replica's change log after a given position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The keys whose changes are requested.
    pub watched: WatchFilter,
    /// If absent, the reply reports only the log's current position.
    pub from: Option<LogPosition>,
    /// How long the replica may wait for a change before it replies without one.
    pub wait_ms: u32,
}

/// The reply to a [`ChangesRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangesPage {
    /// The matching changes, in the order in which the replica stored them.
    pub changes: Vec<KeyChange>,
    /// The log position up to which this page is complete.
    pub at: LogPosition,
    /// Whether the log still contains the requested position. If it does not, `changes` is empty
    /// and `at` is the end of the log.
    pub reaches: bool,
    /// Whether the log has more changes after `at`.
    pub more: bool,
}
