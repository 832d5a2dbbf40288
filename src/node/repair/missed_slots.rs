//! The slots that this replica must not serve, because it has missed a purge floor
//! ([`missed_floors`](crate::protocol::repair::missed_floors)).
//!
//! `rollback` collects the floors of the other members, and `topology::transfer` fetches the slots.
//! The list is in memory only. After a restart, the same floors show the same slots again.

use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::protocol::repair::missed_floors::MissedFloors;
use crate::types::{InstanceId, Slot, SlotSet};

#[derive(Debug, Default)]
pub struct MissedSlots {
    floors: RwLock<MissedFloors>,
    /// Wakes the task that transfers the slots.
    pub(in crate::node) found: Notify,
    /// Wakes the task that asks the members for their floors.
    pub(in crate::node) suspected: Notify,
}

impl MissedSlots {
    pub(in crate::node) fn get(&self) -> SlotSet {
        self.floors.read().slots()
    }

    pub(in crate::node) fn sources(&self) -> Vec<(Slot, InstanceId)> {
        self.floors.read().sources()
    }

    pub(in crate::node) fn update(&self, update: impl FnOnce(&mut MissedFloors)) {
        update(&mut self.floors.write());
        if !self.get().is_empty() {
            self.found.notify_one();
        }
    }
}
