//! The nodes that a listing scans: replaces those that fail, and buffers their entries.
//!
//! Invariants:
//! - Every available slot is scanned on enough nodes for the consistency level (`slot_quorum`).
//! - A home replica's entries count only if they were requested after the last reply of the slot's
//!   fallback, because a hint may move between the two scans. A node that has both roles, for
//!   different slots or in different groups, is therefore two sources.
//! - A source's entries are complete from the walk's position up to `next_position`, except for the
//!   keys that were skipped after an entry marked `skips`. If such an entry is dropped, all later
//!   ones are dropped too, and the source is scanned again from there.
//! - The node that replaces a slow source may be paused. The slow source's late reply is therefore
//!   kept as a *spare* until the walk moves on, and replaces a source that times out meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use a3_types::{
    Direction, Key, Level, NodeNum, PeerError, ReplyError, ScanEntry, ScanPage, Slot, SlotSet,
};
use bytes::Bytes;

use super::slot_quorum::{Preferences, Role, Roles, SlotQuorum, is_enough, is_strict};
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::{Reachability, ReachabilityFn};
use crate::topology::ring::{Placement, Ring};

/// For how many placements the choice of sources is reused. A small cluster has no more than these.
const REUSED_CHOICES_MAX: usize = 24;

/// A node that is being scanned for a set of slots.
#[derive(Clone, Debug)]
pub(super) struct ScanSource {
    pub(super) role: Role,
    pub(super) slots: SlotSet,
    direction: Direction,
    pub(super) entries: VecDeque<ScanEntry>,
    /// Where the next scan starts, or `None` if the node has returned all of its keys.
    pub(super) next_position: Option<Bytes>,
    pub(super) awaits_reply: bool,
    /// Whether the current scan has timed out.
    is_overdue: bool,
    /// Whether a fallback has replied since the current scan was requested.
    was_asked_too_early: bool,
    /// The slots that other nodes have taken over since the walk last moved.
    replaced_slots: SlotSet,
    /// How many live keys the node should return per common prefix before skipping the rest.
    pub(super) keys_per_prefix: u32,
    /// Whether any reply from this source has omitted tombstones.
    pub(super) has_omitted_tombstones: bool,
}

impl ScanSource {
    fn new(role: Role, slots: SlotSet, direction: Direction, from: Bytes) -> Self {
        Self {
            role,
            slots,
            direction,
            entries: VecDeque::new(),
            next_position: Some(from),
            awaits_reply: false,
            is_overdue: false,
            was_asked_too_early: false,
            replaced_slots: SlotSet::NONE,
            keys_per_prefix: 1,
            has_omitted_tombstones: false,
        }
    }

    /// Buffers the entries of a reply. Entries before `position` are discarded, because the listing
    /// has already moved past them.
    fn on_page(&mut self, page: ScanPage, ring: &Ring, position: &Bytes) {
        self.awaits_reply = false;
        self.is_overdue = false;
        if std::mem::take(&mut self.was_asked_too_early) {
            return;
        }

        self.has_omitted_tombstones |= page.has_omitted;
        self.next_position = page.next;
        self.entries = page.entries.into();
        self.advance(Some(position));
        self.drop_unassigned_entries(ring);
    }

    /// Forgets what the source has returned or is about to return, so that it is scanned again.
    fn rewind(&mut self, position: &Bytes) {
        self.entries.clear();
        self.next_position = Some(position.clone());
        self.was_asked_too_early = self.awaits_reply;
    }

    /// Whether this source is a home replica for any of these slots, or may become their spare.
    pub(super) fn is_home_for(&self, slots: SlotSet) -> bool {
        !self.role.is_fallback() && self.own_and_replaced_slots().any(|slot| slots.contains(slot))
    }

    fn own_and_replaced_slots(&self) -> impl Iterator<Item = Slot> {
        self.slots.iter().chain(self.replaced_slots.iter())
    }

    /// Whether this source may have left a tombstone for `key` out of its reply. `key` must be the
    /// next key that the listing processes.
    pub(super) fn may_have_omitted(&self, key: &Key, ring: &Ring) -> bool {
        self.has_omitted_tombstones
            && self.entries.front().is_none_or(|entry| entry.key != *key)
            && self.slots.contains(ring.token(key).slot())
    }

    /// Takes these slots away from the source.
    fn unassign_slots(&mut self, slots: SlotSet, ring: &Ring) {
        for slot in slots.iter() {
            self.slots.remove(slot);
        }
        self.drop_unassigned_entries(ring);
    }

    /// Drops the entries from slots that this source is no longer responsible for.
    fn drop_unassigned_entries(&mut self, ring: &Ring) {
        let slots = self.slots;
        let is_unassigned = |entry: &ScanEntry| !slots.contains(ring.token(&entry.key).slot());

        // If the source skipped keys after an entry that we are dropping, it must scan them again.
        // They may belong to its remaining slots.
        if let Some(gap) = self.entries.iter().position(|entry| entry.skips && is_unassigned(entry))
        {
            let next = self.direction.past_key(&self.entries[gap].key);
            self.entries.truncate(gap);
            self.restart_from(next);
        }
        self.entries.retain(|entry| !is_unassigned(entry));
    }

    /// Drops all entries, so that the next scan returns the keys that were skipped after `key`.
    pub(super) fn rescan_after(&mut self, key: &Key) {
        self.entries.clear();
        self.restart_from(self.direction.past_key(key));
    }

    fn restart_from(&mut self, next: Bytes) {
        self.next_position = Some(next);
        self.keys_per_prefix = self.keys_per_prefix.saturating_mul(2);
    }

    /// Drops the buffered entries up to `position`, or all of them if it is `None`.
    fn advance(&mut self, position: Option<&Bytes>) {
        let Some(position) = position else {
            self.entries.clear();
            self.next_position = None;
            return;
        };

        let is_passed = |entry: &ScanEntry| !self.direction.is_ahead(&entry.key, position);
        while self.entries.front().is_some_and(is_passed) {
            self.entries.pop_front();
        }
        if let Some(next) = &mut self.next_position
            && self.direction.order(next, position).is_lt()
        {
            *next = position.clone();
        }
    }
}

#[derive(Debug)]
pub(super) struct ScanSources {
    level: Level,
    direction: Direction,
    health_view: Arc<ClusterHealthView>,
    sources: Vec<ScanSource>,
    /// The late replies of sources that were replaced after a timeout.
    spares: Vec<ScanSource>,
    slot_quorums: Vec<SlotQuorum>,
    missing_slots: SlotSet,
    /// Whether every slot has been scanned on a majority of its home replicas.
    is_strict: bool,
    failed_nodes: BTreeMap<NodeNum, ReplyError>,
}

impl ScanSources {
    pub(super) fn new(
        level: Level,
        direction: Direction,
        health_view: Arc<ClusterHealthView>,
    ) -> Self {
        Self {
            level,
            direction,
            health_view,
            sources: Vec::new(),
            spares: Vec::new(),
            slot_quorums: vec![SlotQuorum::default(); Slot::COUNT],
            missing_slots: SlotSet::NONE,
            is_strict: true,
            failed_nodes: BTreeMap::new(),
        }
    }

    pub(super) fn health_view(&self) -> Arc<ClusterHealthView> {
        Arc::clone(&self.health_view)
    }

    pub(super) fn get(&self, number: usize) -> Option<&ScanSource> {
        self.sources.get(number)
    }

    pub(super) fn get_mut(&mut self, number: usize) -> Option<&mut ScanSource> {
        self.sources.get_mut(number)
    }

    /// Returns the sources that are still responsible for at least one slot.
    pub(super) fn active_sources(&self) -> impl Iterator<Item = &ScanSource> {
        self.sources.iter().filter(|source| !source.slots.is_empty())
    }

    pub(super) fn active_sources_mut(&mut self) -> impl Iterator<Item = (usize, &mut ScanSource)> {
        self.sources.iter_mut().enumerate().filter(|(_, source)| !source.slots.is_empty())
    }

    pub(super) fn missing_slots(&self) -> SlotSet {
        self.missing_slots
    }

    pub(super) fn is_strict(&self) -> bool {
        self.is_strict
    }

    pub(super) fn failures(&self) -> Vec<(NodeNum, ReplyError)> {
        self.failed_nodes.iter().map(|(node, reason)| (*node, reason.clone())).collect()
    }

    /// Chooses enough nodes for every slot. Their scans start at `position`.
    pub(super) fn assign_all_slots(
        &mut self,
        ring: &Ring,
        position: &Bytes,
        reachability: ReachabilityFn<'_>,
    ) {
        let unavailable = self.assign_sources(Slot::all().collect(), ring, position, reachability);
        self.mark_missing(unavailable, ring);
    }

    /// Buffers a source's reply. For the slots in which it was replaced, the reply becomes a spare.
    pub(super) fn on_page(&mut self, number: usize, page: ScanPage, ring: &Ring, position: &Bytes) {
        if let Some(fallback) = self.sources.get(number).filter(|source| source.role.is_fallback())
        {
            self.rewind_home_replicas(fallback.own_and_replaced_slots().collect(), position);
        }
        let Some(source) = self.sources.get_mut(number) else { return };

        let replaced = std::mem::replace(&mut source.replaced_slots, SlotSet::NONE);
        let slots: SlotSet = replaced.iter().filter(|s| !page.doubtful.contains(*s)).collect();
        if !slots.is_empty() {
            let mut spare = ScanSource { slots, ..source.clone() };
            spare.on_page(page.clone(), ring, position);
            self.spares.push(spare);
        }

        source.on_page(page, ring, position);
    }

    /// Scans the home replicas of these slots again, because a fallback has just replied. It may have
    /// handed them a hint after their scan, and deleted it before its own.
    fn rewind_home_replicas(&mut self, slots: SlotSet, position: &Bytes) {
        for source in self.sources.iter_mut().chain(&mut self.spares) {
            if source.is_home_for(slots) {
                source.rewind(position);
            }
        }
    }

    /// Returns the slots in which a fallback is being scanned, or is about to be.
    pub(super) fn slots_awaiting_fallback(&self) -> SlotSet {
        let is_due = |source: &&ScanSource| {
            source.role.is_fallback() && source.entries.is_empty() && source.next_position.is_some()
        };
        self.active_sources().filter(is_due).flat_map(|source| source.slots.iter()).collect()
    }

    /// Moves all sources to the walk's new position.
    pub(super) fn advance(&mut self, position: Option<&Bytes>) {
        for (_, source) in self.active_sources_mut() {
            source.advance(position);
        }

        // A replaced source may have skipped keys that the walk turns out to need.
        self.spares.clear();
        for source in &mut self.sources {
            source.replaced_slots = SlotSet::NONE;
        }
    }

    /// Replaces overdue sources with spares, in the slots where that is possible.
    pub(super) fn use_spares(&mut self, ring: &Ring) {
        for mut spare in std::mem::take(&mut self.spares) {
            let mut taken_slots = SlotSet::NONE;
            for slot in spare.slots.iter() {
                if self.take_over_slot(slot, spare.role, ring) {
                    taken_slots.insert(slot);
                }
            }

            if !taken_slots.is_empty() {
                let mut source = ScanSource { slots: taken_slots, ..spare.clone() };
                source.drop_unassigned_entries(ring);
                self.sources.push(source);
                spare.unassign_slots(taken_slots, ring);
            }
            self.spares.push(spare);
        }
    }

    /// Puts `role` in the place of an overdue source, unless the listing would no longer be strict.
    /// Returns whether it did.
    fn take_over_slot(&mut self, slot: Slot, role: Role, ring: &Ring) -> bool {
        let placement = ring.placement(slot);
        let quorum = &mut self.slot_quorums[slot.index()];
        let roles_without = |replaced: Role| {
            let mut roles = quorum.roles.clone();
            roles.retain(|other| *other != replaced);
            roles.push(role);
            roles
        };
        let is_overdue =
            |source: &&mut ScanSource| source.is_overdue && source.slots.contains(slot);
        let is_replaceable = |source: &&mut ScanSource| {
            let roles = roles_without(source.role);
            is_enough(placement, self.level, &roles)
                && (!self.is_strict || is_strict(placement, &roles))
        };
        let Some(overdue) = self.sources.iter_mut().filter(is_overdue).find(is_replaceable) else {
            return false;
        };

        overdue.slots.remove(slot);
        overdue.replaced_slots.insert(slot);
        self.failed_nodes.insert(overdue.role.node(), ReplyError::NoReply);

        // The overdue node remains a candidate, in case the spare's node fails later.
        quorum.roles = roles_without(overdue.role);
        quorum.failed_roles.retain(|failed| *failed != role);
        true
    }

    /// Replaces a failed source with other nodes for these slots.
    pub(super) fn replace_failed_source(
        &mut self,
        number: usize,
        slots: SlotSet,
        reason: ReplyError,
        ring: &Ring,
        position: &Bytes,
        reachability: ReachabilityFn<'_>,
    ) {
        let Some(source) = self.sources.get_mut(number) else { return };
        let role = source.role;
        let slots: SlotSet = slots.iter().filter(|slot| source.slots.contains(*slot)).collect();
        for slot in slots.iter() {
            let quorum = &mut self.slot_quorums[slot.index()];
            quorum.roles.retain(|other| *other != role);
            quorum.failed_roles.push(role);
        }

        // Look for replacements. If the source has merely timed out, keep it for the slots that no
        // other node can serve.
        let may_still_reply = reason == ReplyError::NoReply;
        let mut unavailable = self.assign_sources(slots, ring, position, reachability);
        if may_still_reply {
            for slot in std::mem::take(&mut unavailable).iter() {
                let quorum = &mut self.slot_quorums[slot.index()];
                quorum.failed_roles.retain(|failed| *failed != role);
                quorum.roles.push(role);
            }
        }

        let unassigned_slots: SlotSet =
            slots.iter().filter(|s| !self.slot_quorums[s.index()].roles.contains(&role)).collect();
        if !unassigned_slots.is_empty() {
            self.failed_nodes.insert(role.node(), reason);
        }
        if let Some(source) = self.sources.get_mut(number) {
            source.unassign_slots(unassigned_slots, ring);
            if may_still_reply {
                source.is_overdue = true;
                for slot in unassigned_slots.iter() {
                    source.replaced_slots.insert(slot);
                }
            }
        }
        self.mark_missing(unavailable, ring);
    }

    fn mark_missing(&mut self, unavailable: SlotSet, ring: &Ring) {
        if unavailable.is_empty() {
            return;
        }
        for slot in unavailable.iter() {
            self.missing_slots.insert(slot);
        }

        // A minority cannot prove that a key is absent, so ignore these slots entirely.
        for source in &mut self.sources {
            source.unassign_slots(unavailable, ring);
        }
    }

    /// Adds sources until each slot has enough. Returns the slots for which that is impossible.
    fn assign_sources(
        &mut self,
        slots: SlotSet,
        ring: &Ring,
        position: &Bytes,
        reachability: ReachabilityFn<'_>,
    ) -> SlotSet {
        let members = ring.topology().members.iter().map(|member| member.node);
        let mut preferences = Preferences {
            level: self.level,
            health_view: &self.health_view,
            states: members.map(|node| (node, reachability(node))).collect(),
            nodes_in_use: self.active_sources().map(|source| source.role.node()).collect(),
        };
        let mut new_sources: BTreeMap<Role, SlotSet> = BTreeMap::new();
        let mut unavailable = SlotSet::NONE;
        let mut choices: Vec<(&Placement, SlotQuorum, Option<Roles>)> = Vec::new();

        for slot in slots.iter() {
            let placement = &**ring.placement(slot);
            let quorum = &mut self.slot_quorums[slot.index()];

            // Choosing anew for each of the 256 slots would be much of a small listing's work.
            let earlier = choices.iter().find(|(p, q, _)| *p == placement && q == quorum);
            let choice = match earlier {
                Some((_, _, choice)) => choice.clone(),
                None => {
                    let choice = quorum.choose_more(placement, &preferences);
                    if choices.len() < REUSED_CHOICES_MAX {
                        choices.push((placement, quorum.clone(), choice.clone()));
                    }
                    choice
                }
            };

            let Some(new_roles) = choice else {
                unavailable.insert(slot);
                let fallbacks = placement.groups().filter_map(|group| group.fallback);
                for node in placement.home_replicas().into_iter().chain(fallbacks) {
                    if preferences.state_of(node) == Reachability::Disconnected {
                        let reason = ReplyError::Peer(PeerError::Unreachable);
                        self.failed_nodes.entry(node).or_insert(reason);
                    }
                }
                continue;
            };

            for role in new_roles {
                quorum.roles.push(role);
                new_sources.entry(role).or_default().insert(slot);
                preferences.nodes_in_use.insert(role.node());
            }
            self.is_strict &= is_strict(placement, &quorum.roles);
        }

        for (role, slots) in new_sources {
            self.sources.push(ScanSource::new(role, slots, self.direction, position.clone()));
        }
        unavailable
    }
}
