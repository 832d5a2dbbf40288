//! Keeps a write that fails on a node with a fast clock from beating its client's later writes.
//!
//! Suppose that n1's clock is 3 s ahead, and n1 is cut off. It stores a write, which then fails. The
//! client sends the write again to n2, and later overwrites the value. Both writes get lower
//! timestamps than the failed attempt, which wins when the partition heals.
//!
//! So n1 first lets a quorum hear its clock. If it cannot, the write is stored nowhere. If it can,
//! that quorum's clocks have passed the write's timestamp. This costs a round trip, so it is done only
//! for a client that asks for protection from its failed attempts, by sending a deadline.

use a3_ports::{ReadPart, ReplicaRequest};
use a3_protocol::topology::ring::Ring;
use a3_types::Level;

use super::Coordinator;
use super::clock_check::timeout_failure;
use crate::kv::request::{Failure, FailureKind, Put};

/// The other clocks make up a smaller lead by the time that a client has retried.
const HARMLESS_LEAD_MS: u64 = 10;

impl Coordinator {
    pub(super) fn must_announce_clock(&self, put: &Put) -> bool {
        put.deadline.client_leaves_at.is_some()
            && put.level != Level::One
            && self.parts.clock.lead_ms() > HARMLESS_LEAD_MS
    }

    /// Waits until enough nodes for the write's level have seen this node's hybrid clock.
    ///
    /// # Errors
    /// Fails if too few nodes replied. Nothing was written.
    pub(super) async fn announce_clock(&self, ring: &Ring, put: &Put) -> Result<(), Failure> {
        let placement = ring.placement(ring.token(&put.key).slot());
        let mut pending = placement.home_replicas().to_vec();
        pending.extend(placement.groups().filter_map(|group| group.fallback));
        pending.sort_unstable();
        pending.dedup();

        // Every message carries its sender's clock, so any cheap request will do.
        let key = put.key.clone();
        let request = ReplicaRequest::Read { key, part: ReadPart::Version, hints: false };
        let mut round = self.broadcast(&pending, ring.epoch(), &request, put.deadline);

        let mut informed = Vec::new();
        loop {
            let is_informed = |node| informed.contains(&node);
            if self.predict_failure(placement, put.level, is_informed).is_none() {
                return Ok(());
            }

            let may_be_informed = |node| is_informed(node) || pending.contains(&node);
            if let Some(failed) = self.predict_failure(placement, put.level, may_be_informed) {
                let kind = FailureKind::Unavailable;
                return Err(Failure::with_replies(kind, put.level, placement, Vec::new(), failed));
            }

            let Some((from, reply)) = round.next_reply().await else {
                return Err(timeout_failure(placement, put.level, is_informed));
            };
            pending.retain(|node| *node != from);
            if reply.is_ok() {
                informed.push(from);
            }
        }
    }
}
