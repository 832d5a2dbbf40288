//! The other side of a round: replies to the peer that compares itself with this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use a3_ports::{PeerError, PeerReply};
use a3_protocol::repair::hashtree::{self, SlotSums};
use a3_protocol::topology::ring::Ring;
use a3_types::{
    ChunkHashes, CompareDepth, Epoch, Key, LeafComparison, LeafDifference, NodeNum, Slot, SlotSet,
    Span,
};

use super::snapshot::HashTreeSnapshot;
use super::{AntiEntropy, KeyBudget, RoundError};
use crate::repair::expiry;

impl AntiEntropy {
    /// Returns the digests of these spans' parts, over the slots shared with that peer.
    ///
    /// # Errors
    /// `Refused` before there is a cluster.
    pub(crate) fn answer_chunk_hash(
        &self,
        from: NodeNum,
        epoch: Epoch,
        left_out: SlotSet,
        spans: &[Span],
    ) -> Result<PeerReply, PeerError> {
        let ring = self.ring_to_compare_under()?;
        if ring.epoch() != epoch {
            return Ok(PeerReply::WrongEpoch { epoch: ring.epoch() });
        }
        let tree = HashTreeSnapshot::of(&*self.parts.store);
        let shared = hashtree::shared(&ring, self.parts.me, from);
        let is_requested = |slot: &Slot| shared.contains(*slot) && !left_out.contains(*slot);
        let is_summed = |slot: &Slot| tree.slot(*slot).is_some();
        let summed: SlotSet = shared.iter().filter(is_requested).filter(is_summed).collect();
        let unknown = shared.iter().filter(is_requested).filter(|slot| !is_summed(slot)).collect();
        let digests = hashtree::digests(&tree, &summed, spans);
        Ok(PeerReply::ChunkHashes(ChunkHashes { left_out: unknown, digests }))
    }

    /// Returns the differences between the peer's list and this node's rows.
    ///
    /// # Errors
    /// `Refused` before there is a cluster, or where the rows cannot be read.
    pub(crate) async fn answer_fetch_range(
        &self,
        exchange: LeafComparison,
    ) -> Result<PeerReply, PeerError> {
        let LeafComparison { epoch, slot, leaves, held, names_only, up_to } = exchange;
        let ours = self.ring_to_compare_under()?.epoch();
        if ours != epoch {
            return Ok(PeerReply::WrongEpoch { epoch: ours });
        }
        let refused = |error: a3_ports::StoreError| PeerError::Refused(error.to_string());
        expiry::reap(&self.parts).await.map_err(refused)?;
        let holdings = self.parts.store.leaf_contents(slot, leaves).await.map_err(refused)?;
        let found = match up_to {
            Some(up_to) => hashtree::differences_up_to(&held, &holdings.intact, up_to),
            None => hashtree::differences(
                &held,
                &holdings.intact,
                self.parts.clock.median_time().later.ms(),
            ),
        };
        let served = self.parts.served.total();
        let serving = self.served_before.swap(served, Ordering::Relaxed) != served;
        if names_only {
            // A damaged row here counts as no copy, even if the peer's copy is the same.
            let differing: Vec<Key> = found.ours.into_iter().chain(holdings.suspects()).collect();
            let total = differing.len();
            let names = within_budget(differing);
            let more = names.len() < total;
            return Ok(PeerReply::Differences(LeafDifference {
                wanted: found.theirs,
                records: vec![],
                names,
                more,
                serving,
            }));
        }
        let keys: Vec<(Slot, Key)> = found.ours.into_iter().map(|key| (slot, key)).collect();
        let total = keys.len();
        let (records, looked_up) = self.parts.store.records(keys).await.map_err(refused)?;
        let more = looked_up < total;
        Ok(PeerReply::Differences(LeafDifference {
            wanted: found.theirs,
            records,
            names: vec![],
            more,
            serving,
        }))
    }

    /// Returns the ring to compare under.
    ///
    /// # Errors
    /// `Refused` if there is no ring, or if the node is being rebuilt and still lacks rows.
    fn ring_to_compare_under(&self) -> Result<Arc<Ring>, PeerError> {
        if self.parts.routing.is_rebuilding() {
            return Err(PeerError::Refused("the node is being rebuilt".into()));
        }
        self.parts
            .routing
            .ring()
            .ok_or_else(|| PeerError::Refused("the node has not joined a cluster yet".into()))
    }

    /// Compares this node with that member.
    ///
    /// # Errors
    /// `Refused` with the reason why the comparison failed.
    pub(crate) async fn answer_converge(
        &self,
        with: NodeNum,
        depth: CompareDepth,
    ) -> Result<PeerReply, PeerError> {
        let convergence = self
            .compare_with_timeout(with, depth)
            .await
            .map_err(|stop: RoundError| PeerError::Refused(stop.to_string()))?;
        Ok(PeerReply::Convergence(Box::new(convergence)))
    }
}

/// Returns as many of the keys as one reply may contain.
fn within_budget(keys: Vec<Key>) -> Vec<Key> {
    let mut budget = KeyBudget::default();
    keys.into_iter().take_while(|key| budget.try_add(key)).collect()
}
