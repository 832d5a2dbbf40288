//! Serves slots to the members that transfer them, and reports this member's own progress.

use std::sync::Arc;

use a3_ports::{PeerError, PeerReply};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::RESULTS_PAGE_MAX;
use a3_types::{CatchUpStatus, Epoch, Key, LeafSet, ResultId, Slot, StoredResult};
use tokio::time::Instant;

use super::{SlotTransfer, refused};

impl SlotTransfer {
    /// Reports this member's progress in the pending change.
    ///
    /// # Errors
    /// `Refused` if this member has no topology or is being rebuilt.
    pub(crate) async fn answer_catch_up(&self, epoch: Epoch) -> Result<PeerReply, PeerError> {
        let ring = self.parts.routing.ring().ok_or_else(|| refused("it has no topology".into()))?;
        if ring.epoch() != epoch {
            return Ok(PeerReply::WrongEpoch { epoch: ring.epoch() });
        }
        if self.parts.routing.is_rebuilding() {
            return Err(refused("it is being rebuilt itself".into()));
        }
        let leaves = ring.topology().leaving_member() == Some(self.parts.me);
        if leaves {
            // Hints accepted under an older epoch must be on disk before they are counted.
            self.let_in_is_on_disk(&ring).await?;
        }
        let hints = self.parts.store.hint_totals().iter().map(|(_, totals)| totals.count).sum();
        let mut status = CatchUpStatus { hints, ..self.status.lock().told(epoch) };
        if leaves {
            status.stuck = self.drain_of(epoch);
        }
        Ok(PeerReply::CaughtUp(status))
    }

    /// Returns why this member cannot leave yet, until its drain time is over.
    fn drain_of(&self, epoch: Epoch) -> Option<String> {
        let mut leaving = self.leaving_since.lock();
        leaving.take_if(|(known, _)| *known != epoch);
        let (_, since) = leaving.get_or_insert_with(|| (epoch, Instant::now()));
        (since.elapsed() < self.parts.options.drain_time)
            .then(|| "its clients are turning to other nodes (DRAIN_TIME)".to_owned())
    }

    /// Returns a page of a slot: its registers, and the records of the given leaves.
    ///
    /// # Errors
    /// `Refused` if this node may lack writes that it acknowledged. Nothing was sent.
    pub(crate) async fn answer(
        &self,
        epoch: Epoch,
        slot: Slot,
        leaves: LeafSet,
        after: Option<Key>,
    ) -> Result<PeerReply, PeerError> {
        let ring = match self.as_source(epoch, slot)? {
            Ok(ring) => ring,
            Err(wrong_epoch) => return Ok(wrong_epoch),
        };
        if after.is_none() {
            self.let_in_is_on_disk(&ring).await?;
        }
        let page =
            self.parts.store.slot_page(slot, after).await.map_err(|e| refused(e.to_string()))?;
        let mut entries = page.entries;
        if leaves != LeafSet::ALL {
            for (key, record, _) in &mut entries {
                record.take_if(|_| !leaves.contains(ring.token(key)));
            }
            entries.retain(|(_, record, register)| record.is_some() || register.is_some());
        }
        self.metrics.sent.increment(entries.len() as u64);
        let has_results = page.next.is_none() && !self.results(slot, None, 1).await?.is_empty();
        Ok(PeerReply::SlotPage { entries, floor: page.floor, next: page.next, has_results })
    }

    /// Returns a page of the slot's stored results.
    ///
    /// # Errors
    /// As [`Self::answer`].
    pub(crate) async fn answer_results(
        &self,
        epoch: Epoch,
        slot: Slot,
        after: Option<ResultId>,
    ) -> Result<PeerReply, PeerError> {
        match self.as_source(epoch, slot)? {
            Ok(_) => self.results(slot, after, RESULTS_PAGE_MAX).await.map(PeerReply::Results),
            Err(wrong_epoch) => Ok(wrong_epoch),
        }
    }

    async fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> Result<Vec<StoredResult>, PeerError> {
        self.parts.store.results(slot, after, limit).await.map_err(|e| refused(e.to_string()))
    }

    /// Returns the ring of that epoch, or the reply to send if another epoch is current.
    pub(super) fn as_source(
        &self,
        epoch: Epoch,
        slot: Slot,
    ) -> Result<Result<Arc<Ring>, PeerReply>, PeerError> {
        let ring = self.parts.routing.ring().ok_or_else(|| refused("it has no topology".into()))?;
        if ring.epoch() != epoch {
            return Ok(Err(PeerReply::WrongEpoch { epoch: ring.epoch() }));
        }
        if self.parts.routing.is_rebuilding() {
            return Err(refused("it is being rebuilt itself".into()));
        }
        if !ring.placement(slot).is_home(self.parts.me) {
            return Err(refused("it has no copy of that slot".into()));
        }
        if self.parts.missed_slots(ring.topology()).contains(slot) {
            return Err(refused("it has missed a purge, and transfers that slot itself".into()));
        }
        Ok(Ok(ring))
    }

    /// Waits until every request that was accepted under an older epoch is on disk. They are queued
    /// already, and the store commits them before the topology that is saved here.
    pub(super) async fn let_in_is_on_disk(&self, ring: &Ring) -> Result<(), PeerError> {
        (self.drain_older_epochs)();
        let topology = Arc::clone(ring.topology());
        self.parts.store.save_topology(topology).await.map_err(|e| refused(e.to_string()))
    }
}
