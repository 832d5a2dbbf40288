//! The in-memory Merkle tree over the store's records: 65,536 leaves, and one combined hash per
//! slot.
//!
//! Commits and recounts update it (see `counters` and `recount`). A bit that flips on disk does not
//! change any hash, so it is only detected when the row is read.

use a3_types::{HashSum, Key, Leaf, Record, Slot, Token};

use crate::tables::row::LoadedRow;
use crate::tables::slot_count::{RowSize, SlotCount};

/// The change to the tree when a row is replaced or deleted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashTreeChange {
    pub(crate) leaf: Leaf,
    pub(crate) count_delta: SlotCount,
    pub(crate) hash_delta: HashSum,
    /// Set if the old row was damaged. Its hash cannot be subtracted from the tree, so the slot
    /// must be recounted.
    pub(crate) needs_recount: bool,
}

impl HashTreeChange {
    /// Computes the change to the tree when the row `old` is replaced by `new`, or deleted if `new`
    /// is `None`.
    pub(crate) fn new(
        token: Token,
        key: &Key,
        old: Option<&LoadedRow>,
        new: Option<&Record>,
    ) -> Self {
        let hash = |record: &Record| HashSum::for_record(token, &record.version, record.checksum);
        let mut hash_delta = HashSum::default();
        let mut count_delta = SlotCount::default();

        if let Some(new) = new {
            hash_delta.add(hash(new));
            count_delta.add(RowSize::from_record(key, new), 1);
        }
        if let Some(old) = old {
            if let Some(record) = old.record() {
                hash_delta.remove(hash(record));
            }
            count_delta.add(old.size, -1);
        }

        let needs_recount = old.is_some_and(|old| old.intact_row.is_none());
        Self { leaf: Leaf::from_token(token), count_delta, hash_delta, needs_recount }
    }
}

/// The hashes of all leaves and slots. `Counters` tracks which of them are valid.
pub(super) struct HashTree {
    // The leaves use two arrays, because an array of structs would pad each leaf from 24 to 32
    // bytes. Both arrays start out zeroed, so they use no physical memory until they are written.
    hashes: Box<[u128]>,
    leaf_record_counts: Box<[u64]>,
    slot_sums: Box<[HashSum]>,
}

impl HashTree {
    pub(super) fn new() -> Self {
        Self {
            hashes: vec![0; Leaf::COUNT].into(),
            leaf_record_counts: vec![0; Leaf::COUNT].into(),
            slot_sums: vec![HashSum::default(); Slot::COUNT].into(),
        }
    }

    pub(super) fn add(&mut self, leaf: Leaf, sum: HashSum) {
        let index = leaf.index();
        self.hashes[index] = self.hashes[index].wrapping_add(sum.hash);
        self.leaf_record_counts[index] = self.leaf_record_counts[index].wrapping_add(sum.records);
        self.slot_sums[leaf.slot().index()].add(sum);
    }

    pub(super) fn slot(&self, slot: Slot) -> HashSum {
        self.slot_sums[slot.index()]
    }

    /// Returns the hashes of the slot's leaves, in order.
    pub(super) fn leaf_hashes(&self, slot: Slot) -> Vec<HashSum> {
        leaves_of(slot).map(|leaf| self.leaf_hash(leaf)).collect()
    }

    fn leaf_hash(&self, leaf: Leaf) -> HashSum {
        HashSum { hash: self.hashes[leaf.index()], records: self.leaf_record_counts[leaf.index()] }
    }

    /// Corrects a slot's leaf hashes after a recount. `found` holds the recomputed hashes, and
    /// `before` the hashes when the recount began. Adding only the difference preserves any changes
    /// made in the meantime.
    pub(super) fn apply_recount(&mut self, slot: Slot, found: &[HashSum], before: &[HashSum]) {
        for (leaf, (found, before)) in leaves_of(slot).zip(found.iter().zip(before)) {
            let mut change = *found;
            change.remove(*before);
            self.add(leaf, change);
        }
    }
}

fn leaves_of(slot: Slot) -> impl Iterator<Item = Leaf> {
    let first = slot.index() * Leaf::PER_SLOT;
    (first..first + Leaf::PER_SLOT).map(|leaf| Leaf(leaf as u16))
}

pub(super) fn encode(leaves: &[HashSum]) -> Vec<u8> {
    leaves.iter().flat_map(HashSum::to_bytes).collect()
}

/// Returns `None` unless the bytes encode exactly one slot's leaves.
pub(super) fn decode(bytes: &[u8]) -> Option<Vec<HashSum>> {
    let (leaves, rest) = bytes.as_chunks::<{ HashSum::BYTES }>();
    if leaves.len() != Leaf::PER_SLOT || !rest.is_empty() {
        return None;
    }

    let leaf = |bytes: &[u8; HashSum::BYTES]| {
        let (hash, records) = bytes.split_first_chunk::<16>()?;
        Some(HashSum {
            hash: u128::from_le_bytes(*hash),
            records: u64::from_le_bytes(records.try_into().ok()?),
        })
    };
    leaves.iter().map(leaf).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_the_sum_of_its_leaves_and_round_trips() {
        let mut tree = HashTree::new();
        let sum = |n: u64| HashSum { hash: u128::from(n) << 70 | u128::from(n), records: n };
        for n in 1..600u64 {
            tree.add(Leaf((n * 109) as u16), sum(n));
        }

        for slot in Slot::all() {
            let leaves = tree.leaf_hashes(slot);
            assert_eq!(leaves.iter().copied().sum::<HashSum>(), tree.slot(slot));
            let bytes = encode(&leaves);
            assert_eq!(decode(&bytes), Some(leaves));
            assert_eq!(decode(&bytes[1..]), None);
        }
    }

    #[test]
    fn recount_replaces_old_sums_and_keeps_later_changes() {
        let mut tree = HashTree::new();
        let slot = Slot(3);
        let sum = |n: u128| HashSum { hash: n, records: 1 };
        tree.add(Leaf(0x0305), sum(1));
        let before = tree.leaf_hashes(slot);
        tree.add(Leaf(0x0305), sum(20));

        let mut found = vec![HashSum::default(); Leaf::PER_SLOT];
        found[5] = sum(300);
        tree.apply_recount(slot, &found, &before);

        assert_eq!(tree.leaf_hashes(slot)[5], HashSum { hash: 320, records: 2 });
        assert_eq!(tree.slot(slot), HashSum { hash: 320, records: 2 });
    }
}
