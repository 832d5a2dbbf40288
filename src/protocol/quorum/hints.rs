//! The hints that one write has sent, and how many of them count toward its sloppy quorum.
//!
//! If n2 is down and n4 stores the record in its place, n2 is the *target* of the hint and n4 its
//! *holder*. Should n2 acknowledge after all, the two count as a single copy.

use a3_types::{Hlc, NodeNum, ReplicaResult, ReplyError};
use smallvec::SmallVec;

use crate::topology::group::Group;

/// A hint that was sent in place of a home replica's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct WriteHint {
    pub(super) target: NodeNum,
    pub(super) holder: NodeNum,
    /// Whether this hint counts toward the write's quorum.
    pub(super) counts_toward_quorum: bool,
    /// Whether the holder has confirmed that the hint is on disk.
    pub(super) is_stored: bool,
    /// The timestamp of a newer hint that the holder has reported.
    pub(super) newer_hint: Option<Hlc>,
}

impl WriteHint {
    pub(super) fn sent(target: NodeNum, holder: NodeNum, counts_toward_quorum: bool) -> Self {
        Self { target, holder, counts_toward_quorum, is_stored: false, newer_hint: None }
    }

    fn was_sent_as(&self, target: NodeNum, holder: NodeNum, counted: bool) -> bool {
        (self.target, self.holder, self.counts_toward_quorum) == (target, holder, counted)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WriteHints {
    pub(super) sent_hints: SmallVec<[WriteHint; 2]>,
    /// The original, best-effort requests for hints that were later resent to count toward the
    /// quorum. Even if a fallback rejects the second request, it may have stored the first one and
    /// may still deliver it.
    pub(super) promoted_hints: Vec<WriteHint>,
    /// Fallbacks that did not store a hint, and why.
    pub(super) failed_fallbacks: Vec<(NodeNum, ReplyError)>,
}

impl WriteHints {
    /// Records a fallback's reply, and forgets the hint if it was not stored.
    pub(super) fn on_reply(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        counted: bool,
        reply: &ReplicaResult,
    ) {
        let Some(reply) = reply.as_ref().ok().filter(|reply| reply.has_stored_hint()) else {
            return self.on_failure(from, target, counted, ReplyError::from_result(reply));
        };

        let mut hints = self.sent_hints.iter_mut().chain(&mut self.promoted_hints);
        if let Some(hint) = hints.find(|hint| hint.was_sent_as(target, from, counted)) {
            hint.is_stored = true;
            hint.newer_hint = reply.newer_hint();
        }
    }

    /// Forgets a hint that cannot count, so that another node can take its place.
    pub(super) fn on_failure(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        counted: bool,
        reason: ReplyError,
    ) {
        let matches_request = |hint: &WriteHint| hint.was_sent_as(target, from, counted);
        if let Some(index) = self.promoted_hints.iter().position(matches_request) {
            self.promoted_hints.remove(index);
        } else if self.sent_hints.iter().any(matches_request) {
            self.sent_hints.retain(|hint| !matches_request(hint));
            self.failed_fallbacks.push((from, reason));
        }
    }

    pub(super) fn has_refused(&self, node: NodeNum) -> bool {
        self.failed_fallbacks.iter().any(|(fallback, _)| *fallback == node)
    }

    /// Returns the hints that are stored or still in flight.
    pub(super) fn possibly_stored(&self) -> impl Iterator<Item = &WriteHint> {
        self.sent_hints.iter().chain(&self.promoted_hints)
    }

    /// Returns the holders whose reply is still missing.
    pub(super) fn awaited_holders(&self) -> impl Iterator<Item = NodeNum> {
        self.possibly_stored().filter(|hint| !hint.is_stored).map(|hint| hint.holder)
    }

    /// Counts the extra copies that the `stand_ins` of a group contribute to it. Each disk counts at
    /// most once, and a hint does not count if its target has the record itself.
    pub(super) fn count_holders(
        &self,
        group: Group<'_>,
        stand_ins: impl Iterator<Item = NodeNum>,
        counts: impl Fn(&WriteHint) -> bool,
        has_copy: impl Fn(NodeNum) -> bool,
    ) -> usize {
        let is_extra_copy = |hint: &WriteHint| {
            group.homes.contains(&hint.target) && counts(hint) && !has_copy(hint.target)
        };
        let holds_extra_copy = |node: &NodeNum| {
            self.sent_hints.iter().any(|hint| hint.holder == *node && is_extra_copy(hint))
        };
        stand_ins.filter(holds_extra_copy).count()
    }
}
