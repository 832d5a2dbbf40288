//! The order in which a sloppy read asks its nodes: first the fallbacks, then the home replicas.
//!
//! A hint moves from a fallback to a home replica. Suppose that n1 replies that it has no copy, n3
//! then hands its hint to n1 and deletes it, and only then n3 is asked. The read has missed the
//! record, although one of the two had it all the time. In the opposite order, that cannot happen.
//!
//! A large value can outlast its replica's timeout on a distant link. A fallback is then asked as
//! well, and confirming the replica's version afterward costs one more round trip.
//!
//! Invariants:
//! - In a quorum that counts a fallback, a home replica's reply counts only if it was requested
//!   after that fallback's reply. A reply with a hint is no exception, as a newer one may have left.
//! - A node has at most one open request in each role, so a reply needs no other tag.

use a3_types::{Level, NodeNum, ReadPart, RecordSummary};
use smallvec::SmallVec;

use super::{ReadMachine, ReadToSend};
use crate::quorum::{QuorumState, Reply};

/// What a read remembers in order to ask its nodes in the right order. Only the first field is needed
/// for safety. The other two are optimizations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RequestOrder {
    /// Home replicas that were last asked before a fallback replied. They are asked again.
    asked_too_early: Vec<NodeNum>,
    /// Requests to home replicas that count as pending, but wait for a fallback's reply. This saves
    /// asking them twice.
    postponed_requests: Vec<ReadToSend>,
    /// Early replies whose nodes have been asked again. They can still complete a strict quorum,
    /// which saves waiting for the second reply.
    discarded_replies: Vec<(NodeNum, Option<RecordSummary>)>,
}

impl ReadMachine {
    /// Whether this home replica will be asked once the fallbacks have replied or timed out.
    pub fn is_postponed(&self, node: NodeNum) -> bool {
        self.order.postponed_requests.iter().any(|request| request.to == node)
    }

    /// Notes which home replicas were asked before a fallback's reply.
    pub(super) fn note_early_requests(&mut self) {
        if self.level != Level::Quorum {
            return;
        }

        let contacted = self.replies.iter().map(|(node, _)| node);
        self.order.asked_too_early = contacted.filter(|node| !self.is_postponed(*node)).collect();
    }

    /// Returns the home replicas whose replies are too early to count. A strict quorum needs no
    /// fallback, so it has none.
    pub(super) fn early_replies(&self) -> impl Iterator<Item = NodeNum> {
        self.order.asked_too_early.iter().copied().filter(|node| {
            matches!(self.replies.get(*node), Some(Reply::Given(_))) && !self.is_strict()
        })
    }

    /// Discards the early replies, and asks their nodes again. A node that is still sending its
    /// record has to finish first.
    pub(super) fn ask_again(&mut self) -> SmallVec<[ReadToSend; 4]> {
        let idle_nodes = self.early_replies().filter(|node| self.fetching_from != Some(*node));
        let request_version = |to| ReadToSend { to, part: ReadPart::Version, hints: false };
        let requests: SmallVec<[ReadToSend; 4]> = idle_nodes.map(request_version).collect();

        for request in &requests {
            if let Some(Reply::Given(seen)) = self.replies.get(request.to) {
                self.order.discarded_replies.push((request.to, *seen));
            }
            self.replies.set(request.to, Reply::Pending);
            self.order.asked_too_early.retain(|node| *node != request.to);
        }
        requests
    }

    /// Returns the finished read if the discarded replies complete a strict quorum, in which the
    /// order does not matter. This happens when all home replicas were merely slow.
    pub(super) fn finished_by_discarded_replies(&self) -> Option<Self> {
        if self.order.discarded_replies.is_empty() {
            return None;
        }

        let mut read = self.clone();
        for (node, seen) in &self.order.discarded_replies {
            if !matches!(read.replies.get(*node), Some(Reply::Given(_))) {
                read.replies.set(*node, Reply::Given(*seen));
            }
        }
        (read.is_strict() && read.state() == QuorumState::Met).then_some(read)
    }

    /// Holds back the requests to home replicas while a fallback's reply is expected, because they
    /// would only have to be repeated. Returns the requests to send now.
    pub(super) fn fallbacks_first(
        &mut self,
        mut requests: SmallVec<[ReadToSend; 4]>,
    ) -> SmallVec<[ReadToSend; 4]> {
        let expects_fallback = self.fallback_replies.any(|reply| *reply == Reply::Pending);
        if self.level == Level::Quorum && expects_fallback {
            self.order.postponed_requests.extend(requests.iter().filter(|request| !request.hints));
            requests.retain(|request| request.hints);
        } else {
            requests.extend(self.order.postponed_requests.drain(..));
        }
        requests
    }
}
