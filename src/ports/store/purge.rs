//! The store's part in the purge of tombstones.

use a3_protocol::repair::purge::RegisterAge;
use a3_types::{
    DropRequest, DropResult, Floor, Hlc, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey, Version,
};

use super::StoreFuture;

/// The store's part in the purge of tombstones. `a3_protocol::repair::purge` has the steps.
pub trait PurgeStore: Send + Sync {
    /// Returns the floor and the seal of a slot, as they are on disk.
    fn floor(&self, slot: Slot) -> SlotFloor;

    /// Returns the state of these slots, in order.
    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>>;

    /// Returns the greatest version of a slot's tombstones that were written up to that time, or
    /// the smallest version of all if there are none.
    fn greatest_tombstone(&self, slot: Slot, up_to: Hlc) -> StoreFuture<Version>;

    /// Returns the slots with hints written up to that time, for any node.
    fn slots_with_hints(&self, up_to: Hlc) -> StoreFuture<SlotSet>;

    /// Rejects ballots up to that time in these slots. Returns the keys whose registers accepted a
    /// newer record than the stored one. Always on disk before the reply, whatever `DURABILITY` is.
    fn seal(&self, slots: SlotSet, up_to: Hlc) -> StoreFuture<Vec<SealResult>>;

    /// Merges these floors into the stored ones, in order with all other changes. Always on disk
    /// before the reply, whatever `DURABILITY` is.
    fn raise_floors(&self, floors: Vec<(Slot, Floor)>) -> StoreFuture<()>;

    /// Drops the allowed tombstones, and registers without a record that have this age. A slot whose
    /// stored floor is below the given one stays unchanged.
    fn drop_tombstones(&self, drops: Vec<DropRequest>, age: RegisterAge)
    -> StoreFuture<DropResult>;
}
