//! Skipping a home replica that has timed out recently, and asking it after all.
//!
//! Suppose that n2 had a short stall, and nobody has noticed yet that n3 is cut off. A write skips
//! n2, which counts as a *last resort*, and goes to n1 and n3. When n3 times out, n2 is the only way
//! to a quorum, and it may well be working again. So the write asks it then.
//!
//! The skipped replica is probably down, however, so the write does not count on it: it remains
//! failed until it replies. An error of the link is no reply, so a full link to a paused node does
//! not lead to a retry for overload.

use a3_types::{NodeNum, ReplyError};
use smallvec::SmallVec;

use super::{WriteMachine, WriteReply, WriteState, WriteToSend};
use crate::quorum::{Reachability, ReachabilityFn, Reply};

/// The home replicas that did not get the write at the start of its round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SkippedReplicas {
    unasked: SmallVec<[NodeNum; 4]>,
    /// Those that were asked later, and have not replied.
    asked: SmallVec<[NodeNum; 4]>,
}

/// Returns a view in which the nodes that timed out recently are disconnected.
pub(super) fn skip_last_resorts(
    reachability: ReachabilityFn<'_>,
) -> impl Fn(NodeNum) -> Reachability {
    move |node| match reachability(node) {
        Reachability::LastResort => Reachability::Disconnected,
        state => state,
    }
}

impl WriteMachine {
    /// Asks the last resorts if there can be no quorum without them. The replicas that are left over
    /// count as skipped.
    pub(super) fn ask_last_resorts_if_needed(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let mut requests = SmallVec::new();
        if self.state() == WriteState::Failed {
            requests = self.send_to_home_replicas(reachability);
            requests.extend(self.send_to_fallbacks(reachability));
        }

        self.skipped.unasked = self.home_replies.failed_nodes().collect();
        requests
    }

    /// After a timeout, sends the write to the skipped replicas that are connected.
    pub(super) fn ask_skipped_replicas(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let is_connected = |node: &NodeNum| reachability(*node) != Reachability::Disconnected;
        let (connected, disconnected): (SmallVec<_>, _) =
            self.skipped.unasked.iter().copied().partition(is_connected);

        self.skipped.unasked = disconnected;
        self.skipped.asked.extend_from_slice(&connected);
        self.maybe_stored |= !connected.is_empty();
        connected.into_iter().map(|to| WriteToSend::Write { to }).collect()
    }

    /// Records a home replica's reply, even if that replica was skipped and so counts as failed.
    pub(super) fn record_reply(&mut self, from: NodeNum, reply: Reply<WriteReply>) {
        let was_skipped = self.skipped.asked.contains(&from);
        self.skipped.asked.retain(|node| *node != from);

        let has_replied = !matches!(reply, Reply::Failed(ReplyError::Peer(_)));
        if was_skipped && has_replied {
            self.home_replies.set(from, reply);
        } else {
            self.home_replies.on_reply(from, reply);
        }
    }
}
