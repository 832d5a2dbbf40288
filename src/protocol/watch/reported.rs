//! The versions that a watch reported lately: the last one for each of the last keys.

use std::collections::BTreeMap;

use a3_types::{Key, KeyChange, Version};

pub(super) const KEYS_MAX: usize = 8_192;
/// The maximum memory for all keys, in bytes.
const BYTES_MAX: usize = 1024 * 1024;
/// The memory for one key besides its own bytes, in bytes.
const KEY_OVERHEAD: usize = 160;

#[derive(Debug, Default)]
pub(super) struct ReportedVersions {
    /// The last reported version of each key, and the number of that change.
    last: BTreeMap<Key, (Version, u64)>,
    /// The keys by the number of their last reported change.
    order: BTreeMap<u64, Key>,
    changes: u64,
    bytes: usize,
}

impl ReportedVersions {
    /// Returns the number of the last reported change.
    pub(super) fn count(&self) -> u64 {
        self.changes
    }

    /// Returns the number of the last reported change of a key.
    pub(super) fn number_of(&self, key: &Key) -> Option<u64> {
        self.last.get(key).map(|(_, number)| *number)
    }

    /// Records a change. Returns false if this version of the key or a later one was reported
    /// before.
    pub(super) fn record_if_new(&mut self, change: &KeyChange) -> bool {
        let known = self.last.get(&change.key);
        if known.is_some_and(|(version, _)| change.version <= *version) {
            return false;
        }
        let key = match known.and_then(|(_, at)| self.order.remove(at)) {
            Some(key) => key,
            None => {
                self.bytes += change.key.as_bytes().len() + KEY_OVERHEAD;
                // Copy the key, because its bytes would keep the whole message in memory.
                change.key.detached()
            }
        };
        self.changes += 1;
        self.last.insert(key.clone(), (change.version, self.changes));
        self.order.insert(self.changes, key);
        while self.order.len() > KEYS_MAX || self.bytes > BYTES_MAX {
            let Some((_, oldest)) = self.order.pop_first() else { break };
            self.bytes -= oldest.as_bytes().len() + KEY_OVERHEAD;
            self.last.remove(&oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{ChangeKind, Hlc, Writer};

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
        let room = (0..).find(|n| n * (KEY_OVERHEAD + 5) > BYTES_MAX).unwrap_or(0).min(KEYS_MAX);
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
            assert!(reported.bytes <= BYTES_MAX && reported.last.len() == reported.order.len());
        }
        assert!(reported.order.len() > 800);
    }
}
