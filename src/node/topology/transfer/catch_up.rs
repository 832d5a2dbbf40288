//! A member's own part in a topology change: it catches up on the slots whose group changes, and
//! afterwards drops the slots that it no longer owns.
//!
//! Unlike a replica that is being rebuilt, the member serves its slots during the transfer. That is
//! safe because requests also need a quorum of the previous replicas until the change completes
//! (`Topology::moving`). Every new home replica of a moving slot catches up, even if it owned the
//! slot before: a record on a majority of five previous replicas need not be on a majority of the
//! three that remain.
//!
//! The same goes for a slot that only gets another fallback. A write may be on n1 and, as a hint for
//! n2, on the old fallback. A read of n2 and the new fallback would miss it, unless n2 has caught up.
//!
//! A replica that keeps a slot but has a full disk may leave its part to a substitute
//! (`full_disk`).
//!
//! A member that regains a slot first clears its old data for it: leftover rows may belong to
//! purged keys, the registers lack later promises, and an old floor would reject read repairs. A
//! replica that is more than one epoch behind therefore rejects all requests, since it might have
//! to clear a slot after acknowledging writes to it.
//!
//! Invariants:
//! - A member has caught up on a slot once it has everything from a majority of the previous
//!   replicas. Those have activated the change's epoch and reject requests from older ones, so the
//!   member cannot miss any later decision. If there are only two previous replicas, and the one
//!   that is leaving has been dead for a minute, the other is enough
//!   (`dead_leaver`).
//! - A member keeps the rows that it had before the change, because it may be their only source.
//! - Catching up and dropping never overlap. If a slot is reassigned to this member while it is
//!   being dropped, the catch-up runs afterward. That restores any writes and promises that the
//!   drop deleted, because the previous replicas received them too.
//! - A member drops a slot only after every member has activated the epoch that takes it away,
//!   because only then will nobody ask for it anymore.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerReply, PeerRequest, StoreError};
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::slot_sources::SlotSources;
use a3_types::{CatchUpStatus, NodeNum, Slot, SlotSet};
use tokio::time::sleep;

use super::pending::PendingSlot;
use super::{CALL_TIMEOUT, SlotTransfer};

/// How often the node checks whether all members have activated an epoch.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl SlotTransfer {
    /// Reacts to each new topology by fetching the slots that this node gains, or dropping those
    /// that it no longer owns. Runs from the time the node starts serving until it shuts down.
    pub(crate) async fn follow_topology(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            epoch.get();
            if let Some(ring) = self.parts.routing.ring()
                && let Err(error) = self.transfer_or_drop(&ring).await
            {
                tracing::warn!(%error, "cannot transfer or drop slots; trying again");
                sleep(POLL_INTERVAL).await;
                continue;
            }
            epoch.changed().await;
        }
    }

    /// Fetches this member's slots if a topology change is in progress, and otherwise drops the
    /// slots that it no longer owns. Returns early if the epoch changes.
    async fn transfer_or_drop(&self, ring: &Ring) -> Result<(), StoreError> {
        if ring.topology().moving.is_some() {
            self.catch_up(ring).await
        } else {
            self.drop_moved_slots(ring).await
        }
    }

    async fn catch_up(&self, ring: &Ring) -> Result<(), StoreError> {
        let topology = ring.topology();
        let me = self.parts.me;
        let own_slots =
            ring.slots_with_new_group().filter(|slot| topology.home_replicas(*slot).contains(&me));
        let sources = |slot: Slot| SlotSources::for_catch_up(ring.placement(slot), me);
        let pending: Vec<PendingSlot> =
            own_slots.map(|slot| PendingSlot::new(slot, sources(slot))).collect();

        let slots = pending.len();
        if slots > 0 {
            tracing::info!(
                slots,
                epoch = %ring.epoch(),
                "{me} is fetching its slots for the topology change"
            );
        }
        let result = self.fetch(ring, pending).await;

        // Reset the gauge even if the change was aborted with slots still pending.
        self.metrics.slots.set(0.0);
        self.status.lock().caught_up = result?;
        Ok(())
    }

    /// Returns a member's progress under this ring's epoch, or why it is unknown.
    pub(super) async fn catch_up_status_of(
        &self,
        ring: &Ring,
        node: NodeNum,
    ) -> Result<CatchUpStatus, String> {
        let epoch = ring.epoch();
        let reply = if node == self.parts.me {
            self.handle_catch_up(epoch).await
        } else {
            self.parts.call_member(node, PeerRequest::CatchUp { epoch }, CALL_TIMEOUT).await
        };

        match reply {
            Ok(PeerReply::CaughtUp(status)) => Ok(status),
            Ok(PeerReply::WrongEpoch { epoch }) => Err(self.align_epochs(ring, node, epoch).await),
            Ok(_) => Err("it sent an unexpected reply".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn drop_moved_slots(&self, ring: &Ring) -> Result<(), StoreError> {
        let unowned_slots: SlotSet =
            Slot::all().filter(|slot| !ring.placement(*slot).is_home(self.parts.me)).collect();
        if unowned_slots.is_empty() {
            return Ok(());
        }

        while !self.consensus.is_adopted_by_all_members(ring) {
            sleep(POLL_INTERVAL).await;
            if self.parts.routing.epoch() != ring.epoch() {
                return Ok(());
            }
        }

        let dropped =
            self.parts.routing.drop_slots(&*self.parts.store, ring.epoch(), unowned_slots).await?;
        if dropped > 0 {
            tracing::info!(
                gone = dropped,
                epoch = %ring.epoch(),
                "{} dropped the records and registers of slots that moved to other members",
                self.parts.me
            );
        }
        Ok(())
    }
}
