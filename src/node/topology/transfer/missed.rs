//! Refetches the slots in which this replica has missed a purge floor
//! ([`missed_floors`](a3_protocol::repair::missed_floors)).
//!
//! One source is enough, because the replica that reported the floor has every record below it. The
//! floor is stored last, so that a fetch interrupted by a crash is repeated after the restart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::PeerError;
use a3_protocol::topology::ring::Ring;
use a3_types::text::pluralize;
use a3_types::{Floor, NodeNum, Slot, SlotSet};
use tokio::time::sleep;

use super::existing_rows::ExistingRows;
use super::{FetchError, RETRY_DELAY_MS, SlotTransfer};
use crate::shared::event_log::EventKind;

/// The slots in which this node missed a purge, each paired with a replica to fetch it from.
type MissedSlotSources = Vec<(Slot, NodeNum)>;

impl SlotTransfer {
    /// Refetches any slot in which this node turns out to have missed a purge. Runs from the time
    /// the node starts serving until it shuts down.
    pub(crate) async fn refetch_missed_slots_loop(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            if let Some((_, sources)) = self.missed_slot_sources() {
                self.report_missed_purge(&sources);
                while let Some((ring, sources)) = self.missed_slot_sources() {
                    self.fetch_missed_slots(&ring, sources).await;
                    sleep(Duration::from_millis(RETRY_DELAY_MS)).await;
                }
                tracing::info!("{} is serving all of its slots again", self.parts.me);
            }

            tokio::select! {
                biased;
                () = epoch.changed() => {}
                () = self.parts.missed.slots_changed.notified() => {}
            }
        }
    }

    /// Returns the slots in which this node missed a purge, and the replicas to fetch them from.
    fn missed_slot_sources(&self) -> Option<(Arc<Ring>, MissedSlotSources)> {
        let ring = self.parts.routing.ring()?;
        let sources = self.parts.missed.compare_floors(ring.topology(), &*self.parts.store).sources;
        (!sources.is_empty()).then_some((ring, sources))
    }

    fn report_missed_purge(&self, sources: &[(Slot, NodeNum)]) {
        let slots: SlotSet = sources.iter().map(|(slot, _)| *slot).collect();
        let slots = pluralize(slots.count(), "slot");
        let text = format!("has missed a purge and is fetching {slots} from the other replicas");

        let me = self.parts.me;
        tracing::warn!("{me} {text}");
        self.parts.events.record(me, EventKind::Damage, text);
    }

    /// Makes one attempt to refetch each slot in which this node missed a purge.
    async fn fetch_missed_slots(&self, ring: &Ring, sources: Vec<(Slot, NodeNum)>) {
        let mut failed_sources = BTreeSet::new();
        for (slot, source) in sources {
            let Some(member) = ring.topology().member(source) else { continue };
            if failed_sources.contains(&source)
                || !self.parts.slots_with_missed_purge(ring.topology()).contains(slot)
            {
                continue;
            }

            match self.fetch_missed_slot(ring, slot, source).await {
                Ok(()) => self
                    .parts
                    .missed
                    .update(|floors| floors.on_slot_transferred(slot, member.instance)),
                // The source may have missed a purge of this slot too, but it can still provide
                // other slots, so do not mark it as failed.
                Err(FetchError::Peer(PeerError::Refused(_))) => {}
                Err(_) => {
                    failed_sources.insert(source);
                }
            }
        }
    }

    async fn fetch_missed_slot(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
    ) -> Result<(), FetchError> {
        // Our rows may include purged values, so treat them as if they came from a backup.
        let existing = self.inspect_existing_rows(ring, slot, Floor::default()).await;
        let mut existing = ExistingRows { was_already_replica: false, ..existing };
        let floor = self.fetch_rows(ring, slot, source, &mut existing).await?;
        self.drop_rows_absent_from_sources(ring, slot, &existing)
            .await
            .map_err(FetchError::Store)?;

        if self.parts.routing.epoch() != ring.epoch() {
            // The new topology may have dropped the slot, along with the rows we just fetched.
            return Err(FetchError::EpochMismatch(self.parts.routing.epoch()));
        }
        self.parts.store.raise_floors(vec![(slot, floor)]).await.map_err(FetchError::Store)
    }
}
