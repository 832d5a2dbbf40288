//! The store's part in the transfer of slots.

use a3_types::{Floor, Key, ResultId, Slot, SlotEntry, SlotSet, StoredResult, Token};

use super::StoreFuture;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotPage {
    /// In key order.
    pub entries: Vec<SlotEntry>,
    pub floor: Floor,
    /// The next page begins after this key; `None` at the end of the slot.
    pub next: Option<Key>,
}

pub trait TransferStore: Send + Sync {
    /// Returns a page of a slot in key order after `after`, about 1 MiB. The pages have everything
    /// acknowledged before the first one was requested.
    ///
    /// Fails with `Damaged` if a record or register of the page is damaged: the caller needs all.
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage>;

    /// Merges another replica's entries where they are newer: the greater record, the higher
    /// promise, the state accepted under the higher ballot. Always on disk before the reply.
    fn merge_slot(&self, entries: Vec<(Token, SlotEntry)>) -> StoreFuture<()>;

    /// Returns at most `limit` stored results of a slot, in order.
    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>>;

    /// Adds another replica's stored results. Always on disk before the reply.
    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()>;

    /// Deletes the records of these keys that the floor covers, and returns their number. Registers
    /// stay. Only for records that no source of a slot transfer has.
    fn drop_covered(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64>;

    /// Deletes everything in these slots except hints: this node does not own them, or transfers
    /// them from nothing. Watches get no changes. The deletion takes several steps, between which
    /// clients are served. Writes to these slots meanwhile may be deleted, too. An interrupted call
    /// can be repeated. Always on disk before the reply. Returns the number of deleted rows.
    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64>;
}
