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
//! - At quorum and above, a majority of every write set replies. At `quorum`, fallbacks may replace
//!   unreachable home replicas. They reply with all their hints for the key, and the read is not
//!   strict. Fallbacks are asked before home replicas, because hints move that way (see `order`).
//! - A fallback has nothing but hints, so it cannot prove that a key is absent. Without a record, a
//!   home replica of every write set must have replied.
//! - At `one`, a fallback is asked only if no home replica is reachable.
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
use crate::topology::ring::{Placement, WriteSet};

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
    /// Each reply summarizes the node's copy, or is `None` if the node has no copy.
    replies: Replies<Option<RecordSummary>>,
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
            replies: Replies::new(placement),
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
            return SmallVec::new();
        }
        self.fallbacks_first(requests)
    }

    /// Handles a reply, and returns any further requests that it makes necessary.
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
            && self.placement().is_home(from)
        {
            self.purged_up_to = self.purged_up_to.max(floor.version);
        }

        // Note which version the node has, and keep the newest full record.
        let seen = match result {
            Ok(ReplicaReply::Record { record, .. }) => {
                let seen = record.as_ref().map(|r| RecordSummary::from_record(r, self.now));
                self.keep_if_newest(record);
                Reply::Given(seen)
            }
            Ok(ReplicaReply::Version { seen, .. }) => {
                let order = seen.as_ref().map(RecordSummary::copy_order);
                let confirmed =
                    self.cached_record.as_deref().filter(|known| Some(known.copy_order()) == order);
                self.keep_if_newest(confirmed.cloned());
                Reply::Given(seen)
            }
            other => Reply::from_failure(&other),
        };

        let is_fallback = !self.placement().is_home(from);
        if is_fallback && matches!(seen, Reply::Given(_)) {
            self.on_fallback_reply();
        }

        // A fallback without a hint knows nothing about the key, so its reply cannot satisfy a read
        // at level `one`.
        let no_hint = is_fallback && self.level == Level::One && seen == Reply::Given(None);
        self.replies.set(from, if no_hint { Reply::Failed(ReplyError::NoHint) } else { seen });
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
        self.state()
    }

    /// Returns the outcome so far. A read succeeds once it has R replies and the newest record.
    pub fn state(&self) -> QuorumState {
        let waits_for_copy =
            self.wants_all_copies && self.replies.any(|reply| *reply == Reply::Pending);
        let is_given = |reply: &Reply<_>| matches!(reply, Reply::Given(_));
        let may_be_met = if waits_for_copy || !self.has_enough_replies(is_given, 0) {
            // There are too few replies so far. Count every pending request as a possible reply,
            // whichever write set it went to, because its reply may tell us about a newer topology.
            let pending = self.replies.iter().filter(|(_, reply)| reply.may_still_arrive()).count();
            self.has_enough_replies(is_given, pending)
        } else if !self.has_result() {
            // No record was found, and only a home replica can confirm that there is none.
            self.replies
                .iter()
                .any(|(n, reply)| reply.may_still_arrive() && self.placement().is_home(n))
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
        let differs = |(node, reply): (NodeNum, &Reply<Option<RecordSummary>>)| match reply {
            // A missing copy needs repair only on a home replica.
            Reply::Given(None) => self.placement().is_home(node),
            Reply::Given(Some(seen)) if seen.copy_order() < newest => true,
            // A strict read must leave the record in rows, and this copy may be a hint.
            Reply::Given(Some(_)) => self.is_standing_in(node) && self.is_strict(),
            reply => *reply == Reply::Failed(ReplyError::Refused(Refusal::Damaged)),
        };
        // If only fallbacks have the newest record, the home replicas need it, too.
        self.replies.iter().any(differs) || self.up_to_date_nodes().is_empty()
    }

    /// Returns the home replicas that have the newest record.
    pub fn up_to_date_nodes(&self) -> SmallVec<[NodeNum; 4]> {
        let Some(newest) = self.record.as_ref().map(Record::copy_order) else {
            return SmallVec::new();
        };
        self.holders_of(newest).filter(|node| !self.answers_from_hints(*node)).collect()
    }

    /// Whether a majority of the home replicas in every write set replied. At level `one`, a single
    /// reply is enough.
    pub fn is_strict(&self) -> bool {
        self.replies
            .meets_level(self.level.min(Level::Quorum), |reply| matches!(reply, Reply::Given(_)))
    }

    /// Returns the nodes that count toward the quorum, each with a summary of its copy.
    pub fn copies(&self) -> Vec<(NodeNum, Option<RecordSummary>)> {
        let has_result = self.has_result();
        let copies = self
            .replies
            .received()
            .filter(|(node, _)| has_result || self.placement().is_home(*node));
        copies.map(|(node, seen)| (node, *seen)).collect()
    }

    /// Returns the nodes that gave no usable reply, each with the reason.
    pub fn failures(&self) -> Vec<(NodeNum, ReplyError)> {
        let has_result = self.has_result();
        let no_hint = |node, _: &_| {
            (!has_result && !self.placement().is_home(node)).then_some(ReplyError::NoHint)
        };

        let unreachable = self
            .uncontacted_nodes(&self.avoided_replicas)
            .map(|node| (node, ReplyError::Peer(PeerError::Unreachable)));
        self.replies.failures(no_hint).into_iter().chain(unreachable).collect()
    }

    // ----------------------------------------------------------------------------------- internals

    fn keep_if_newest(&mut self, record: Option<Record>) {
        if record.as_ref().map(Record::copy_order) > self.record.as_ref().map(Record::copy_order) {
            self.record = record;
        }
    }

    /// Whether some node has a record, or a home replica in every write set has confirmed that
    /// there is none.
    fn has_result(&self) -> bool {
        self.newest_copy_order().is_some()
            || self.replies.meets_level(Level::One, |reply| matches!(reply, Reply::Given(_)))
    }

    /// Whether the consistency level would be met by the replies that satisfy `counts` plus `extra`
    /// more. Fallbacks may stand in for missing home replicas.
    fn has_enough_replies(
        &self,
        counts: impl Fn(&Reply<Option<RecordSummary>>) -> bool,
        extra: usize,
    ) -> bool {
        let fallbacks = self
            .replies
            .iter()
            .filter(|(n, reply)| counts(reply) && !self.placement().is_home(*n))
            .count();

        self.replies.meets_with(self.level, &counts, |set| {
            fallbacks + self.new_replicas_standing_in(set, &counts) + extra
        })
    }

    /// Counts how many of a moving slot's new replicas act as fallbacks for `set`. A new replica is
    /// counted only in place of one that has failed, so that the quorum stays strict whenever
    /// possible.
    fn new_replicas_standing_in(
        &self,
        set: &WriteSet,
        counts: impl Fn(&Reply<Option<RecordSummary>>) -> bool,
    ) -> usize {
        if self.level != Level::Quorum {
            return 0;
        }

        let gaining = self.placement().gaining.iter().filter(|node| !set.contains(node));
        let stand_ins = gaining.filter(|node| self.replies.get(**node).is_some_and(&counts));
        let failed_homes = set.iter().filter(|node| match self.replies.get(**node) {
            Some(reply) => reply.needs_fallback(),
            None => self.avoided_replicas.contains(node),
        });
        stand_ins.zip(failed_homes).count()
    }

    /// Whether a moving slot's new replica acts as a fallback, because too few of the old ones are
    /// up for a quorum. It may hold hints from before the change, so its copy is not known to be
    /// its own row.
    fn is_standing_in(&self, node: NodeNum) -> bool {
        let placement = self.placement();
        let needs_stand_in = |set: &WriteSet| {
            let reachable = set.iter().filter(|home| !self.avoided_replicas.contains(home));
            !set.contains(&node) && reachable.count() < self.level.replies_needed(set.len())
        };

        self.level == Level::Quorum
            && placement.gaining.contains(&node)
            && placement.write_sets.iter().any(needs_stand_in)
    }

    fn answers_from_hints(&self, node: NodeNum) -> bool {
        !self.placement().is_home(node) || self.is_standing_in(node)
    }

    /// Returns the next node to ask, and whether it is a home replica. The order is: reachable home
    /// replicas, reachable fallbacks, slow or unresponsive home replicas, and finally slow or
    /// unresponsive fallbacks.
    fn next_node(&self, reachability: ReachabilityFn<'_>) -> Option<(NodeNum, bool)> {
        if let Some(home) = self.uncontacted_nodes(&self.candidates).next() {
            return Some((home, true));
        }

        let may_use_fallback = self.level.counts_fallbacks() && !self.expects_enough_replies();
        let fallbacks = if may_use_fallback { &self.placement().fallbacks[..] } else { &[] };
        let is_reachable = |node: &NodeNum| reachability(*node) == Reachability::Reachable;
        if let Some(fallback) = self.uncontacted_nodes(fallbacks).find(is_reachable) {
            return Some((fallback, false));
        }

        let is_connected = |node: &NodeNum| reachability(*node) != Reachability::Disconnected;
        if let Some(home) = self.uncontacted_nodes(&self.avoided_replicas).find(is_connected) {
            return Some((home, true));
        }
        self.uncontacted_nodes(fallbacks).find(is_connected).map(|fallback| (fallback, false))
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
                let hints = self.answers_from_hints(to);
                requests.push(ReadToSend { to, part: ReadPart::Record, hints });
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
            let is_first = !self.replies.iter().any(|(node, _)| self.placement().is_home(node));
            // One full record is usually enough, so the other home replicas send only versions.
            let part = match &self.cached_record {
                Some(known) if is_home => ReadPart::Confirmation(known.checksum),
                _ if is_first || !is_home => ReadPart::Record,
                _ => ReadPart::Version,
            };
            self.replies.set(to, Reply::Pending);
            requests.push(ReadToSend { to, part, hints: self.answers_from_hints(to) });
        }
        requests
    }

    /// Whether the read needs replies beyond those that have arrived or are expected soon.
    fn needs_more_replies(&self) -> bool {
        // If the fallbacks have no hint, only a home replica can tell whether the key exists.
        let lacks_result =
            !self.replies.any(|reply| *reply == Reply::Pending) && !self.has_result();

        !self.expects_enough_replies()
            || lacks_result
            || (self.wants_all_copies && self.has_spare_replica())
    }

    fn expects_enough_replies(&self) -> bool {
        self.has_enough_replies(|reply| matches!(reply, Reply::Given(_) | Reply::Pending), 0)
    }

    /// Returns the sort key of the newest copy that any node has reported.
    fn newest_copy_order(&self) -> Option<CopyOrder> {
        self.replies
            .received()
            .filter_map(|(_, seen)| seen.as_ref().map(RecordSummary::copy_order))
            .max()
    }

    /// Whether we hold the full record for the newest reported copy, or no copy was reported.
    fn has_newest_record(&self) -> bool {
        self.record.as_ref().map(Record::copy_order) >= self.newest_copy_order()
    }

    /// Returns the nodes whose copy is at least as new as `copy`.
    fn holders_of(&self, copy: CopyOrder) -> impl Iterator<Item = NodeNum> {
        self.replies
            .received()
            .filter(move |(_, seen)| seen.is_some_and(|seen| seen.copy_order() >= copy))
            .map(|(n, _)| n)
    }
}
