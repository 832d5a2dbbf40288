//! Predicts which requests each slot can still serve if a member stops or the topology changes.

use std::collections::BTreeSet;

use a3_types::{Degradation, Level, NodeNum, Slot};

use super::health_view::ClusterHealthView;
use crate::topology::ring::{Placement, Ring};
use crate::topology::slot_sources::{SlotSources, stand_in_for_dead_replica};

/// What a member is able to do. Each variant includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceLevel {
    Unavailable,
    ServesReads,
    ServesWrites,
    /// The member can also store hints for other members.
    StoresHints,
}

impl ServiceLevel {
    /// Returns what a reachable member can do, given its degradations.
    pub fn for_node(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        let has = |degradation| health_view.has_degradation(node, degradation);
        if has(Degradation::DiskFrozen) || has(Degradation::DiskFull) {
            Self::ServesReads
        } else if has(Degradation::HintsFull) {
            Self::ServesWrites
        } else {
            Self::StoresHints
        }
    }

    /// Like [`Self::for_node`], but treats a slow member as down, since it may not respond in time.
    pub fn for_node_unless_slow(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        if health_view.has_degradation(node, Degradation::Slow) {
            Self::Unavailable
        } else {
            Self::for_node(node, health_view)
        }
    }
}

/// Whether a plain write can reach a quorum, using hints if necessary.
pub fn can_serve_writes(placement: &Placement, ability: impl Fn(NodeNum) -> ServiceLevel) -> bool {
    placement.has_quorum(
        |home| ability(home) >= ServiceLevel::ServesWrites,
        |fallback| ability(fallback) == ServiceLevel::StoresHints,
    )
}

/// Whether a conditional write can reach a majority of the home replicas.
pub fn can_serve_conditional_writes(
    placement: &Placement,
    ability: impl Fn(NodeNum) -> ServiceLevel,
) -> bool {
    placement.meets(Level::Quorum, |node| ability(node) >= ServiceLevel::ServesWrites)
}

/// How many slots would become unavailable if a member stopped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopCost {
    /// Slots that could not serve plain writes.
    pub without_writes: usize,
    /// Slots that could not serve conditional writes, because another replica is already missing.
    pub without_conditions: usize,
    /// Slots with only two copies, which cannot serve conditional writes whenever either is down.
    pub with_two_copies: usize,
}

impl StopCost {
    pub fn compute(
        ring: &Ring,
        stopping: NodeNum,
        ability: impl Fn(NodeNum) -> ServiceLevel,
    ) -> Self {
        let ability_after =
            |node| if node == stopping { ServiceLevel::Unavailable } else { ability(node) };
        let is_healthy = |node| node == stopping || ability(node) >= ServiceLevel::ServesWrites;

        let mut cost = Self::default();
        for placement in Slot::all().map(|slot| ring.placement(slot)) {
            if !can_serve_writes(placement, ability_after) {
                cost.without_writes += 1;
            } else if !can_serve_conditional_writes(placement, ability_after) {
                if placement.meets(Level::All, is_healthy) {
                    cost.with_two_copies += 1;
                } else {
                    cost.without_conditions += 1;
                }
            }
        }
        cost
    }

    /// Whether the member can stop without causing an avoidable outage. Slots with only two
    /// replicas always lose conditional writes when either one stops, so that loss is tolerated.
    pub fn is_acceptable(&self) -> bool {
        self.without_writes + self.without_conditions == 0
    }
}

/// How a topology change would affect availability while members are down or cannot write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeCost {
    /// Slots that would stop serving plain or conditional writes.
    pub stopped_slots: usize,
    /// The members that must return before the change can finish.
    pub waits_for: BTreeSet<NodeNum>,
}

impl ChangeCost {
    pub fn compute(
        before: &Ring,
        during: &Ring,
        ability: impl Fn(NodeNum) -> ServiceLevel,
    ) -> Self {
        let loses_service = |slot: &Slot| {
            let old = before.placement(*slot);
            let new = during.placement(*slot);
            (can_serve_writes(old, &ability) && !can_serve_writes(new, &ability))
                || (can_serve_conditional_writes(old, &ability)
                    && !can_serve_conditional_writes(new, &ability))
        };

        Self {
            waits_for: blocking_members(during, &ability),
            stopped_slots: Slot::all().filter(loses_service).count(),
        }
    }
}

/// Returns the members that are down but needed by the pending change, either as future replicas of
/// a slot whose group changes or as sources for its transfer.
fn blocking_members(ring: &Ring, ability: impl Fn(NodeNum) -> ServiceLevel) -> BTreeSet<NodeNum> {
    let topology = ring.topology();
    let members = topology.members.iter().map(|member| member.node);
    let (down, up): (BTreeSet<_>, _) =
        members.partition(|node| ability(*node) == ServiceLevel::Unavailable);
    let dead_leaver = topology.leaving_member().filter(|node| down.contains(node));

    let mut blockers = BTreeSet::new();
    for slot in ring.slots_with_new_group() {
        let placement = ring.placement(slot);
        let lacks_sources = topology.home_replicas(slot).iter().any(|node| {
            !SlotSources::for_catch_up(placement, *node).is_satisfied(&up, dead_leaver)
        });
        let fallback = dead_leaver.and_then(|dead| stand_in_for_dead_replica(placement, dead));

        for &node in &down {
            let is_source = placement.was_home(node) && Some(node) != dead_leaver;
            if placement.remains_home(node)
                || (lacks_sources && is_source)
                || fallback == Some(node)
            {
                blockers.insert(node);
            }
        }
    }
    blockers
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::topology::testing::initial_topology;

    fn may_stop_n1(members: u16, copies: u8, n2: ServiceLevel) -> bool {
        let ring = Ring::new(Arc::new(initial_topology(members, copies)));
        let ability = |node| if node == NodeNum(2) { n2 } else { ServiceLevel::StoresHints };
        StopCost::compute(&ring, NodeNum(1), ability).is_acceptable()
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
            let before = Ring::new(Arc::new(initial_topology(3, copies)));
            let during = Ring::new(Arc::new(begin(before.topology(), &request).unwrap()));
            let cost_if = |of_n3| {
                ChangeCost::compute(&before, &during, |node| {
                    if node == n3 { of_n3 } else { ServiceLevel::StoresHints }
                })
            };

            let cost = cost_if(ServiceLevel::Unavailable);
            assert_eq!(
                cost_if(ServiceLevel::ServesReads).stopped_slots > 0,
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
            (3, 3, ServiceLevel::StoresHints, true),
            (3, 3, ServiceLevel::ServesReads, false),
            (5, 3, ServiceLevel::Unavailable, false),
            (5, 5, ServiceLevel::Unavailable, true),
            (3, 2, ServiceLevel::StoresHints, true),
            (3, 2, ServiceLevel::ServesWrites, false),
            (2, 2, ServiceLevel::StoresHints, false),
            (3, 1, ServiceLevel::StoresHints, false),
        ] {
            assert_eq!(may_stop_n1(members, copies, n2), may_stop, "{members}, {copies}, {n2:?}");
        }
    }
}
