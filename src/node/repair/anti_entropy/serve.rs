//! Handles the requests of an anti-entropy round that a peer has started.

use std::sync::Arc;
use std::sync::atomic::Ordering;

#[cfg(doc)]
use a3_ports::PeerRequest;
use a3_ports::{PeerError, PeerReply};
use a3_protocol::repair::hashtree::{self, SlotSums};
use a3_protocol::topology::ring::Ring;
use a3_types::{
    ChunkHashes, CompareDepth, Epoch, Key, LeafComparison, LeafDifference, NodeNum,
    PairConvergence, Slot, SlotSet, Span,
};

use super::snapshot::HashTreeSnapshot;
use super::{AntiEntropy, KeyBudget};
use crate::repair::expiry;

impl AntiEntropy {
    /// Returns the hashes of the children of the Merkle tree nodes in `spans`. The hashes cover
    /// only the slots that this node shares with `from`.
    ///
    /// # Errors
    /// Returns `Refused` if this node has not joined a cluster or is being rebuilt.
    pub(crate) fn handle_chunk_hash(
        &self,
        from: NodeNum,
        epoch: Epoch,
        left_out: SlotSet,
        spans: &[Span],
    ) -> Result<PeerReply, PeerError> {
        let ring = self.ring_if_ready()?;
        if ring.epoch() != epoch {
            return Ok(PeerReply::WrongEpoch { epoch: ring.epoch() });
        }

        let tree = HashTreeSnapshot::from_store(&*self.parts.store);
        let shared = hashtree::shared_slots(&ring, self.parts.me, from);
        let requested = || shared.iter().filter(|slot| !left_out.contains(*slot));
        let hashed: SlotSet = requested().filter(|slot| tree.slot_hash(*slot).is_some()).collect();
        let unhashed = requested().filter(|slot| !hashed.contains(*slot)).collect();

        let digests = hashtree::child_digests(&tree, &hashed, spans);
        Ok(PeerReply::ChunkHashes(ChunkHashes { left_out: unhashed, digests }))
    }

    /// Compares the record versions that the peer sent with our own, and returns the differences.
    ///
    /// # Errors
    /// Returns `Refused` if this node is not ready for a round or cannot read its rows.
    pub(crate) async fn handle_fetch_range(
        &self,
        request: LeafComparison,
    ) -> Result<PeerReply, PeerError> {
        let LeafComparison { epoch, slot, leaves, held, names_only, up_to } = request;
        let ours = self.ring_if_ready()?.epoch();
        if ours != epoch {
            return Ok(PeerReply::WrongEpoch { epoch: ours });
        }

        let refused = |error: a3_ports::StoreError| PeerError::Refused(error.to_string());
        expiry::expire_values(&self.parts).await.map_err(refused)?;
        let contents =
            self.read_leaves_to_compare(slot, &leaves, names_only).await.map_err(refused)?;
        let differences = match up_to {
            Some(up_to) => hashtree::differences_up_to(&held, &contents.intact, up_to),
            None => hashtree::differences(
                &held,
                &contents.intact,
                self.parts.clock.median_time().later.ms(),
            ),
        };

        // Tell the peer whether we are serving clients, so that it can throttle the round.
        let served = self.parts.served.total();
        let serving = self.last_request_count.swap(served, Ordering::Relaxed) != served;

        if names_only {
            // Report damaged rows as differences, even if their versions match the peer's.
            let differing: Vec<Key> =
                differences.ours.into_iter().chain(contents.damaged_keys()).collect();
            let total = differing.len();
            let names = keys_within_budget(differing);
            let more = names.len() < total;
            return Ok(PeerReply::Differences(LeafDifference {
                wanted: differences.theirs,
                records: vec![],
                names,
                more,
                serving,
            }));
        }

        let keys: Vec<(Slot, Key)> = differences.ours.into_iter().map(|key| (slot, key)).collect();
        let total = keys.len();
        let (records, looked_up) = self.parts.store.records(keys).await.map_err(refused)?;
        let more = looked_up < total;
        Ok(PeerReply::Differences(LeafDifference {
            wanted: differences.theirs,
            records,
            names: vec![],
            more,
            serving,
        }))
    }

    /// Returns the current ring, unless this node has none or its data is still being rebuilt.
    fn ring_if_ready(&self) -> Result<Arc<Ring>, PeerError> {
        if self.parts.routing.is_rebuilding() {
            return Err(PeerError::Refused("the node is being rebuilt".into()));
        }
        self.parts
            .routing
            .ring()
            .ok_or_else(|| PeerError::Refused("the node has not joined a cluster yet".into()))
    }

    /// Compares this node with another member, for a peer that is building a convergence report.
    /// A request that names this node is [`PeerRequest::restore_rows`] or
    /// [`PeerRequest::report_last_scrub`].
    ///
    /// # Errors
    /// Returns `Refused` with the reason why the comparison failed.
    pub(crate) async fn handle_converge(
        &self,
        with: NodeNum,
        depth: CompareDepth,
    ) -> Result<PeerReply, PeerError> {
        let result = if with != self.parts.me {
            let comparison = self.compare_with_timeout(with, depth).await;
            comparison.map_err(|error| PeerError::Refused(error.to_string()))?
        } else if depth == CompareDepth::Deep {
            self.handle_restore_rows().await
        } else {
            self.handle_report_last_scrub()
        };
        Ok(PeerReply::Convergence(Box::new(result)))
    }

    async fn handle_restore_rows(&self) -> PairConvergence {
        let restored = self.search_and_restore().await;
        PairConvergence { differing: restored, ..PairConvergence::default() }
    }

    fn handle_report_last_scrub(&self) -> PairConvergence {
        let scrubbed_ms = self.last_scrub_ms.load(Ordering::Relaxed);
        PairConvergence { scrubbed_ms, ..PairConvergence::default() }
    }
}

/// Returns as many of the keys as one reply may contain.
fn keys_within_budget(keys: Vec<Key>) -> Vec<Key> {
    let mut budget = KeyBudget::default();
    keys.into_iter().take_while(|key| budget.try_add(key)).collect()
}
