//! The hash sums of this node's store, as both sides of a comparison read them.

use a3_ports::Store;
use a3_protocol::repair::hashtree::SlotSums;
use a3_types::{HashSum, Slot};

/// The store's hashes as the state machine reads them. Those of the slots are from its creation.
pub(super) struct HashTreeSnapshot<'a> {
    store: &'a dyn Store,
    slots: Vec<Option<HashSum>>,
}

impl<'a> HashTreeSnapshot<'a> {
    pub(super) fn of(store: &'a dyn Store) -> Self {
        Self { store, slots: store.slot_sums() }
    }
}

impl SlotSums for HashTreeSnapshot<'_> {
    fn slot(&self, slot: Slot) -> Option<HashSum> {
        self.slots.get(slot.index()).copied().flatten()
    }

    fn leaves(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.store.leaf_sums(slot)
    }
}
