//! A quorum read: ask R of the N replicas, and return the newest record among their replies.
//!
//! Suppose that n1 and n2 acknowledged version 7, while n3 still has version 6. With R = 2, any two
//! replicas include n1 or n2, so the read finds version 7. This is the overlap that R + W > N
//! guarantees.
//!
//! To save bandwidth, only the first replica returns its record, and the others return just their
//! versions. If one of those is newer, its record is fetched in a second request. If a replica
//! fails or times out, the next node is asked.
//!
//! When the replies differ ([`ReadMachine::needs_repair`]), the driver performs *read repair*: it
//! writes the newest record to a majority before it returns it.
//!
//! Invariants:
//! - At `quorum`, a majority of the slot's [group](crate::topology::group) replies. If that includes
//!   the fallback, which replies with all its hints for the key, the read is not strict. The
//!   fallback is asked before the home replicas, because hints move that way (see `order`).
//! - At `one`, a fallback is asked only if no home replica is reachable. It has nothing but hints,
//!   so it cannot prove that a key is absent.
//! - During a topology change, a home replica of one group may be the fallback of the other. Its two
//!   roles have separate requests and replies.
//! - A damaged row does not count as a reply, but as a difference, so that read repair replaces it.

mod order;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::{
    CopyOrder, Hlc, Level, NodeNum, PeerError, ReadPart, Record, RecordSummary, Refusal,
    ReplicaReply, ReplicaResult, ReplyError, Version,
};
use smallvec::SmallVec;

use self::order::RequestOrder;
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::replies::{QuorumState, Replies, Reply};
use crate::quorum::{Reachability, ReachabilityFn};
use crate::topology::group::Group;
use crate::topology::ring::Placement;

/// A summary of the node's copy, or `None` if the node has no copy.
type ReadReply = Reply<Option<RecordSummary>>;

/// A read request that the driver must send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadToSend {
    pub to: NodeNum,
    pub part: ReadPart,
    /// Whether the node acts as a fallback, and so must look at its hints, too.
    pub hints: bool,
}

/// The state of one read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadMachine {
    /// The replies of the home replicas.
    replies: Replies<Option<RecordSummary>>,
    fallback_replies: Replies<Option<RecordSummary>>,
    level: Level,
    /// The time at which records are checked for expiry.
    now: Hlc,
    /// Reachable home replicas in the order in which they are asked.
    candidates: SmallVec<[NodeNum; 4]>,
    /// Home replicas that are disconnected or slow. The connected ones serve as a last resort.
    avoided_replicas: SmallVec<[NodeNum; 4]>,
    /// The newest full record received so far.
    record: Option<Record>,
    /// A cached record from an earlier read. It is used only if a replica confirms that it is
    /// current.
    cached_record: Option<Box<Record>>,
    /// The node whose full record we have requested, because it reported a newer version.
    fetching_from: Option<NodeNum>,
    /// Whether to ask every home replica, because the client wants to see all copies.
    wants_all_copies: bool,
    /// The highest purged version that any home replica has reported for the key's slot.
    purged_up_to: Version,
    order: RequestOrder,
}

impl ReadMachine {
    pub fn new(placement: Arc<Placement>, level: Level, now: Hlc, wants_all_copies: bool) -> Self {
        Self {
            replies: Replies::new(Arc::clone(&placement)),
            fallback_replies: Replies::new(placement),
            level,
            now,
            candidates: SmallVec::new(),
            avoided_replicas: SmallVec::new(),
            record: None,
            cached_record: None,
            fetching_from: None,
            wants_all_copies,
            purged_up_to: Version::default(),
            order: RequestOrder::default(),
        }
    }

    /// Supplies a cached record, which the replicas can confirm instead of sending it again.
    pub fn with_cached_record(self, record: Option<Record>) -> Self {
        Self { cached_record: record.map(Box::new), ..self }
    }

    pub fn level(&self) -> Level {
        self.level
    }

    pub fn placement(&self) -> &Placement {
        &self.replies.placement
    }

    /// Starts the read. It asks as many home replicas as the level needs, the nearest first. If the
    /// level cannot be met, nothing is sent.
    pub fn start(
        &mut self,
        health_view: &ClusterHealthView,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        let mut homes = self.placement().home_replicas();
        health_view.order_for_reads(&mut homes);
        for node in homes {
            match reachability(node) {
                Reachability::Reachable => self.candidates.push(node),
                Reachability::Disconnected | Reachability::LastResort | Reachability::Slow => {
                    self.avoided_replicas.push(node)
                }
            }
        }

        let requests = self.query_more_replicas(reachability);
        if self.state() == QuorumState::Failed {
            // Too few nodes are reachable for the consistency level, so send nothing.
            self.replies.cancel_pending();
            self.fallback_replies.cancel_pending();
            return SmallVec::new();
        }
        self.fallbacks_first(requests)
    }

    /// Handles a home replica's reply, and returns any further requests that it makes necessary.
    pub fn on_reply(
        &mut self,
        from: NodeNum,
        result: ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        if self.fetching_from == Some(from) {
            self.fetching_from = None;
        }

        // Remember the highest purge floor reported. If no replica has a record, the key may have
        // had a tombstone up to that version.
        if let Ok(ReplicaReply::Record { floor, .. } | ReplicaReply::Version { floor, .. }) =
            &result
        {
            self.purged_up_to = self.purged_up_to.max(floor.version);
        }

        let seen = self.note_copy(result);
        self.replies.set(from, seen);
        self.follow_up_requests(reachability)
    }

    /// Like [`Self::on_reply`], for a request that asked for hints.
    pub fn on_fallback_reply(
        &mut self,
        from: NodeNum,
        result: ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        let seen = match self.note_copy(result) {
            // A fallback without a hint knows nothing about the key, so it cannot answer alone.
            Reply::Given(None) if self.level == Level::One => Reply::Failed(ReplyError::NoHint),
            seen => seen,
        };

        if matches!(seen, Reply::Given(_)) {
            self.note_early_requests();
        }
        self.fallback_replies.set(from, seen);
        self.follow_up_requests(reachability)
    }

    /// Whether there is a reachable home replica that has not been asked yet.
    pub fn has_spare_replica(&self) -> bool {
        self.candidates.iter().any(|node| self.replies.get(*node).is_none())
    }

    /// Handles nodes that have timed out, by asking others instead.
    pub fn on_replica_timeout(
        &mut self,
        timed_out: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        self.replies.mark_overdue(|node| timed_out.contains(&node));
        self.fallback_replies.mark_overdue(|node| timed_out.contains(&node));
        if let Some(node) = self.fetching_from.take_if(|node| timed_out.contains(node)) {
            // It is safe to discard this node's reply. If its version was ever acknowledged or
            // read, a majority has it, so another replica will report it too.
            self.replies.set(node, Reply::Overdue);
        }
        self.follow_up_requests(reachability)
    }

    /// Handles the deadline. A read that has met its level succeeds, even if the client asked to
    /// see every copy and some are still missing.
    pub fn on_deadline(&mut self) -> QuorumState {
        self.replies.mark_overdue(|_| true);
        self.fallback_replies.mark_overdue(|_| true);
        self.state()
    }

    /// Returns the outcome so far. A read succeeds once it has R replies and the newest record.
    pub fn state(&self) -> QuorumState {
        let waits_for_copy =
            self.wants_all_copies && self.replies.any(|reply| *reply == Reply::Pending);
        let is_given = |reply: &Reply<_>| matches!(reply, Reply::Given(_));
        let may_be_met = if waits_for_copy || !self.has_enough_replies(is_given, 0) {
            // There are too few replies so far. Count every pending request as a possible reply,
            // whichever group it went to, because its reply may tell us about a newer topology.
            let replies = self.replies.iter().chain(self.fallback_replies.iter());
            let pending = replies.filter(|(_, reply)| reply.may_still_arrive()).count();
            self.has_enough_replies(is_given, pending)
        } else if self.early_replies().next().is_some() {
            // That node is still sending its record, and will be asked again afterward.
            true
        } else if !self.has_newest_record() {
            // The newest version is known, but its record has yet to arrive.
            self.fetching_from.is_some()
        } else {
            return QuorumState::Met;
        };
        if may_be_met { QuorumState::Waiting } else { QuorumState::Failed }
    }

    /// Returns the newest record among the replies, which may be a tombstone.
    pub fn into_record(self) -> Option<Record> {
        self.record
    }

    pub fn record(&self) -> Option<&Record> {
        self.record.as_ref()
    }

    pub fn purged_up_to(&self) -> Version {
        self.purged_up_to
    }

    /// Whether a copy differs from the newest record. The record must then be written back before
    /// the read returns it.
    pub fn needs_repair(&self) -> bool {
        let Some(newest) = self.record.as_ref().map(Record::copy_order) else { return false };
        let is_stale = |(_, reply): (NodeNum, &ReadReply)| match reply {
            Reply::Given(Some(seen)) => seen.copy_order() < newest,
            reply => *reply == Reply::Failed(ReplyError::Refused(Refusal::Damaged)),
        };

        // A missing copy needs repair only on a home replica. If only a fallback has the newest
        // record, the home replicas need it, too.
        self.replies.iter().chain(self.fallback_replies.iter()).any(is_stale)
            || self.replies.any(|reply| *reply == Reply::Given(None))
            || self.up_to_date_nodes().is_empty()
    }

    /// Whether the read may return `record` although its repair has failed for these reasons.
    ///
    /// A quorum has replied, so the record reflects every acknowledged write. The repair only keeps
    /// later reads from going back in time, which a read at `quorum` gives up if a disk is full. It
    /// does not if a removed value could then return: one that has expired, or one whose tombstone
    /// was purged. A full disk refuses a write without checking its purge floor.
    pub fn may_skip_repair(&self, record: &Record, failures: &[(NodeNum, ReplyError)]) -> bool {
        let lacks_space = |reason: &ReplyError| {
            reason.lacks_space() || *reason == ReplyError::Refused(Refusal::HintsFull)
        };
        let has_not_replied = |reason: &ReplyError| {
            matches!(reason, ReplyError::Peer(_) | ReplyError::NoReply | ReplyError::NotAsked)
        };
        let reasons = || failures.iter().map(|(_, reason)| reason);
        let lacks_only_space = reasons().any(lacks_space)
            && reasons().all(|reason| lacks_space(reason) || has_not_replied(reason));

        let may_be_deleted = !record.is_tombstone()
            && record.version <= self.purged_up_to
            && self.replies.any(|reply| *reply == Reply::Given(None));

        self.level == Level::Quorum
            && lacks_only_space
            && !record.version.is_expiry()
            && !may_be_deleted
    }

    /// Returns the home replicas that have the newest record.
    pub fn up_to_date_nodes(&self) -> SmallVec<[NodeNum; 4]> {
        let Some(newest) = self.record.as_ref().map(Record::copy_order) else {
            return SmallVec::new();
        };
        self.holders_of(newest).collect()
    }

    /// Whether a majority of the home replicas in every write set replied. At level `one`, a single
    /// reply is enough.
    pub fn is_strict(&self) -> bool {
        self.replies
            .meets_level(self.level.min(Level::Quorum), |reply| matches!(reply, Reply::Given(_)))
    }

    /// Returns the nodes that count toward the quorum, each with a summary of its copy.
    pub fn copies(&self) -> Vec<(NodeNum, Option<RecordSummary>)> {
        let mut copies: Vec<_> =
            self.replies.received().map(|(node, seen)| (node, *seen)).collect();
        for (node, seen) in self.fallback_replies.received() {
            match copies.iter_mut().find(|(home, _)| *home == node) {
                // A node with both roles reports the newer of its row and its hints as a fallback.
                Some((_, row)) if copy_order(row) < copy_order(seen) => *row = *seen,
                Some(_) => {}
                None => copies.push((node, *seen)),
            }
        }
        copies
    }

    /// Returns the nodes that gave no usable reply, each with the reason.
    pub fn failures(&self) -> Vec<(NodeNum, ReplyError)> {
        let unreachable = self
            .uncontacted_nodes(&self.avoided_replicas)
            .map(|node| (node, ReplyError::Peer(PeerError::Unreachable)));

        let mut failures = self.replies.failures(|_, _| None);
        failures.extend(unreachable);
        for (node, reason) in self.fallback_replies.failures(|_, _| None) {
            if failures.iter().all(|(home, _)| *home != node) {
                failures.push((node, reason));
            }
        }
        failures
    }

    // ----------------------------------------------------------------------------------- internals

    /// Returns which version the node has, and keeps the newest full record.
    fn note_copy(&mut self, result: ReplicaResult) -> ReadReply {
        match result {
            Ok(ReplicaReply::Record { record, .. }) => {
                let seen = record.as_ref().map(|r| RecordSummary::from_record(r, self.now));
                self.keep_if_newest(record);
                Reply::Given(seen)
            }
            Ok(ReplicaReply::Version { seen, .. }) => {
                let order = copy_order(&seen);
                let confirmed =
                    self.cached_record.as_deref().filter(|known| Some(known.copy_order()) == order);
                self.keep_if_newest(confirmed.cloned());
                Reply::Given(seen)
            }
            other => Reply::from_failure(&other),
        }
    }

    fn keep_if_newest(&mut self, record: Option<Record>) {
        if record.as_ref().map(Record::copy_order) > self.record.as_ref().map(Record::copy_order) {
            self.record = record;
        }
    }

    /// Whether the consistency level would be met by the replies that satisfy `counts` plus `extra`
    /// more. Fallbacks may stand in for missing home replicas.
    fn has_enough_replies(&self, counts: impl Fn(&ReadReply) -> bool, extra: usize) -> bool {
        self.placement().groups().all(|group| self.shortfall(group, &counts) <= extra)
    }

    /// Returns how many replies a group needs besides those that satisfy `counts`.
    fn shortfall(&self, group: Group<'_>, counts: impl Fn(&ReadReply) -> bool) -> usize {
        let home_counts = |node| self.replies.get(node).is_some_and(&counts);
        let shortfall = group.shortfall(self.level, home_counts);
        // A healthy read checks this many times, and need not work out who could stand in.
        if !self.fallback_replies.any(&counts) {
            return shortfall;
        }

        let fallback_counts =
            |node: &NodeNum| self.fallback_replies.get(*node).is_some_and(&counts);
        let fallbacks = self.placement().stand_ins(group, self.level).filter(fallback_counts);
        shortfall.saturating_sub(fallbacks.count())
    }

    /// Returns the next node to ask, and whether it is asked as a home replica. The order is:
    /// reachable home replicas, reachable fallbacks, slow or unresponsive home replicas, and finally
    /// slow or unresponsive fallbacks.
    fn next_node(&self, reachability: ReachabilityFn<'_>) -> Option<(NodeNum, bool)> {
        if let Some(home) = self.uncontacted_nodes(&self.candidates).next() {
            return Some((home, true));
        }

        let is_reachable = |node: &NodeNum| reachability(*node) == Reachability::Reachable;
        if let Some(fallback) = self.useful_fallbacks().find(is_reachable) {
            return Some((fallback, false));
        }

        let is_connected = |node: &NodeNum| reachability(*node) != Reachability::Disconnected;
        if let Some(home) = self.uncontacted_nodes(&self.avoided_replicas).find(is_connected) {
            return Some((home, true));
        }
        self.useful_fallbacks().find(is_connected).map(|fallback| (fallback, false))
    }

    /// Returns the fallbacks that have not been asked, and whose group expects too few replies.
    fn useful_fallbacks(&self) -> impl Iterator<Item = NodeNum> {
        let placement = self.placement();
        placement
            .groups()
            .filter(|group| self.shortfall(*group, is_expected) > 0)
            .flat_map(|group| placement.stand_ins(group, self.level))
            .filter(|node| self.fallback_replies.get(*node).is_none())
    }

    fn uncontacted_nodes(&self, nodes: &[NodeNum]) -> impl Iterator<Item = NodeNum> {
        nodes.iter().copied().filter(|node| self.replies.get(*node).is_none())
    }

    /// Asks more nodes, and fetches the newest record if only its version is known.
    fn follow_up_requests(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        if let Some(finished) = self.finished_by_discarded_replies() {
            *self = finished;
            return SmallVec::new();
        }

        let mut requests = self.ask_again();
        requests.extend(self.query_more_replicas(reachability));
        let mut requests = self.fallbacks_first(requests);

        if self.fetching_from.is_none() && !self.has_newest_record() {
            self.fetching_from =
                self.newest_copy_order().and_then(|newest| self.holders_of(newest).next());
            if let Some(to) = self.fetching_from {
                requests.push(ReadToSend { to, part: ReadPart::Record, hints: false });
            }
        }
        requests
    }

    /// Asks more nodes until enough replies are expected.
    fn query_more_replicas(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        let mut requests = SmallVec::new();
        while self.needs_more_replies() {
            let Some((to, is_home)) = self.next_node(reachability) else { break };
            if !is_home {
                self.fallback_replies.set(to, Reply::Pending);
                requests.push(ReadToSend { to, part: ReadPart::Record, hints: true });
                continue;
            }

            // One full record is usually enough, so the other home replicas send only versions.
            let part = match &self.cached_record {
                Some(known) => ReadPart::Confirmation(known.checksum),
                None if self.replies.iter().next().is_none() => ReadPart::Record,
                None => ReadPart::Version,
            };
            self.replies.set(to, Reply::Pending);
            requests.push(ReadToSend { to, part, hints: false });
        }
        requests
    }

    /// Whether the read needs replies beyond those that have arrived or are expected soon.
    fn needs_more_replies(&self) -> bool {
        !self.has_enough_replies(is_expected, 0)
            || (self.wants_all_copies && self.has_spare_replica())
    }

    /// Returns the sort key of the newest copy that any node has reported.
    fn newest_copy_order(&self) -> Option<CopyOrder> {
        let replies = self.replies.received().chain(self.fallback_replies.received());
        replies.filter_map(|(_, seen)| copy_order(seen)).max()
    }

    /// Whether we hold the full record for the newest reported copy, or no copy was reported.
    fn has_newest_record(&self) -> bool {
        self.record.as_ref().map(Record::copy_order) >= self.newest_copy_order()
    }

    /// Returns the home replicas whose copy is at least as new as `copy`.
    fn holders_of(&self, copy: CopyOrder) -> impl Iterator<Item = NodeNum> {
        self.replies
            .received()
            .filter(move |(_, seen)| seen.is_some_and(|seen| seen.copy_order() >= copy))
            .map(|(n, _)| n)
    }
}

/// Whether the reply has arrived, or is expected soon.
fn is_expected(reply: &ReadReply) -> bool {
    matches!(reply, Reply::Given(_) | Reply::Pending)
}

fn copy_order(seen: &Option<RecordSummary>) -> Option<CopyOrder> {
    seen.as_ref().map(RecordSummary::copy_order)
}
