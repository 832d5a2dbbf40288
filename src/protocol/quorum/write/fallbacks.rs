//! The sloppy part of a write: which fallback gets a hint, and whether that hint counts.
//!
//! Suppose that n1 and n2 are the home replicas, and n2 is down. The write needs two disks, so the
//! group's fallback n3 gets a *counted* hint for n2. If n3 is down too, the write fails, because no
//! later read would look for a hint on n4. With three home replicas, the other two would be enough,
//! and any node could store an uncounted hint, which only speeds up the repair of n2.

use std::sync::Arc;

use a3_types::{NodeNum, PeerError, ReplicaResult, ReplyError};
use smallvec::SmallVec;

use super::{ACKED, WriteMachine, WriteToSend};
use crate::quorum::hints::WriteHint;
use crate::quorum::replies::Reply;
use crate::quorum::{Reachability, ReachabilityFn};

impl WriteMachine {
    /// Sends hints for the home replicas that are unreachable or have timed out. A hint is marked
    /// as counting toward the quorum only when necessary, because such hints never expire.
    pub(super) fn send_to_fallbacks(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let mut requests = SmallVec::new();
        if !self.home_replies.any(Reply::needs_fallback) {
            return requests;
        }

        let placement = Arc::clone(self.placement());
        for group in placement.groups() {
            // Count hints only if the home replicas cannot form a quorum by themselves, even when
            // all pending requests succeed.
            let may_ack = |reply: &Reply<_>| *reply == ACKED || *reply == Reply::Pending;
            let counted = self.home_replies.falls_short(group, self.level, may_ack);

            let stand_ins: Vec<NodeNum> = placement.stand_ins(group, self.level).collect();
            for target in self.home_replies.missing_homes(group) {
                requests.extend(self.send_hint(target, counted, &stand_ins, reachability));
            }
        }
        requests
    }

    /// Sends a hint for `target` to one of the `stand_ins`, unless one of them has it already.
    fn send_hint(
        &mut self,
        target: NodeNum,
        counted: bool,
        stand_ins: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> Option<WriteToSend> {
        let is_same = |hint: &WriteHint| hint.target == target && stand_ins.contains(&hint.holder);
        let to = match self.hints.sent_hints.iter().position(is_same) {
            None => self.choose_fallback(stand_ins, counted, reachability)?,
            Some(i) if self.hints.sent_hints[i].counts_toward_quorum || !counted => return None,
            // The quorum now depends on this hint, so tell its holder not to let it expire.
            Some(i) => {
                let uncounted = self.hints.sent_hints.remove(i);
                self.hints.promoted_hints.push(uncounted);
                uncounted.holder
            }
        };

        self.hints.sent_hints.push(WriteHint::sent(target, to, counted));
        Some(WriteToSend::Hint { to, target, counted })
    }

    /// Chooses the node that stores a hint. There is a choice only at `one`.
    fn choose_fallback(
        &self,
        stand_ins: &[NodeNum],
        counted: bool,
        reachability: ReachabilityFn<'_>,
    ) -> Option<NodeNum> {
        // Try a node that timed out recently only if the level depends on this hint.
        let is_usable = |node: &NodeNum| match reachability(*node) {
            _ if self.hints.has_refused(*node) => false,
            Reachability::Reachable => true,
            Reachability::Slow | Reachability::LastResort => counted,
            Reachability::Disconnected => false,
        };

        // Prefer a fallback that does not hold a hint for this write yet, because two hints on the
        // same node count as only one copy.
        let is_busy = |node| self.hints.sent_hints.iter().any(|hint| hint.holder == node);
        let rank =
            |node: &NodeNum| (is_busy(*node), reachability(*node) != Reachability::Reachable);
        stand_ins.iter().copied().filter(is_usable).min_by_key(rank)
    }

    /// Handles a fallback's reply to `Hint`.
    pub fn on_hint_reply(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        counted: bool,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.maybe_stored |= reply.as_ref().err().is_some_and(PeerError::may_have_executed);
        self.hints.on_reply(from, target, counted, reply);
        self.send_to_fallbacks(reachability)
    }

    /// Handles a fallback that reports a newer hint too far in the future to restamp above it. It
    /// counts as failed, so that a suspected home replica can complete the quorum.
    pub fn on_fallback_too_far_ahead(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        ahead_ms: u64,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let reason = format!("its clock has been {ahead_ms} ms ahead, more than CLOCK_SKEW_MAX");
        self.maybe_stored = true;
        self.hints.on_failure(from, target, true, ReplyError::Other(reason));

        let mut requests = self.send_to_fallbacks(reachability);
        requests.extend(self.ask_last_resorts_if_needed(reachability));
        requests
    }

    /// Returns best-effort hints for the home replicas that have neither a copy nor a hint. Call it
    /// once no more replies are expected.
    ///
    /// If there is no fallback, the hints are stored on a home replica that has the record. The
    /// coordinator, `me`, is preferred, because that makes the hints easy to find.
    pub fn uncounted_hints(
        &self,
        me: NodeNum,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let has_no_hint =
            |n: NodeNum| !self.hints.sent_hints.iter().any(|h| h.target == n && h.is_stored);
        let missing = self
            .home_replies
            .iter()
            .filter(|(n, reply)| !matches!(reply, Reply::Given(_)) && has_no_hint(*n))
            .filter(|(_, reply)| !reply.is_prefix_full());
        // Nearly every write returns here, without having to check which nodes are reachable.
        if missing.clone().next().is_none() {
            return SmallVec::new();
        }

        // Without a known copy, a hint would make a failed write take effect long after its response.
        if self.acked().next().is_none() && self.stored_hints().next().is_none() {
            return SmallVec::new();
        }

        let with_copy = || if self.has_acked(me) { Some(me) } else { self.acked().next() };
        let is_usable = |node: &NodeNum| {
            !self.hints.has_refused(*node) && reachability(*node) == Reachability::Reachable
        };
        let holder = self.placement().fallbacks.iter().copied().find(is_usable).or_else(with_copy);
        let Some(to) = holder else { return SmallVec::new() };
        missing
            .filter(|(n, _)| *n != to)
            .map(|(n, _)| WriteToSend::Hint { to, target: n, counted: false })
            .collect()
    }
}
