//! Summarizes which slots a topology change moves, and how close that is to the minimum.
//!
//! A slot moves if its home replicas change. A copy moves for each new home replica. Only a node
//! can estimate the cost in bytes (`a3_node::topology::change::plan`).
//!
//! Caveat: [`SlotMoves::ideal`] is a lower bound for rings with the same shares and the same spread
//! over zones. It is not always achievable.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Member, NodeNum, Slot, Topology};

/// The slots that one member gains and gives up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberMoves {
    pub node: NodeNum,
    /// Number of slots that the member owns before the change.
    pub before: usize,
    /// Number of slots that the member owns after the change.
    pub after: usize,
    /// The slots that the member gains. Like `given_up`, this list is sorted.
    pub gained: Vec<Slot>,
    pub given_up: Vec<Slot>,
}

impl MemberMoves {
    fn between(node: NodeNum, before: &Topology, after: &Topology) -> Self {
        let mut moves =
            Self { node, before: 0, after: 0, gained: Vec::new(), given_up: Vec::new() };
        for slot in Slot::all() {
            let was_home = before.home_replicas(slot).contains(&node);
            let is_home = after.home_replicas(slot).contains(&node);

            moves.before += usize::from(was_home);
            moves.after += usize::from(is_home);
            match (was_home, is_home) {
                (false, true) => moves.gained.push(slot),
                (true, false) => moves.given_up.push(slot),
                _ => {}
            }
        }
        moves
    }
}

/// The moves between two topologies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMoves {
    /// One entry for each node that is a member before or after the change, in order.
    pub parts: Vec<MemberMoves>,
    /// Number of slots whose home replicas change.
    pub slots: usize,
    /// Number of slot copies that members gain.
    pub copies: usize,
    /// A lower bound on the number of copies that the change must move.
    pub ideal: usize,
}

impl SlotMoves {
    pub fn between(before: &Topology, after: &Topology) -> Self {
        let nodes: BTreeSet<NodeNum> =
            before.members.iter().chain(&after.members).map(|m| m.node).collect();
        let parts: Vec<MemberMoves> =
            nodes.into_iter().map(|node| MemberMoves::between(node, before, after)).collect();

        let moving_slots: BTreeSet<Slot> = parts
            .iter()
            .flat_map(|part| part.gained.iter().chain(&part.given_up))
            .copied()
            .collect();
        let copies = parts.iter().map(|part| part.gained.len()).sum();

        // Members whose share grows must receive copies, and copies that cannot stay must move.
        // Both counts are lower bounds, so take the larger one.
        let share_growth: usize =
            parts.iter().map(|part| part.after.saturating_sub(part.before)).sum();
        let ideal = share_growth.max(displaced_copies(before, after));

        Self { slots: moving_slots.len(), copies, ideal, parts }
    }
}

/// Returns the number of copies that have to move, either because the member that holds them may no
/// longer own slots, or because its zone would have too many copies of the same slot.
fn displaced_copies(before: &Topology, after: &Topology) -> usize {
    let eligible: Vec<&Member> = after.slot_owners().collect();
    let zone_sizes = count_by_zone(eligible.iter().copied());

    let mut displaced = 0;
    for slot in Slot::all() {
        // Find the lowest per-zone limit that still fits all copies of the slot.
        let copies = after.home_replicas(slot).len();
        let zone_limit =
            (1..=copies).find(|limit| capped_sum(&zone_sizes, *limit) >= copies).unwrap_or(copies);

        let previous_homes = before.home_replicas(slot);
        let holders = eligible.iter().copied().filter(|m| previous_homes.contains(&m.node));
        let reusable_copies = capped_sum(&count_by_zone(holders), zone_limit);
        displaced += copies.saturating_sub(reusable_copies);
    }
    displaced
}

/// Counts the members in each zone. A member without a zone is a zone of its own.
fn count_by_zone<'a>(members: impl Iterator<Item = &'a Member>) -> Vec<usize> {
    let mut counts = BTreeMap::new();
    for member in members {
        *counts.entry(member.zone.as_deref().ok_or(member.node)).or_insert(0) += 1;
    }
    counts.into_values().collect()
}

fn capped_sum(counts: &[usize], cap: usize) -> usize {
    counts.iter().map(|&count| count.min(cap)).sum()
}

#[cfg(test)]
pub(super) mod tests {
    use a3_types::{Announcement, ClusterId};
    use proptest::prelude::*;
    use uuid::Uuid;

    use super::*;
    use crate::topology::bootstrap::first_topology;
    use crate::topology::change::{self, TopologyRequest};
    use crate::topology::planner;
    use crate::topology::testing::{initial_topology, newcomer};

    pub(crate) fn founder(node: u16, zone: Option<&str>, weight: u32, rf: u8) -> Announcement {
        let zone = zone.map(str::to_owned);
        Announcement { zone, weight, rf, ..newcomer(node, node.into()) }
    }

    fn moves_of(before: &Topology, request: &TopologyRequest) -> SlotMoves {
        SlotMoves::between(before, &change::begin(before, request).unwrap())
    }

    #[test]
    fn join_gives_slots_only_to_the_new_member() {
        let moves =
            moves_of(&initial_topology(3, 2), &TopologyRequest::Join(founder(4, None, 1, 2)));
        assert_eq!((moves.slots, moves.copies, moves.ideal), (128, 128, 128));

        let [.., newcomer] = &moves.parts[..] else { panic!("four parts") };
        assert_eq!(
            (newcomer.node, newcomer.before, newcomer.after, newcomer.gained.len()),
            (NodeNum(4), 0, 128, 128)
        );
        for part in &moves.parts[..3] {
            assert_eq!(part.before - part.given_up.len(), part.after);
            assert!(part.gained.is_empty());
            assert!(part.given_up.is_sorted());
        }
    }

    #[test]
    fn slots_of_a_leaving_member_go_to_the_others() {
        let moves = moves_of(&initial_topology(4, 3), &TopologyRequest::Leave(NodeNum(2)));
        let leaver = &moves.parts[1];
        assert_eq!((leaver.before, leaver.after, leaver.given_up.len()), (192, 0, 192));
        assert_eq!((moves.slots, moves.copies, moves.ideal), (192, 192, 192));
    }

    #[test]
    fn lower_replication_factor_moves_no_copies() {
        let moves = moves_of(&initial_topology(3, 3), &TopologyRequest::ReplicationFactor(2));
        assert_eq!((moves.slots, moves.copies, moves.ideal), (256, 0, 0));

        let more = moves_of(&initial_topology(3, 2), &TopologyRequest::ReplicationFactor(3));
        assert_eq!((more.slots, more.copies, more.ideal), (256, 256, 256));
    }

    #[test]
    fn copies_in_the_same_zone_move_even_if_shares_are_unchanged() {
        let zones = ["a", "a", "b", "b"];
        let founders: Vec<_> =
            zones.iter().zip(1..).map(|(zone, n)| founder(n, Some(*zone), 1, 2)).collect();
        let before = first_topology(&founders, ClusterId(Uuid::from_u128(9)));

        let mut after = before.clone();
        (after.members[1].zone, after.members[2].zone) = (Some("b".into()), Some("a".into()));
        after.ring = planner::plan(&after.members, 2, Some(&before.ring));

        let moves = SlotMoves::between(&before, &after);
        assert!(moves.parts.iter().all(|part| part.before == part.after), "{moves:?}");

        // n1 and n3 are now in one zone, as are n2 and n4.
        let together = |homes: &&Vec<NodeNum>| {
            homes.iter().map(|n| n.0 % 2).max() == homes.iter().map(|n| n.0 % 2).min()
        };
        let crowded = before.ring.iter().filter(together).count();
        assert!(crowded > 0, "{crowded}: {moves:?}");
        assert!(moves.ideal == crowded, "{crowded}: {moves:?}");
        assert!(moves.copies >= crowded, "{crowded}: {moves:?}");
    }

    proptest! {
        /// `ideal` is a lower bound, and the planner stays near it.
        #[test]
        fn ideal_is_a_lower_bound_for_moved_copies(
            n in 2u16..9,
            rf in 1u8..4,
            which in 0u16..9,
            what in 0u8..4,
        ) {
            let before = initial_topology(n, rf);
            let node = NodeNum(which % n + 1);
            let request = match what {
                0 => TopologyRequest::Join(founder(n + 1, None, 1, rf)),
                1 => TopologyRequest::Leave(node),
                2 => TopologyRequest::Weight(node, 2),
                _ => TopologyRequest::ReplicationFactor(rf + 1),
            };

            let Ok(after) = change::begin(&before, &request) else { return Ok(()) };
            let moves = SlotMoves::between(&before, &after);
            prop_assert!(moves.ideal <= moves.copies);
            prop_assert!(
                10 * moves.copies <= 13 * moves.ideal + 80,
                "{} of {}",
                moves.copies,
                moves.ideal
            );

            let back = SlotMoves::between(&after, &before);
            let gained =
                |t: &SlotMoves| t.parts.iter().map(|p| p.gained.clone()).collect::<Vec<_>>();
            let given_up =
                |t: &SlotMoves| t.parts.iter().map(|p| p.given_up.clone()).collect::<Vec<_>>();
            prop_assert_eq!((gained(&back), back.slots), (given_up(&moves), moves.slots));
        }
    }
}
