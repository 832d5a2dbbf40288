//! The slots that this replica must not serve, because it has missed a purge and may still hold
//! deleted values (see [`missed_floors`](a3_protocol::repair::missed_floors)).
//!
//! `repair::rollback` collects the floors of the other members, and `topology::transfer` fetches
//! the slots. The list is not persisted, because it is derived from the floors again after a
//! restart.

use a3_ports::Store;
use a3_protocol::repair::missed_floors::{MissedFloors, ReportedFloors};
use a3_types::{Epoch, SlotSet, Topology};
use parking_lot::RwLock;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct MissedSlots {
    state: RwLock<MissedSlotsState>,
    /// Wakes the task that fetches the missed slots from other members.
    pub(crate) slots_changed: Notify,
    /// Wakes the task that asks the members for their purge floors.
    pub(crate) floors_needed: Notify,
}

#[derive(Debug, Default)]
struct MissedSlotsState {
    reported_floors: ReportedFloors,
    /// The slots in which this replica missed a purge, and the epoch for which they were computed.
    /// They are cached because every request checks them.
    cached_missed_floors: Option<(Epoch, SlotSet)>,
}

impl MissedSlots {
    pub(crate) fn slots(&self, topology: &Topology, store: &dyn Store) -> SlotSet {
        let cached = self.state.read().cached_missed_floors;
        match cached {
            Some((epoch, slots)) if epoch == topology.epoch => slots,
            _ => self.compare_floors(topology, store).slots,
        }
    }

    /// Compares the purge floors that other members have reported with those in the local store.
    pub(crate) fn compare_floors(&self, topology: &Topology, store: &dyn Store) -> MissedFloors {
        let mut state = self.state.write();
        let missed = state
            .reported_floors
            .missed_floors(topology, store.identity().node, |slot| store.floor(slot));
        state.cached_missed_floors = Some((topology.epoch, missed.slots));
        missed
    }

    pub(crate) fn update(&self, update: impl FnOnce(&mut ReportedFloors)) {
        let mut state = self.state.write();
        update(&mut state.reported_floors);
        state.cached_missed_floors = None;
        self.slots_changed.notify_one();
    }
}
