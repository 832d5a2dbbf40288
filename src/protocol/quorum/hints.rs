//! The hints that one write has sent, and how many of them count toward its sloppy quorum.
//!
//! If n2 is down and n4 stores the record in its place, n2 is the *target* of the hint and n4 its
//! *holder*. Should n2 acknowledge after all, the two count as a single copy.

use a3_types::{NodeNum, ReplicaReply, ReplicaResult, ReplyError};
use smallvec::SmallVec;

/// A hint that was sent in place of a home replica's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct WriteHint {
    pub(super) target: NodeNum,
    pub(super) holder: NodeNum,
    /// Whether the write relies on this hint to meet its level.
    pub(super) counted: bool,
    /// Whether the holder has confirmed that the hint is on disk.
    pub(super) kept: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WriteHints {
    pub(super) sent: SmallVec<[WriteHint; 2]>,
    /// Uncounted hints that were sent again as counted ones. A node that rejects the second request
    /// may still deliver the first hint.
    pub(super) replaced: Vec<WriteHint>,
    /// Fallbacks that did not store a hint, and why.
    pub(super) refused: Vec<(NodeNum, ReplyError)>,
}

impl WriteHints {
    /// Records a fallback's reply. A hint that was not stored is dropped.
    pub(super) fn on_reply(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        counted: bool,
        reply: &ReplicaResult,
    ) {
        let is_asked = |h: &WriteHint| (h.target, h.holder, h.counted) == (target, from, counted);
        let mut hints = self.sent.iter_mut().chain(&mut self.replaced);
        let Some(hint) = hints.find(|hint| is_asked(hint)) else { return };
        if let Ok(ReplicaReply::Hinted) = reply {
            hint.kept = true;
        } else if let Some(at) = self.replaced.iter().position(is_asked) {
            self.replaced.remove(at);
        } else {
            self.sent.retain(|hint| !is_asked(hint));
            self.refused.push((from, ReplyError::of(reply)));
        }
    }

    pub(super) fn has_refused(&self, node: NodeNum) -> bool {
        self.refused.iter().any(|(fallback, _)| *fallback == node)
    }

    /// Returns the hints that are stored, or may be.
    pub(super) fn unrefused(&self) -> impl Iterator<Item = &WriteHint> {
        self.sent.iter().chain(&self.replaced)
    }

    /// Whether some reply is still missing.
    pub(super) fn is_open(&self) -> bool {
        self.unrefused().any(|hint| !hint.kept)
    }

    /// Counts the disks that add a copy to those of this write set: each one once, and none for a
    /// home replica that has its copy.
    pub(super) fn disks(
        &self,
        set: &[NodeNum],
        counts: impl Fn(&WriteHint) -> bool,
        has_copy: impl Fn(NodeNum) -> bool,
    ) -> usize {
        let mut disks: SmallVec<[NodeNum; 4]> = SmallVec::new();
        for hint in self.sent.iter().filter(|hint| set.contains(&hint.target) && counts(hint)) {
            let is_counted = set.contains(&hint.holder) && has_copy(hint.holder);
            if !has_copy(hint.target) && !is_counted && !disks.contains(&hint.holder) {
                disks.push(hint.holder);
            }
        }
        disks.len()
    }
}
