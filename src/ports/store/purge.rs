//! Storage operations for purging tombstones.

use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    DropRequest, DropResult, Floor, Hlc, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey, Version,
};

use super::StoreFuture;

/// See `a3_protocol::repair::purge` for how the purge uses these operations.
pub trait PurgeStore: Send + Sync {
    /// Returns the slot's purge state as it is stored on disk.
    fn floor(&self, slot: Slot) -> SlotFloor;

    /// Returns a summary of each slot's tombstones and registers, in slot order.
    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>>;

    /// Returns the greatest version among the slot's tombstones written at or before `up_to`, or
    /// the default version if there are none.
    fn max_tombstone_version(&self, slot: Slot, up_to: Hlc) -> StoreFuture<Version>;

    /// Returns the slots in which this node holds a hint that was written at or before `up_to`.
    fn slots_with_hints(&self, up_to: Hlc) -> StoreFuture<SlotSet>;

    /// Makes these slots reject all Paxos ballots up to `up_to` from now on. Returns the keys for
    /// which a conditional write has been accepted but not yet applied. Syncs to disk regardless of
    /// `DURABILITY`.
    fn seal(&self, slots: SlotSet, up_to: Hlc) -> StoreFuture<Vec<SealResult>>;

    /// Raises the stored purge floors to at least the given ones. The update never runs
    /// concurrently with another write, and syncs to disk regardless of `DURABILITY`.
    fn raise_floors(&self, floors: Vec<(Slot, Floor)>) -> StoreFuture<()>;

    /// Deletes the requested tombstones, along with registers that have no record and are old
    /// enough according to `age`. A slot is skipped if its stored purge floor is lower than the one
    /// in the request.
    fn drop_tombstones(
        &self,
        drops: Vec<DropRequest>,
        age: RegisterRetention,
    ) -> StoreFuture<DropResult>;
}
