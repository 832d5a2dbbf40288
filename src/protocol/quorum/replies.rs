//! Collects the replies to one operation, and checks for a quorum in every write set.
//!
//! Reads, writes, imports and Paxos rounds all share this code. Each decides for itself which
//! replies count, and what may stand in for a missing one.

use std::sync::Arc;

use a3_types::{Level, NodeNum, PeerError, Refusal, ReplicaResult, ReplyError};
use smallvec::SmallVec;

use super::{Reachability, ReachabilityFn};
use crate::topology::group::Group;
use crate::topology::ring::Placement;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply<T> {
    /// The request was sent, and there is no reply yet.
    Pending,
    /// The request was sent, but the peer timed out or is slow. Another node may take its
    /// place. A late reply still counts.
    Overdue,
    /// The replica has replied.
    Given(T),
    Failed(ReplyError),
}

impl<T> Reply<T> {
    /// Converts an error or an unexpected reply into a failure.
    pub fn from_failure(result: &ReplicaResult) -> Self {
        Reply::Failed(ReplyError::from_result(result))
    }

    /// Whether a reply may still arrive.
    pub(super) fn may_still_arrive(&self) -> bool {
        matches!(self, Reply::Pending | Reply::Overdue)
    }

    /// Whether the replica, or the link to it, had no capacity for the request.
    pub(super) fn is_overloaded(&self) -> bool {
        matches!(
            self,
            Reply::Failed(
                ReplyError::Refused(Refusal::Overloaded) | ReplyError::Peer(PeerError::Overloaded)
            )
        )
    }

    fn lacks_space(&self) -> bool {
        matches!(self, Reply::Failed(reason) if reason.lacks_space())
    }

    /// Whether the replica rejected the write because the key's prefix has reached its disk limit.
    /// No hint is stored for such a write, because these hints would pile up and leave no space for
    /// other hints.
    pub(super) fn is_prefix_full(&self) -> bool {
        matches!(self, Reply::Failed(ReplyError::Refused(Refusal::PrefixFull)))
    }

    /// Whether a fallback may take the place of the replica.
    pub(super) fn needs_fallback(&self) -> bool {
        matches!(self, Reply::Overdue | Reply::Failed(_)) && !self.is_prefix_full()
    }
}

/// Whether enough replicas in every write set have replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumState {
    Waiting,
    Met,
    /// Too few replicas are left to form a quorum.
    Failed,
}

/// The replies to one operation, one for each replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replies<T> {
    pub(super) placement: Arc<Placement>,
    by_node: SmallVec<[(NodeNum, Reply<T>); 4]>,
}

impl<T> Replies<T> {
    pub fn new(placement: Arc<Placement>) -> Self {
        Self { placement, by_node: SmallVec::new() }
    }

    /// Starts a round that needs a majority of the home replicas. Returns the connected replicas to
    /// send the request to, or an empty list if they cannot form a majority.
    pub fn start(&mut self, reachability: ReachabilityFn<'_>) -> SmallVec<[NodeNum; 4]> {
        let mut recipients = self.send_to_home_replicas(reachability);
        if self.state() == QuorumState::Failed {
            self.cancel_pending();
            recipients.clear();
        }
        recipients
    }

    /// Marks connected home replicas as pending and returns them, skipping any that already have a
    /// pending or successful request.
    pub(super) fn send_to_home_replicas(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[NodeNum; 4]> {
        let mut recipients = SmallVec::new();
        for node in self.placement.home_replicas() {
            if !matches!(self.get(node), None | Some(Reply::Failed(_))) {
                continue;
            }

            let reply = match reachability(node) {
                Reachability::Disconnected => {
                    Reply::Failed(ReplyError::Peer(PeerError::Unreachable))
                }
                Reachability::Reachable => Reply::Pending,
                Reachability::Slow | Reachability::LastResort => Reply::Overdue,
            };
            if reply.may_still_arrive() {
                recipients.push(node);
            }
            self.set(node, reply);
        }
        recipients
    }

    /// Marks all pending requests as never sent.
    pub(super) fn cancel_pending(&mut self) {
        for (_, reply) in self.by_node.iter_mut().filter(|(_, reply)| reply.may_still_arrive()) {
            *reply = Reply::Failed(ReplyError::NotAsked);
        }
    }

    /// Whether this node was asked, and has not replied yet.
    pub(crate) fn is_waiting_for(&self, node: NodeNum) -> bool {
        self.get(node).is_some_and(Reply::may_still_arrive)
    }

    /// Records a replica's reply. Only its first reply counts.
    pub fn on_reply(&mut self, from: NodeNum, reply: Reply<T>) {
        if self.is_waiting_for(from) {
            self.set(from, reply);
        }
    }

    /// Marks the pending requests to these nodes as timed out.
    pub(super) fn mark_overdue(&mut self, has_timed_out: impl Fn(NodeNum) -> bool) {
        for (node, reply) in &mut self.by_node {
            if matches!(reply, Reply::Pending) && has_timed_out(*node) {
                *reply = Reply::Overdue;
            }
        }
    }

    /// Records a reply, overwriting any earlier one from the same node.
    pub(super) fn set(&mut self, node: NodeNum, reply: Reply<T>) {
        match self.by_node.iter_mut().find(|(n, _)| *n == node) {
            Some((_, current)) => *current = reply,
            None => self.by_node.push((node, reply)),
        }
    }

    pub(super) fn get(&self, node: NodeNum) -> Option<&Reply<T>> {
        self.by_node.iter().find(|(n, _)| *n == node).map(|(_, reply)| reply)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeNum, &Reply<T>)> + Clone {
        self.by_node.iter().map(|(node, reply)| (*node, reply))
    }

    pub(super) fn failed_nodes(&self) -> impl Iterator<Item = NodeNum> {
        self.iter().filter(|(_, reply)| matches!(reply, Reply::Failed(_))).map(|(node, _)| node)
    }

    pub(super) fn any(&self, predicate: impl Fn(&Reply<T>) -> bool) -> bool {
        self.by_node.iter().any(|(_, reply)| predicate(reply))
    }

    /// Returns whether a majority of every write set has replied, regardless of what they said.
    pub fn state(&self) -> QuorumState {
        if self.meets_level(Level::Quorum, |reply| matches!(reply, Reply::Given(_))) {
            QuorumState::Met
        } else if self.meets_level(Level::Quorum, |reply| !matches!(reply, Reply::Failed(_))) {
            QuorumState::Waiting
        } else {
            QuorumState::Failed
        }
    }

    /// Whether every replica either rejected the request or never received it. Returns `None` if it
    /// is worth waiting for more replies to find out.
    pub(crate) fn is_rejected_by_all(&self) -> Option<bool> {
        let may_be_executed = |reply: &Reply<T>| match reply {
            Reply::Pending | Reply::Failed(ReplyError::Refused(_)) => false,
            Reply::Failed(ReplyError::Peer(error)) => error.may_have_executed(),
            Reply::Overdue | Reply::Given(_) | Reply::Failed(_) => true,
        };

        if self.any(may_be_executed) {
            return Some(false);
        }
        if !self.any(Reply::may_still_arrive) {
            return Some(true);
        }

        // If one disk is full, the others often are too, so more rejections are likely.
        if self.any(Reply::lacks_space) { None } else { Some(false) }
    }

    /// Whether a majority can be reached only by waiting for a replica that is slow or `timed_out`.
    pub(crate) fn needs_slow_replica(&self, timed_out: &[NodeNum]) -> bool {
        let is_timely = |node| match self.get(node) {
            Some(Reply::Given(_)) => true,
            Some(Reply::Pending) => !timed_out.contains(&node),
            _ => false,
        };
        !self.placement.meets(Level::Quorum, is_timely)
    }

    /// Whether the replies that satisfy `counts` meet the consistency level in every write set.
    pub(super) fn meets_level(&self, level: Level, counts: impl Fn(&Reply<T>) -> bool) -> bool {
        self.meets_with(level, counts, |_| 0)
    }

    /// Like [`Self::meets_level`], but also counts the `fallbacks` that stand in for each group's
    /// home replicas.
    pub(super) fn meets_with(
        &self,
        level: Level,
        counts: impl Fn(&Reply<T>) -> bool,
        fallbacks: impl Fn(Group<'_>) -> usize,
    ) -> bool {
        self.placement.meets_with(level, |node| self.get(node).is_some_and(&counts), fallbacks)
    }

    /// Whether the replies that satisfy `counts` are too few for the level in this group.
    pub(super) fn falls_short(
        &self,
        group: Group<'_>,
        level: Level,
        counts: impl Fn(&Reply<T>) -> bool,
    ) -> bool {
        group.shortfall(level, |node| self.get(node).is_some_and(&counts)) > 0
    }

    /// Returns the group's home replicas that a fallback may stand in for.
    pub(super) fn missing_homes(&self, group: Group<'_>) -> SmallVec<[NodeNum; 4]> {
        let is_missing = |node: &NodeNum| self.get(*node).is_some_and(Reply::needs_fallback);
        group.homes.iter().copied().filter(is_missing).collect()
    }

    pub fn received(&self) -> impl Iterator<Item = (NodeNum, &T)> {
        self.iter().filter_map(|(n, reply)| {
            if let Reply::Given(given) = reply { Some((n, given)) } else { None }
        })
    }

    /// Returns the replies of nodes that owned the slot before the current topology change.
    pub(crate) fn received_from_previous_owners(&self) -> impl Iterator<Item = (NodeNum, &T)> {
        self.received().filter(|(n, _)| self.placement.was_home(*n))
    }

    /// Returns the replicas that replied, and the reason why each of the others did not.
    pub fn received_and_failed(&self) -> (Vec<NodeNum>, Vec<(NodeNum, ReplyError)>) {
        (self.received().map(|(n, _)| n).collect(), self.failures(|_, _| None))
    }

    /// Returns the nodes that gave no usable reply, each with the reason. `rejected` is called for
    /// each reply that arrived, and returns an error if that reply should count as a failure.
    pub(super) fn failures(
        &self,
        rejected: impl Fn(NodeNum, &T) -> Option<ReplyError>,
    ) -> Vec<(NodeNum, ReplyError)> {
        let failure = |(node, reply): (NodeNum, &Reply<T>)| match reply {
            Reply::Pending | Reply::Overdue => Some((node, ReplyError::NoReply)),
            Reply::Given(given) => rejected(node, given).map(|reason| (node, reason)),
            Reply::Failed(reason) => Some((node, reason.clone())),
        };
        self.iter().filter_map(failure).collect()
    }

    /// Whether some replica has failed, and all failures so far are due to a lack of disk space.
    pub(super) fn failed_only_from_full_disks(&self, has_copy: impl Fn(&Reply<T>) -> bool) -> bool {
        let missing = self.iter().map(|(_, reply)| reply).filter(|reply| !has_copy(reply));
        let mut failed = missing.filter(|reply| !matches!(reply, Reply::Pending)).peekable();
        failed.peek().is_some() && failed.all(Reply::lacks_space)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::testing::{all_up, n, nodes, placement};

    #[test]
    fn majority_of_every_write_set_must_reply() {
        let mut replies = Replies::new(placement(&[&[1, 2, 3], &[3, 4, 5]], &[6]));
        assert_eq!(replies.start(&all_up).to_vec(), nodes(&[1, 2, 3, 4, 5]));

        for node in [1, 2, 6, 5] {
            replies.on_reply(n(node), Reply::Given(()));
            assert_eq!(replies.state(), QuorumState::Waiting, "n{node}");
        }

        replies.on_reply(n(4), Reply::Given(()));
        assert_eq!(replies.state(), QuorumState::Met);
        assert_eq!(
            replies.received_and_failed(),
            (nodes(&[1, 2, 4, 5]), vec![(n(3), ReplyError::NoReply)])
        );
    }

    #[test]
    fn no_request_is_sent_without_a_connected_majority() {
        for (second, recipients) in
            [(Reachability::Disconnected, &[][..]), (Reachability::LastResort, &[1, 2])]
        {
            let mut replies = Replies::<()>::new(placement(&[&[1, 2]], &[3]));
            let sent =
                replies.start(&|node| if node == n(2) { second } else { Reachability::Reachable });
            assert_eq!(sent.to_vec(), nodes(recipients));
            assert_eq!(replies.state() == QuorumState::Failed, recipients.is_empty());
        }
    }

    #[test]
    fn only_the_first_reply_of_a_replica_counts() {
        let mut replies = Replies::new(placement(&[&[1, 2, 3]], &[]));
        replies.start(&all_up);

        replies.on_reply(n(1), Reply::Failed(ReplyError::Preempted));
        replies.on_reply(n(1), Reply::Given(1));
        replies.on_reply(n(2), Reply::Given(2));
        assert_eq!(replies.state(), QuorumState::Waiting);

        replies.on_reply(n(3), Reply::Failed(ReplyError::Preempted));
        assert_eq!(replies.state(), QuorumState::Failed);
        assert_eq!(replies.received().collect::<Vec<_>>(), [(n(2), &2)]);
    }
}
