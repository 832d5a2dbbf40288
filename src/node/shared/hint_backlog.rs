//! Tracks the hints that this node held when a topology change began.
//!
//! Under load, a slow target always has a few newer hints, so a change cannot wait for the total to
//! reach zero. The store has no index by age, so the deliveries report which slots they have emptied.

use std::collections::BTreeMap;

use a3_ports::Store;
use a3_types::{NodeNum, Slot, SlotSet};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The hints for one target, some of which may be from before the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TargetBacklog {
    pub(crate) target: NodeNum,
    /// The number of all its hints, including newer ones.
    pub(crate) count: u64,
    /// The slots that may contain the old ones.
    pub(crate) slots: SlotSet,
}

#[derive(Default)]
pub(crate) struct HintBacklog {
    /// For each target, when tracking began, and the slots that no later delivery has emptied.
    slots_by_target: Mutex<BTreeMap<NodeNum, (Instant, SlotSet)>>,
}

impl HintBacklog {
    /// Makes the hints that are in the store now the backlog.
    pub(crate) fn reset(&self, store: &dyn Store) {
        let everywhere = (Instant::now(), Slot::all().collect());
        let totals = store.hint_totals().into_iter().filter(|(_, hints)| hints.count > 0);
        *self.slots_by_target.lock() = totals.map(|(target, _)| (target, everywhere)).collect();
    }

    /// Notes that a delivery has removed the hints for `target` from all but these slots.
    pub(crate) fn on_delivery(&self, target: NodeNum, began_at: Instant, remaining: SlotSet) {
        if let Some((since, slots)) = self.slots_by_target.lock().get_mut(&target)
            && began_at > *since
        {
            *slots = slots.iter().filter(|slot| remaining.contains(*slot)).collect();
        }
    }

    /// Returns what is left of the backlog.
    pub(crate) fn remaining(&self, store: &dyn Store) -> Vec<TargetBacklog> {
        let counts: BTreeMap<NodeNum, u64> =
            store.hint_totals().into_iter().map(|(target, hints)| (target, hints.count)).collect();
        let count_for = |target: &NodeNum| counts.get(target).copied().unwrap_or(0);

        let mut slots_by_target = self.slots_by_target.lock();
        slots_by_target.retain(|target, (_, slots)| count_for(target) > 0 && !slots.is_empty());
        slots_by_target
            .iter()
            .map(|(&target, &(_, slots))| TargetBacklog {
                target,
                count: count_for(&target),
                slots,
            })
            .collect()
    }
}
