//! What a write tells its client: who has a copy, who failed, and whether it may have been stored.
//!
//! Everything here is computed from replies, and never from what was sent.

use a3_types::{Level, NodeNum, RecordSummary, ReplyError};

use super::{ACKED, WriteMachine, WriteReply};
use crate::quorum::replies::Reply;
use crate::topology::group::Group;

impl WriteMachine {
    /// Returns the home replicas that have the write on disk.
    pub fn acked(&self) -> impl Iterator<Item = NodeNum> + '_ {
        self.home_replies.iter().filter(|(_, reply)| **reply == ACKED).map(|(n, _)| n)
    }

    /// Returns how many copies count toward the quorum. With two groups, this is the smaller count.
    pub fn copy_count(&self) -> usize {
        let copies_in = |group: Group<'_>| {
            let hints = self.count_hints(group, |hint| self.acknowledges(hint));
            hints + self.acked().filter(|node| group.homes.contains(node)).count()
        };
        self.placement().groups().map(copies_in).min().unwrap_or(0)
    }

    /// Returns pairs of a home replica and the node that stores its hint. Home replicas that
    /// acknowledged later are left out.
    pub fn stored_hints(&self) -> impl Iterator<Item = (NodeNum, NodeNum)> + '_ {
        self.hints
            .sent_hints
            .iter()
            .filter(|h| h.is_stored && !self.has_acked(h.target))
            .map(|h| (h.target, h.holder))
    }

    /// Whether the write reached a majority of the home replicas without relying on hints. A
    /// restamped write must also have heard from a majority in its first round.
    pub fn is_strict(&self) -> bool {
        self.majority_replied && self.majority_acked()
    }

    /// Whether the write created the key, because no replica held a live value from another write.
    pub fn has_created_key(&self) -> bool {
        !self.had_live_value
    }

    /// Whether a majority of the home replicas in every write set has the write on disk.
    pub fn majority_acked(&self) -> bool {
        self.home_replies.meets_level(Level::Quorum, |reply| *reply == ACKED)
    }

    /// Whether some replica may have this write, under its first or its second timestamp.
    pub fn maybe_stored(&self) -> bool {
        let may_have_copy = |reply: &Reply<WriteReply>| match reply {
            Reply::Failed(ReplyError::Peer(error)) => error.may_have_executed(),
            // A replica with a newer version may have stored this one earlier.
            reply => reply.may_still_arrive() || matches!(reply, Reply::Given(_)),
        };
        self.maybe_stored
            || self.home_replies.any(may_have_copy)
            || self.hints.possibly_stored().next().is_some()
    }

    /// Returns each home replica and fallback that did not store the write, and why.
    pub fn failures(&self) -> Vec<(NodeNum, ReplyError)> {
        let is_newer =
            |_, reply: &_| (*reply != WriteReply::Acked).then_some(ReplyError::NewerVersion);
        [self.home_replies.failures(is_newer), self.hints.failed_fallbacks.clone()].concat()
    }

    /// Whether every home replica without a copy reported a full disk. One with a newer version
    /// would have stored the restamped write, so it is not to blame.
    pub fn failed_only_from_full_disks(&self) -> bool {
        self.home_replies.failed_only_from_full_disks(|reply| matches!(reply, Reply::Given(_)))
    }

    /// Whether some reply is still missing.
    pub fn has_pending_replies(&self) -> bool {
        self.awaited_nodes().next().is_some()
    }

    /// Returns the home replicas and fallbacks whose reply is still missing.
    pub fn awaited_nodes(&self) -> impl Iterator<Item = NodeNum> {
        let homes = self.home_replies.iter().filter(|(_, reply)| reply.may_still_arrive());
        homes.map(|(node, _)| node).chain(self.hints.awaited_holders())
    }

    /// Whether a write that has run into full disks should wait for the remaining replicas. If they
    /// reject it too, the client can be told that nothing was written.
    pub(super) fn should_await_remaining_rejections(&self) -> bool {
        self.failed_only_from_full_disks()
            && self.has_pending_replies()
            && self.home_replies.is_rejected_by_all() != Some(false)
            && !self.hints.possibly_stored().any(|hint| hint.is_stored)
    }

    pub(super) fn note_replaced_record(&mut self, seen: Option<&RecordSummary>) {
        let own = |s: &RecordSummary| {
            s.version.has_same_base_write(&self.version)
                || s.version.has_same_base_write(&self.first_version)
        };
        self.had_live_value |= seen.is_some_and(|s| s.live && !own(s));
    }
}
