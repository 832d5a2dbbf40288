//! The store's part in anti-entropy: the hash tree, and the rows behind it.

use std::collections::BTreeMap;

use a3_types::{HashSum, Key, Leaf, LeafEntry, Record, Slot, Token};

use super::StoreFuture;

/// The records in some leaves of a slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeafContents {
    /// In order of tokens.
    pub intact: Vec<(LeafEntry, Key)>,
    /// The sums of these records, for each leaf that has some.
    pub leaves: BTreeMap<Leaf, HashSum>,
    /// Keys whose rows failed their checksum. `intact` lacks them.
    pub damaged: Vec<Key>,
    /// Damaged rows whose key is unknown: slot and key as the rows show them now.
    pub strays: Vec<(i64, Vec<u8>)>,
    /// Damaged registers, by the bytes of their keys as read. Their promises are unknown. They are
    /// looked for only if all leaves were requested.
    pub lost: Vec<Vec<u8>>,
}

impl LeafContents {
    /// Adds an intact record.
    pub fn add(&mut self, token: Token, key: Key, record: &Record) {
        self.leaves.entry(Leaf::of(token)).or_default().add(HashSum::of(
            token,
            &record.version,
            record.checksum,
        ));
        self.intact.push((LeafEntry::of(token, record), key));
    }

    /// Returns the keys of all damaged rows and registers, as far as they can be read.
    pub fn suspects(&self) -> impl Iterator<Item = Key> {
        let strays = self.strays.iter().filter_map(|(_, name)| Key::new(name.clone()).ok());
        let lost = self.lost.iter().filter_map(|name| Key::new(name.clone()).ok());
        self.damaged.iter().cloned().chain(strays).chain(lost)
    }
}

/// The records that were found, and the number of keys that were looked up.
pub type RecordPage = (Vec<(Key, Record)>, usize);

pub trait HashTreeStore: Send + Sync {
    /// Returns each slot's sum from memory, of all acknowledged writes; `None` during a recount.
    fn slot_sums(&self) -> Vec<Option<HashSum>>;

    /// Returns the sums of a slot's 256 leaves, in order; `None` during a recount. From memory.
    fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>>;

    /// Recounts the slot's sums from its rows in the background, because they were wrong.
    fn recount(&self, slot: Slot);

    /// Reads and verifies the rows in these leaves of one slot, in order of tokens.
    fn leaf_contents(&self, slot: Slot, leaves: Vec<Leaf>) -> StoreFuture<LeafContents>;

    /// Deletes these damaged rows, given by slot and key as they read. A row that is intact by now
    /// stays. Returns the number of deleted rows. Only for rows that no other replica has.
    fn delete_damaged(&self, slot: Slot, rows: Vec<(i64, Vec<u8>)>) -> StoreFuture<u64>;

    /// Sets the database aside: the store accepts no more writes. The next start renames the
    /// database, if other replicas can replace it. Only for damage that cannot be repaired, once
    /// the others have this node's records.
    fn set_aside(&self, what: &str);

    /// Returns the records of these keys in the given order, up to about 1 MiB, and how many keys
    /// were looked up. Damaged and missing records are left out.
    fn records(&self, keys: Vec<(Slot, Key)>) -> StoreFuture<RecordPage>;
}
