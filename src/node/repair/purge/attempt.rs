//! One attempt to raise this node's floors: survey, seal, hints, exchange, floor, drop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use a3_ports::log;
use a3_protocol::repair::purge::{self, PurgeAction};
use a3_protocol::topology::ring::Ring;
use a3_types::{
    DropRequest, Floor, Hlc, Key, NodeNum, PurgeReply, PurgeStep, Slot, SlotSet, SlotSurvey,
};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use tokio::time::Instant;

use super::{ASK_DEADLINE, Purge, UNREACHABLE};

/// How many slots one request contains, so that a replica can finish within [`ASK_DEADLINE`].
const SLOTS_AT_ONCE: usize = 16;
/// How often an attempt compares all home replicas before it fails.
const PASSES_MAX: usize = 4;
/// How many registers are settled at once.
const SETTLED_AT_ONCE: usize = 8;
/// Timeout for settling one register.
const SETTLE_DEADLINE: Duration = Duration::from_secs(5);

/// The members that block the purge, and why.
type BlockingMembers = BTreeMap<NodeNum, String>;

/// The slots whose floors may be raised now, each with its current floor.
type FloorsToRaise = BTreeMap<Slot, Floor>;

impl Purge {
    /// Makes one attempt, as far as possible. Returns the members that block the purge.
    pub(super) async fn attempt(&self, ring: Arc<Ring>) -> BlockingMembers {
        let mut waiting = BlockingMembers::new();
        self.drop_pending(&ring, &mut waiting).await;
        self.record_passed(&ring).await;
        let (seal, of_age) = self.times();
        let mut floors = self.survey(&ring, (seal, of_age), &mut waiting).await;
        if floors.is_empty() || !waiting.is_empty() && self.blocks_all(&waiting) {
            return waiting;
        }
        self.seal(&ring, seal, &mut floors, &mut waiting).await;
        self.ask_for_hints(&ring, seal, &mut floors, &mut waiting).await;
        let floors = self.exchange(&ring, seal, floors, &mut waiting).await;
        if self.parts.routing.epoch() == ring.epoch() {
            self.raise(&ring, seal, &floors, &mut waiting).await;
            self.drop_pending(&ring, &mut waiting).await;
        }
        waiting
    }

    /// Whether these members block all floors: every member must confirm that it has no hints.
    fn blocks_all(&self, waiting: &BlockingMembers) -> bool {
        waiting.keys().any(|node| *node != self.parts.me && !self.parts.health.is_reachable(*node))
    }

    /// Returns the time up to which to seal, and the time at which the grace period starts.
    fn times(&self) -> (Hlc, Hlc) {
        let grace_ms = self.grace_ms();
        let age_ms = purge::seal_age_ms(grace_ms, self.parts.clock.skew_max_ms());
        let grace_cutoff = self.older_than(grace_ms);
        (self.older_than(age_ms), grace_cutoff)
    }

    /// Sends a step to the home replicas of these slots, each with its own slots. Removes a slot
    /// from `slots` if one of its home replicas does not answer.
    async fn ask_homes(
        &self,
        ring: &Ring,
        slots: &mut FloorsToRaise,
        waiting: &mut BlockingMembers,
        step: impl Fn(&[Slot]) -> PurgeStep,
    ) -> Vec<(NodeNum, PurgeReply)> {
        let (mut replies, mut failed) = (Vec::new(), BlockingMembers::new());
        let all: Vec<Slot> = slots.keys().copied().collect();
        for group in all.chunks(SLOTS_AT_ONCE) {
            let all_replied = |failed: &BlockingMembers, slot: &Slot| {
                ring.placement(*slot).home_replicas().iter().all(|node| !failed.contains_key(node))
            };
            let remaining: Vec<Slot> =
                group.iter().copied().filter(|slot| all_replied(&failed, slot)).collect();
            replies.extend(self.ask_group(ring, &remaining, &mut failed, &step).await);
            group.iter().filter(|slot| !all_replied(&failed, slot)).for_each(|slot| {
                slots.remove(slot);
            });
        }
        waiting.extend(failed);
        replies
    }

    /// Sends a step to the home replicas of a few slots, except to those that failed before.
    async fn ask_group(
        &self,
        ring: &Ring,
        group: &[Slot],
        failed: &mut BlockingMembers,
        step: &impl Fn(&[Slot]) -> PurgeStep,
    ) -> Vec<(NodeNum, PurgeReply)> {
        let mut of_node: BTreeMap<NodeNum, Vec<Slot>> = BTreeMap::new();
        for slot in group {
            for node in ring
                .placement(*slot)
                .home_replicas()
                .iter()
                .filter(|node| !failed.contains_key(node))
            {
                of_node.entry(*node).or_default().push(*slot);
            }
        }
        let requests = of_node.iter().map(|(node, slots)| {
            let step = step(slots);
            async move { (*node, self.ask(*node, ring.epoch(), step, ASK_DEADLINE).await) }
        });
        let mut replies = Vec::new();
        for (node, reply) in join_all(requests).await {
            match reply {
                Ok(reply) => replies.push((node, reply)),
                Err(why) => drop(failed.insert(node, why)),
            }
        }
        replies
    }

    /// Surveys the home replicas, and returns the floors to raise. Floors that differ between
    /// replicas are completed first.
    async fn survey(
        &self,
        ring: &Ring,
        times: (Hlc, Hlc),
        waiting: &mut BlockingMembers,
    ) -> FloorsToRaise {
        let mine: Vec<Slot> =
            Slot::all().filter(|slot| purge::owns_floor(ring, self.parts.me, *slot)).collect();
        let (mut failed, mut replies) = (BlockingMembers::new(), Vec::new());
        for group in mine.chunks(SLOTS_AT_ONCE) {
            // The others are asked even if one replica is silent: people see the totals.
            replies.extend(
                self.ask_group(ring, group, &mut failed, &|s| PurgeStep::Survey { slots: set(s) })
                    .await,
            );
        }
        let mut surveys: BTreeMap<Slot, Vec<purge::SurveyReply>> = BTreeMap::new();
        let (mut has_tombstones, mut oldest, age) = (false, None, self.register_age());
        for (_, reply) in replies {
            let PurgeReply::Surveyed { now, slots } = reply else { continue };
            for SlotSurvey {
                slot,
                floor,
                tombstones,
                orphans,
                oldest: tombstone,
                oldest_orphan,
                ..
            } in slots
            {
                has_tombstones |= tombstones + orphans > 0;
                oldest = oldest.into_iter().chain(tombstone).min();
                let orphan = oldest_orphan.filter(|promised| *promised <= age.promised_up_to);
                let first = tombstone.into_iter().chain(orphan).min();
                surveys.entry(slot).or_default().push((now, floor, first));
            }
        }
        self.show_oldest(oldest);
        if has_tombstones {
            // If there is nothing to purge, no member blocks the purge.
            let members = ring
                .topology()
                .members
                .iter()
                .map(|m| m.node)
                .filter(|node| *node != self.parts.me);
            let unreachable = members.filter(|node| !self.parts.health.is_reachable(*node));
            waiting.extend(unreachable.map(|node| (node, UNREACHABLE.to_owned())));
            waiting.extend(failed);
        }
        let (mut raise, mut complete) = (FloorsToRaise::new(), FloorsToRaise::new());
        for slot in mine {
            let surveys = surveys.remove(&slot).unwrap_or_default();
            if surveys.len() < ring.placement(slot).home_replicas().len() {
                continue;
            }
            match self.complete.lock().next(ring.epoch(), slot, &surveys, times) {
                PurgeAction::Nothing | PurgeAction::Wait => {}
                PurgeAction::Complete(floor) => drop(complete.insert(slot, floor)),
                PurgeAction::Raise(floor) => drop(raise.insert(slot, floor)),
            }
        }
        if !complete.is_empty() {
            self.send_floors(ring, complete, waiting).await;
        }
        raise
    }

    /// Publishes the time of the oldest tombstone in the surveyed slots.
    fn show_oldest(&self, oldest: Option<Hlc>) {
        let oldest_ms = oldest.map_or(0, Hlc::ms);
        self.status.lock().oldest_ms = oldest_ms;
        let age_ms =
            if oldest.is_some() { self.parts.clock.wall_ms().saturating_sub(oldest_ms) } else { 0 };
        self.metrics.oldest.set(age_ms as f64 / 1000.0);
    }

    /// Raises these floors on every home replica. Returns the ones that all replicas confirmed.
    async fn send_floors(
        &self,
        ring: &Ring,
        mut floors: FloorsToRaise,
        waiting: &mut BlockingMembers,
    ) -> FloorsToRaise {
        let all = floors.clone();
        let raise = |slots: &[Slot]| PurgeStep::Raise {
            floors: slots.iter().filter_map(|slot| Some((*slot, *all.get(slot)?))).collect(),
        };
        self.ask_homes(ring, &mut floors, waiting, raise).await;
        floors
    }

    /// Seals the slots, and settles the registers with states accepted before the seal.
    async fn seal(
        &self,
        ring: &Ring,
        seal: Hlc,
        floors: &mut FloorsToRaise,
        waiting: &mut BlockingMembers,
    ) {
        let unsettled = self.seal_once(ring, seal, floors.clone(), floors, waiting).await;
        if unsettled.is_empty() {
            return;
        }
        let of_slots =
            unsettled.iter().filter_map(|(slot, ..)| Some((*slot, *floors.get(slot)?))).collect();
        let settling = unsettled.into_iter().map(|(_, named_by, key)| async move {
            self.conditional.settle(named_by, key, Instant::now() + SETTLE_DEADLINE).await
        });
        stream::iter(settling).buffered(SETTLED_AT_ONCE).for_each(|()| async {}).await;
        // The replica that named a register must have it settled itself. A majority without that
        // replica is not enough: until it has the floor, others would find the state there again,
        // below their own floors.
        for (slot, node, _) in self.seal_once(ring, seal, of_slots, floors, waiting).await {
            floors.remove(&slot);
            waiting.insert(node, "it has unfinished conditional writes".to_owned());
        }
    }

    /// Seals some of the slots. Returns the keys of registers that are still to be settled, each
    /// with the replica that named it.
    async fn seal_once(
        &self,
        ring: &Ring,
        seal: Hlc,
        mut remaining: FloorsToRaise,
        floors: &mut FloorsToRaise,
        waiting: &mut BlockingMembers,
    ) -> BTreeSet<(Slot, NodeNum, Key)> {
        let (initial, mut unsettled) = (remaining.clone(), BTreeSet::new());
        let step = |slots: &[Slot]| PurgeStep::Seal { slots: set(slots), up_to: seal };
        for (node, reply) in self.ask_homes(ring, &mut remaining, waiting, step).await {
            let PurgeReply::Sealed(slots) = reply else { continue };
            for sealed in slots {
                if sealed.more {
                    // The named registers are settled now, and the rest at the next attempt.
                    remaining.remove(&sealed.slot);
                    waiting.insert(
                        node,
                        "it has more unfinished conditional writes than one attempt can finish"
                            .to_owned(),
                    );
                }
                if sealed.damaged {
                    remaining.remove(&sealed.slot);
                    waiting.insert(node, "one of its registers is damaged".to_owned());
                }
                unsettled.extend(sealed.unsettled.into_iter().map(|key| (sealed.slot, node, key)));
            }
        }
        floors.retain(|slot, _| remaining.contains_key(slot) || !initial.contains_key(slot));
        unsettled
    }

    /// Removes the slots for which a member still has hints written before the seal.
    async fn ask_for_hints(
        &self,
        ring: &Ring,
        seal: Hlc,
        floors: &mut FloorsToRaise,
        waiting: &mut BlockingMembers,
    ) {
        if floors.is_empty() {
            return;
        }
        let requests = ring.topology().members.iter().map(|member| async move {
            let step = PurgeStep::Hints { up_to: seal };
            (member.node, self.ask(member.node, ring.epoch(), step, ASK_DEADLINE).await)
        });
        for (node, reply) in join_all(requests).await {
            match reply {
                Ok(PurgeReply::Hinted(slots)) => {
                    let before = floors.len();
                    floors.retain(|slot, _| !slots.contains(*slot));
                    if floors.len() < before {
                        waiting.insert(node, "it has undelivered hints".to_owned());
                    }
                }
                Ok(_) => {
                    waiting.insert(node, "it sent a reply of the wrong kind".to_owned());
                    floors.clear();
                }
                Err(why) => {
                    waiting.insert(node, why);
                    floors.clear();
                }
            }
        }
    }

    /// Compares this node with every other home replica, at least twice. Returns the slots in which
    /// the last comparison found no difference.
    async fn exchange(
        &self,
        ring: &Ring,
        seal: Hlc,
        mut floors: FloorsToRaise,
        waiting: &mut BlockingMembers,
    ) -> FloorsToRaise {
        let (mut equal, mut unequal) = (FloorsToRaise::new(), BTreeMap::new());
        for pass in 1..=PASSES_MAX {
            let mut peers: BTreeMap<NodeNum, SlotSet> = BTreeMap::new();
            for slot in floors.keys() {
                for node in ring
                    .placement(*slot)
                    .home_replicas()
                    .iter()
                    .filter(|node| **node != self.parts.me)
                {
                    peers.entry(*node).or_insert(SlotSet::NONE).insert(*slot);
                }
            }
            unequal = BTreeMap::new();
            for (peer, slots) in peers {
                match self.anti_entropy.exchange(peer, slots, seal).await {
                    Ok(same) => {
                        let differ = slots.iter().filter(|slot| !same.contains(*slot));
                        unequal.extend(differ.map(|slot| (slot, peer)));
                    }
                    Err(error) => {
                        waiting.insert(peer, error.to_string());
                        slots.iter().for_each(|slot| {
                            floors.remove(&slot);
                        });
                    }
                }
            }
            if pass > 1 {
                let done = floors
                    .keys()
                    .copied()
                    .filter(|slot| !unequal.contains_key(slot))
                    .collect::<Vec<_>>();
                equal.extend(done.into_iter().filter_map(|slot| floors.remove_entry(&slot)));
            }
            if floors.is_empty() {
                break;
            }
        }
        self.report_unequal(&floors, &unequal, waiting);
        equal
    }

    /// Notes the members whose copies did not become equal.
    fn report_unequal(
        &self,
        left: &FloorsToRaise,
        unequal: &BTreeMap<Slot, NodeNum>,
        waiting: &mut BlockingMembers,
    ) {
        if left.is_empty() {
            return;
        }
        let sums = self.parts.store.slot_sums();
        for (slot, peer) in unequal.iter().filter(|(slot, _)| left.contains_key(slot)) {
            let counted = sums.get(slot.index()).is_some_and(Option::is_some);
            let (node, why) = if counted {
                (*peer, "its copies differ, or are being counted")
            } else {
                (self.parts.me, "its copies are being counted")
            };
            waiting.entry(node).or_insert_with(|| why.to_owned());
        }
    }

    /// Raises the new floors everywhere, and notes which tombstones may then be dropped.
    async fn raise(
        &self,
        ring: &Ring,
        seal: Hlc,
        floors: &FloorsToRaise,
        waiting: &mut BlockingMembers,
    ) {
        let (grace_cutoff, store) = (self.older_than(self.grace_ms()), &self.parts.store);
        let mut raised = BTreeMap::new();
        for (slot, floor) in floors {
            let up_to = purge::drop_up_to(floor, grace_cutoff);
            let greatest = match store.greatest_tombstone(*slot, up_to).await {
                Ok(greatest) => greatest,
                Err(error) => {
                    log::warn!(%slot, %error, "cannot read the tombstones of a slot");
                    waiting.insert(self.parts.me, "its tombstones cannot be read".to_owned());
                    continue;
                }
            };
            raised.insert(*slot, (purge::next_floor(floor, seal, greatest), up_to));
        }
        let new: FloorsToRaise = raised.iter().map(|(slot, (floor, _))| (*slot, *floor)).collect();
        let everywhere = self.send_floors(ring, new, waiting).await;
        if everywhere.is_empty() {
            return;
        }
        let wall_ms = self.parts.clock.wall_ms();
        self.status.lock().raised_ms = wall_ms;
        self.metrics.raised.set(wall_ms as f64 / 1000.0);
        let mut pending_drops = self.pending_drops.lock();
        if pending_drops.0 != ring.epoch() {
            *pending_drops = (ring.epoch(), BTreeMap::new());
        }
        for (slot, floor) in everywhere {
            if let Some((_, up_to)) = raised.get(&slot) {
                pending_drops.1.insert(slot, DropRequest { slot, floor, up_to: *up_to });
            }
        }
    }

    /// Asks every home replica to drop its tombstones. The next attempt repeats what failed.
    async fn drop_pending(&self, ring: &Ring, waiting: &mut BlockingMembers) {
        let pending_drops = {
            let pending_drops = self.pending_drops.lock();
            if pending_drops.0 != ring.epoch() || pending_drops.1.is_empty() {
                return;
            }
            pending_drops.1.clone()
        };
        let mut done: FloorsToRaise =
            pending_drops.iter().map(|(slot, drop)| (*slot, drop.floor)).collect();
        let step = |slots: &[Slot]| PurgeStep::Drop {
            drops: slots.iter().filter_map(|slot| pending_drops.get(slot)).copied().collect(),
        };
        self.ask_homes(ring, &mut done, waiting, step).await;
        let mut pending_drops = self.pending_drops.lock();
        pending_drops.1.retain(|slot, drop| done.get(slot) != Some(&drop.floor));
    }
}

fn set(slots: &[Slot]) -> SlotSet {
    slots.iter().copied().collect()
}
