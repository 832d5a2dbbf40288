//! Tracks the progress of a transfer, overall and for each slot.

use std::collections::{BTreeMap, BTreeSet};

use a3_protocol::topology::slot_sources::SlotSources;
use a3_types::{CatchUpStatus, Epoch, Floor, NodeNum, Slot};

use super::existing_rows::ExistingRows;

/// The progress of the whole transfer.
#[derive(Debug, Default)]
pub(super) struct TransferStatus {
    /// The epoch under which the slots are transferred.
    pub(super) epoch: Epoch,
    pub(super) slots: usize,
    pub(super) slots_done: usize,
    /// Whether all slots were completed before the epoch changed.
    pub(super) caught_up: bool,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// Describes a slot that is not making progress, and the source that it is waiting for.
    pub(super) stall_description: Option<String>,
}

impl TransferStatus {
    pub(super) fn begin(epoch: Epoch, slots: usize) -> Self {
        Self { epoch, slots, ..Self::default() }
    }

    /// Counts a slot. The transfer is moving again, so the last pass's stall may be over.
    pub(super) fn on_slot_done(&mut self) {
        self.slots_done += 1;
        self.stall_description = None;
    }

    pub(super) fn remaining(&self) -> usize {
        self.slots - self.slots_done
    }

    /// Returns the transfer's progress, or an empty report if the transfer is not for `epoch`.
    pub(super) fn report_for(&self, epoch: Epoch) -> CatchUpStatus {
        if self.epoch != epoch {
            return CatchUpStatus::default();
        }

        CatchUpStatus {
            slots: self.slots as u64,
            done: self.slots_done as u64,
            caught_up: self.caught_up,
            keys: self.keys,
            bytes: self.bytes,
            stuck: self.stall_description.clone(),
            ..CatchUpStatus::default()
        }
    }
}

/// What one pass over the pending slots has learned, so that it asks no node in vain twice.
#[derive(Default)]
pub(super) struct FetchPass {
    pub(super) failed_sources: BTreeSet<NodeNum>,
    /// Whether this node has refused a slot for lack of space. The fields below matter only then.
    pub(super) is_disk_full: bool,
    /// The fallbacks that did not take this node's hints, and why.
    pub(super) failed_fallbacks: BTreeMap<NodeNum, String>,
    /// The members that were asked for their progress, and whether they had caught up.
    pub(super) has_caught_up: BTreeMap<NodeNum, bool>,
}

/// A phase of a slot transfer, which must succeed with a majority of the sources.
#[derive(Clone, Copy)]
pub(super) enum FetchStep {
    Compare,
    Fetch,
}

/// A slot whose transfer is not complete, and its progress.
pub(super) struct PendingSlot {
    pub(super) slot: Slot,
    pub(super) sources: SlotSources,
    pub(super) existing_rows: Option<ExistingRows>,
    /// The current step, and the sources that have completed it.
    pub(super) step: FetchStep,
    pub(super) finished_sources: BTreeSet<NodeNum>,
    /// The highest purge floor that any source reported in earlier attempts to transfer this slot.
    pub(super) floor: Floor,
    pub(super) failure_count: u32,
    /// The source that failed last, and why.
    pub(super) last_failure: Option<(NodeNum, String)>,
    /// The leaving member, once the transfer may do without it (see `dead_leaver`).
    pub(super) dead_leaver: Option<NodeNum>,
    /// The fallback that must first deliver its hints for that, and why it has not.
    pub(super) awaited_fallback: Option<(NodeNum, String)>,
    /// Why the slot needs space on this node's full disk, and what to do (see `full_disk`).
    pub(super) lack_of_space: Option<String>,
}

impl PendingSlot {
    pub(super) fn new(slot: Slot, sources: SlotSources) -> Self {
        Self {
            slot,
            sources,
            existing_rows: None,
            step: FetchStep::Fetch,
            finished_sources: BTreeSet::new(),
            floor: Floor::default(),
            failure_count: 0,
            last_failure: None,
            dead_leaver: None,
            awaited_fallback: None,
            lack_of_space: None,
        }
    }

    /// Forgets an attempt that the store has refused.
    pub(super) fn start_over(&mut self) {
        self.existing_rows = None;
        self.finished_sources.clear();
        self.failure_count = self.failure_count.saturating_add(1);
    }

    pub(super) fn needs_no_source(&self) -> bool {
        self.sources.is_satisfied(&BTreeSet::new(), self.dead_leaver)
    }

    pub(super) fn has_enough_sources(&self) -> bool {
        self.sources.is_satisfied(&self.finished_sources, self.dead_leaver)
    }

    pub(super) fn stall_reason(&self) -> Option<String> {
        if self.lack_of_space.is_some() {
            return self.lack_of_space.clone();
        }

        let (source, reason) = self.awaited_fallback.as_ref().or(self.last_failure.as_ref())?;
        Some(format!("slot {} is waiting for {source} ({reason})", self.slot))
    }
}
