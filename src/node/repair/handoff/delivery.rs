//! Delivers the hints for one target. Each page of hints is sent as ordinary writes, and deleted
//! once acknowledged. A crash before the deletion merely causes the hints to be sent again.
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
use a3_protocol::repair::handoff::{HintRoute, is_rerouted, outlives_leaver, route};
use a3_protocol::topology::ring::{Ring, WriteSet};
use a3_types::limits::KEY_BYTES_MAX;
use a3_types::{Key, NodeNum, Slot, SlotSet, Version};
use tokio::time::Instant;

use crate::parts::NodeParts;
use crate::shared::reply_inbox::ReplyInbox;

/// With two pages of hints in flight, we can read one from disk while the target stores the other.
const CONCURRENT_PAGES: usize = 2;
/// How long the replicas may take to store one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The position after which to read the next page. `None` starts at the beginning.
type HintCursor = Option<(Slot, Key)>;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeliveryResult {
    /// Hints delivered to the target.
    pub(super) delivered_hints: u64,
    /// Hints delivered to the current home replicas instead of just the target.
    pub(super) rerouted_hints: u64,
    /// Hints that remain on this node, because they were rejected or too few replicas stored them.
    pub(super) undelivered_hints: u64,
    /// Whether a replica stopped accepting writes, or the local store failed.
    pub(super) was_interrupted: bool,
    /// Whether a slot was skipped because its hints must be rerouted to replicas that are
    /// unreachable.
    pub(super) has_blocked_slot: bool,
    /// The slots that were skipped for any reason, or in which a hint was not delivered. A hint
    /// that this node may take along when it leaves does not count.
    pub(super) remaining_slots: SlotSet,
}

impl DeliveryResult {
    /// Whether this delivery made progress without errors, in which case the next delivery can
    /// start without a delay.
    pub(super) fn can_continue(&self) -> bool {
        self.delivered_hints + self.rerouted_hints > 0
            && self.undelivered_hints == 0
            && !self.was_interrupted
    }

    /// Whether this delivery sent every hint that can currently be rerouted.
    pub(super) fn is_full_sweep(&self) -> bool {
        self.undelivered_hints == 0 && !self.was_interrupted && !self.has_blocked_slot
    }
}

pub(super) struct HintDelivery<'a> {
    parts: &'a NodeParts,
    ring: Arc<Ring>,
    target: NodeNum,
    target_reachable: bool,
    /// Replicas that are currently rejecting all writes.
    unavailable_replicas: BTreeSet<NodeNum>,
    /// Replicas with a full disk. They still accept tombstones, which help them free up space.
    replicas_with_full_disk: BTreeSet<NodeNum>,
    pub(super) result: DeliveryResult,
}

struct SentPage {
    hints: Vec<SentHint>,
    request_count: usize,
    replies: Arc<ReplyInbox>,
}

/// A hint without its value. The value's memory must be released as soon as the recipients have
/// replied, because the next page may be waiting for it.
struct SentHint {
    slot: Slot,
    key: Key,
    version: Version,
    route: HintRoute,
    /// The replicas that have the hint on disk.
    acked_by: WriteSet,
}

impl<'a> HintDelivery<'a> {
    pub(super) fn new(
        parts: &'a NodeParts,
        ring: Arc<Ring>,
        target: NodeNum,
        target_reachable: bool,
    ) -> Self {
        Self {
            parts,
            ring,
            target,
            target_reachable,
            unavailable_replicas: BTreeSet::new(),
            replicas_with_full_disk: BTreeSet::new(),
            result: DeliveryResult::default(),
        }
    }

    /// Delivers the hints, `size` at a time.
    pub(super) async fn deliver_pages(&mut self, size: usize) -> Result<(), StoreError> {
        let mut in_flight: VecDeque<SentPage> = VecDeque::new();
        let mut cursor = None;
        let mut has_more = true;

        loop {
            // Keep several pages in flight, so that we read hints while the target stores them.
            while has_more && in_flight.len() < CONCURRENT_PAGES {
                let Some(from) = self.skip_blocked_slots(cursor.take()) else {
                    has_more = false;
                    break;
                };
                let page = self.parts.store.hints(self.target, from, size).await?;
                let Some(last) = page.last() else {
                    has_more = false;
                    break;
                };
                cursor = Some((last.slot, last.key.clone()));
                in_flight.push_back(self.send(page));
            }

            // Wait for the oldest page before reading another one.
            let Some(page) = in_flight.pop_front() else { return Ok(()) };
            self.finish_page(page).await?;
        }
    }

    /// Advances the read cursor past any slots whose hints cannot be sent. Returns `None` if all
    /// remaining slots are blocked.
    fn skip_blocked_slots(&mut self, cursor: HintCursor) -> Option<HintCursor> {
        let first = cursor.as_ref().map_or(0, |(slot, _)| slot.index());
        let slot = Slot::all().skip(first).find(|slot| self.route(*slot) > HintRoute::Blocked)?;
        if slot.index() == first {
            return Some(cursor);
        }

        // The cursor is exclusive, so point it at the greatest possible key of the previous slot.
        let last = Key::new(vec![u8::MAX; KEY_BYTES_MAX]).ok()?;
        Some(Some((Slot(slot.0 - 1), last)))
    }

    fn route(&mut self, slot: Slot) -> HintRoute {
        let route =
            route(&self.ring, self.parts.me, self.target, slot, |node| self.can_reach(node));
        if route == HintRoute::Blocked {
            self.result.remaining_slots.insert(slot);
            self.result.has_blocked_slot |= !self.ring.placement(slot).remains_home(self.target);
        }

        let bypasses_target = self.is_leaving() && self.parts.health.has_full_disk(self.target);
        if route == HintRoute::Direct && bypasses_target { HintRoute::Rerouted } else { route }
    }

    fn is_leaving(&self) -> bool {
        self.ring.topology().leaving_member() == Some(self.parts.me)
    }

    fn can_reach(&self, node: NodeNum) -> bool {
        let reachable = if node == self.target {
            self.target_reachable
        } else {
            self.parts.health.is_reachable(node)
        };
        reachable && !self.unavailable_replicas.contains(&node)
    }

    fn send(&mut self, page: Vec<Hint>) -> SentPage {
        let replies = ReplyInbox::new();
        let mut hints = Vec::with_capacity(page.len());
        let mut request_count = 0;
        let deadline = Some(Instant::now() + PAGE_TIMEOUT);

        for (index, hint) in (0u64..).zip(page) {
            let route = self.route(hint.slot);
            for node in self.recipients(&hint, route) {
                let request =
                    ReplicaRequest::Write { key: hint.key.clone(), record: hint.record.clone() };
                let call = ReplicaCall {
                    epoch: self.ring.epoch(),
                    request,
                    deadline,
                    kind: CallKind::Handoff,
                    trace: None,
                };
                let tag = index << 16 | u64::from(node.0);
                self.parts.peers.send(node, call, replies.reply_to(tag));
                request_count += 1;
            }

            let Hint { slot, key, record, .. } = hint;
            let version = record.version;
            hints.push(SentHint { slot, key, version, route, acked_by: WriteSet::new() });
        }

        SentPage { hints, request_count, replies }
    }

    fn recipients(&self, hint: &Hint, route: HintRoute) -> WriteSet {
        let mut nodes = match route {
            HintRoute::Direct => [self.target].into_iter().collect(),
            HintRoute::Rerouted => {
                let homes = self.ring.placement(hint.slot).home_replicas();
                homes.into_iter().filter(|node| self.can_reach(*node)).collect()
            }
            HintRoute::Blocked => WriteSet::new(),
        };

        if !hint.record.is_tombstone() {
            nodes.retain(|node| !self.replicas_with_full_disk.contains(node));
        }
        nodes
    }

    /// Waits for all replies to a page, then deletes the delivered hints.
    async fn finish_page(&mut self, page: SentPage) -> Result<(), StoreError> {
        let SentPage { mut hints, request_count, replies } = page;

        // 1. Collect the replies. Each tag identifies a hint and the node that it was sent to.
        for _ in 0..request_count {
            let (tag, reply) = replies.next().await;
            let node = NodeNum(tag as u16);
            match classify_reply(&reply) {
                HintWriteResult::Delivered => {
                    if let Some(sent) = hints.get_mut((tag >> 16) as usize) {
                        sent.acked_by.push(node);
                    }
                }
                HintWriteResult::Rejected => {}
                HintWriteResult::Unavailable
                    if reply == Ok(ReplicaReply::Refused(Refusal::DiskFull)) =>
                {
                    self.replicas_with_full_disk.insert(node);
                    self.result.was_interrupted = true;
                }
                HintWriteResult::Unavailable => {
                    self.unavailable_replicas.insert(node);
                    self.result.was_interrupted = true;
                }
            }
        }

        // 2. A hint counts as delivered once its target has stored it. A rerouted hint must be
        //    stored where every quorum finds it.
        let mut delivered = Vec::with_capacity(hints.len());
        let mut direct = 0;
        let mut rerouted = 0;
        for SentHint { slot, key, version, route, acked_by } in hints {
            let placement = self.ring.placement(slot);
            let has_record = |node| acked_by.contains(&node);
            match route {
                HintRoute::Direct if !acked_by.is_empty() => direct += 1,
                HintRoute::Rerouted if is_rerouted(placement, self.target, has_record) => {
                    rerouted += 1;
                }
                HintRoute::Direct | HintRoute::Rerouted => {
                    self.result.undelivered_hints += 1;
                    let is_full = |node| self.parts.health.has_full_disk(node);
                    if !(self.is_leaving() && outlives_leaver(placement, has_record, is_full)) {
                        self.result.remaining_slots.insert(slot);
                    }
                    continue;
                }
                HintRoute::Blocked => continue,
            }
            delivered.push((self.target, slot, key, version));
        }

        // 3. Delete by version, so that a newer hint for the same key survives.
        if !delivered.is_empty() {
            self.parts.store.delete_delivered_hints(delivered).await?;
            self.result.delivered_hints += direct;
            self.result.rerouted_hints += rerouted;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HintWriteResult {
    /// The replica has the record or a newer one, or has purged it.
    Delivered,
    /// The replica rejected this hint, which is retried later. Others may still be delivered.
    Rejected,
    /// The replica is currently not accepting any writes.
    Unavailable,
}

pub(super) fn classify_reply(reply: &ReplicaResult) -> HintWriteResult {
    match reply {
        Ok(
            ReplicaReply::Stored { .. }
            | ReplicaReply::Superseded { .. }
            | ReplicaReply::BelowFloor { .. },
        ) => HintWriteResult::Delivered,
        // These errors affect only this hint. `NotMember` means that the recipient no longer owns
        // the slot in a newer topology, which we will soon receive too.
        Ok(ReplicaReply::Refused(
            Refusal::ClockSkew { .. }
            | Refusal::PrefixFull
            | Refusal::Damaged
            | Refusal::TooLarge { .. }
            | Refusal::Corrupt
            | Refusal::NotMember,
        ))
        | Err(PeerError::Protocol(_) | PeerError::Refused(_)) => HintWriteResult::Rejected,
        Ok(_) | Err(_) => HintWriteResult::Unavailable,
    }
}
