//! Storage operations for anti-entropy: the Merkle tree and the rows behind it.

use std::collections::BTreeMap;

use a3_types::{HashSum, Key, Leaf, LeafEntry, Record, Slot, SlotSet, Token};
use futures_util::stream::BoxStream;

use super::{StoreError, StoreFuture};

/// The records and damaged rows found under selected Merkle leaves of one slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeafContents {
    /// The undamaged records, sorted by token.
    pub intact: Vec<(LeafEntry, Key)>,
    /// The hash sum of the intact records in each non-empty leaf.
    pub leaves: BTreeMap<Leaf, HashSum>,
    /// Keys whose rows failed their checksum.
    pub damaged: Vec<Key>,
    /// Damaged rows whose real key is unknown, identified by their raw slot and key columns.
    pub strays: Vec<(i64, Vec<u8>)>,
    /// The raw keys of damaged Paxos registers, whose promises can no longer be read. Registers are
    /// checked only when the whole slot is read.
    pub lost: Vec<Vec<u8>>,
}

impl LeafContents {
    /// Adds an intact record.
    pub fn add(&mut self, token: Token, key: Key, record: &Record) {
        let sum = HashSum::for_record(token, &record.version, record.checksum);
        self.leaves.entry(Leaf::from_token(token)).or_default().add(sum);
        self.intact.push((LeafEntry::from_record(token, record), key));
    }

    /// Returns the keys of all damaged rows and registers, except for keys that are too corrupted
    /// to parse.
    pub fn damaged_keys(&self) -> impl Iterator<Item = Key> {
        let strays = self.strays.iter().filter_map(|(_, name)| Key::new(name.clone()).ok());
        let lost = self.lost.iter().filter_map(|name| Key::new(name.clone()).ok());
        self.damaged.iter().cloned().chain(strays).chain(lost)
    }
}

/// The records that were found, and the number of keys that were looked up.
pub type RecordPage = (Vec<(Key, Record)>, usize);

pub trait HashTreeStore: Send + Sync {
    /// Returns each slot's cached hash, which reflects all acknowledged writes. The entry is `None`
    /// while the hash is being recomputed.
    fn slot_sums(&self) -> Vec<Option<HashSum>>;

    /// Returns the cached hashes of a slot's 256 leaves, or `None` while they are being recomputed.
    fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>>;

    /// Waits until the hashes include every row that a finished read may have seen.
    fn wait_for_hashes(&self) -> StoreFuture<()>;

    /// Recomputes a slot's hashes from its rows in the background. Call this if the cached hashes
    /// turn out to be wrong.
    fn recompute_hashes(&self, slot: Slot);

    /// Returns the slots in which the store has met a damaged row since the last call, except for
    /// the damage that [`Self::leaf_contents`] returns to its caller.
    fn take_suspect_slots(&self) -> SlotSet;

    /// Reads and verifies the rows under the given Merkle leaves, and returns them sorted by token.
    fn leaf_contents(&self, slot: Slot, leaves: Vec<Leaf>) -> StoreFuture<LeafContents>;

    /// Deletes damaged rows by their raw slot and key, and returns how many it deleted. Rows that
    /// have since been repaired are kept. Use it only for rows that no other replica holds.
    fn delete_damaged(&self, slot: Slot, rows: Vec<(i64, Vec<u8>)>) -> StoreFuture<u64>;

    /// Compares the list from which scans take their keys with the records, and mends it. Each item
    /// runs one short step, and says how many keys it has mended.
    ///
    /// The entry of a missing record is kept in `sole_slots`, which no other replica could restore.
    /// It is the only evidence of the loss.
    fn check_key_list(&self, sole_slots: SlotSet) -> BoxStream<'static, Result<u64, StoreError>>;

    /// Rebuilds that list if it has turned out to be damaged, and returns whether it did. Writes
    /// wait meanwhile.
    fn rebuild_key_list_if_damaged(&self) -> StoreFuture<bool>;

    /// Stops accepting writes, and marks the database as beyond repair. The next startup moves the
    /// database aside, provided that other replicas can restore its data. Call this only after the
    /// peers have received this node's records.
    fn quarantine_database(&self, what: &str);

    /// Returns the records of these keys in the given order, up to about 1 MiB, and how many keys
    /// were looked up. Damaged and missing records are left out. Waits until there is memory for a
    /// huge value.
    fn records(&self, keys: Vec<(Slot, Key)>) -> StoreFuture<RecordPage>;
}
