//! The nodes that a listing asks, the slots for which each counts, and the entries that they
//! returned.
//!
//! Invariants:
//! - For every slot that is not missing, a majority of every write set is counted. Fallbacks may
//!   replace unavailable home replicas, but at least one home replica of each set is counted.
//! - The entries of a source are complete from the position of the walk up to `next`, except for
//!   keys skipped after an entry with `skips`. If such an entry is dropped, all later ones are
//!   dropped, too, and the source is asked again from there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use a3_types::{Key, Level, NodeNum, ScanEntry, ScanPage, Slot, SlotSet};
use bytes::Bytes;
use smallvec::SmallVec;

use super::{Coverage, behind};
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::{Reachability, ReachabilityOf};
use crate::topology::ring::{Placement, Ring};

type Nodes = SmallVec<[NodeNum; 4]>;

/// One node, and the slots for which it is asked.
#[derive(Debug)]
pub(super) struct ScanSource {
    pub(super) node: NodeNum,
    pub(super) slots: SlotSet,
    pub(super) entries: VecDeque<ScanEntry>,
    /// The position from which to ask for more; `None` if all keys are known.
    pub(super) next: Option<Bytes>,
    pub(super) pending: bool,
    /// How many live keys of one common prefix the source returns.
    pub(super) samples: u32,
    /// Whether any of its replies has left out tombstones.
    pub(super) has_omitted: bool,
    /// How many tombstones of each slot its last scan could leave out.
    pub(super) omitted_max: u32,
}

impl ScanSource {
    /// Stores a reply. Entries before `at` are finished and therefore dropped.
    pub(super) fn take(&mut self, page: ScanPage, ring: &Ring, at: &Bytes) {
        self.pending = false;
        self.has_omitted |= page.has_omitted;
        self.next = page.next.map(|next| next.max(at.clone()));
        self.entries =
            page.entries.into_iter().filter(|entry| entry.key.as_bytes() >= &at[..]).collect();
        self.drop_foreign(ring);
    }

    /// Whether the source may have a tombstone of the next key of the walk, and has left it out.
    pub(super) fn may_hide(&self, key: &Key, ring: &Ring) -> bool {
        self.has_omitted
            && self.entries.front().is_none_or(|entry| entry.key != *key)
            && self.slots.contains(ring.token(key).slot())
    }

    /// Stops counting the source for these slots.
    fn lose(&mut self, slots: SlotSet, ring: &Ring) {
        slots.iter().for_each(|slot| self.slots.remove(slot));
        self.drop_foreign(ring);
    }

    fn drop_foreign(&mut self, ring: &Ring) {
        let slots = self.slots;
        let is_foreign = |entry: &ScanEntry| !slots.contains(ring.token(&entry.key).slot());
        if let Some(gap) = self.entries.iter().position(|entry| entry.skips && is_foreign(entry)) {
            let next = behind(&self.entries[gap].key);
            self.entries.truncate(gap);
            self.restart_from(next);
        }
        self.entries.retain(|entry| !is_foreign(entry));
    }

    /// Drops all entries, so that the keys skipped after this one are requested.
    pub(super) fn unskip(&mut self, key: &Key) {
        self.entries.clear();
        self.restart_from(behind(key));
    }

    fn restart_from(&mut self, next: Bytes) {
        self.next = Some(next);
        self.samples = self.samples.saturating_mul(2);
    }

    /// Drops the entries before this position; `None` drops all.
    pub(super) fn advance(&mut self, at: Option<&Bytes>) {
        let Some(at) = at else {
            self.entries.clear();
            self.next = None;
            return;
        };
        while self.entries.front().is_some_and(|entry| entry.key.as_bytes() < &at[..]) {
            self.entries.pop_front();
        }
        if let Some(next) = &mut self.next
            && *next < *at
        {
            *next = at.clone();
        }
    }
}

#[derive(Clone, Debug, Default)]
struct CountedNodes {
    nodes: Nodes,
    /// Nodes that were asked and failed.
    failed: Nodes,
}

#[derive(Debug)]
pub(super) struct ScanSources {
    health_view: Arc<ClusterHealthView>,
    all: Vec<ScanSource>,
    slots: Vec<CountedNodes>,
    missing: SlotSet,
    coverage: Coverage,
    failed: BTreeMap<NodeNum, String>,
}

impl ScanSources {
    pub(super) fn new(health_view: Arc<ClusterHealthView>) -> Self {
        Self {
            health_view,
            all: Vec::new(),
            slots: vec![CountedNodes::default(); Slot::COUNT],
            missing: SlotSet::NONE,
            coverage: Coverage::Strict,
            failed: BTreeMap::new(),
        }
    }

    pub(super) fn health_view(&self) -> Arc<ClusterHealthView> {
        Arc::clone(&self.health_view)
    }

    pub(super) fn get(&self, number: usize) -> Option<&ScanSource> {
        self.all.get(number)
    }

    pub(super) fn get_mut(&mut self, number: usize) -> Option<&mut ScanSource> {
        self.all.get_mut(number)
    }

    /// Returns the sources that count for some slot.
    pub(super) fn live(&self) -> impl Iterator<Item = &ScanSource> {
        self.all.iter().filter(|source| !source.slots.is_empty())
    }

    pub(super) fn live_mut(&mut self) -> impl Iterator<Item = (usize, &mut ScanSource)> {
        self.all.iter_mut().enumerate().filter(|(_, source)| !source.slots.is_empty())
    }

    pub(super) fn missing(&self) -> SlotSet {
        self.missing
    }

    pub(super) fn coverage(&self) -> Coverage {
        self.coverage
    }

    pub(super) fn failed(&self) -> Vec<(NodeNum, String)> {
        self.failed.iter().map(|(node, why)| (*node, why.clone())).collect()
    }

    /// Finds a majority for every slot, from this position on.
    pub(super) fn begin(&mut self, ring: &Ring, at: &Bytes, reachability: ReachabilityOf<'_>) {
        let lost = self.cover(Slot::all().collect(), ring, at, reachability);
        self.mark_missing(lost, ring);
    }

    /// Stops counting a source for these slots and asks others in its place. If `patient`, the
    /// source still counts where no other node is left.
    pub(super) fn fail(
        &mut self,
        number: usize,
        slots: SlotSet,
        (why, patient): (&str, bool),
        (ring, at, reachability): (&Ring, &Bytes, ReachabilityOf<'_>),
    ) {
        let Some(source) = self.all.get_mut(number) else { return };
        let node = source.node;
        let slots: SlotSet = slots.iter().filter(|slot| source.slots.contains(*slot)).collect();
        for slot in slots.iter() {
            let counted = &mut self.slots[slot.index()];
            counted.nodes.retain(|n| *n != node);
            counted.failed.push(node);
        }
        let mut lost = self.cover(slots, ring, at, reachability);
        if patient {
            for slot in std::mem::take(&mut lost).iter() {
                let counted = &mut self.slots[slot.index()];
                counted.failed.retain(|n| *n != node);
                counted.nodes.push(node);
            }
        }
        let slots_left: SlotSet =
            slots.iter().filter(|s| !self.slots[s.index()].nodes.contains(&node)).collect();
        if !slots_left.is_empty() {
            self.failed.insert(node, why.to_owned());
        }
        if let Some(source) = self.all.get_mut(number) {
            source.lose(slots_left, ring);
        }
        self.mark_missing(lost, ring);
    }

    fn mark_missing(&mut self, lost: SlotSet, ring: &Ring) {
        if lost.is_empty() {
            return;
        }
        lost.iter().for_each(|slot| self.missing.insert(slot));
        // A minority cannot show which keys are absent.
        self.all.iter_mut().for_each(|source| source.lose(lost, ring));
    }

    /// Adds sources until these slots have their majorities. Returns the slots for which this is
    /// impossible.
    fn cover(
        &mut self,
        slots: SlotSet,
        ring: &Ring,
        at: &Bytes,
        reachability: ReachabilityOf<'_>,
    ) -> SlotSet {
        let members = ring.topology().members.iter().map(|member| member.node);
        let states: BTreeMap<NodeNum, Reachability> =
            members.map(|node| (node, reachability(node))).collect();
        let mut busy: BTreeSet<NodeNum> = self.live().map(|source| source.node).collect();
        let mut added: BTreeMap<NodeNum, SlotSet> = BTreeMap::new();
        let mut lost = SlotSet::NONE;
        for slot in slots.iter() {
            let placement = ring.placement(slot);
            let Some(more) =
                choose(placement, &self.slots[slot.index()], &self.health_view, &states, &busy)
            else {
                lost.insert(slot);
                for node in placement.home_replicas() {
                    if states.get(&node).is_none_or(|state| *state == Reachability::Disconnected) {
                        self.failed.entry(node).or_insert_with(|| "unreachable".to_owned());
                    }
                }
                continue;
            };
            for node in more {
                self.slots[slot.index()].nodes.push(node);
                added.entry(node).or_default().insert(slot);
                busy.insert(node);
            }
            let is_counted = |node| self.slots[slot.index()].nodes.contains(&node);
            self.coverage = self.coverage.min(Coverage::of(placement, is_counted));
        }
        self.all.extend(added.into_iter().map(|(node, slots)| ScanSource {
            node,
            slots,
            entries: VecDeque::new(),
            next: Some(at.clone()),
            pending: false,
            samples: 1,
            has_omitted: false,
            omitted_max: 0,
        }));
        lost
    }
}

/// Returns the nodes to ask in addition; `None` if there are not enough. Reachable home replicas
/// come first: the nearest, and of equals those that are asked anyway. Reachable fallbacks follow.
/// Nodes that are slow or timed out recently come last.
fn choose(
    placement: &Placement,
    counted: &CountedNodes,
    health_view: &ClusterHealthView,
    states: &BTreeMap<NodeNum, Reachability>,
    busy: &BTreeSet<NodeNum>,
) -> Option<Nodes> {
    let state_of = |node: &NodeNum| states.get(node).copied().unwrap_or(Reachability::Disconnected);
    let mut homes = placement.home_replicas();
    homes.sort_by_key(|node| !busy.contains(node));
    health_view.order_for_reads(&mut homes);
    let (ready, slow): (Nodes, Nodes) =
        homes.into_iter().partition(|node| state_of(node) == Reachability::Reachable);
    let fallbacks = |reachable: bool| {
        placement
            .fallbacks
            .iter()
            .copied()
            .filter(move |node| (state_of(node) == Reachability::Reachable) == reachable)
    };
    let order = ready.iter().copied().chain(fallbacks(true)).chain(slow).chain(fallbacks(false));
    let is_met = |nodes: &Nodes| placement.can_read(|node| nodes.contains(&node));
    let mut nodes = counted.nodes.clone();
    let before = nodes.len();
    for node in order.filter(|node| {
        state_of(node) != Reachability::Disconnected && !counted.failed.contains(node)
    }) {
        // As long as a home replica is at hand, no other node takes its place.
        let is_strict = placement.meets(Level::Quorum, |node| nodes.contains(&node));
        if is_strict || !ready.contains(&node) && is_met(&nodes) {
            break;
        }
        if !nodes.contains(&node) {
            nodes.push(node);
        }
    }
    is_met(&nodes).then(|| nodes[before..].iter().copied().collect())
}
