//! The sloppy part of a write: which fallback gets a hint, and whether that hint counts.
//!
//! Suppose that n1 and n2 are the home replicas, and n2 is down. The write needs two disks, so the
//! fallback n3 gets a *counted* hint for n2. With three home replicas, the other two would be
//! enough, and the hint would only speed up the repair of n2.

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
        if !self.level.counts_fallbacks() || !self.home_replies.any(Reply::needs_fallback) {
            return requests;
        }

        // Count hints toward the quorum only if the home replicas cannot form one by themselves,
        // even when all pending requests succeed.
        let counted = !self
            .home_replies
            .meets_level(self.level, |reply| *reply == ACKED || *reply == Reply::Pending);
        let targets: SmallVec<[NodeNum; 4]> = self
            .home_replies
            .iter()
            .filter(|(_, reply)| reply.needs_fallback())
            .map(|(n, _)| n)
            .collect();

        for target in targets {
            let existing = self.hints.sent_hints.iter().position(|h| h.target == target);
            let to = match existing {
                Some(i) if self.hints.sent_hints[i].counts_toward_quorum || !counted => continue,
                // The quorum now depends on this hint, so tell its holder not to let it expire.
                Some(i) => {
                    let uncounted = self.hints.sent_hints.remove(i);
                    self.hints.promoted_hints.push(uncounted);
                    uncounted.holder
                }
                None => match self.choose_fallback(target, counted, reachability) {
                    Some(to) => to,
                    None => continue,
                },
            };
            self.hints.sent_hints.push(WriteHint::sent(target, to, counted));
            requests.push(WriteToSend::Hint { to, target, counted });
        }
        requests
    }

    /// Chooses the node that stores the hint for `target`.
    fn choose_fallback(
        &self,
        target: NodeNum,
        counted: bool,
        reachability: ReachabilityFn<'_>,
    ) -> Option<NodeNum> {
        // Prefer a fallback that does not hold a hint for this write yet, because two hints on the
        // same node count as only one copy.
        let busy = |n: NodeNum| self.hints.sent_hints.iter().any(|h| h.holder == n);
        let free = self.fallbacks(reachability).find(|n| !busy(*n));

        // While the slot moves, a new replica can stand in for an old one.
        let gaining = || {
            let is_free = |n: &NodeNum| {
                !busy(*n)
                    && !self.hints.has_refused(*n)
                    && reachability(*n) == Reachability::Reachable
            };
            let is_needed = counted && self.placement().was_home(target);
            let candidate = self.placement().gaining.iter().copied().find(is_free);
            if is_needed { candidate } else { None }
        };

        // Try a node that timed out recently only if the quorum depends on this hint.
        let last_resorts = || {
            self.fallbacks_matching(|n| counted && reachability(n) != Reachability::Disconnected)
        };
        let free_last_resort = || last_resorts().find(|n| !busy(*n));

        // A second hint on one node counts if the target of the first one acknowledges after all.
        let shared = || self.fallbacks(reachability).chain(last_resorts()).next();
        free.or_else(gaining).or_else(free_last_resort).or_else(shared)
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
    /// counts as failed, so that another fallback or a suspected home replica can complete the quorum.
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

        let with_copy = || if self.has_acked(me) { Some(me) } else { self.acked().next() };
        let holder = self.fallbacks(reachability).next().or_else(with_copy);
        let Some(to) = holder else { return SmallVec::new() };
        missing
            .filter(|(n, _)| *n != to)
            .map(|(n, _)| WriteToSend::Hint { to, target: n, counted: false })
            .collect()
    }

    /// Returns the reachable fallbacks in order, without those that rejected a hint.
    fn fallbacks<'a>(
        &'a self,
        reachability: ReachabilityFn<'a>,
    ) -> impl Iterator<Item = NodeNum> + 'a {
        self.fallbacks_matching(move |n| reachability(n) == Reachability::Reachable)
    }

    fn fallbacks_matching<'a>(
        &'a self,
        is_eligible: impl Fn(NodeNum) -> bool + 'a,
    ) -> impl Iterator<Item = NodeNum> + 'a {
        self.placement()
            .fallbacks
            .iter()
            .copied()
            .filter(move |n| !self.hints.has_refused(*n) && is_eligible(*n))
    }
}
