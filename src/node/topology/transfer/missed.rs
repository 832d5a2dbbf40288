//! Transfers the slots in which this replica has missed a purge floor
//! ([`missed_floors`](crate::protocol::repair::missed_floors)).
//!
//! One source is enough: the replica that reported the floor has all records that it covers. The
//! floor is stored last, so after a crash the slot still counts as missed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::existing_rows::ExistingRows;
use super::{FetchError, PAUSE_MS, SlotTransfer};
use crate::node::report::EventKind;
use crate::ports::PeerError;
use crate::protocol::topology::ring::Ring;
use crate::types::text::counted;
use crate::types::{Floor, InstanceId, NodeNum, Slot};

impl SlotTransfer {
    /// Transfers missed slots for the node's life, once it serves.
    pub async fn follow_floors(self: Arc<Self>) {
        let me = self.parts.me;
        loop {
            self.parts.missed.found.notified().await;
            let slots = self.check_missed(None);
            if slots == 0 {
                continue;
            }
            let text = format!(
                "has missed a purge in {}, and transfers them from the other replicas",
                counted(slots as u64, "slot")
            );
            tracing::warn!("{me} {text}");
            self.parts.journal.note(me, EventKind::Damage, text);
            while self.missed_round().await > 0 {
                sleep(Duration::from_millis(PAUSE_MS)).await;
            }
            tracing::info!("{me} serves all its slots again");
        }
    }

    /// Updates the missed slots, perhaps after one was transferred, and returns their number.
    fn check_missed(&self, transferred: Option<(Slot, InstanceId)>) -> usize {
        let Some(ring) = self.parts.routing.ring() else { return 0 };
        self.parts.missed.update(|missed| {
            transferred.into_iter().for_each(|(slot, from)| missed.transferred(slot, from));
            missed.check(ring.topology(), self.parts.me, |slot| self.parts.store.floor(slot));
        });
        self.parts.missed.get().count()
    }

    /// Tries each source of each missed slot once. Returns the number of slots that are left.
    async fn missed_round(&self) -> usize {
        let mut silent = BTreeSet::new();
        for (slot, instance) in self.parts.missed.sources() {
            let Some(ring) = self.parts.routing.ring() else { break };
            let source = ring.topology().members.iter().find(|member| member.instance == instance);
            let source = source.map(|member| member.node).filter(|node| !silent.contains(node));
            let Some(source) = source.filter(|_| self.parts.missed.get().contains(slot)) else {
                continue;
            };
            match self.transfer_missed(&ring, slot, source).await {
                Ok(()) => drop(self.check_missed(Some((slot, instance)))),
                // The source may have missed a later floor of this slot only.
                Err(FetchError::Peer(PeerError::Refused(_))) => {}
                Err(_) => drop(silent.insert(source)),
            }
        }
        self.check_missed(None)
    }

    async fn transfer_missed(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
    ) -> Result<(), FetchError> {
        let existing = self.begin(ring, slot, Floor::default()).await;
        let mut existing = ExistingRows { own: false, ..existing };
        let floor = self.fetch_rows(ring, slot, source, &mut existing).await?;
        self.drop_unsent(ring, slot, &existing).await.map_err(FetchError::Store)?;
        if self.parts.routing.epoch() != ring.epoch() {
            // The slot may have been emptied meanwhile.
            return Err(FetchError::Epoch(self.parts.routing.epoch()));
        }
        self.parts.store.raise_floors(vec![(slot, floor)]).await.map_err(FetchError::Store)
    }
}
