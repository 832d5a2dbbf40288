//! Gives the Merkle tree algorithms access to the hashes in this node's store.

use a3_ports::Store;
use a3_protocol::repair::hashtree::SlotSums;
use a3_types::{HashSum, Slot};

/// The slot hashes are captured when the snapshot is created. Leaf hashes are read on demand.
pub(super) struct HashTreeSnapshot<'a> {
    store: &'a dyn Store,
    slots: Vec<Option<HashSum>>,
}

impl<'a> HashTreeSnapshot<'a> {
    pub(super) fn from_store(store: &'a dyn Store) -> Self {
        Self { store, slots: store.slot_sums() }
    }
}

impl SlotSums for HashTreeSnapshot<'_> {
    fn slot_hash(&self, slot: Slot) -> Option<HashSum> {
        self.slots.get(slot.index()).copied().flatten()
    }

    fn leaf_hashes(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.store.leaf_sums(slot)
    }
}
