//! Which requests a slot can serve with the members as they are, and whether one more may stop.

use std::collections::BTreeSet;

use a3_types::{Degradation, Level, NodeNum, Slot};

use super::health_view::ClusterHealthView;
use crate::topology::ring::{Placement, Ring, WriteSet};
use crate::topology::slot_sources::SlotSources;

/// The work that a member can do. Each case includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ability {
    Nothing,
    Reads,
    Writes,
    Hints,
}

impl Ability {
    /// Returns the ability of a member that is reachable.
    pub fn of(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        let has = |degradation| health_view.has(node, degradation);
        if has(Degradation::DiskFrozen) || has(Degradation::DiskFull) {
            Self::Reads
        } else if has(Degradation::HintsFull) {
            Self::Writes
        } else {
            Self::Hints
        }
    }

    /// Returns the most that the topology lets a member do. One that joins or leaves takes no hints.
    pub fn allowed(node: NodeNum, ring: &Ring) -> Self {
        if ring.topology().transient_member() == Some(node) { Self::Writes } else { Self::Hints }
    }

    /// Returns what a reachable member does in time. Nothing can be promised of a slow one.
    pub fn in_time(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        if health_view.has(node, Degradation::Slow) {
            Self::Nothing
        } else {
            Self::of(node, health_view)
        }
    }
}

/// Whether a plain write of a value meets `quorum`, if necessary with hints.
pub fn takes_writes(placement: &Placement, ability: impl Fn(NodeNum) -> Ability) -> bool {
    let takes_hints = |node: &NodeNum| ability(*node) == Ability::Hints;
    let fallbacks = |set: &WriteSet| placement.fallbacks_of(set).filter(takes_hints).count();
    placement.can_read(|node| ability(node) >= Ability::Reads)
        && placement.meets_with(Level::Quorum, |node| ability(node) >= Ability::Writes, fallbacks)
}

/// Whether a conditional write has its majority.
pub fn takes_conditions(placement: &Placement, ability: impl Fn(NodeNum) -> Ability) -> bool {
    placement.meets(Level::Quorum, |node| ability(node) >= Ability::Writes)
}

/// The slots that would lose a kind of request if a member stopped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopCost {
    /// Slots that would serve no plain writes.
    pub without_writes: usize,
    /// Slots that would serve no conditional writes, because another replica is missing, too.
    pub without_conditions: usize,
    /// Slots with two copies. They serve no conditional writes during any stop.
    pub with_two_copies: usize,
}

impl StopCost {
    pub fn of(ring: &Ring, stopping: NodeNum, ability: impl Fn(NodeNum) -> Ability) -> Self {
        let after = |node| if node == stopping { Ability::Nothing } else { ability(node) };
        let is_well = |node| node == stopping || ability(node) >= Ability::Writes;
        let mut cost = Self::default();
        for placement in Slot::all().map(|slot| ring.placement(slot)) {
            if !takes_writes(placement, after) {
                cost.without_writes += 1;
            } else if takes_conditions(placement, after) {
            } else if placement.meets(Level::All, is_well) {
                cost.with_two_copies += 1;
            } else {
                cost.without_conditions += 1;
            }
        }
        cost
    }

    /// Whether the stop costs no more than the number of copies makes unavoidable.
    pub fn is_acceptable(&self) -> bool {
        self.without_writes + self.without_conditions == 0
    }
}

/// What a topology change would cost while members are down or cannot write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeCost {
    /// Slots that would lose a kind of request that they serve now.
    pub stopped_slots: usize,
    /// The members that must return before the change can finish.
    pub waits_for: BTreeSet<NodeNum>,
}

impl ChangeCost {
    pub fn of(before: &Ring, during: &Ring, ability: impl Fn(NodeNum) -> Ability) -> Self {
        let topology = during.topology();
        let members = topology.members.iter().map(|member| member.node);
        let (down, up): (BTreeSet<_>, _) =
            members.partition(|node| ability(*node) == Ability::Nothing);

        let gone = topology.leaving_member().filter(|node| down.contains(node));
        let meanwhile = |node| ability(node).min(Ability::allowed(node, during));
        let stops = |slot: &Slot| {
            let old = before.placement(*slot);
            let new = during.placement(*slot);
            takes_writes(old, &ability) && !takes_writes(new, meanwhile)
                || takes_conditions(old, &ability) && !takes_conditions(new, meanwhile)
        };
        let mut cost = Self { stopped_slots: Slot::all().filter(stops).count(), ..Self::default() };
        for slot in topology.moving_slots() {
            let new = during.placement(slot);

            let lacks_sources = topology
                .home_replicas(slot)
                .iter()
                .any(|node| !SlotSources::to_catch_up(new, *node).is_satisfied(&up, gone));
            let is_needed = |node: &&NodeNum| {
                new.remains_home(**node)
                    || lacks_sources && new.kept(**node) && Some(**node) != gone
            };
            cost.waits_for.extend(down.iter().filter(is_needed));
        }
        cost
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::topology::testing::founded;

    fn may_stop_n1(members: u16, copies: u8, n2: Ability) -> bool {
        let ring = Ring::new(Arc::new(founded(members, copies)));
        let ability = |node| if node == NodeNum(2) { n2 } else { Ability::Hints };
        StopCost::of(&ring, NodeNum(1), ability).is_acceptable()
    }

    #[test]
    fn change_with_a_dead_member_stops_slots_only_if_it_relies_on_that_member() {
        use crate::topology::change::{TopologyRequest as Request, begin};
        let [n1, n3] = [1, 3].map(NodeNum);
        for (copies, request, stops, waits) in [
            (2, Request::ReplicationFactor(3), false, true),
            (2, Request::Leave(n3), false, false),
            (2, Request::Leave(n1), true, true),
            (3, Request::ReplicationFactor(2), true, true),
        ] {
            let before = Ring::new(Arc::new(founded(3, copies)));
            let during = Ring::new(Arc::new(begin(before.topology(), &request).unwrap()));
            let cost_if =
                |of_n3| {
                    ChangeCost::of(&before, &during, |node| {
                        if node == n3 { of_n3 } else { Ability::Hints }
                    })
                };
            let cost = cost_if(Ability::Nothing);
            assert_eq!(
                cost_if(Ability::Reads).stopped_slots > 0,
                stops,
                "a full disk, {request:?}"
            );
            assert_eq!(
                (cost.stopped_slots > 0, cost.waits_for.contains(&n3)),
                (stops, waits),
                "{request:?}"
            );
        }
    }

    #[test]
    fn node_may_stop_if_the_others_can_do_without_it() {
        for (members, copies, n2, may_stop) in [
            (3, 3, Ability::Hints, true),
            (3, 3, Ability::Reads, false),
            (5, 3, Ability::Nothing, false),
            (5, 5, Ability::Nothing, true),
            (3, 2, Ability::Hints, true),
            (3, 2, Ability::Writes, false),
            (2, 2, Ability::Hints, false),
            (3, 1, Ability::Hints, false),
        ] {
            assert_eq!(may_stop_n1(members, copies, n2), may_stop, "{members}, {copies}, {n2:?}");
        }
    }
}
