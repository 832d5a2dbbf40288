//! The *group* of a slot: the only nodes that count toward its quorums.
//!
//! A group consists of the slot's home replicas, plus one fallback if their number is even and the
//! cluster has another member. A quorum is a majority of the group, so any two quorums share a node,
//! however large the cluster is. If any fallback counted, a write to n1 and n3 could be followed by
//! a read of n2 and n4.
//!
//! | copies | group | quorum |
//! |---|---|---|
//! | 1 | the home replica | 1 |
//! | 2 | both home replicas and a fallback | 2 |
//! | 3 | the home replicas | 2 |
//! | 4 | the home replicas and a fallback | 3 |
//! | 5 | the home replicas | 3 |
//!
//! The fallback lets one more node fail without enlarging the quorum. A healthy request therefore
//! needs no more replies than a majority of the home replicas.

use a3_types::{Level, NodeNum, Topology, majority};

/// The nodes that count toward a quorum of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group<'a> {
    pub homes: &'a [NodeNum],
    /// The node whose hint may count in place of one home replica's copy.
    pub fallback: Option<NodeNum>,
}

impl Group<'_> {
    /// Returns the home replicas, followed by the fallback.
    pub fn members(self) -> impl Iterator<Item = NodeNum> {
        self.homes.iter().copied().chain(self.fallback)
    }

    pub fn contains(self, node: NodeNum) -> bool {
        self.members().any(|member| member == node)
    }

    /// Whether these nodes overlap every quorum (R + W > N), so that each acknowledged write has
    /// reached one of them. That is the case if the other nodes are too few for a quorum.
    pub fn overlaps_every_quorum(self, counts: impl Fn(NodeNum) -> bool) -> bool {
        self.members().filter(|node| !counts(*node)).count() < majority(self.homes.len())
    }

    /// Returns how many replies the level needs besides those of the home replicas that count.
    pub fn shortfall(&self, level: Level, counts: impl Fn(NodeNum) -> bool) -> usize {
        let homes = self.homes.iter().filter(|node| counts(**node)).count();
        level.replies_needed(self.homes.len()).saturating_sub(homes)
    }
}

/// Whether a slot with this many copies still has every acknowledged write if one replica is dead.
pub(crate) fn tolerates_one_dead_replica(copies: usize) -> bool {
    copies > 1
}

/// Chooses the fallback of a group. `nearest` lists the members in ring order from its slot.
///
/// The fallback comes from the zone with the fewest home replicas, so that a majority of the group
/// survives the loss of a zone wherever that is possible.
pub(super) fn choose_fallback(
    topology: &Topology,
    homes: &[NodeNum],
    nearest: &[NodeNum],
) -> Option<NodeNum> {
    if !homes.len().is_multiple_of(2) {
        return None;
    }

    let zone = |node: NodeNum| topology.member(node).and_then(|member| member.zone.as_deref());
    let homes_in_same_zone = |node: &NodeNum| match zone(*node) {
        Some(own) => homes.iter().filter(|home| zone(**home) == Some(own)).count(),
        None => 0,
    };
    nearest.iter().copied().filter(|node| !homes.contains(node)).min_by_key(homes_in_same_zone)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use a3_types::{Slot, majority};

    use super::*;
    use crate::topology::change::{self, TopologyRequest};
    use crate::topology::ring::Ring;
    use crate::topology::testing::{initial_topology, newcomer, topology};

    fn changed(topology: &Topology, request: &TopologyRequest) -> Topology {
        change::complete(&change::begin(topology, request).unwrap()).unwrap()
    }

    #[test]
    fn quorum_is_a_majority_of_the_group_at_every_size() {
        for members in 1..=7 {
            for copies in 1..=members.min(5) as u8 {
                let ring = Ring::new(topology(1, members, copies));
                let groups: Vec<_> = ring.placement(Slot(7)).groups().collect();
                let [group] = groups[..] else { panic!("{groups:?}") };

                let size = group.homes.len() + group.fallback.iter().count();
                assert_eq!(size, usize::from(members).min(usize::from(copies | 1)));
                assert_eq!(group.shortfall(Level::Quorum, |_| false), majority(size));
            }
        }
    }

    #[test]
    fn member_of_weight_zero_in_a_third_zone_is_every_fallback() {
        let mut topology = initial_topology(5, 2);
        for (node, zone) in (1..).zip(["a", "a", "b", "b", "c"]) {
            topology = changed(&topology, &TopologyRequest::Zone(NodeNum(node), Some(zone.into())));
        }
        let ring = Ring::new(changed(&topology, &TopologyRequest::Weight(NodeNum(5), 0)).into());

        for slot in Slot::all() {
            assert_eq!(ring.placement(slot).group_fallback, Some(NodeNum(5)));
            assert_eq!(ring.placement(slot).fallbacks[0], NodeNum(5));
        }
    }

    #[test]
    fn pending_change_has_the_groups_from_before_and_after_it() {
        let requests = [
            TopologyRequest::Join(newcomer(6, 6)),
            TopologyRequest::Leave(NodeNum(2)),
            TopologyRequest::Weight(NodeNum(5), 0),
            TopologyRequest::Zone(NodeNum(1), Some("a".into())),
            TopologyRequest::ReplicationFactor(3),
        ];
        let sorted = |group: Group<'_>| {
            let mut homes = group.homes.to_vec();
            homes.sort();
            (homes, group.fallback)
        };

        for copies in [2, 4] {
            let old = initial_topology(5, copies);
            for request in &requests {
                let pending = Ring::new(change::begin(&old, request).unwrap().into());
                let ends = [old.clone(), changed(&old, request)].map(Arc::new).map(Ring::new);

                for slot in Slot::all() {
                    let groups: Vec<_> = pending.placement(slot).groups().map(sorted).collect();
                    let at_ends = ends.iter().flat_map(|ring| ring.placement(slot).groups());
                    let mut expected: Vec<_> = at_ends.map(sorted).collect();
                    expected.dedup();
                    assert_eq!(groups, expected, "{request:?} {slot}");
                }
            }
        }
    }
}
