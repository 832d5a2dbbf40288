//! Reports the changes on a disk to the timeline, as the real storage engine does on each commit.

use std::collections::BTreeMap;

use a3_ports::{CommitObserver, DiskChange, DiskChangeReason};
use a3_types::{Key, NodeNum, Record};

use super::Disk;

impl Disk {
    pub(super) fn record_row(&self, key: &Key, record: &Record, reason: DiskChangeReason) {
        self.record_change(key, None, Some(record), reason);
    }

    pub(super) fn record_purge(&self, key: &Key) {
        self.record_change(key, None, None, DiskChangeReason::Purge);
    }

    /// Reports the hints that were added, replaced or removed since the last call.
    pub(super) fn record_hints(&self) {
        if self.recorder.get().is_none() {
            return;
        }

        let current = self.stored_hints();
        let previous = std::mem::replace(&mut *self.recorded_hints.lock(), current.clone());
        let removed = previous.keys().filter(|id| !current.contains_key(id));
        let written = current.keys().filter(|id| current.get(id) != previous.get(id));
        for id @ (target, key) in removed.chain(written) {
            self.record_change(key, Some(*target), current.get(id), DiskChangeReason::Request);
        }
    }

    fn stored_hints(&self) -> BTreeMap<(NodeNum, Key), Record> {
        let rows = &self.content.lock().rows;
        rows.hint_totals()
            .into_iter()
            .flat_map(|(target, totals)| rows.hints(target, None, totals.count as usize))
            .map(|hint| ((hint.target, hint.key), hint.record))
            .collect()
    }

    fn record_change(
        &self,
        key: &Key,
        hint_for: Option<NodeNum>,
        record: Option<&Record>,
        reason: DiskChangeReason,
    ) {
        let Some(recorder) = self.recorder.get() else { return };

        let change = DiskChange { key: key.clone(), hint_for, record: record.cloned(), reason };
        recorder.before_commit(&[change]);
        recorder.after_commit();
    }
}
