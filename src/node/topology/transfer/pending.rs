//! The slots of a transfer, and its progress.

use std::collections::BTreeSet;

use a3_protocol::topology::slot_sources::SlotSources;
use a3_types::{CatchUpStatus, Epoch, Floor, NodeNum, Slot};

use super::existing_rows::ExistingRows;

/// The progress of the whole transfer.
#[derive(Debug, Default)]
pub(super) struct TransferStatus {
    /// The epoch under which the slots are transferred.
    pub(super) epoch: Epoch,
    pub(super) slots: usize,
    pub(super) done: usize,
    /// Whether every slot is complete, under an unchanged epoch.
    pub(super) caught_up: bool,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// A slot that makes no progress, and the source that it waits for.
    pub(super) stuck: Option<String>,
}

impl TransferStatus {
    pub(super) fn begin(epoch: Epoch, slots: usize) -> Self {
        Self { epoch, slots, ..Self::default() }
    }

    pub(super) fn left(&self) -> usize {
        self.slots - self.done
    }

    /// Returns the status for members whose current epoch is `epoch`.
    pub(super) fn told(&self, epoch: Epoch) -> CatchUpStatus {
        if self.epoch != epoch {
            return CatchUpStatus::default();
        }
        CatchUpStatus {
            slots: self.slots as u64,
            done: self.done as u64,
            caught_up: self.caught_up,
            keys: self.keys,
            bytes: self.bytes,
            hints: 0,
            stuck: self.stuck.clone(),
        }
    }
}

/// A step that a majority of the sources must complete.
#[derive(Clone, Copy)]
pub(super) enum FetchStep {
    Compare,
    Fetch,
}

/// A slot whose transfer is not complete, and its progress.
pub(super) struct PendingSlot {
    pub(super) slot: Slot,
    pub(super) sources: SlotSources,
    pub(super) existing: Option<ExistingRows>,
    /// The current step, and the sources that have completed it.
    pub(super) step: FetchStep,
    pub(super) done: BTreeSet<NodeNum>,
    /// The greatest floor that a source reported before the transfer of this slot was restarted.
    pub(super) floor: Floor,
    pub(super) failures: u32,
    /// The source that failed last, and why.
    pub(super) waits_for: Option<(NodeNum, String)>,
}

impl PendingSlot {
    pub(super) fn new(slot: Slot, sources: SlotSources) -> Self {
        let (done, floor) = (BTreeSet::new(), Floor::default());
        Self {
            slot,
            sources,
            existing: None,
            step: FetchStep::Fetch,
            done,
            floor,
            failures: 0,
            waits_for: None,
        }
    }

    /// Returns the source that the slot waits for, as text for people.
    pub(super) fn stuck(&self) -> Option<String> {
        self.waits_for
            .as_ref()
            .map(|(source, why)| format!("slot {} waits for {source} ({why})", self.slot))
    }
}
