//! Remembers the last version that a watch reported for each recently changed key.

use std::collections::BTreeMap;

use a3_types::{ChangeKind, Key, KeyChange, Version};

/// The memory budget for one watch's remembered keys.
pub const REPORTED_KEYS_BYTES_MAX: usize = 1536 * 1024;
/// The estimated memory used per key, in addition to the key itself.
const KEY_OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
struct ReportedChange {
    version: Version,
    kind: ChangeKind,
    /// The sequence numbers under which this version was first and last reported.
    first_sequence: u64,
    last_sequence: u64,
}

/// Filters out duplicate and outdated changes, so that each key's versions are reported in order.
#[derive(Debug, Default)]
pub struct ReportedVersions {
    by_key: BTreeMap<Key, ReportedChange>,
    /// The keys by [`ReportedChange::first_sequence`], so that the oldest can be evicted.
    eviction_order: BTreeMap<u64, Key>,
    last_sequence: u64,
    bytes: usize,
}

impl ReportedVersions {
    /// Returns the sequence number of the most recently reported change.
    pub(super) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the change is newer than anything that has been reported for its key.
    pub fn is_new(&self, change: &KeyChange) -> bool {
        self.by_key.get(&change.key).is_none_or(|report| change.version > report.version)
    }

    /// Reports a key's newest change again, and returns it with its previous sequence number.
    pub(super) fn report_again(&mut self, key: &Key) -> Option<(KeyChange, u64)> {
        let report = self.by_key.get_mut(key)?;
        self.last_sequence += 1;
        let change = KeyChange { key: key.clone(), version: report.version, kind: report.kind };
        Some((change, std::mem::replace(&mut report.last_sequence, self.last_sequence)))
    }

    /// Records the change if it [is new](Self::is_new), and returns whether it was.
    pub(super) fn record_if_new(&mut self, change: &KeyChange) -> bool {
        let known = self.by_key.get(&change.key);
        if known.is_some_and(|report| change.version <= report.version) {
            return false;
        }

        let key = match known.and_then(|report| self.eviction_order.remove(&report.first_sequence))
        {
            Some(key) => key,
            None => {
                self.bytes += change.key.as_bytes().len() + KEY_OVERHEAD_BYTES;
                // Copy the key, because its bytes would keep the whole message in memory.
                change.key.deep_copy()
            }
        };

        self.last_sequence += 1;
        let sequence = self.last_sequence;
        let report = ReportedChange {
            version: change.version,
            kind: change.kind,
            first_sequence: sequence,
            last_sequence: sequence,
        };
        self.by_key.insert(key.clone(), report);
        self.eviction_order.insert(sequence, key);
        self.shrink_to(REPORTED_KEYS_BYTES_MAX);
        true
    }

    /// Evicts the oldest keys until at most `bytes` are in use.
    pub fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some((_, oldest)) = self.eviction_order.pop_first()
        {
            self.bytes -= oldest.as_bytes().len() + KEY_OVERHEAD_BYTES;
            self.by_key.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, WriterId};

    use super::*;

    fn change(key: String, hlc: u64) -> KeyChange {
        let version = Version::plain(Hlc(hlc), WriterId(1));
        KeyChange { key: Key::new(key).unwrap(), version, kind: ChangeKind::Delete }
    }

    #[test]
    fn version_is_reported_once_and_older_ones_never() {
        let mut reported = ReportedVersions::default();
        let news: Vec<bool> =
            [1, 1, 3, 2, 3, 4].map(|hlc| reported.record_if_new(&change("k".into(), hlc))).into();
        assert_eq!(news, [true, false, true, false, false, true]);
        assert!(reported.record_if_new(&change("other".into(), 1)));
    }

    #[test]
    fn oldest_reported_keys_are_dropped_at_the_memory_limit() {
        let mut reported = ReportedVersions::default();
        let name = |n: usize| format!("k{n}");
        let capacity =
            (0..).find(|n| n * (KEY_OVERHEAD_BYTES + 5) > REPORTED_KEYS_BYTES_MAX).unwrap_or(0);
        for n in 0..capacity {
            assert!(reported.record_if_new(&change(name(n), 1)));
        }

        // The key was reported again, so it is dropped last.
        assert!(reported.record_if_new(&change(name(0), 2)));
        for n in capacity..2 * capacity {
            assert!(reported.record_if_new(&change(name(n), 1)));
            assert!(!reported.record_if_new(&change(name(n), 1)));
        }
        assert!(reported.record_if_new(&change(name(1), 1)), "the key was dropped");

        for n in 0..2_000 {
            reported.record_if_new(&change(format!("{n:01000}"), 1));
            assert!(reported.bytes <= REPORTED_KEYS_BYTES_MAX);
            assert!(reported.by_key.len() == reported.eviction_order.len());
        }
        assert!(reported.eviction_order.len() > 800);
    }
}
