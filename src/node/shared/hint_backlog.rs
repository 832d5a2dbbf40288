//! Tells whether this node still holds hints from before a given time.
//!
//! Under load, a slow target always has a few newer hints, so a topology change cannot wait for the
//! total to reach zero.

use std::collections::BTreeMap;

use a3_ports::Store;
use a3_types::NodeNum;
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct HintBacklog {
    /// For each target, when the last delivery began that left none of its hints behind.
    complete_deliveries: Mutex<BTreeMap<NodeNum, Instant>>,
}

impl HintBacklog {
    /// Notes that all hints for `target` from before `began_at` have been delivered.
    pub(crate) fn on_complete_delivery(&self, target: NodeNum, began_at: Instant) {
        self.complete_deliveries.lock().insert(target, began_at);
    }

    /// Returns the targets that may still have hints from before `time`, with their number of hints.
    pub(crate) fn older_than(&self, time: Instant, store: &dyn Store) -> Vec<(NodeNum, u64)> {
        let complete = self.complete_deliveries.lock();
        let is_served = |target| complete.get(&target).is_some_and(|began_at| *began_at > time);

        let totals = store.hint_totals().into_iter();
        totals
            .filter(|(target, hints)| hints.count > 0 && !is_served(*target))
            .map(|(target, hints)| (target, hints.count))
            .collect()
    }
}
