//! The settings of one round.

use std::collections::BTreeMap;

use a3_types::{CompareDepth, Hlc, Key, NodeNum, Record, SlotSet};
use parking_lot::Mutex;

use crate::repair::operations::OperationProgress;

pub(super) struct RoundTask<'a> {
    pub(super) peer: NodeNum,
    pub(super) depth: CompareDepth,
    /// Copy the records that differ. Otherwise only name their keys.
    pub(super) repair: bool,
    /// Include the slots that a node counts again after a crash. Without hash sums, all their
    /// records are compared.
    pub(super) is_complete: bool,
    /// The chunks to compare. Empty: all.
    pub(super) chunks: &'a [u8],
    /// The time up to which to compare, and the slots: see `equal_check`.
    pub(super) up_to: Option<(Hlc, SlotSet)>,
    /// Set if rows of this node were lost. Its floor then does not reject the peer's records.
    /// Collects the records that a damaged row with a newer version rejects.
    pub(super) newest: Option<&'a NewestRecords>,
    pub(super) progress: &'a OperationProgress,
}

impl<'a> RoundTask<'a> {
    /// Returns the usual task: to repair the differences with that peer.
    pub(super) fn new(peer: NodeNum, progress: &'a OperationProgress) -> Self {
        Self {
            peer,
            depth: CompareDepth::Keys,
            repair: true,
            is_complete: false,
            chunks: &[],
            up_to: None,
            newest: None,
            progress,
        }
    }
}

/// The newest copy that peers have of each damaged row.
#[derive(Debug, Default)]
pub(super) struct NewestRecords(Mutex<BTreeMap<Key, Record>>);

impl NewestRecords {
    pub(super) fn add(&self, (key, record): &(Key, Record)) {
        let mut newest = self.0.lock();
        if newest.get(key).is_none_or(|known| record.supersedes(known)) {
            newest.insert(key.clone(), record.clone());
        }
    }

    pub(super) fn take(self) -> BTreeMap<Key, Record> {
        self.0.into_inner()
    }
}
