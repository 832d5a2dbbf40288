//! Chooses the nodes that a listing scans, replaces those that fail, and buffers their entries.
//!
//! Invariants:
//! - Every available slot is scanned on a majority of each write set. Fallbacks may replace
//!   unavailable home replicas, but at least one home replica of each set is scanned.
//! - A source's entries are complete from the walk's position up to `next_position`, except for the
//!   keys that were skipped after an entry marked `skips`. If such an entry is dropped, all later
//!   ones are dropped too, and the source is scanned again from there.
//! - The node that replaces a slow source may be paused. The slow source's late reply is therefore
//!   kept as a *spare* until the walk moves on, and replaces a source that times out meanwhile.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use a3_types::{Key, Level, NodeNum, ScanEntry, ScanPage, Slot, SlotSet};
use bytes::Bytes;
use smallvec::SmallVec;

use super::{Coverage, position_after};
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::{Reachability, ReachabilityFn};
use crate::topology::ring::{Placement, Ring};

type Nodes = SmallVec<[NodeNum; 4]>;

const NO_REPLY: &str = "no reply yet";

/// Why a source should be replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanFailure<'a> {
    Error(&'a str),
    /// The source may still reply, so it is kept for any slots that no other node can serve.
    Timeout,
}

/// A node that is being scanned for a set of slots.
#[derive(Clone, Debug)]
pub(super) struct ScanSource {
    pub(super) node: NodeNum,
    pub(super) slots: SlotSet,
    pub(super) entries: VecDeque<ScanEntry>,
    /// Where the next scan starts, or `None` if the node has returned all of its keys.
    pub(super) next_position: Option<Bytes>,
    pub(super) awaits_reply: bool,
    /// Whether the current scan has timed out.
    is_overdue: bool,
    /// The slots that other nodes have taken over since the walk last moved.
    replaced_slots: SlotSet,
    /// How many live keys the node should return per common prefix before skipping the rest.
    pub(super) keys_per_prefix: u32,
    /// Whether any reply from this source has omitted tombstones.
    pub(super) has_omitted_tombstones: bool,
    /// How many tombstones per slot the last scan was allowed to omit.
    pub(super) omitted_tombstones_max: u32,
}

impl ScanSource {
    fn new(node: NodeNum, slots: SlotSet, from: Bytes) -> Self {
        Self {
            node,
            slots,
            entries: VecDeque::new(),
            next_position: Some(from),
            awaits_reply: false,
            is_overdue: false,
            replaced_slots: SlotSet::NONE,
            keys_per_prefix: 1,
            has_omitted_tombstones: false,
            omitted_tombstones_max: 0,
        }
    }

    /// Buffers the entries of a reply. Entries before `position` are discarded, because the listing
    /// has already moved past them.
    fn on_page(&mut self, page: ScanPage, ring: &Ring, position: &Bytes) {
        self.awaits_reply = false;
        self.is_overdue = false;
        self.has_omitted_tombstones |= page.has_omitted;
        self.next_position = page.next.map(|next| next.max(position.clone()));
        self.entries = page
            .entries
            .into_iter()
            .filter(|entry| entry.key.as_bytes() >= &position[..])
            .collect();
        self.drop_unassigned_entries(ring);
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
            let next = position_after(&self.entries[gap].key);
            self.entries.truncate(gap);
            self.restart_from(next);
        }
        self.entries.retain(|entry| !is_unassigned(entry));
    }

    /// Drops all entries, so that the next scan returns the keys that were skipped after `key`.
    pub(super) fn rescan_after(&mut self, key: &Key) {
        self.entries.clear();
        self.restart_from(position_after(key));
    }

    fn restart_from(&mut self, next: Bytes) {
        self.next_position = Some(next);
        self.keys_per_prefix = self.keys_per_prefix.saturating_mul(2);
    }

    /// Drops the buffered entries before `position`, or all of them if it is `None`.
    fn advance(&mut self, position: Option<&Bytes>) {
        let Some(position) = position else {
            self.entries.clear();
            self.next_position = None;
            return;
        };

        while self.entries.front().is_some_and(|entry| entry.key.as_bytes() < &position[..]) {
            self.entries.pop_front();
        }
        if let Some(next) = &mut self.next_position
            && *next < *position
        {
            *next = position.clone();
        }
    }
}

#[derive(Clone, Debug, Default)]
struct SlotQuorum {
    nodes: Nodes,
    /// Nodes whose scan of this slot has failed.
    failed_nodes: Nodes,
}

#[derive(Debug)]
pub(super) struct ScanSources {
    health_view: Arc<ClusterHealthView>,
    sources: Vec<ScanSource>,
    /// The late replies of sources that were replaced after a timeout.
    spares: Vec<ScanSource>,
    slot_quorums: Vec<SlotQuorum>,
    missing_slots: SlotSet,
    coverage: Coverage,
    failed_nodes: BTreeMap<NodeNum, String>,
}

impl ScanSources {
    pub(super) fn new(health_view: Arc<ClusterHealthView>) -> Self {
        Self {
            health_view,
            sources: Vec::new(),
            spares: Vec::new(),
            slot_quorums: vec![SlotQuorum::default(); Slot::COUNT],
            missing_slots: SlotSet::NONE,
            coverage: Coverage::Strict,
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

    pub(super) fn coverage(&self) -> Coverage {
        self.coverage
    }

    pub(super) fn failures(&self) -> Vec<(NodeNum, String)> {
        self.failed_nodes.iter().map(|(node, reason)| (*node, reason.clone())).collect()
    }

    /// Chooses enough nodes to form a majority for every slot. Their scans start at `position`.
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
                if self.take_over_slot(slot, spare.node, ring) {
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

    /// Puts `node` in the place of an overdue source, unless that weakens the listing's coverage.
    /// Returns whether it did.
    fn take_over_slot(&mut self, slot: Slot, node: NodeNum, ring: &Ring) -> bool {
        let placement = ring.placement(slot);
        let quorum = &mut self.slot_quorums[slot.index()];
        let is_replaceable = |source: &&mut ScanSource| {
            let is_counted = |n| n == node || (n != source.node && quorum.nodes.contains(&n));
            source.is_overdue
                && source.slots.contains(slot)
                && placement.can_read(is_counted)
                && Coverage::from_replies(placement, is_counted) >= self.coverage
        };
        let Some(overdue) = self.sources.iter_mut().find(is_replaceable) else { return false };

        overdue.slots.remove(slot);
        overdue.replaced_slots.insert(slot);
        self.failed_nodes.insert(overdue.node, NO_REPLY.to_owned());

        // The overdue node remains a candidate, in case the spare's node fails later.
        quorum.nodes.retain(|n| *n != overdue.node);
        quorum.nodes.push(node);
        quorum.failed_nodes.retain(|n| *n != node);
        true
    }

    /// Replaces a failed source with other nodes for these slots.
    pub(super) fn replace_failed_source(
        &mut self,
        number: usize,
        slots: SlotSet,
        failure: ScanFailure<'_>,
        ring: &Ring,
        position: &Bytes,
        reachability: ReachabilityFn<'_>,
    ) {
        let Some(source) = self.sources.get_mut(number) else { return };
        let node = source.node;
        let slots: SlotSet = slots.iter().filter(|slot| source.slots.contains(*slot)).collect();
        for slot in slots.iter() {
            let quorum = &mut self.slot_quorums[slot.index()];
            quorum.nodes.retain(|n| *n != node);
            quorum.failed_nodes.push(node);
        }

        // Look for replacements. If the source has merely timed out, keep it for the slots that no
        // other node can serve.
        let mut unavailable = self.assign_sources(slots, ring, position, reachability);
        if failure == ScanFailure::Timeout {
            for slot in std::mem::take(&mut unavailable).iter() {
                let quorum = &mut self.slot_quorums[slot.index()];
                quorum.failed_nodes.retain(|n| *n != node);
                quorum.nodes.push(node);
            }
        }

        let unassigned_slots: SlotSet =
            slots.iter().filter(|s| !self.slot_quorums[s.index()].nodes.contains(&node)).collect();
        if !unassigned_slots.is_empty() {
            let reason = match failure {
                ScanFailure::Error(reason) => reason,
                ScanFailure::Timeout => NO_REPLY,
            };
            self.failed_nodes.insert(node, reason.to_owned());
        }
        if let Some(source) = self.sources.get_mut(number) {
            source.unassign_slots(unassigned_slots, ring);
            if failure == ScanFailure::Timeout {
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

    /// Adds sources until each slot has a majority. Returns the slots for which that is impossible.
    fn assign_sources(
        &mut self,
        slots: SlotSet,
        ring: &Ring,
        position: &Bytes,
        reachability: ReachabilityFn<'_>,
    ) -> SlotSet {
        let members = ring.topology().members.iter().map(|member| member.node);
        let states: BTreeMap<NodeNum, Reachability> =
            members.map(|node| (node, reachability(node))).collect();
        let mut nodes_in_use: BTreeSet<NodeNum> =
            self.active_sources().map(|source| source.node).collect();
        let mut new_sources: BTreeMap<NodeNum, SlotSet> = BTreeMap::new();
        let mut unavailable = SlotSet::NONE;

        for slot in slots.iter() {
            let placement = ring.placement(slot);
            let Some(new_nodes) = choose_nodes(
                placement,
                &self.slot_quorums[slot.index()],
                &self.health_view,
                &states,
                &nodes_in_use,
            ) else {
                unavailable.insert(slot);
                for node in placement.home_replicas() {
                    if states.get(&node).is_none_or(|state| *state == Reachability::Disconnected) {
                        self.failed_nodes.entry(node).or_insert_with(|| "unreachable".to_owned());
                    }
                }
                continue;
            };

            for node in new_nodes {
                self.slot_quorums[slot.index()].nodes.push(node);
                new_sources.entry(node).or_default().insert(slot);
                nodes_in_use.insert(node);
            }
            let is_counted = |node| self.slot_quorums[slot.index()].nodes.contains(&node);
            self.coverage = self.coverage.min(Coverage::from_replies(placement, is_counted));
        }

        for (node, slots) in new_sources {
            self.sources.push(ScanSource::new(node, slots, position.clone()));
        }
        unavailable
    }
}

/// Returns the additional nodes that a slot needs for a majority, or `None` if too few are left.
fn choose_nodes(
    placement: &Placement,
    quorum: &SlotQuorum,
    health_view: &ClusterHealthView,
    states: &BTreeMap<NodeNum, Reachability>,
    nodes_in_use: &BTreeSet<NodeNum>,
) -> Option<Nodes> {
    let state_of = |node: &NodeNum| states.get(node).copied().unwrap_or(Reachability::Disconnected);

    // Prefer nearby home replicas, breaking ties in favor of nodes that are being scanned anyway.
    // Reachable fallbacks come next, and nodes that are slow or recently timed out come last.
    let mut homes = placement.home_replicas();
    homes.sort_by_key(|node| !nodes_in_use.contains(node));
    health_view.order_for_reads(&mut homes);
    let (reachable_homes, other_homes): (Nodes, Nodes) =
        homes.into_iter().partition(|node| state_of(node) == Reachability::Reachable);
    let fallbacks = |reachable: bool| {
        placement
            .fallbacks
            .iter()
            .copied()
            .filter(move |node| (state_of(node) == Reachability::Reachable) == reachable)
    };
    let candidates = reachable_homes
        .iter()
        .copied()
        .chain(fallbacks(true))
        .chain(other_homes)
        .chain(fallbacks(false));

    let is_met = |nodes: &Nodes| placement.can_read(|node| nodes.contains(&node));
    let mut nodes = quorum.nodes.clone();
    let initial_count = nodes.len();
    for node in candidates {
        if state_of(&node) == Reachability::Disconnected || quorum.failed_nodes.contains(&node) {
            continue;
        }

        // Accept a sloppy quorum only after running out of reachable home replicas.
        let is_strict = placement.meets(Level::Quorum, |node| nodes.contains(&node));
        if is_strict || (!reachable_homes.contains(&node) && is_met(&nodes)) {
            break;
        }
        if !nodes.contains(&node) {
            nodes.push(node);
        }
    }

    is_met(&nodes).then(|| nodes[initial_count..].iter().copied().collect())
}
