//! The parameters of one anti-entropy round.

use std::collections::BTreeMap;

use a3_types::{CompareDepth, Hlc, Key, NodeNum, Record, SlotSet};
use parking_lot::Mutex;

use crate::repair::operations::OperationProgress;

pub(super) struct RoundTask<'a> {
    pub(super) peer: NodeNum,
    pub(super) depth: CompareDepth,
    /// Whether to copy the records that differ, rather than just list their keys.
    pub(super) should_repair: bool,
    /// Whether to include slots whose hashes are being recomputed after a crash. Such slots have to
    /// be compared record by record.
    pub(super) include_unhashed: bool,
    /// Whether to include records whose writes may still be in flight.
    pub(super) include_recent: bool,
    /// The chunks to compare, or empty for all of them.
    pub(super) chunks: &'a [u8],
    /// The purge cutoff and the slots to verify, if this round precedes a purge (see
    /// `equal_check`).
    pub(super) purge_scope: Option<(Hlc, SlotSet)>,
    /// Collects the peer's records that we could not store because a damaged local row appears to
    /// be newer. Set only for rounds that repair damage, which also ignore our purge floor.
    pub(super) replacements: Option<&'a NewestRecords>,
    pub(super) progress: &'a OperationProgress,
}

impl<'a> RoundTask<'a> {
    /// Returns the default task, which is a background round with `peer`.
    pub(super) fn new(peer: NodeNum, progress: &'a OperationProgress) -> Self {
        Self {
            peer,
            depth: CompareDepth::Keys,
            should_repair: true,
            include_unhashed: false,
            include_recent: false,
            chunks: &[],
            purge_scope: None,
            replacements: None,
            progress,
        }
    }
}

/// The newest copy that peers have of each damaged row.
#[derive(Debug, Default)]
pub(super) struct NewestRecords(Mutex<BTreeMap<Key, Record>>);

impl NewestRecords {
    pub(super) fn add(&self, key: &Key, record: &Record) {
        let mut newest = self.0.lock();
        if newest.get(key).is_none_or(|known| record.supersedes(known)) {
            newest.insert(key.clone(), record.clone());
        }
    }

    pub(super) fn take(self) -> BTreeMap<Key, Record> {
        self.0.into_inner()
    }
}
