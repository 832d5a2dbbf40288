//! One attempt to raise the purge floors that this node is responsible for.
//!
//! The attempt starts with every slot that is due for a purge. Each step removes the slots for
//! which it fails, so only slots that pass all steps get a new floor.
//!
//! A replica that settles a register waits for its own promise, not just for any majority, so that
//! a later ballot cannot find the old state there. An accepted tombstone that was already purged is
//! not settled, because writing it would always fail and block the purge. A damaged register blocks
//! the purge of its slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use a3_protocol::repair::purge::{self, PurgeAction};
use a3_protocol::topology::ring::Ring;
use a3_types::{DropRequest, Floor, Hlc, Key, NodeNum, PurgeReply, PurgeStep, Slot, SlotSet};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use tokio::time::Instant;

use super::{PendingDrops, Purge, STEP_TIMEOUT, UNEXPECTED_REPLY, UNREACHABLE_REASON};

/// How many slots one request covers. A replica must be able to process them within
/// [`STEP_TIMEOUT`].
const SLOTS_PER_REQUEST: usize = 16;
/// How many times an attempt compares a slot's replicas before it gives up on the slot.
const COMPARISON_PASSES_MAX: usize = 4;
/// How many unfinished Paxos writes are completed concurrently.
const CONCURRENT_SETTLES: usize = 8;
/// Timeout for completing one unfinished Paxos write.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The members that block the purge, and why.
type Blockers = BTreeMap<NodeNum, String>;

type FloorsBySlot = BTreeMap<Slot, Floor>;

struct Attempt<'a> {
    purge: &'a Purge,
    ring: &'a Ring,
    /// The slots that have passed every step so far, with their current floors.
    candidate_slots: FloorsBySlot,
    blockers: Blockers,
}

/// What the home replicas reported about their purge floors and tombstones.
#[derive(Default)]
struct Survey {
    replies: BTreeMap<Slot, Vec<purge::SurveyReply>>,
    /// The replicas that could not be surveyed.
    failures: Blockers,
    /// Whether any replica has something to purge: a tombstone, or a Paxos register without a
    /// record.
    has_garbage: bool,
    oldest_tombstone: Option<Hlc>,
}

impl Purge {
    /// Purges as many slots as possible, and returns the members that block the rest.
    pub(super) async fn attempt(&self, ring: &Ring) -> Blockers {
        // Finish whatever the previous attempt left undone.
        let mut attempt = Attempt::new(self, ring);
        attempt.drop_tombstones().await;

        self.record_lowest_clock(ring).await;
        let seal_age_ms = purge::seal_age_ms(self.grace_ms(), self.parts.clock.skew_max_ms());
        let grace_cutoff = self.cutoff_for_age(self.grace_ms());
        let seal_cutoff = self.cutoff_for_age(seal_age_ms);

        attempt.choose_candidates(seal_cutoff, grace_cutoff).await;
        if !attempt.can_raise_any_floor() {
            return attempt.blockers;
        }

        // Block old Paxos ballots, so that a delayed write cannot add a record below the new floor.
        attempt.seal_old_ballots(seal_cutoff).await;

        // Check for hints before comparing the replicas. In the opposite order, a hint delivered
        // between the two steps would go unnoticed.
        attempt.skip_slots_with_old_hints(seal_cutoff).await;
        attempt.compare_replicas(seal_cutoff).await;

        if self.parts.routing.epoch() == ring.epoch() {
            attempt.raise_floors(seal_cutoff).await;
            attempt.drop_tombstones().await;
        }
        attempt.blockers
    }

    fn publish_oldest_tombstone(&self, oldest: Option<Hlc>) {
        self.status.lock().oldest_ms = oldest.map_or(0, Hlc::ms);

        let age_ms = oldest.map_or(0, |hlc| self.parts.clock.wall_ms().saturating_sub(hlc.ms()));
        self.metrics.oldest_age.set(age_ms as f64 / 1000.0);
    }

    fn is_unreachable_peer(&self, node: NodeNum) -> bool {
        node != self.parts.me && !self.parts.health.is_reachable(node)
    }
}

impl<'a> Attempt<'a> {
    fn new(purge: &'a Purge, ring: &'a Ring) -> Self {
        Self { purge, ring, candidate_slots: FloorsBySlot::new(), blockers: Blockers::new() }
    }

    /// Surveys the home replicas to find the slots that are due for a new floor. If a slot's
    /// previous floor has not reached all of its replicas, that floor is sent again instead.
    async fn choose_candidates(&mut self, seal_cutoff: Hlc, grace_cutoff: Hlc) {
        let ring = self.ring;
        let own_slots: Vec<Slot> = Slot::all()
            .filter(|slot| purge::is_purge_owner(ring, self.purge.parts.me, *slot))
            .collect();
        let mut survey = self.survey(&own_slots).await;
        self.purge.publish_oldest_tombstone(survey.oldest_tombstone);

        // A member only counts as a blocker if there is something to purge.
        if survey.has_garbage {
            for member in &ring.topology().members {
                if self.purge.is_unreachable_peer(member.node) {
                    self.blockers.insert(member.node, UNREACHABLE_REASON.to_owned());
                }
            }
            self.blockers.extend(survey.failures);
        }

        let cutoffs = (seal_cutoff, grace_cutoff);
        let mut incomplete_floors = FloorsBySlot::new();
        for slot in own_slots {
            let replies = survey.replies.remove(&slot).unwrap_or_default();
            if replies.len() < ring.placement(slot).home_replicas().len() {
                continue;
            }

            match self.purge.replicated_floors.lock().next(ring.epoch(), slot, &replies, cutoffs) {
                PurgeAction::Raise(floor) => {
                    self.candidate_slots.insert(slot, floor);
                }
                PurgeAction::Complete(floor) => {
                    incomplete_floors.insert(slot, floor);
                }
                PurgeAction::NothingToPurge | PurgeAction::Wait => {}
            }
        }

        if !incomplete_floors.is_empty() {
            self.send_floors(incomplete_floors).await;
        }
    }

    /// Asks the home replicas of `slots` for their floors and their oldest tombstones.
    async fn survey(&self, slots: &[Slot]) -> Survey {
        let mut survey = Survey::default();

        // Even if one of a slot's replicas fails, query the others, because their replies also feed
        // the tombstone statistics that operators see.
        let step = |slots: &[Slot]| PurgeStep::Survey { slots: slot_set(slots) };
        let mut replies = Vec::new();
        for batch in slots.chunks(SLOTS_PER_REQUEST) {
            replies.extend(self.send_batch(batch, &mut survey.failures, &step).await);
        }

        let orphan_cutoff = self.purge.register_retention().promised_up_to;
        for (_, reply) in replies {
            let PurgeReply::Surveyed { now, slots } = reply else { continue };
            for state in slots {
                survey.has_garbage |= state.tombstones + state.orphans > 0;
                survey.oldest_tombstone = earliest(survey.oldest_tombstone, state.oldest);

                let old_orphan = state.oldest_orphan.filter(|promise| *promise <= orphan_cutoff);
                let oldest = earliest(state.oldest, old_orphan);
                survey.replies.entry(state.slot).or_default().push((now, state.floor, oldest));
            }
        }
        survey
    }

    /// Whether the purge can continue. A single unreachable member blocks the whole purge, because
    /// that member could hold hints for any slot.
    fn can_raise_any_floor(&self) -> bool {
        !self.candidate_slots.is_empty()
            && !self.blockers.keys().any(|node| self.purge.is_unreachable_peer(*node))
    }

    /// Makes the replicas reject Paxos ballots up to `cutoff`, and completes any unfinished writes
    /// from those ballots.
    async fn seal_old_ballots(&mut self, cutoff: Hlc) {
        let unsettled = self.send_seal(self.candidate_slots.clone(), cutoff).await;
        if unsettled.is_empty() {
            return;
        }

        let slots_to_recheck = unsettled
            .iter()
            .filter_map(|(slot, ..)| Some((*slot, *self.candidate_slots.get(slot)?)))
            .collect();
        let conditional = &self.purge.conditional_writes;
        let settles = unsettled.into_iter().map(|(_, reporter, key)| async move {
            conditional.settle(reporter, key, Instant::now() + SETTLE_TIMEOUT).await
        });
        stream::iter(settles).buffered(CONCURRENT_SETTLES).collect::<()>().await;

        // Check that each write was finished on the replica that reported it, not just on a
        // majority. Otherwise, a proposer could later find the write on that replica and revive it
        // after the others have raised their floors.
        for (slot, node, _) in self.send_seal(slots_to_recheck, cutoff).await {
            self.candidate_slots.remove(&slot);
            self.blockers.insert(node, "it has unfinished conditional writes".to_owned());
        }
    }

    /// Tells the home replicas to reject old ballots in `slots`. Returns the keys with unfinished
    /// Paxos writes, each with the replica that reported it.
    async fn send_seal(
        &mut self,
        slots: FloorsBySlot,
        cutoff: Hlc,
    ) -> BTreeSet<(Slot, NodeNum, Key)> {
        let step = |slots: &[Slot]| PurgeStep::Seal { slots: slot_set(slots), up_to: cutoff };
        let mut sealed_slots = slots.clone();
        let replies = self.send_to_home_replicas(&mut sealed_slots, step).await;
        self.candidate_slots
            .retain(|slot, _| sealed_slots.contains_key(slot) || !slots.contains_key(slot));

        let mut unsettled = BTreeSet::new();
        for (node, reply) in replies {
            let PurgeReply::Sealed(results) = reply else { continue };
            for result in results {
                if result.more {
                    // The list was truncated, so the remaining writes must wait for the next
                    // attempt.
                    let reason =
                        "it has too many unfinished conditional writes to complete in one attempt";
                    self.candidate_slots.remove(&result.slot);
                    self.blockers.insert(node, reason.to_owned());
                }
                if result.damaged {
                    self.candidate_slots.remove(&result.slot);
                    self.blockers.insert(node, "one of its registers is damaged".to_owned());
                }
                unsettled.extend(result.unsettled.into_iter().map(|key| (result.slot, node, key)));
            }
        }
        unsettled
    }

    /// Excludes every slot for which some member may still hold a hint written at or before
    /// `cutoff`.
    async fn skip_slots_with_old_hints(&mut self, cutoff: Hlc) {
        if self.candidate_slots.is_empty() {
            return;
        }

        let members = &self.ring.topology().members;
        let requests =
            members.iter().map(|member| self.send(member.node, PurgeStep::Hints { up_to: cutoff }));
        let replies = join_all(requests).await;

        for (node, reply) in replies {
            match reply {
                Ok(PurgeReply::Hinted(hinted_slots)) => {
                    let count_before = self.candidate_slots.len();
                    self.candidate_slots.retain(|slot, _| !hinted_slots.contains(*slot));
                    if self.candidate_slots.len() < count_before {
                        self.blockers.insert(node, "it has undelivered hints".to_owned());
                    }
                }
                Ok(_) => {
                    self.blockers.insert(node, UNEXPECTED_REPLY.to_owned());
                    self.candidate_slots.clear();
                }
                Err(reason) => {
                    self.blockers.insert(node, reason);
                    self.candidate_slots.clear();
                }
            }
        }
    }

    /// Runs anti-entropy with the other home replicas, and keeps only the candidates whose replicas
    /// end up with the same records up to `cutoff`.
    async fn compare_replicas(&mut self, cutoff: Hlc) {
        let mut unverified = std::mem::take(&mut self.candidate_slots);

        // Always run at least two passes. After the first, a peer that was synced early may still
        // lack records that we received from a later peer.
        let mut differences = self.compare_once(&mut unverified, cutoff).await;
        for _ in 1..COMPARISON_PASSES_MAX {
            differences = self.compare_once(&mut unverified, cutoff).await;

            let (differing, equal): (FloorsBySlot, FloorsBySlot) =
                unverified.into_iter().partition(|(slot, _)| differences.contains_key(slot));
            self.candidate_slots.extend(equal);
            unverified = differing;
            if unverified.is_empty() {
                return;
            }
        }

        differences.retain(|slot, _| unverified.contains_key(slot));
        self.report_differences(differences);
    }

    /// Compares each slot with its other home replicas, and removes it from `slots` if the
    /// comparison fails. Returns the slots that differed, each with a peer that disagreed.
    async fn compare_once(
        &mut self,
        slots: &mut FloorsBySlot,
        cutoff: Hlc,
    ) -> BTreeMap<Slot, NodeNum> {
        let mut slots_by_peer = self.group_by_replica(slots.keys());
        slots_by_peer.remove(&self.purge.parts.me);

        let mut differences = BTreeMap::new();
        for (peer, shared_slots) in slots_by_peer {
            let shared_slots = slot_set(&shared_slots);
            match self.purge.anti_entropy.sync_up_to(peer, shared_slots, cutoff).await {
                Ok(equal) => {
                    let differing = shared_slots.iter().filter(|slot| !equal.contains(*slot));
                    differences.extend(differing.map(|slot| (slot, peer)));
                }
                Err(error) => {
                    self.blockers.insert(peer, error.to_string());
                    slots.retain(|slot, _| !shared_slots.contains(*slot));
                }
            }
        }
        differences
    }

    /// For each slot that is still out of sync, records which member is blocking its purge and why.
    fn report_differences(&mut self, differences: BTreeMap<Slot, NodeNum>) {
        let own_hashes = self.purge.parts.store.slot_sums();
        for (slot, peer) in differences {
            let has_own_hash = own_hashes.get(slot.index()).is_some_and(Option::is_some);
            let (node, reason) = if has_own_hash {
                (peer, "its copies differ, or it is recomputing its Merkle tree")
            } else {
                (self.purge.parts.me, "it is recomputing its Merkle tree")
            };
            self.blockers.entry(node).or_insert_with(|| reason.to_owned());
        }
    }

    /// Stores each candidate slot's new purge floor on all home replicas, and queues the requests
    /// to drop the slot's tombstones.
    async fn raise_floors(&mut self, seal_cutoff: Hlc) {
        let mut drops = self.plan_drops(seal_cutoff).await;
        let new_floors = drops.iter().map(|(slot, request)| (*slot, request.floor)).collect();
        let confirmed = self.send_floors(new_floors).await;
        if confirmed.is_empty() {
            return;
        }

        let wall_ms = self.purge.parts.clock.wall_ms();
        self.purge.status.lock().raised_ms = wall_ms;
        self.purge.metrics.last_raised.set(wall_ms as f64 / 1000.0);

        drops.retain(|slot, _| confirmed.contains_key(slot));
        let mut pending = self.purge.pending_drops.lock();
        if pending.epoch != self.ring.epoch() {
            *pending = PendingDrops { epoch: self.ring.epoch(), requests: BTreeMap::new() };
        }
        pending.requests.extend(drops);
    }

    /// Chooses the new floor for each candidate slot, and the cutoff for dropping its tombstones.
    async fn plan_drops(&mut self, seal_cutoff: Hlc) -> BTreeMap<Slot, DropRequest> {
        let parts = &self.purge.parts;
        let grace_cutoff = self.purge.cutoff_for_age(self.purge.grace_ms());

        let mut drops = BTreeMap::new();
        for (&slot, old_floor) in &self.candidate_slots {
            let up_to = purge::tombstone_drop_cutoff(old_floor, grace_cutoff);
            match parts.store.max_tombstone_version(slot, up_to).await {
                Ok(greatest) => {
                    let floor = purge::next_floor(old_floor, seal_cutoff, greatest);
                    drops.insert(slot, DropRequest { slot, floor, up_to });
                }
                Err(error) => {
                    tracing::warn!(%slot, %error, "cannot read a slot's tombstones");
                    self.blockers.insert(parts.me, "its tombstones cannot be read".to_owned());
                }
            }
        }
        drops
    }

    /// Stores `floors` on the home replicas, and returns those that every replica confirmed.
    async fn send_floors(&mut self, floors: FloorsBySlot) -> FloorsBySlot {
        let step = |slots: &[Slot]| PurgeStep::Raise {
            floors: slots.iter().filter_map(|slot| Some((*slot, *floors.get(slot)?))).collect(),
        };

        let mut confirmed = floors.clone();
        self.send_to_home_replicas(&mut confirmed, step).await;
        confirmed
    }

    /// Sends the pending drop requests. Those that fail stay pending for the next attempt.
    async fn drop_tombstones(&mut self) {
        let requests = {
            let pending = self.purge.pending_drops.lock();
            if pending.epoch != self.ring.epoch() || pending.requests.is_empty() {
                return;
            }
            pending.requests.clone()
        };

        let step = |slots: &[Slot]| PurgeStep::Drop {
            drops: slots.iter().filter_map(|slot| requests.get(slot)).copied().collect(),
        };
        let mut confirmed: FloorsBySlot =
            requests.iter().map(|(slot, request)| (*slot, request.floor)).collect();
        self.send_to_home_replicas(&mut confirmed, step).await;

        let mut pending = self.purge.pending_drops.lock();
        pending.requests.retain(|slot, request| confirmed.get(slot) != Some(&request.floor));
    }

    // ------------------------------------------------------------------------------- sending steps

    /// Runs a step on the home replicas of `slots`, one batch at a time. Afterward, `slots`
    /// contains only the slots for which every replica completed the step.
    async fn send_to_home_replicas(
        &mut self,
        slots: &mut FloorsBySlot,
        step: impl Fn(&[Slot]) -> PurgeStep,
    ) -> Vec<(NodeNum, PurgeReply)> {
        let all_slots: Vec<Slot> = slots.keys().copied().collect();
        let mut replies = Vec::new();
        let mut failures = Blockers::new();

        for batch in all_slots.chunks(SLOTS_PER_REQUEST) {
            let mut viable_slots = batch.to_vec();
            viable_slots.retain(|slot| !self.has_failed_replica(*slot, &failures));
            replies.extend(self.send_batch(&viable_slots, &mut failures, &step).await);

            for slot in batch {
                if self.has_failed_replica(*slot, &failures) {
                    slots.remove(slot);
                }
            }
        }

        self.blockers.extend(failures);
        replies
    }

    /// Sends each home replica a purge request for the slots in `batch` that it stores. Replicas
    /// that have already failed are skipped.
    async fn send_batch(
        &self,
        batch: &[Slot],
        failures: &mut Blockers,
        step: &impl Fn(&[Slot]) -> PurgeStep,
    ) -> Vec<(NodeNum, PurgeReply)> {
        let mut slots_by_replica = self.group_by_replica(batch.iter());
        slots_by_replica.retain(|node, _| !failures.contains_key(node));
        let requests = slots_by_replica.iter().map(|(node, slots)| self.send(*node, step(slots)));

        let mut replies = Vec::new();
        for (node, reply) in join_all(requests).await {
            match reply {
                Ok(reply) => replies.push((node, reply)),
                Err(reason) => {
                    failures.insert(node, reason);
                }
            }
        }
        replies
    }

    async fn send(&self, node: NodeNum, step: PurgeStep) -> (NodeNum, Result<PurgeReply, String>) {
        (node, self.purge.send_step(node, self.ring.epoch(), step, STEP_TIMEOUT).await)
    }

    fn group_by_replica<'s>(
        &self,
        slots: impl Iterator<Item = &'s Slot>,
    ) -> BTreeMap<NodeNum, Vec<Slot>> {
        let mut groups: BTreeMap<NodeNum, Vec<Slot>> = BTreeMap::new();
        for &slot in slots {
            for node in self.ring.placement(slot).home_replicas() {
                groups.entry(node).or_default().push(slot);
            }
        }
        groups
    }

    fn has_failed_replica(&self, slot: Slot, failures: &Blockers) -> bool {
        self.ring.placement(slot).home_replicas().iter().any(|node| failures.contains_key(node))
    }
}

fn earliest(one: Option<Hlc>, other: Option<Hlc>) -> Option<Hlc> {
    one.into_iter().chain(other).min()
}

fn slot_set(slots: &[Slot]) -> SlotSet {
    slots.iter().copied().collect()
}
