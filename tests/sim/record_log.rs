//! A log of everything that ever reached a disk, which the checks compare with the responses.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Accepted, Hlc, Key, Record, Version};
use parking_lot::Mutex;

use crate::history::{HOUR_MS, text_of};
use crate::violation::Violation;

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoredContent {
    /// `None` for a tombstone.
    pub(crate) text: Option<String>,
    /// The time from write to expiry in milliseconds, rounded to whole hours because the two are
    /// measured by different clocks. It is zero in runs without touches, where clocks may be off by
    /// hours.
    pub(crate) ttl: Option<u64>,
}

impl StoredContent {
    fn of(record: &Record, touches: bool) -> Self {
        let ttl = record.expires_at_ms().map(|expires_at_ms| {
            let about_ms =
                if touches { expires_at_ms.saturating_sub(record.written.ms()) } else { 0 };
            (about_ms + HOUR_MS / 2) / HOUR_MS * HOUR_MS
        });
        Self { text: text_of(record), ttl }
    }

    /// Whether a touch wrote this record.
    pub(crate) fn is_touched(&self) -> bool {
        self.ttl.is_some_and(|ttl| ttl > 0)
    }
}

/// The content of each version of each key.
pub(crate) type Contents = BTreeMap<(Key, Version), StoredContent>;

/// Every record that was ever stored as a row or hint, or accepted by a register. Nothing is
/// removed, so a version that reappears with different content is detected.
#[derive(Default)]
pub(crate) struct RecordLog {
    /// Whether clients may send touches in this run.
    touches: bool,
    contents: Mutex<BTreeMap<(Key, Version), Record>>,
    accepted: Mutex<BTreeSet<(Key, Version, StoredContent)>>,
    /// The version and checksum of the tombstone that will replace each expiring value.
    expiry_tombstones: Mutex<BTreeSet<(Key, Version, u64)>>,
    conflicts: Mutex<Vec<Violation>>,
    purged_tombstone: Mutex<BTreeMap<Key, (Version, Hlc)>>,
    /// Tombstones that an import may write over its own record: see [`Self::allow_retraction`].
    retractions: Mutex<BTreeSet<(Key, Version)>>,
    versions_below_newer_hints: Mutex<BTreeSet<Version>>,
}

impl RecordLog {
    pub(crate) fn new(touches: bool) -> Self {
        Self { touches, ..Self::default() }
    }

    pub(crate) fn stored(&self, key: &Key, record: &Record) {
        self.record_expiry_tombstone(key, record);

        let mut contents = self.contents.lock();
        let before =
            contents.entry((key.clone(), record.version)).or_insert_with(|| record.clone());

        // Each import writes a tombstone with its own time.
        let is_imported = self.is_retraction(key, record.version.expiry());
        if before != record && !(is_imported && before.is_tombstone() && record.is_tombstone()) {
            let violation = Violation::new("agreement", "two different records share a version")
                .with_details(format!("{key:?} {before:?} {record:?}"));
            self.conflicts.lock().push(violation.happening_now());
        }
    }

    pub(crate) fn accepted(&self, key: &Key, accepted: &Accepted) {
        if let Some(record) = &accepted.record {
            self.record_expiry_tombstone(key, record);
            self.accepted.lock().insert((
                key.clone(),
                record.version,
                StoredContent::of(record, self.touches),
            ));
        }
    }

    /// Records that a fallback reported a newer hint, or its handoff floor, for this version.
    pub(crate) fn hinted_below_newer(&self, version: Version) {
        self.versions_below_newer_hints.lock().insert(version);
    }

    pub(crate) fn was_hinted_below_newer(&self, version: Version) -> bool {
        self.versions_below_newer_hints.lock().contains(&version)
    }

    /// Records that a disk purged the key's tombstone.
    pub(crate) fn purged(&self, key: &Key, tombstone: &Record) {
        let mut purged_tombstone = self.purged_tombstone.lock();
        let greatest = purged_tombstone.entry(key.clone()).or_default();
        *greatest = (tombstone.version, tombstone.written).max(*greatest);
    }

    /// Records that this version is about to be imported. If a purge overtakes the import, the
    /// import deletes its own record. That tombstone looks like an expiry even though the value had
    /// no TTL, and its timestamp differs from one import to the next.
    pub(crate) fn allow_retraction(&self, key: &Key, version: Version) {
        self.retractions.lock().insert((key.clone(), version.expiry()));
    }

    pub(crate) fn is_retraction(&self, key: &Key, version: Version) -> bool {
        version.is_expiry() && self.retractions.lock().contains(&(key.clone(), version))
    }

    /// Returns the version and write time of the key's newest purged tombstone.
    pub(crate) fn purged_tombstone(&self, key: &Key) -> Option<(Version, Hlc)> {
        self.purged_tombstone.lock().get(key).copied()
    }

    /// Records that every disk that knew the key's purge floor has been lost.
    pub(crate) fn forget_purge(&self, key: &Key) {
        self.purged_tombstone.lock().remove(key);
    }

    fn record_expiry_tombstone(&self, key: &Key, record: &Record) {
        if let Some(tombstone) = record.expiry_tombstone(key) {
            self.expiry_tombstones.lock().insert((
                key.clone(),
                tombstone.version,
                tombstone.checksum,
            ));
        }
    }

    pub(crate) fn expiry_tombstones(&self) -> BTreeSet<(Key, Version, u64)> {
        self.expiry_tombstones.lock().clone()
    }

    pub(crate) fn conflicts(&self) -> Vec<Violation> {
        self.conflicts.lock().clone()
    }

    /// Returns the content of every row and hint.
    pub(crate) fn contents(&self) -> Contents {
        self.contents
            .lock()
            .iter()
            .map(|(id, record)| (id.clone(), StoredContent::of(record, self.touches)))
            .collect()
    }

    /// Returns every row and hint as a whole record.
    pub(crate) fn records(&self) -> BTreeMap<(Key, Version), Record> {
        self.contents.lock().clone()
    }

    /// Returns every proposal that a replica accepted. Several proposals may share a version, but
    /// at most one of them is chosen.
    pub(crate) fn ever_accepted(&self) -> BTreeSet<(Key, Version, StoredContent)> {
        self.accepted.lock().clone()
    }
}
