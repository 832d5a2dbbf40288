//! The source's side of a slot transfer. Also reports this member's own catch-up progress.

use std::sync::Arc;

use a3_ports::{PeerError, PeerReply};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::RESULTS_PER_PAGE_MAX;
use a3_types::{Epoch, Key, LeafSet, NodeNum, ResultId, Slot, StoredResult};
use tokio::time::Instant;

use super::{SlotTransfer, refusal_error};
use crate::shared::hint_backlog::TargetBacklog;
use crate::topology::advice;

impl SlotTransfer {
    /// Reports this member's progress in the pending change.
    ///
    /// # Errors
    /// Returns `Refused` if this member has no topology or is being rebuilt.
    pub(crate) async fn handle_catch_up(&self, epoch: Epoch) -> Result<PeerReply, PeerError> {
        let ring = self
            .parts
            .routing
            .ring()
            .ok_or_else(|| refusal_error("it has not joined a cluster".into()))?;
        if ring.epoch() != epoch {
            return Ok(PeerReply::WrongEpoch { epoch: ring.epoch() });
        }
        if self.parts.routing.is_rebuilding() {
            return Err(refusal_error("it is being rebuilt itself".into()));
        }

        // Hints accepted under an older epoch must be on disk before they are counted.
        let flushed_at = self.flush_once(&ring).await?;
        let mut status = self.status.lock().report_for(epoch);
        let backlog = self.hint_backlog.remaining(&*self.parts.store);
        for &TargetBacklog { target, count, slots } in &backlog {
            status.hints += count;
            if ring.topology().leaving_member() != Some(target) {
                for slot in slots.iter().filter(|slot| ring.placement(*slot).was_home(target)) {
                    status.hinted_slots.insert(slot);
                }
            }
        }

        // A leaving member gives its clients `DRAIN_TIME` to switch to other nodes.
        if ring.topology().leaving_member() == Some(self.parts.me) {
            let is_draining = flushed_at.elapsed() < self.parts.options.drain_time;
            let draining = || "it is draining its client connections (DRAIN_TIME)".to_owned();
            status.stuck =
                self.full_disk_in_the_way(&ring, &backlog).or_else(|| is_draining.then(draining));
        }
        Ok(PeerReply::CaughtUp(status))
    }

    /// Names a full disk if this node holds hints for which no home replica has space.
    fn full_disk_in_the_way(&self, ring: &Ring, backlog: &[TargetBacklog]) -> Option<String> {
        let topology = ring.topology();
        let is_full = |node: &NodeNum| self.parts.health.has_full_disk(*node);

        let slots = backlog.iter().flat_map(|hints| hints.slots.iter());
        let mut homes_by_slot = slots.map(|slot| topology.home_replicas(slot));
        let full_homes = homes_by_slot.find(|homes| homes.iter().all(is_full))?;
        Some(advice::for_full_disk(topology, *full_homes.first()?))
    }

    /// Waits until all requests from older epochs are on disk, and makes their hints the backlog.
    /// Returns when that happened, which is once per epoch.
    async fn flush_once(&self, ring: &Ring) -> Result<Instant, PeerError> {
        let known = self.flushed_at.lock().filter(|(epoch, _)| *epoch == ring.epoch());
        if let Some((_, flushed_at)) = known {
            return Ok(flushed_at);
        }

        self.flush_older_epochs(ring).await?;
        self.hint_backlog.reset(&*self.parts.store);
        let now = Instant::now();
        *self.flushed_at.lock() = Some((ring.epoch(), now));
        Ok(now)
    }

    /// Returns a page of a slot: its registers, and the records of the given leaves.
    ///
    /// # Errors
    /// Returns `Refused` if this node may be missing writes that it has acknowledged.
    pub(crate) async fn handle_fetch_slot(
        &self,
        epoch: Epoch,
        slot: Slot,
        leaves: LeafSet,
        after: Option<Key>,
    ) -> Result<PeerReply, PeerError> {
        let ring = match self.check_source(epoch, slot)? {
            Ok(ring) => ring,
            Err(wrong_epoch) => return Ok(wrong_epoch),
        };
        if after.is_none() {
            self.flush_older_epochs(&ring).await?;
        }

        let page = self
            .parts
            .store
            .slot_page_for_leaves(slot, leaves, after)
            .await
            .map_err(|e| refusal_error(e.to_string()))?;
        let mut entries = page.entries;
        if leaves != LeafSet::ALL {
            for (key, record, _) in &mut entries {
                if record.is_some() && !leaves.contains(ring.token(key)) {
                    *record = None;
                }
            }
            entries.retain(|(_, record, register)| record.is_some() || register.is_some());
        }

        self.metrics.entries_sent.increment(entries.len() as u64);
        let has_results =
            page.next.is_none() && !self.idempotency_results_page(slot, None, 1).await?.is_empty();
        Ok(PeerReply::SlotPage { entries, floor: page.floor, next: page.next, has_results })
    }

    /// Returns a page of the results that are stored under idempotency keys in this slot.
    ///
    /// # Errors
    /// See [`Self::handle_fetch_slot`].
    pub(crate) async fn handle_fetch_results(
        &self,
        epoch: Epoch,
        slot: Slot,
        after: Option<ResultId>,
    ) -> Result<PeerReply, PeerError> {
        match self.check_source(epoch, slot)? {
            Ok(_) => self
                .idempotency_results_page(slot, after, RESULTS_PER_PAGE_MAX)
                .await
                .map(PeerReply::Results),
            Err(wrong_epoch) => Ok(wrong_epoch),
        }
    }

    async fn idempotency_results_page(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> Result<Vec<StoredResult>, PeerError> {
        self.parts.store.results(slot, after, limit).await.map_err(|e| refusal_error(e.to_string()))
    }

    /// Checks that this node can be a source for `slot`, and returns the ring. If `epoch` is not
    /// the current one, the inner result contains the reply to send instead.
    pub(super) fn check_source(
        &self,
        epoch: Epoch,
        slot: Slot,
    ) -> Result<Result<Arc<Ring>, PeerReply>, PeerError> {
        let ring = self
            .parts
            .routing
            .ring()
            .ok_or_else(|| refusal_error("it has not joined a cluster".into()))?;
        if ring.epoch() != epoch {
            return Ok(Err(PeerReply::WrongEpoch { epoch: ring.epoch() }));
        }

        if self.parts.routing.is_rebuilding() {
            return Err(refusal_error("it is being rebuilt itself".into()));
        }
        if !ring.placement(slot).is_home(self.parts.me) {
            return Err(refusal_error("it is not a replica of the requested slot".into()));
        }
        if self.parts.slots_with_missed_purge(ring.topology()).contains(slot) {
            return Err(refusal_error(
                "it has missed a purge and must refetch the requested slot first".into(),
            ));
        }
        Ok(Ok(ring))
    }

    /// Waits until every request that was accepted in an older epoch is on disk. The store commits
    /// in order, so saving the topology again acts as a barrier.
    pub(super) async fn flush_older_epochs(&self, ring: &Ring) -> Result<(), PeerError> {
        (self.drain_older_epochs)();
        let topology = Arc::clone(ring.topology());
        self.parts.store.save_topology(topology).await.map_err(|e| refusal_error(e.to_string()))
    }
}
