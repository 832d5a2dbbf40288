//! The replies to one operation, and whether enough of them count in every write set.
//!
//! Reads, writes, imports and registers all count here. Each of them says which replies count, and
//! what may replace a missing one.

use std::sync::Arc;

use a3_types::{Level, NodeNum, PeerError, Refusal, ReplicaResult, ReplyError};
use smallvec::SmallVec;

use super::{Reachability, ReachabilityOf};
use crate::topology::ring::{Placement, WriteSet};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply<T> {
    /// The request was sent, and there is no reply yet.
    Silent,
    /// The request was sent, but the peer timed out or is slow. Another node may take its
    /// place. A late reply still counts.
    Hung,
    Given(T),
    Failed(ReplyError),
}

impl<T> Reply<T> {
    /// Returns the reply that failed for the reason in this result.
    pub fn failed(result: &ReplicaResult) -> Self {
        Reply::Failed(ReplyError::of(result))
    }

    /// Whether a reply may still arrive.
    pub(super) fn is_open(&self) -> bool {
        matches!(self, Reply::Silent | Reply::Hung)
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
        matches!(self, Reply::Failed(why) if why.lacks_space())
    }

    /// Whether the key's prefix has reached its watermark. The replica then gets no hint: that state
    /// lasts, so its hints would take the space of all other hints.
    pub(super) fn is_prefix_full(&self) -> bool {
        matches!(self, Reply::Failed(ReplyError::Refused(Refusal::PrefixFull)))
    }

    /// Whether a fallback may take the place of the replica.
    pub(super) fn needs_fallback(&self) -> bool {
        matches!(self, Reply::Hung | Reply::Failed(_)) && !self.is_prefix_full()
    }
}

/// Whether enough replicas of every write set replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumState {
    Waiting,
    Met,
    /// Not enough replicas can reply any more.
    Failed,
}

/// The replies to one operation, one for each replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replies<T> {
    pub(super) placement: Arc<Placement>,
    all: SmallVec<[(NodeNum, Reply<T>); 4]>,
}

impl<T> Replies<T> {
    pub fn new(placement: Arc<Placement>) -> Self {
        Self { placement, all: SmallVec::new() }
    }

    /// Returns the nodes to send a request to that needs a majority of home replicas: all that are
    /// connected. The list is empty if they are no majority.
    pub fn start(&mut self, reachability: ReachabilityOf<'_>) -> SmallVec<[NodeNum; 4]> {
        let mut to = self.ask_home_replicas(reachability);
        if self.state() == QuorumState::Failed {
            self.cancel();
            to.clear();
        }
        to
    }

    /// Returns the connected home replicas that were not asked yet, and waits for their replies.
    pub(super) fn ask_home_replicas(
        &mut self,
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[NodeNum; 4]> {
        let mut to = SmallVec::new();
        for node in self.placement.home_replicas() {
            if !matches!(self.get(node), None | Some(Reply::Failed(_))) {
                continue;
            }
            let reply = match reachability(node) {
                Reachability::Disconnected => {
                    Reply::Failed(ReplyError::Peer(PeerError::Unreachable))
                }
                Reachability::Reachable => Reply::Silent,
                Reachability::Slow | Reachability::LastResort => Reply::Hung,
            };
            if reply.is_open() {
                to.push(node);
            }
            self.set(node, reply);
        }
        to
    }

    /// Expects no replies, because no request is sent.
    pub(super) fn cancel(&mut self) {
        for (_, reply) in self.all.iter_mut().filter(|(_, reply)| reply.is_open()) {
            *reply = Reply::Failed(ReplyError::NotAsked);
        }
    }

    /// Whether this node was asked, and has not replied yet.
    pub fn awaits(&self, node: NodeNum) -> bool {
        self.get(node).is_some_and(Reply::is_open)
    }

    /// Records a replica's reply. Only its first reply counts.
    pub fn on_reply(&mut self, from: NodeNum, reply: Reply<T>) {
        if self.awaits(from) {
            self.set(from, reply);
        }
    }

    /// Records the timeout of these nodes.
    pub(super) fn on_silence(&mut self, is_silent: impl Fn(NodeNum) -> bool) {
        for (_, reply) in
            self.all.iter_mut().filter(|(n, reply)| matches!(reply, Reply::Silent) && is_silent(*n))
        {
            *reply = Reply::Hung;
        }
    }

    /// Records a reply in place of an earlier one.
    pub(super) fn set(&mut self, node: NodeNum, reply: Reply<T>) {
        match self.all.iter_mut().find(|(n, _)| *n == node) {
            Some((_, current)) => *current = reply,
            None => self.all.push((node, reply)),
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(NodeNum, &Reply<T>) -> bool) {
        self.all.retain(|(node, reply)| keeps(*node, reply));
    }

    pub(super) fn get(&self, node: NodeNum) -> Option<&Reply<T>> {
        self.all.iter().find(|(n, _)| *n == node).map(|(_, reply)| reply)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeNum, &Reply<T>)> + Clone {
        self.all.iter().map(|(node, reply)| (*node, reply))
    }

    pub(super) fn any(&self, is: impl Fn(&Reply<T>) -> bool) -> bool {
        self.all.iter().any(|(_, reply)| is(reply))
    }

    /// Returns whether a majority of every write set gave a reply, whatever it says.
    pub fn state(&self) -> QuorumState {
        if self.meets(Level::Quorum, |reply| matches!(reply, Reply::Given(_))) {
            QuorumState::Met
        } else if self.meets(Level::Quorum, |reply| !matches!(reply, Reply::Failed(_))) {
            QuorumState::Waiting
        } else {
            QuorumState::Failed
        }
    }

    /// Whether every replica has rejected the request, or never got it. `None` if that depends on
    /// replies that are worth the wait: if one disk is full, the others often are, too.
    pub(crate) fn is_rejected_by_all(&self) -> Option<bool> {
        let may_be_executed = |reply: &Reply<T>| match reply {
            Reply::Silent | Reply::Failed(ReplyError::Refused(_)) => false,
            Reply::Failed(ReplyError::Peer(error)) => error.may_have_executed(),
            Reply::Hung | Reply::Given(_) | Reply::Failed(_) => true,
        };
        if self.any(may_be_executed) {
            return Some(false);
        }
        let is_open = self.any(Reply::is_open);
        (!is_open || !self.any(Reply::lacks_space)).then_some(!is_open)
    }

    /// Whether no majority is left without the replicas that are slow.
    pub(crate) fn needs_slow_replica(&self) -> bool {
        !self.meets(Level::Quorum, |reply| matches!(reply, Reply::Given(_) | Reply::Silent))
    }

    /// Whether enough home replicas of every write set have a reply that counts.
    pub(super) fn meets(&self, level: Level, counts: impl Fn(&Reply<T>) -> bool) -> bool {
        self.meets_with(level, counts, |_| 0)
    }

    /// As [`Self::meets`], with this many fallbacks in place of home replicas of a write set.
    pub(super) fn meets_with(
        &self,
        level: Level,
        counts: impl Fn(&Reply<T>) -> bool,
        fallbacks: impl Fn(&WriteSet) -> usize,
    ) -> bool {
        self.placement.meets_with(level, |node| self.get(node).is_some_and(&counts), fallbacks)
    }

    pub fn given(&self) -> impl Iterator<Item = (NodeNum, &T)> {
        self.iter().filter_map(|(n, reply)| {
            if let Reply::Given(given) = reply { Some((n, given)) } else { None }
        })
    }

    /// Returns the replies of nodes that owned the slot before the current topology change.
    pub(crate) fn given_before_change(&self) -> impl Iterator<Item = (NodeNum, &T)> {
        self.given().filter(|(n, _)| self.placement.kept(*n))
    }

    /// Returns the replicas that gave a reply, and the others with the reasons.
    pub fn given_and_failed(&self) -> (Vec<NodeNum>, Vec<(NodeNum, ReplyError)>) {
        (self.given().map(|(n, _)| n).collect(), self.failed(|_, _| None))
    }

    /// Returns the nodes without a reply that counts, with the reasons. `rejected` returns the
    /// reason why a given reply does not count.
    pub(super) fn failed(
        &self,
        rejected: impl Fn(NodeNum, &T) -> Option<ReplyError>,
    ) -> Vec<(NodeNum, ReplyError)> {
        let why = |(node, reply): (NodeNum, &Reply<T>)| match reply {
            Reply::Silent | Reply::Hung => Some((node, ReplyError::NoReply)),
            Reply::Given(given) => rejected(node, given).map(|why| (node, why)),
            Reply::Failed(why) => Some((node, why.clone())),
        };
        self.iter().filter_map(why).collect()
    }

    /// Whether every replica without a copy reported a full disk, or is about to reply.
    pub(super) fn disks_full(&self, has_copy: impl Fn(&Reply<T>) -> bool) -> bool {
        let missing = self.iter().map(|(_, reply)| reply).filter(|reply| !has_copy(reply));
        let mut failed = missing.filter(|reply| !matches!(reply, Reply::Silent)).peekable();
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
            replies.given_and_failed(),
            (nodes(&[1, 2, 4, 5]), vec![(n(3), ReplyError::NoReply)])
        );
    }

    #[test]
    fn no_request_is_sent_without_a_connected_majority() {
        for (second, to) in
            [(Reachability::Disconnected, &[][..]), (Reachability::LastResort, &[1, 2])]
        {
            let mut replies = Replies::<()>::new(placement(&[&[1, 2]], &[3]));
            let sent =
                replies.start(&|node| if node == n(2) { second } else { Reachability::Reachable });
            assert_eq!(sent.to_vec(), nodes(to));
            assert_eq!(replies.state() == QuorumState::Failed, to.is_empty());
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
        assert_eq!(replies.given().collect::<Vec<_>>(), [(n(2), &2)]);
    }
}
