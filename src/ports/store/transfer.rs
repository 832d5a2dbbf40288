//! Storage operations for transferring slots between nodes.

use a3_types::{Floor, Key, LeafSet, ResultId, Slot, SlotEntry, SlotSet, StoredResult, Token};

use super::StoreFuture;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotPage {
    /// The page's records and registers, sorted by key.
    pub entries: Vec<SlotEntry>,
    pub floor: Floor,
    /// The next page begins after this key; `None` at the end of the slot.
    pub next: Option<Key>,
}

/// Whether the records that a merge stores enter the change log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeLogging {
    /// For a slot that this node already serves. A merged record may belong to a write that is
    /// still on its way here, and that will then be acknowledged without being stored again.
    Logged,
    /// For a slot that this node is gaining. Its records would push recent changes out of the log,
    /// and no watch needs them: in the old group, this node counts at most through its hints, which
    /// are logged.
    Unlogged,
}

pub trait TransferStore: Send + Sync {
    /// Returns about 1 MiB of a slot in key order, starting after `after`. Together, the pages
    /// contain every write acknowledged before the first page was requested.
    ///
    /// Fails with `Damaged` if any record or register on the page is damaged, because a transfer
    /// must be complete.
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage>;

    /// Like [`Self::slot_page`], but the store may leave out the records that are not in `leaves`,
    /// to avoid reading their values.
    fn slot_page_for_leaves(
        &self,
        slot: Slot,
        leaves: LeafSet,
        after: Option<Key>,
    ) -> StoreFuture<SlotPage>;

    /// Merges another replica's entries into this store. For each key, it keeps the newer record,
    /// the higher Paxos promise, and the state that was accepted under the higher ballot. Always
    /// syncs to disk before returning.
    fn merge_slot(
        &self,
        entries: Vec<(Token, SlotEntry)>,
        logging: MergeLogging,
    ) -> StoreFuture<()>;

    /// Returns up to `limit` of the request results that the slot keeps for idempotent retries,
    /// sorted by ID.
    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>>;

    /// Merges the results that another replica has stored under idempotency keys. Always syncs to
    /// disk before returning.
    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()>;

    /// Deletes the given records if they are below the purge floor, and returns how many it
    /// deleted. Their registers are kept. Pass only keys that are missing from every replica that
    /// the slot was copied from.
    fn drop_records_below_floor(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64>;

    /// Deletes everything in these slots except hints, because this node no longer owns them or
    /// will fetch them from scratch. Watches are not notified. The deletion runs in steps so that
    /// clients are still served, which means that concurrent writes to these slots may be deleted
    /// too. An interrupted call can be retried. Always syncs to disk, and returns the number of
    /// deleted rows.
    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64>;
}
