//! The check of this node's wall clock before a write gets a timestamp.
//!
//! All hybrid clocks follow every timestamp that is issued, and never go back. So a node whose wall
//! clock is not confirmed issues one only for a write that needs no other clock: the nodes that
//! agree with it can acknowledge the write alone. Any other write waits for more clocks, or fails
//! before it has a timestamp.
//!
//! Caveat: a reply that took a second shows no clock. Its sender counts as agreeing, as a slow
//! network would otherwise stop all writes.

use std::sync::Arc;

use a3_ports::{ReadPart, ReplicaRequest};
use a3_protocol::quorum::{Reachability, WriteMachine, WriteState};
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::{Key, Level, NodeNum, ReplyError, Version};
use tokio::time::Instant;

use super::Coordinator;
use crate::clock::WallClock;
use crate::kv::request::{Failure, FailureKind};

impl Coordinator {
    /// Returns when a write of the key at this level may get a timestamp.
    ///
    /// # Errors
    /// This node's clock is wrong, or too few nodes replied. Nothing was written.
    pub(crate) async fn check_clock(
        &self,
        ring: &Ring,
        key: &Key,
        level: Level,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if self.parts.clock.check_wall() == WallClock::Confirmed {
            return Ok(());
        }
        // Boxed, so that the futures of other writes need no memory for it.
        Box::pin(self.collect_clocks(ring, key, level, deadline))
            .await
            .map_err(Failure::not_applied)
    }

    async fn collect_clocks(
        &self,
        ring: &Ring,
        key: &Key,
        level: Level,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let clock = &self.parts.clock;
        let placement = ring.placement(ring.token(key).slot());
        let skewed = |by_ms| Err(Failure::unsent(FailureKind::ClockSkew { by_ms }, level));
        let is_too_far =
            |by_ms: &i64| u64::try_from(*by_ms).is_ok_and(|ms| ms > clock.skew_max_ms());
        let members = || ring.topology().members.iter().map(|member| member.node);
        let is_connected =
            |node| self.parts.health.reachability(node) != Reachability::Disconnected;
        let mut round = None;
        let mut replied = vec![self.parts.me];
        let mut pending: Vec<NodeNum> = members()
            .filter(|node| *node != self.parts.me && is_connected(*node))
            .filter(|node| clock.ahead_of_ms(*node).is_none())
            .collect();
        loop {
            match clock.check_wall() {
                WallClock::Confirmed => return Ok(()),
                WallClock::Skewed { by_ms } => return skewed(by_ms),
                WallClock::Unconfirmed => {}
            }
            let agrees = |node| match clock.ahead_of_ms(node) {
                Some(by_ms) => !is_too_far(&by_ms),
                None => replied.contains(&node),
            };
            if self.shortage(placement, level, agrees).is_none() {
                return Ok(());
            }
            let may_agree = |node| agrees(node) || pending.contains(&node);
            if let Some(failed) = self.shortage(placement, level, may_agree) {
                let disputed = members().filter_map(|n| clock.ahead_of_ms(n)).find(is_too_far);
                let kind = FailureKind::Unavailable;
                let failure = Failure::with_replies(kind, level, placement, Vec::new(), failed);
                return disputed.map_or(Err(failure), skewed);
            }
            let round = round.get_or_insert_with(|| {
                let key = key.clone();
                let part = ReadPart::Version;
                let request = ReplicaRequest::Read { key, part, hints: false };
                self.ask(&pending, ring.epoch(), &request, deadline)
            });
            let next = round.next().await.filter(|_| Instant::now() < deadline);
            let Some((from, reply)) = next else {
                let (agreed, silent): (Vec<_>, Vec<_>) =
                    placement.home_replicas().iter().partition(|node| agrees(**node));
                let failed = silent.into_iter().map(|n| (n, ReplyError::NoReply));
                let kind = FailureKind::TimedOut;
                return Err(Failure::with_replies(
                    kind,
                    level,
                    placement,
                    agreed,
                    failed.collect(),
                ));
            };
            pending.retain(|node| *node != from);
            replied.extend(reply.is_ok().then_some(from));
        }
    }

    /// Returns why each home replica would fail, if these nodes cannot meet the level alone.
    fn shortage(
        &self,
        placement: &Arc<Placement>,
        level: Level,
        takes_part: impl Fn(NodeNum) -> bool,
    ) -> Option<Vec<(NodeNum, ReplyError)>> {
        let mut machine = WriteMachine::plain(Arc::clone(placement), level, Version::default());
        machine.start(&|node| match takes_part(node) {
            true => self.parts.health.reachability(node),
            false => Reachability::Disconnected,
        });
        (machine.state() == WriteState::Failed).then(|| machine.failed())
    }
}
