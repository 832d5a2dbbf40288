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
//!   strict.
//! - A fallback has nothing but hints, so it cannot prove that a key is absent. Without a record, a
//!   home replica of every write set must have replied.
//! - At `one`, a fallback is asked only if no home replica is reachable.
//! - A damaged row does not count as a reply, but as a difference, so that read repair replaces it.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::{
    CopyOrder, Hlc, Level, NodeNum, PeerError, ReadPart, Record, RecordSummary, Refusal,
    ReplicaReply, ReplicaResult, ReplyError, Version,
};
use smallvec::SmallVec;

use crate::peers::health_view::ClusterHealthView;
use crate::quorum::replies::{QuorumState, Replies, Reply};
use crate::quorum::{Reachability, ReachabilityOf};
use crate::topology::ring::{Placement, WriteSet};

/// A read request that the driver must send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadToSend {
    pub to: NodeNum,
    pub part: ReadPart,
    /// Whether the node is a fallback, which must look at its hints, too.
    pub hints: bool,
}

/// The state of one read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadMachine {
    /// The replies of home replicas and fallbacks: their copies, or `None` if they have none.
    replies: Replies<Option<RecordSummary>>,
    level: Level,
    /// The time at which records are checked for expiry.
    now: Hlc,
    /// Reachable home replicas in the order in which they are asked.
    candidates: SmallVec<[NodeNum; 4]>,
    /// Home replicas that are not connected, or slow or silent. The latter are a last resort.
    unreachable: SmallVec<[NodeNum; 4]>,
    /// The newest full record of all replies.
    record: Option<Record>,
    /// A record from an earlier read. It counts only if a replica confirms it.
    known: Option<Box<Record>>,
    /// The node that was asked a second time, for the record of its newer version.
    fetching: Option<NodeNum>,
    /// Every home replica is asked, because the client wants to see all copies.
    every_copy: bool,
    /// The greatest version that a home replica reported as purged in the slot.
    purged_up_to: Version,
}

impl ReadMachine {
    pub fn new(placement: Arc<Placement>, level: Level, now: Hlc, every_copy: bool) -> Self {
        Self {
            replies: Replies::new(placement),
            level,
            now,
            candidates: SmallVec::new(),
            unreachable: SmallVec::new(),
            record: None,
            known: None,
            fetching: None,
            every_copy,
            purged_up_to: Version::default(),
        }
    }

    /// Lets the replicas confirm this record, instead of sending it again.
    pub fn knowing(self, record: Option<Record>) -> Self {
        Self { known: record.map(Box::new), ..self }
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
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        let mut homes = self.placement().home_replicas();
        health_view.order_for_reads(&mut homes);
        for node in homes {
            match reachability(node) {
                Reachability::Reachable => self.candidates.push(node),
                Reachability::Disconnected | Reachability::LastResort | Reachability::Slow => {
                    self.unreachable.push(node)
                }
            }
        }
        let requests = self.ask_more(reachability);
        if self.state() == QuorumState::Failed {
            // The replies could not meet the level, so no request is sent.
            self.replies.cancel();
            return SmallVec::new();
        }
        requests
    }

    /// Handles a reply, and returns any further requests that it makes necessary.
    pub fn on_answer(
        &mut self,
        from: NodeNum,
        result: ReplicaResult,
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        if self.fetching == Some(from) {
            self.fetching = None;
        }

        // Remember how far the slot was purged, since a missing record may have been a tombstone.
        if let Ok(ReplicaReply::Record { floor, .. } | ReplicaReply::Version { floor, .. }) =
            &result
            && self.placement().is_home(from)
        {
            self.purged_up_to = self.purged_up_to.max(floor.version);
        }

        // Note which version the node has, and keep the newest full record.
        let seen = match result {
            Ok(ReplicaReply::Record { record, .. }) => {
                let seen = record.as_ref().map(|r| RecordSummary::of(r, self.now));
                self.keep_if_newest(record);
                Reply::Given(seen)
            }
            Ok(ReplicaReply::Version { seen, .. }) => {
                let order = seen.as_ref().map(RecordSummary::order);
                let confirmed = self.known.as_deref().filter(|known| Some(known.order()) == order);
                self.keep_if_newest(confirmed.cloned());
                Reply::Given(seen)
            }
            other => Reply::failed(&other),
        };

        // A fallback without a hint knows nothing about the key, so it cannot answer alone.
        let no_hint = self.level == Level::One
            && seen == Reply::Given(None)
            && !self.placement().is_home(from);
        self.replies.set(from, if no_hint { Reply::Failed(ReplyError::NoHint) } else { seen });
        self.ask_on(reachability)
    }

    /// Whether a reachable home replica has not been asked.
    pub fn has_spare_replica(&self) -> bool {
        self.candidates.iter().any(|node| self.replies.get(*node).is_none())
    }

    /// Handles the timeout of these nodes.
    pub fn on_silence(
        &mut self,
        silent: &[NodeNum],
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        self.replies.on_silence(|node| silent.contains(&node));
        if let Some(node) = self.fetching.take_if(|node| silent.contains(node)) {
            // A write that was acknowledged or returned by a read is on a majority. The other
            // replies then show it, so another node can take the place of this one.
            self.replies.set(node, Reply::Hung);
        }
        self.ask_on(reachability)
    }

    /// Handles the deadline. If the level is met and only copies to show are missing, the read
    /// succeeds without them.
    pub fn on_deadline(&mut self) -> QuorumState {
        self.replies.on_silence(|_| true);
        self.state()
    }

    /// Returns the outcome so far. A read succeeds once it has R replies and the newest record.
    pub fn state(&self) -> QuorumState {
        let waits_for_copy = self.every_copy && self.replies.any(|reply| *reply == Reply::Silent);
        let is_given = |reply: &Reply<_>| matches!(reply, Reply::Given(_));
        let may_be_met = if waits_for_copy || !self.is_enough(is_given, 0) {
            // Too few replies so far. One from either write set may still help, because it may
            // bring a newer topology.
            self.is_enough(
                is_given,
                self.replies.iter().filter(|(_, reply)| reply.is_open()).count(),
            )
        } else if !self.has_result() {
            // No record was found, and only a home replica can confirm that there is none.
            self.replies.iter().any(|(n, reply)| reply.is_open() && self.placement().is_home(n))
        } else if !self.has_newest() {
            // The newest version is known, but its record has yet to arrive.
            self.fetching.is_some()
        } else {
            return QuorumState::Met;
        };
        if may_be_met { QuorumState::Waiting } else { QuorumState::Failed }
    }

    /// Returns the newest record of all replies. It may be a tombstone.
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
        let Some(newest) = self.record.as_ref().map(Record::order) else { return false };
        let differs = |(node, reply): (NodeNum, &Reply<Option<RecordSummary>>)| match reply {
            // A fallback without a hint does not differ.
            Reply::Given(None) => self.placement().is_home(node),
            Reply::Given(Some(seen)) => seen.order() < newest,
            reply => *reply == Reply::Failed(ReplyError::Refused(Refusal::Damaged)),
        };
        // If only fallbacks have the newest record, the home replicas need it, too.
        self.replies.iter().any(differs) || self.up_to_date().is_empty()
    }

    /// Returns the home replicas that have the newest record.
    pub fn up_to_date(&self) -> SmallVec<[NodeNum; 4]> {
        let Some(newest) = self.record.as_ref().map(Record::order) else { return SmallVec::new() };
        self.having(newest).filter(|node| self.placement().is_home(*node)).collect()
    }

    /// Whether a majority of home replicas of every write set replied. At `one`, one reply is
    /// enough.
    pub fn is_strict(&self) -> bool {
        self.replies.meets(self.level.min(Level::Quorum), |reply| matches!(reply, Reply::Given(_)))
    }

    /// Returns the nodes whose replies count, with their copies.
    pub fn copies(&self) -> Vec<(NodeNum, Option<RecordSummary>)> {
        let has_result = self.has_result();
        let copies =
            self.replies.given().filter(|(node, _)| has_result || self.placement().is_home(*node));
        copies.map(|(node, seen)| (node, *seen)).collect()
    }

    /// Returns the nodes without a reply that counts, with the reasons.
    pub fn failed(&self) -> Vec<(NodeNum, ReplyError)> {
        let has_result = self.has_result();
        let no_hint = |node, _: &_| {
            (!has_result && !self.placement().is_home(node)).then_some(ReplyError::NoHint)
        };
        let not_contacted =
            self.unreachable.iter().filter(|node| self.replies.get(**node).is_none());
        let unreachable =
            not_contacted.map(|node| (*node, ReplyError::Peer(PeerError::Unreachable)));
        self.replies.failed(no_hint).into_iter().chain(unreachable).collect()
    }

    // ----------------------------------------------------------------------------------- internals

    fn keep_if_newest(&mut self, record: Option<Record>) {
        if record.as_ref().map(Record::order) > self.record.as_ref().map(Record::order) {
            self.record = record;
        }
    }

    /// Whether the replies have a result: a record, or its absence in a home replica of every write
    /// set.
    fn has_result(&self) -> bool {
        self.newest().is_some()
            || self.replies.meets(Level::One, |reply| matches!(reply, Reply::Given(_)))
    }

    /// Whether these replies, and this many more, meet the level. Those of fallbacks replace
    /// missing ones of home replicas.
    fn is_enough(
        &self,
        counts: impl Fn(&Reply<Option<RecordSummary>>) -> bool,
        more: usize,
    ) -> bool {
        let fallbacks = self
            .replies
            .iter()
            .filter(|(n, reply)| counts(reply) && !self.placement().is_home(*n))
            .count();
        // A gaining replica replaces an old one only once that has failed, so that reads stay strict.
        let has_failed = |node: &&NodeNum| match self.replies.get(**node) {
            Some(reply) => reply.needs_fallback(),
            None => self.unreachable.contains(node),
        };
        let gaining = |set: &WriteSet| {
            let others = self.placement().gaining.iter().filter(|node| !set.contains(node));
            let replied = others.filter(|node| self.replies.get(**node).is_some_and(&counts));
            match self.level {
                Level::Quorum => replied.zip(set.iter().filter(has_failed)).count(),
                _ => 0,
            }
        };
        self.replies.meets_with(self.level, &counts, |set| fallbacks + gaining(set) + more)
    }

    /// Returns the next node to ask, and whether it is a home replica. Reachable home replicas come
    /// first, then reachable fallbacks. Nodes that timed out recently come last, in the same order.
    fn next(&self, reachability: ReachabilityOf<'_>) -> Option<(NodeNum, bool)> {
        let fresh = |n: &&NodeNum| self.replies.get(**n).is_none();
        let fallbacks =
            if self.level.counts_fallbacks() { &self.placement().fallbacks[..] } else { &[] };
        let first = |nodes: &[NodeNum], may: &dyn Fn(Reachability) -> bool| {
            nodes.iter().filter(fresh).copied().find(|n| may(reachability(*n)))
        };
        let home = |node| (node, true);
        let fallback = |node| (node, false);
        let candidate = self.candidates.iter().filter(fresh).copied().next();
        candidate
            .map(home)
            .or_else(|| first(fallbacks, &|state| state == Reachability::Reachable).map(fallback))
            .or_else(|| {
                first(&self.unreachable, &|state| state != Reachability::Disconnected).map(home)
            })
            .or_else(|| {
                first(fallbacks, &|state| state != Reachability::Disconnected).map(fallback)
            })
    }

    /// Asks more nodes, and fetches the newest record if only its version is known.
    fn ask_on(&mut self, reachability: ReachabilityOf<'_>) -> SmallVec<[ReadToSend; 4]> {
        let mut requests = self.ask_more(reachability);
        if self.fetching.is_none() && !self.has_newest() {
            self.fetching = self.newest().and_then(|newest| self.having(newest).next());
            let fetch = |to| ReadToSend {
                to,
                part: ReadPart::Record,
                hints: !self.placement().is_home(to),
            };
            requests.extend(self.fetching.map(fetch));
        }
        requests
    }

    /// Asks more nodes until enough replies are expected.
    fn ask_more(&mut self, reachability: ReachabilityOf<'_>) -> SmallVec<[ReadToSend; 4]> {
        let mut requests = SmallVec::new();
        while self.needs_more_replies() {
            let Some((to, is_home)) = self.next(reachability) else { break };
            let is_first = self.replies.iter().next().is_none();
            // One full record is usually enough, so the other home replicas send only versions.
            let part = match &self.known {
                Some(known) if is_home => ReadPart::Confirmation(known.checksum),
                _ if is_first || !is_home => ReadPart::Record,
                _ => ReadPart::Version,
            };
            self.replies.set(to, Reply::Silent);
            requests.push(ReadToSend { to, part, hints: !is_home });
        }
        requests
    }

    /// Whether the replies that arrived or are expected soon are too few.
    fn needs_more_replies(&self) -> bool {
        !self.is_enough(|reply| matches!(reply, Reply::Given(_) | Reply::Silent), 0)
            || (self.every_copy && self.has_spare_replica())
    }

    /// Returns the order of the newest copy of all replies.
    fn newest(&self) -> Option<CopyOrder> {
        self.replies.given().filter_map(|(_, seen)| seen.as_ref().map(RecordSummary::order)).max()
    }

    /// Whether the newest record is known, or there is none.
    fn has_newest(&self) -> bool {
        self.record.as_ref().map(Record::order) >= self.newest()
    }

    /// Returns the nodes whose copy is this one or a newer one.
    fn having(&self, copy: CopyOrder) -> impl Iterator<Item = NodeNum> {
        self.replies
            .given()
            .filter(move |(_, seen)| seen.is_some_and(|seen| seen.order() >= copy))
            .map(|(n, _)| n)
    }
}
