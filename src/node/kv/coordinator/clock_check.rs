//! Checks this node's wall clock before a write is given a timestamp.
//!
//! A bad timestamp is permanent, because every hybrid clock advances past the timestamps it sees
//! and never goes back. A node whose wall clock is unconfirmed therefore issues a timestamp only if
//! the nodes that agree with its clock are enough to acknowledge the write. Otherwise, the write
//! waits for more clock samples or fails without a timestamp.
//!
//! Caveat: a reply that takes a second or longer yields no clock sample. Its sender is assumed to
//! agree, because a slow network would otherwise block all writes.

use std::sync::Arc;

use a3_ports::{ReadPart, ReplicaRequest};
use a3_protocol::quorum::{Reachability, WriteMachine, WriteState};
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::{Key, Level, NodeNum, ReplyError, Version};
use tokio::time::Instant;

use super::Coordinator;
use crate::clock::WallClock;
use crate::kv::request::{Failure, FailureKind};
use crate::shared::deadline::Deadline;

impl Coordinator {
    /// Waits until it is safe to issue a timestamp for a write of `key` at `level`.
    ///
    /// # Errors
    /// Fails if this node's clock is wrong, or too few nodes replied. Nothing was written.
    pub(crate) async fn check_clock(
        &self,
        ring: &Ring,
        key: &Key,
        level: Level,
        deadline: Deadline,
    ) -> Result<(), Failure> {
        if self.parts.clock.check_wall_clock() == WallClock::Confirmed {
            return Ok(());
        }

        // Boxed to keep the future small in the common case.
        Box::pin(self.collect_clocks(ring, key, level, deadline))
            .await
            .map_err(Failure::not_applied)
    }

    /// Samples the peers' clocks until enough of them agree with ours to form the write's quorum,
    /// or until that becomes impossible.
    async fn collect_clocks(
        &self,
        ring: &Ring,
        key: &Key,
        level: Level,
        deadline: Deadline,
    ) -> Result<(), Failure> {
        let clock = &self.parts.clock;
        let placement = ring.placement(ring.token(key).slot());
        let skew_error = |by_ms| Err(Failure::unsent(FailureKind::ClockSkew { by_ms }, level));
        let exceeds_skew =
            |by_ms: &i64| u64::try_from(*by_ms).is_ok_and(|ms| ms > clock.skew_max_ms());

        let mut round = None;
        let mut replied = vec![self.parts.me];
        let mut pending = self.unsampled_peers(ring);
        loop {
            match clock.check_wall_clock() {
                WallClock::Confirmed => return Ok(()),
                WallClock::Skewed { by_ms } => return skew_error(by_ms),
                WallClock::Unconfirmed => {}
            }

            let agrees = |node| match clock.offset_from_node_ms(node) {
                Some(by_ms) => !exceeds_skew(&by_ms),
                None => replied.contains(&node),
            };
            if self.predict_failure(placement, level, agrees).is_none() {
                return Ok(());
            }

            // Give up if there would be no quorum even if every peer that has yet to reply agreed
            // with our clock.
            let may_agree = |node| agrees(node) || pending.contains(&node);
            if let Some(failed) = self.predict_failure(placement, level, may_agree) {
                let mut offsets =
                    member_numbers(ring).filter_map(|node| clock.offset_from_node_ms(node));
                if let Some(by_ms) = offsets.find(exceeds_skew) {
                    return skew_error(by_ms);
                }
                let kind = FailureKind::Unavailable;
                return Err(Failure::with_replies(kind, level, placement, Vec::new(), failed));
            }

            // Every reply carries its sender's clock, so any cheap request will do.
            let round = round.get_or_insert_with(|| {
                let key = key.clone();
                let part = ReadPart::Version;
                let request = ReplicaRequest::Read { key, part, hints: false };
                self.broadcast(&pending, ring.epoch(), &request, deadline)
            });
            let (from, reply) = match round.next_reply().await {
                Some(received) if Instant::now() < deadline.end() => received,
                _ => return Err(timeout_failure(placement, level, agrees)),
            };

            pending.retain(|node| *node != from);
            if reply.is_ok() {
                replied.push(from);
            }
        }
    }

    /// Returns the connected peers for which there is no clock sample.
    fn unsampled_peers(&self, ring: &Ring) -> Vec<NodeNum> {
        member_numbers(ring)
            .filter(|node| *node != self.parts.me)
            .filter(|node| self.parts.health.reachability(*node) != Reachability::Disconnected)
            .filter(|node| self.parts.clock.offset_from_node_ms(*node).is_none())
            .collect()
    }

    /// Simulates a write in which only some nodes participate. Returns the error for each home
    /// replica if the write would fail, and `None` if it could succeed.
    pub(super) fn predict_failure(
        &self,
        placement: &Arc<Placement>,
        level: Level,
        participates: impl Fn(NodeNum) -> bool,
    ) -> Option<Vec<(NodeNum, ReplyError)>> {
        let mut machine = WriteMachine::plain(Arc::clone(placement), level, Version::default());
        machine.start(&|node| {
            if participates(node) {
                self.parts.health.reachability(node)
            } else {
                Reachability::Disconnected
            }
        });
        (machine.state() == WriteState::Failed).then(|| machine.failures())
    }
}

fn member_numbers(ring: &Ring) -> impl Iterator<Item = NodeNum> + '_ {
    ring.topology().members.iter().map(|member| member.node)
}

pub(super) fn timeout_failure(
    placement: &Placement,
    level: Level,
    agrees: impl Fn(NodeNum) -> bool,
) -> Failure {
    let (agreeing, silent): (Vec<_>, Vec<_>) =
        placement.home_replicas().iter().partition(|node| agrees(**node));
    let failed = silent.into_iter().map(|node| (node, ReplyError::NoReply)).collect();
    Failure::with_replies(FailureKind::TimedOut, level, placement, agreeing, failed)
}
