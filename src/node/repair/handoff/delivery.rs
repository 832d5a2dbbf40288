//! One delivery of hinted handoff: read a page of hints, send them as ordinary writes, and delete
//! those that were acknowledged. If the node crashes in between, it merely sends a hint twice.
//!
//! All hints of a slot take the same route (`protocol::repair::handoff`). Slots whose hints cannot
//! be sent are skipped without reading them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    CallKind, Hint, PeerError, Refusal, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult,
    StoreError,
};
use a3_protocol::repair::handoff::{HintRoute, route};
use a3_protocol::topology::ring::{Ring, WriteSet};
use a3_types::limits::KEY_BYTES_MAX;
use a3_types::{Key, Level, NodeNum, Slot};
use tokio::time::Instant;

use crate::parts::NodeParts;
use crate::shared::reply_inbox::ReplyInbox;

/// How many pages are in flight: while one is stored at the target, the next is read here.
const PAGES_UNDER_WAY: usize = 2;
/// Timeout of one page.
const DEADLINE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeliveryResult {
    /// Hints delivered to the target.
    pub(super) delivered: u64,
    /// Hints rerouted: a majority of the home replicas has them, in place of the target.
    pub(super) rerouted: u64,
    /// Hints that stay: a replica rejected the hint itself, or too few replicas stored it.
    pub(super) kept: u64,
    /// Whether a replica, or this node's store, accepts nothing at the moment.
    pub(super) stopped: bool,
    /// Whether there may be hints to reroute whose home replicas are unreachable.
    pub(super) blocked: bool,
}

impl DeliveryResult {
    /// Whether to continue without a wait. A delivery that moved nothing always waits.
    pub(super) fn ok(&self) -> bool {
        self.delivered + self.rerouted > 0 && self.kept == 0 && !self.stopped
    }

    /// Whether every hint was delivered that could be rerouted under that ring.
    pub(super) fn is_clean(&self) -> bool {
        self.kept == 0 && !self.stopped && !self.blocked
    }
}

pub(super) struct HintDelivery<'a> {
    parts: &'a NodeParts,
    ring: Arc<Ring>,
    target: NodeNum,
    /// Whether the target is reachable.
    pub(super) direct: bool,
    /// Replicas that accept nothing at the moment.
    rejecting: BTreeSet<NodeNum>,
    /// Replicas without space for values. They still take tombstones, and need them most.
    full: BTreeSet<NodeNum>,
    pub(super) result: DeliveryResult,
}

struct SentPage {
    hints: Vec<SentHint>,
    requests: usize,
    replies: Arc<ReplyInbox>,
}

struct SentHint {
    hint: Hint,
    route: HintRoute,
    /// The replicas that have the hint on disk.
    acked: WriteSet,
}

impl<'a> HintDelivery<'a> {
    pub(super) fn new(
        parts: &'a NodeParts,
        ring: Arc<Ring>,
        target: NodeNum,
        direct: bool,
    ) -> Self {
        let (rejecting, full, result) = Default::default();
        Self { parts, ring, target, direct, rejecting, full, result }
    }

    /// Delivers the hints in pages of this size.
    pub(super) async fn pages(&mut self, size: usize) -> Result<(), StoreError> {
        let mut under_way: VecDeque<SentPage> = VecDeque::new();
        let mut after = None;
        let mut has_more = true;
        loop {
            // Read and send ahead, so that this node's disk and the target's work in parallel.
            while has_more && under_way.len() < PAGES_UNDER_WAY {
                let Some(from) = self.next(after.take()) else {
                    has_more = false;
                    break;
                };
                let page = self.parts.store.hints(self.target, from, size).await?;
                let Some(last) = page.last() else {
                    has_more = false;
                    break;
                };
                after = Some((last.slot, last.key.clone()));
                under_way.push_back(self.send(page));
            }
            // Wait for the oldest page, which frees a place in the pipeline.
            let Some(page) = under_way.pop_front() else { return Ok(()) };
            self.settle(page).await?;
        }
    }

    /// Returns the hint after which to continue reading, past slots whose hints cannot be sent.
    /// `None` if no other slots are left.
    fn next(&mut self, after: Option<(Slot, Key)>) -> Option<Option<(Slot, Key)>> {
        let first = after.as_ref().map_or(0, |(slot, _)| slot.index());
        let slot = Slot::all().skip(first).find(|slot| self.route(*slot) > HintRoute::Blocked)?;
        if slot.index() == first {
            return Some(after);
        }
        // No key of the previous slot is greater.
        let last = Key::new(vec![u8::MAX; KEY_BYTES_MAX]).ok()?;
        Some(Some((Slot(slot.0 - 1), last)))
    }

    fn route(&mut self, slot: Slot) -> HintRoute {
        match route(&self.ring, self.parts.me, self.target, slot, |node| self.can_reach(node)) {
            HintRoute::Blocked if !self.ring.placement(slot).remains_home(self.target) => {
                self.result.blocked = true;
                HintRoute::Blocked
            }
            route => route,
        }
    }

    fn can_reach(&self, node: NodeNum) -> bool {
        let reachable =
            if node == self.target { self.direct } else { self.parts.health.is_reachable(node) };
        reachable && !self.rejecting.contains(&node)
    }

    fn send(&mut self, page: Vec<Hint>) -> SentPage {
        let replies = ReplyInbox::new();
        let mut hints = Vec::with_capacity(page.len());
        let mut requests = 0;
        let deadline = Some(Instant::now() + DEADLINE);
        for (place, hint) in (0u64..).zip(page) {
            let route = self.route(hint.slot);
            let to = match route {
                HintRoute::Blocked => WriteSet::new(),
                HintRoute::Direct => [self.target].into_iter().collect(),
                HintRoute::Rerouted => {
                    let homes = self.ring.placement(hint.slot).home_replicas();
                    homes.into_iter().filter(|node| self.can_reach(*node)).collect()
                }
            };
            let has_space =
                |node: &NodeNum| hint.record.is_tombstone() || !self.full.contains(node);
            for node in to.into_iter().filter(has_space) {
                let request =
                    ReplicaRequest::Write { key: hint.key.clone(), record: hint.record.clone() };
                let call = ReplicaCall {
                    epoch: self.ring.epoch(),
                    request,
                    deadline,
                    kind: CallKind::Handoff,
                    trace: None,
                };
                self.parts.peers.send(
                    node,
                    call,
                    replies.reply_to(place << 16 | u64::from(node.0)),
                );
                requests += 1;
            }
            hints.push(SentHint { hint, route, acked: WriteSet::new() });
        }
        SentPage { hints, requests, replies }
    }

    /// Waits for all replies to a page, then deletes the delivered hints.
    async fn settle(
        &mut self,
        SentPage { mut hints, requests, replies }: SentPage,
    ) -> Result<(), StoreError> {
        // 1. Collect the replies. Each tag identifies a hint and the node that it was sent to.
        for _ in 0..requests {
            let (tag, reply) = replies.next().await;
            let node = NodeNum(tag as u16);
            match fate(&reply) {
                HintWriteResult::Delivered => {
                    if let Some(sent) =
                        usize::try_from(tag >> 16).ok().and_then(|place| hints.get_mut(place))
                    {
                        sent.acked.push(node);
                    }
                }
                HintWriteResult::Kept => {}
                HintWriteResult::Stop if reply == Ok(ReplicaReply::Refused(Refusal::DiskFull)) => {
                    self.full.insert(node);
                    self.result.stopped = true;
                }
                HintWriteResult::Stop => {
                    self.rejecting.insert(node);
                    self.result.stopped = true;
                }
            }
        }

        // 2. A hint is delivered once its target has it or, if it was rerouted, a majority does.
        let mut delivered = Vec::with_capacity(hints.len());
        let mut direct = 0;
        let mut rerouted = 0;
        for SentHint { hint, route, acked } in hints {
            let counter = match route {
                HintRoute::Blocked => continue,
                HintRoute::Direct if !acked.is_empty() => &mut direct,
                HintRoute::Rerouted
                    if self
                        .ring
                        .placement(hint.slot)
                        .meets(Level::Quorum, |n| acked.contains(&n)) =>
                {
                    &mut rerouted
                }
                HintRoute::Direct | HintRoute::Rerouted => {
                    self.result.kept += 1;
                    continue;
                }
            };
            *counter += 1;
            delivered.push((hint.target, hint.slot, hint.key, hint.record.version));
        }

        // 3. Delete by version, so that a newer hint for the same key survives.
        if !delivered.is_empty() {
            self.parts.store.forget_hints(delivered).await?;
            self.result.delivered += direct;
            self.result.rerouted += rerouted;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HintWriteResult {
    /// The replica has the record or a newer one, or has purged it.
    Delivered,
    /// The replica rejected this hint, which is retried later. Others may still be delivered.
    Kept,
    /// The replica accepts nothing at the moment.
    Stop,
}

pub(super) fn fate(reply: &ReplicaResult) -> HintWriteResult {
    match reply {
        Ok(
            ReplicaReply::Stored { .. }
            | ReplicaReply::Superseded { .. }
            | ReplicaReply::BelowFloor { .. },
        ) => HintWriteResult::Delivered,
        // This node's ring lists the replica as a home replica, and the replica disagrees: it has a
        // newer epoch, which will arrive here, too.
        Ok(ReplicaReply::Refused(
            Refusal::ClockSkew { .. }
            | Refusal::PrefixFull
            | Refusal::Damaged
            | Refusal::TooLarge { .. }
            | Refusal::Corrupt
            | Refusal::NotMember,
        ))
        | Err(PeerError::Protocol(_) | PeerError::Refused(_)) => HintWriteResult::Kept,
        Ok(_) | Err(_) => HintWriteResult::Stop,
    }
}
