//! The versions that a watch reported lately: the last one for each of the last keys.

use std::collections::BTreeMap;

use a3_types::{ChangeKind, Key, KeyChange, Version};

/// The maximum memory for all keys, in bytes.
pub const REPORTED_BYTES_MAX: usize = 1536 * 1024;
/// The memory for one key besides its own bytes, in bytes.
const KEY_OVERHEAD: usize = 256;

#[derive(Debug)]
struct Report {
    version: Version,
    kind: ChangeKind,
    /// The numbers of the first and the last report of this version.
    first: u64,
    last: u64,
}

/// The filter that keeps the versions of each key in order.
#[derive(Debug, Default)]
pub struct ReportedVersions {
    last: BTreeMap<Key, Report>,
    /// The keys by [`Report::first`].
    order: BTreeMap<u64, Key>,
    reports: u64,
    bytes: usize,
}

impl ReportedVersions {
    /// Returns the number of the last report.
    pub(super) fn count(&self) -> u64 {
        self.reports
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether neither this version of the key nor a later one was reported.
    pub fn is_new(&self, change: &KeyChange) -> bool {
        self.last.get(&change.key).is_none_or(|report| change.version > report.version)
    }

    /// Reports the newest change of a key again. Also returns the number of its previous report.
    pub(super) fn repeat(&mut self, key: &Key) -> Option<(KeyChange, u64)> {
        let report = self.last.get_mut(key)?;
        self.reports += 1;
        let change = KeyChange { key: key.clone(), version: report.version, kind: report.kind };
        Some((change, std::mem::replace(&mut report.last, self.reports)))
    }

    /// Records a change, and returns true, if it [is new](Self::is_new).
    pub(super) fn record_if_new(&mut self, change: &KeyChange) -> bool {
        let known = self.last.get(&change.key);
        if known.is_some_and(|report| change.version <= report.version) {
            return false;
        }
        let key = match known.and_then(|report| self.order.remove(&report.first)) {
            Some(key) => key,
            None => {
                self.bytes += change.key.as_bytes().len() + KEY_OVERHEAD;
                // Copy the key, because its bytes would keep the whole message in memory.
                change.key.detached()
            }
        };
        self.reports += 1;
        let (KeyChange { version, kind, .. }, number) = (change, self.reports);
        let report = Report { version: *version, kind: *kind, first: number, last: number };
        self.last.insert(key.clone(), report);
        self.order.insert(number, key);
        self.shrink_to(REPORTED_BYTES_MAX);
        true
    }

    /// Drops the oldest keys, until the others take at most this many bytes.
    pub fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.bytes -= oldest.as_bytes().len() + KEY_OVERHEAD;
            self.last.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, Writer};

    use super::*;

    fn change(key: String, hlc: u64) -> KeyChange {
        let version = Version::plain(Hlc(hlc), Writer(1));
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
        let room = (0..).find(|n| n * (KEY_OVERHEAD + 5) > REPORTED_BYTES_MAX).unwrap_or(0);
        for n in 0..room {
            assert!(reported.record_if_new(&change(name(n), 1)));
        }
        // The key was reported again, so it is dropped last.
        assert!(reported.record_if_new(&change(name(0), 2)));
        for n in room..2 * room {
            assert!(reported.record_if_new(&change(name(n), 1)));
            assert!(!reported.record_if_new(&change(name(n), 1)));
        }
        assert!(reported.record_if_new(&change(name(1), 1)), "the key was dropped");
        for n in 0..2_000 {
            reported.record_if_new(&change(format!("{n:01000}"), 1));
            assert!(
                reported.bytes <= REPORTED_BYTES_MAX && reported.last.len() == reported.order.len()
            );
        }
        assert!(reported.order.len() > 800);
    }
}
