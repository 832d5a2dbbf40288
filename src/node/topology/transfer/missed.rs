//! Transfers the slots in which this replica has missed a purge floor
//! ([`missed_floors`](a3_protocol::repair::missed_floors)).
//!
//! One source is enough: the replica that reported the floor has all records that it covers. The
//! floor is stored last, so after a crash the slot still counts as missed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, log};
use a3_protocol::topology::ring::Ring;
use a3_types::text::counted;
use a3_types::{Floor, NodeNum, Slot, SlotSet};
use tokio::time::sleep;

use super::existing_rows::ExistingRows;
use super::{FetchError, PAUSE_MS, SlotTransfer};
use crate::shared::event_log::EventKind;

type SourceOfEach = Vec<(Slot, NodeNum)>;

impl SlotTransfer {
    /// Transfers missed slots for the node's life, once it serves.
    pub(crate) async fn follow_floors(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            if let Some((_, sources)) = self.missed_sources() {
                self.report_missed(&sources);
                while let Some((ring, sources)) = self.missed_sources() {
                    self.missed_round(&ring, sources).await;
                    sleep(Duration::from_millis(PAUSE_MS)).await;
                }
                log::info!("{} serves all its slots again", self.parts.me);
            }
            tokio::select! {
                biased;
                () = epoch.changed() => {}
                () = self.parts.missed.changed.notified() => {}
            }
        }
    }

    /// Returns the missed slots with their sources, if there are any.
    fn missed_sources(&self) -> Option<(Arc<Ring>, SourceOfEach)> {
        let ring = self.parts.routing.ring()?;
        let sources = self.parts.missed.check(ring.topology(), &*self.parts.store).sources;
        (!sources.is_empty()).then_some((ring, sources))
    }

    fn report_missed(&self, sources: &[(Slot, NodeNum)]) {
        let slots: SlotSet = sources.iter().map(|(slot, _)| *slot).collect();
        let (me, slots) = (self.parts.me, counted(slots.count(), "slot"));
        let text = format!("has missed a purge, and transfers {slots} from the other replicas");
        log::warn!("{me} {text}");
        self.parts.events.note(me, EventKind::Damage, text);
    }

    /// Tries each source of each missed slot once.
    async fn missed_round(&self, ring: &Ring, sources: Vec<(Slot, NodeNum)>) {
        let mut silent = BTreeSet::new();
        for (slot, source) in sources {
            let Some(member) = ring.topology().member(source) else { continue };
            if silent.contains(&source) || !self.parts.missed_slots(ring.topology()).contains(slot)
            {
                continue;
            }
            match self.transfer_missed(ring, slot, source).await {
                Ok(()) => {
                    self.parts.missed.update(|floors| floors.transferred(slot, member.instance))
                }
                // The source may have missed a later floor of this slot only.
                Err(FetchError::Peer(PeerError::Refused(_))) => {}
                Err(_) => drop(silent.insert(source)),
            }
        }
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
