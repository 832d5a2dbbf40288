//! A member's own part in a topology change: it catches up on the slots that move, and afterwards
//! drops the slots that it no longer owns.
//!
//! Unlike a replica that is being rebuilt, the member serves its slots meanwhile. Until the change
//! completes, the previous write set counts, too (`Topology::moving`). Every new home replica of a
//! moving slot catches up, even if it owned the slot before: a record on a majority of five
//! previous replicas need not be on a majority of the three that remain.
//!
//! Invariants:
//! - A member has caught up on a slot when it has everything from a majority of the previous set.
//!   These replicas have the epoch of the change. From then on those replicas reject requests
//!   computed under an older epoch, so the member misses no later decision. If one of two previous
//!   replicas leaves and has been dead for a minute, the other one is enough
//!   (`protocol::topology::slot_sources`).
//! - A member keeps the rows that it had before the change, because it may be their only source.
//! - The steps run one after the other. If a slot comes back while it is being dropped, the member
//!   catches up on it after the drop. Writes and promises that the drop deletes come back that way,
//!   because the previous set counted all along.
//! - A member drops a slot only once every member has activated the epoch that takes it away. No
//!   member asks it for the slot then.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{StoreError, log};
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::slot_sources::SlotSources;
use a3_types::{NodeNum, Slot, SlotSet};
use tokio::time::sleep;

use super::SlotTransfer;
use super::pending::PendingSlot;

/// How often the node checks whether all members have activated an epoch.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl SlotTransfer {
    /// Catches up and drops slots at each new epoch, for the node's life, once it serves.
    pub(crate) async fn follow_topology(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            epoch.get();
            if let Some(ring) = self.parts.routing.ring()
                && let Err(error) = self.transfer_or_drop(&ring).await
            {
                log::warn!(%error, "cannot transfer or drop slots; trying again");
                sleep(LOOK_EVERY).await;
                continue;
            }
            epoch.changed().await;
        }
    }

    /// Does this member's part under that topology. Returns early if a newer one is activated.
    async fn transfer_or_drop(&self, ring: &Ring) -> Result<(), StoreError> {
        if ring.topology().moving.is_some() {
            self.catch_up(ring).await
        } else {
            self.drop_moved_slots(ring).await
        }
    }

    /// Returns the leaving member of the pending change, if the change no longer waits for it.
    pub(super) fn dead_leaving_member(&self, ring: &Ring) -> Option<NodeNum> {
        ring.topology()
            .leaving_member()
            .filter(|leaver| self.consensus.is_long_down(ring.topology(), *leaver))
    }

    async fn catch_up(&self, ring: &Ring) -> Result<(), StoreError> {
        let (topology, me) = (ring.topology(), self.parts.me);
        let mine =
            topology.moving_slots().filter(|slot| topology.home_replicas(*slot).contains(&me));
        let sources = |slot: Slot| SlotSources::to_catch_up(ring.placement(slot), me);
        let pending: Vec<PendingSlot> =
            mine.map(|slot| PendingSlot::new(slot, sources(slot))).collect();
        let slots = pending.len();
        if slots > 0 {
            log::info!(slots, epoch = %ring.epoch(), "{me} transfers the slots that a topology change gives it");
        }
        let fetched = self.fetch(ring, pending).await;
        // Also after an aborted change, which leaves slots that are never transferred.
        self.metrics.slots.set(0.0);
        self.status.lock().caught_up = fetched?;
        Ok(())
    }

    async fn drop_moved_slots(&self, ring: &Ring) -> Result<(), StoreError> {
        let others: SlotSet =
            Slot::all().filter(|slot| !ring.placement(*slot).is_home(self.parts.me)).collect();
        if others.is_empty() {
            return Ok(());
        }
        while !self.consensus.is_active_everywhere(ring) {
            sleep(LOOK_EVERY).await;
            if self.parts.routing.epoch() != ring.epoch() {
                return Ok(());
            }
        }
        let gone = self.parts.routing.drop_slots(&*self.parts.store, ring.epoch(), others).await?;
        if gone > 0 {
            log::info!(gone, epoch = %ring.epoch(), "{} dropped records and registers of slots that have moved to other members", self.parts.me);
        }
        Ok(())
    }
}
