//! Compares a slot's existing rows with its sources, and drops those that were deleted and purged
//! elsewhere. See [`existing_rows`](super::existing_rows) for the algorithm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest, StoreError};
use a3_protocol::topology::ring::Ring;
use a3_types::{Digest, Epoch, Floor, HashSum, Key, Leaf, LeafSet, NodeNum, Slot, SlotSet, Token};
use tokio::time::{Instant, sleep};

use super::existing_rows::ExistingRows;
use super::{CALL_TIMEOUT, FetchError, SlotTransfer, protocol_error, refusal_error};

/// How long to wait for a slot's hashes, which the store computes after startup.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
const HASH_POLL_INTERVAL: Duration = Duration::from_millis(20);
const DROPS_PER_CALL: usize = 256;

impl SlotTransfer {
    /// Inspects the rows that this node already has for the slot. `floor` is the highest purge
    /// floor seen in earlier transfer attempts. The transfer restarts only if a source reports a
    /// higher floor.
    pub(super) async fn inspect_existing_rows(
        &self,
        ring: &Ring,
        slot: Slot,
        floor: Floor,
    ) -> ExistingRows {
        let was_replica = ring.placement(slot).was_home(self.parts.me);
        let is_serving = !self.parts.routing.is_rebuilding();

        let leaf_digests = match self.wait_for_leaf_sums(slot).await {
            Some(sums) if sums.iter().all(|sum| *sum == HashSum::default()) => None,
            Some(sums) => Some(sums.iter().map(HashSum::digest).collect()),
            // The hashes are not known, so every leaf counts as different.
            None => Some(vec![Digest(0); Leaf::PER_SLOT]),
        };

        ExistingRows {
            leaf_digests,
            was_already_replica: was_replica && is_serving,
            is_serving,
            differing_leaves: BTreeMap::new(),
            floor,
            initial_floor: floor,
            pruned_leaves: None,
            has_fetched: false,
            leaves_requested_from_all_sources: LeafSet::ALL,
            received_tokens: BTreeSet::new(),
        }
    }

    async fn wait_for_leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        let deadline = Instant::now() + HASH_TIMEOUT;
        loop {
            match self.parts.store.leaf_sums(slot) {
                None if Instant::now() < deadline => sleep(HASH_POLL_INTERVAL).await,
                sums => return sums,
            }
        }
    }

    /// Returns the Merkle tree leaves to request from `source`. Once we have fetched from one
    /// replica, we ask the others only for the leaves that still differ. Replicas are nearly
    /// identical, so most records are transferred only once.
    pub(super) async fn leaves_to_fetch(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        existing: &mut ExistingRows,
    ) -> Result<LeafSet, FetchError> {
        let current_sums = self.parts.store.leaf_sums(slot);
        if existing.has_fetched
            && let Some(sums) = current_sums
        {
            let digests = sums.iter().map(HashSum::digest).collect();
            return self.compare(ring, slot, source, digests, existing).await;
        }

        if existing.has_rows() && !existing.differing_leaves.contains_key(&source) {
            self.compare_with_source(ring, slot, source, existing).await?;
        }
        Ok(existing.leaves_to_fetch(source))
    }

    /// Asks the replica `source` which of its Merkle tree leaves differ from our existing rows.
    pub(super) async fn compare_with_source(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        existing: &mut ExistingRows,
    ) -> Result<(), FetchError> {
        let digests = existing.leaf_digests.clone().unwrap_or_default();
        let differing = self.compare(ring, slot, source, digests, existing).await?;
        existing.differing_leaves.insert(source, differing);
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
        let reply = self.parts.call_member(source, request, CALL_TIMEOUT).await;
        match reply.map_err(FetchError::Peer)? {
            PeerReply::SlotCompared { differing, floor } => {
                existing.raise_floor(&floor);
                Ok(differing)
            }
            PeerReply::WrongEpoch { epoch } => Err(FetchError::EpochMismatch(epoch)),
            _ => Err(protocol_error("expected a slot comparison in the reply")),
        }
    }

    /// Drops local rows that the other replicas may have deleted and purged. A Merkle tree leaf is
    /// left alone if its hash matches that of any source replica.
    pub(super) async fn drop_rows_below_floor(
        &self,
        ring: &Ring,
        slot: Slot,
        existing: &mut ExistingRows,
    ) -> Result<(), StoreError> {
        let leaves = existing
            .differing_leaves
            .values()
            .fold(LeafSet::ALL, |all, differing| all.intersection(differing));
        existing.pruned_leaves = Some((leaves, existing.floor));
        self.drop_rows_in_leaves(ring, slot, leaves, existing).await
    }

    /// After a fetch, drops the local rows below the purge floor that no source replica sent us. A
    /// member that serves the slot during the transfer calls this instead of
    /// [`Self::drop_rows_below_floor`].
    pub(super) async fn drop_rows_absent_from_sources(
        &self,
        ring: &Ring,
        slot: Slot,
        existing: &ExistingRows,
    ) -> Result<(), StoreError> {
        if existing.drops_after_fetch() {
            self.drop_rows_in_leaves(
                ring,
                slot,
                existing.leaves_requested_from_all_sources,
                existing,
            )
            .await
        } else {
            Ok(())
        }
    }

    async fn drop_rows_in_leaves(
        &self,
        ring: &Ring,
        slot: Slot,
        leaves: LeafSet,
        existing: &ExistingRows,
    ) -> Result<(), StoreError> {
        if leaves.is_empty() || existing.floor == Floor::default() {
            return Ok(());
        }

        let contents =
            self.parts.store.leaf_contents(slot, leaves.leaves_in_slot(slot).collect()).await?;
        let keys = contents.intact.into_iter().map(|(_, key)| (ring.token(&key), key));
        let keys: Vec<(Token, Key)> =
            keys.filter(|(token, _)| !existing.received_tokens.contains(token)).collect();

        let mut dropped = 0;
        for batch in keys.chunks(DROPS_PER_CALL) {
            dropped +=
                self.parts.store.drop_records_below_floor(existing.floor, batch.to_vec()).await?;
        }

        self.metrics.rows_dropped.increment(dropped);
        if dropped > 0 {
            tracing::debug!(
                %slot,
                gone = dropped,
                "dropped old records that no longer exist on any source replica"
            );
        }
        Ok(())
    }

    /// Tells a member that is fetching the slot which of its leaves differ from ours.
    ///
    /// # Errors
    /// See [`Self::handle_fetch_slot`].
    pub(crate) async fn handle_compare_slot(
        &self,
        epoch: Epoch,
        slot: Slot,
        digests: &[Digest],
    ) -> Result<PeerReply, PeerError> {
        let ring = match self.check_source(epoch, slot)? {
            Ok(ring) => ring,
            Err(wrong_epoch) => return Ok(wrong_epoch),
        };
        self.flush_older_epochs(&ring).await?;

        let differing = match self.parts.store.leaf_sums(slot) {
            Some(sums) => {
                let matches =
                    sums.iter().zip(digests).map(|(ours, theirs)| ours.digest() == *theirs);
                let leaves = (0..=u8::MAX).zip(matches);
                LeafSet::from_positions(
                    leaves.filter(|(_, is_equal)| !is_equal).map(|(index, _)| index),
                )
            }
            None => LeafSet::ALL,
        };

        // Read the purge floor after the hashes, so that it covers every tombstone that had been
        // purged when the hashes were read.
        let slots: SlotSet = std::iter::once(slot).collect();
        let surveys =
            self.parts.store.survey(slots).await.map_err(|e| refusal_error(e.to_string()))?;
        let survey = surveys
            .first()
            .ok_or_else(|| refusal_error("the slot's purge floor is unknown".into()))?;
        Ok(PeerReply::SlotCompared { differing, floor: survey.floor })
    }
}
