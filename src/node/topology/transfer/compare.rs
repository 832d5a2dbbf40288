//! Compares the existing rows of a slot with its sources, and drops those that must not come back:
//! see [`existing_rows`](super::existing_rows).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest, StoreError, log};
use a3_protocol::topology::ring::Ring;
use a3_types::{Digest, Epoch, Floor, HashSum, Key, Leaf, LeafSet, NodeNum, Slot, SlotSet, Token};
use tokio::time::{Instant, sleep};

use super::existing_rows::ExistingRows;
use super::{FetchError, SlotTransfer, WITHIN, protocol, refused};

/// How long the transfer waits for the slot's hashes, which are computed once after the start.
const SUMMED_WITHIN: Duration = Duration::from_secs(60);
/// How often the transfer checks whether the hashes are ready.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How many keys one transaction drops.
const DROP_STEP: usize = 256;

impl SlotTransfer {
    /// Reads which rows of the slot exist. `floor` is the greatest floor that earlier attempts
    /// learned. The sources of this attempt need not know it: without it, the transfer could
    /// discover the same floor and restart for ever.
    pub(super) async fn begin(&self, ring: &Ring, slot: Slot, floor: Floor) -> ExistingRows {
        let was_replica = ring
            .topology()
            .previous_replicas(slot)
            .is_some_and(|before| before.contains(&self.parts.me));
        let live = !self.parts.routing.is_rebuilding();
        let deadline = Instant::now() + SUMMED_WITHIN;
        let sums = loop {
            match self.parts.store.leaf_sums(slot) {
                None if Instant::now() < deadline => sleep(LOOK_EVERY).await,
                sums => break sums,
            }
        };
        let digests = match sums {
            Some(sums) if sums.iter().all(|sum| *sum == HashSum::default()) => None,
            Some(sums) => Some(sums.iter().map(HashSum::digest).collect()),
            // The hashes are not known, so every leaf counts as different.
            None => Some(vec![Digest(0); Leaf::IN_SLOT]),
        };
        ExistingRows {
            digests,
            own: was_replica && live,
            live,
            differing: BTreeMap::new(),
            floor,
            known: floor,
            dropped: None,
            has_some: false,
            requested: LeafSet::ALL,
            sent: BTreeSet::new(),
        }
    }

    /// Returns the leaves that the source has to send. A later source sends only what the earlier
    /// ones did not. Copies are nearly equal, so a slot is sent about once, whatever the number of
    /// sources.
    pub(super) async fn leaves_to_fetch(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        existing: &mut ExistingRows,
    ) -> Result<LeafSet, FetchError> {
        let now = self.parts.store.leaf_sums(slot).filter(|_| existing.has_some);
        if let Some(sums) = now {
            return self
                .compare(ring, slot, source, sums.iter().map(HashSum::digest).collect(), existing)
                .await;
        }
        if existing.is_ahead() && !existing.differing.contains_key(&source) {
            self.compare_with(ring, slot, source, existing).await?;
        }
        Ok(existing.leaves_to_fetch(source))
    }

    /// Asks a source which leaves differ from the existing rows.
    pub(super) async fn compare_with(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        existing: &mut ExistingRows,
    ) -> Result<(), FetchError> {
        let digests = existing.digests.clone().unwrap_or_default();
        let differing = self.compare(ring, slot, source, digests, existing).await?;
        existing.differing.insert(source, differing);
        Ok(())
    }

    async fn compare(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        digests: Vec<Digest>,
        existing: &mut ExistingRows,
    ) -> Result<LeafSet, FetchError> {
        let request = PeerRequest::CompareSlot { epoch: ring.epoch(), slot, digests };
        let reply = self.parts.ask(source, request, WITHIN).await;
        match reply.map_err(FetchError::Peer)? {
            PeerReply::SlotCompared { differing, floor } => {
                existing.raise_floor(&floor);
                Ok(differing)
            }
            PeerReply::WrongEpoch { epoch } => Err(FetchError::Epoch(epoch)),
            _ => Err(protocol("the reply is not a comparison of a slot")),
        }
    }

    /// Drops the rows that a floor covers, in the leaves that differ at all sources.
    pub(super) async fn drop_covered(
        &self,
        ring: &Ring,
        slot: Slot,
        existing: &mut ExistingRows,
    ) -> Result<(), StoreError> {
        let leaves =
            existing.differing.values().fold(LeafSet::ALL, |all, differing| all.and(differing));
        existing.dropped = Some((leaves, existing.floor));
        self.drop_leaves(ring, slot, leaves, existing).await
    }

    /// Drops the rows that a floor covers and no source sent. For a live member, after the fetch.
    pub(super) async fn drop_unsent(
        &self,
        ring: &Ring,
        slot: Slot,
        existing: &ExistingRows,
    ) -> Result<(), StoreError> {
        if existing.drops_last() {
            self.drop_leaves(ring, slot, existing.requested, existing).await
        } else {
            Ok(())
        }
    }

    async fn drop_leaves(
        &self,
        ring: &Ring,
        slot: Slot,
        leaves: LeafSet,
        existing: &ExistingRows,
    ) -> Result<(), StoreError> {
        if leaves.is_empty() || existing.floor == Floor::default() {
            return Ok(());
        }
        let contents = self.parts.store.leaf_contents(slot, leaves.of_slot(slot).collect()).await?;
        let keys = contents.intact.into_iter().map(|(_, key)| (ring.token(&key), key));
        let keys: Vec<(Token, Key)> =
            keys.filter(|(token, _)| !existing.sent.contains(token)).collect();
        let mut gone = 0;
        for keys in keys.chunks(DROP_STEP) {
            gone += self.parts.store.drop_covered(existing.floor, keys.to_vec()).await?;
        }
        self.metrics.dropped.increment(gone);
        if gone > 0 {
            log::debug!(%slot, gone, "dropped keys whose version no source has");
        }
        Ok(())
    }

    /// Reports the leaves in which this node differs from the member that transfers the slot.
    ///
    /// # Errors
    /// As for [`Self::answer`].
    pub(crate) async fn answer_compare(
        &self,
        epoch: Epoch,
        slot: Slot,
        digests: &[Digest],
    ) -> Result<PeerReply, PeerError> {
        let ring = match self.as_source(epoch, slot)? {
            Ok(ring) => ring,
            Err(wrong_epoch) => return Ok(wrong_epoch),
        };
        self.let_in_is_on_disk(&ring).await?;
        let differing = match self.parts.store.leaf_sums(slot) {
            Some(sums) => {
                let pairs = (0..=u8::MAX).zip(sums.iter().zip(digests));
                LeafSet::of(
                    pairs
                        .filter(|(_, (ours, theirs))| ours.digest() != **theirs)
                        .map(|(place, _)| place),
                )
            }
            None => LeafSet::ALL,
        };
        // The floor is read after the hashes: see the invariants of `existing_rows`.
        let of_slot: SlotSet = std::iter::once(slot).collect();
        let surveys = self.parts.store.survey(of_slot).await.map_err(|e| refused(e.to_string()))?;
        let survey = surveys
            .first()
            .ok_or_else(|| refused("the purge floor of the slot is unknown".into()))?;
        Ok(PeerReply::SlotCompared { differing, floor: survey.floor })
    }
}
