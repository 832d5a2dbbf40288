//! Reports how evenly a current or planned ring spreads its copies over members and zones, and
//! warns if the zones prevent a good placement.
//!
//! As in the [planner], a member without a zone counts as a zone of its own. Members that are
//! leaving or have a weight of zero own no slots and are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use a3_types::text::pluralize;
use a3_types::{Level, Member, NodeNum, Slot, Topology};

use super::group::Group;
use super::planner;
use super::ring::Ring;

/// How many slots a member owns, compared with its fair share.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberShare {
    pub node: NodeNum,
    pub zone: Option<String>,
    pub weight: u32,
    /// The number of slots that the member owns.
    pub slots: usize,
    /// The member's fraction of all copies, from 0 to 1.
    pub part: f64,
    /// How many slots the member would own by weight alone. Zone constraints may override this.
    pub by_weight: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub struct SlotDistribution {
    /// One entry per member, sorted by node number.
    pub shares: Vec<MemberShare>,
    /// Whether every member is within one slot of the share that its weight calls for.
    pub even: bool,
    /// Number of slots whose replicas span fewer zones than they could.
    pub narrow: usize,
    /// Warnings about the placement, ready to be shown to the operator.
    pub warnings: Vec<String>,
}

/// A zone: its name, or the number of a member without a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ZoneKey<'a> {
    Named(&'a str),
    Unzoned(NodeNum),
}

impl<'a> ZoneKey<'a> {
    fn for_member(member: &'a Member) -> Self {
        member.zone.as_deref().map_or(ZoneKey::Unzoned(member.node), ZoneKey::Named)
    }
}

impl SlotDistribution {
    /// Evaluates the topology's ring. During a topology change, this is the new ring.
    pub fn from_topology(topology: &Topology) -> Self {
        let eligible: Vec<&Member> = topology.slot_owners().collect();
        let zones: BTreeSet<ZoneKey<'_>> =
            eligible.iter().map(|m| ZoneKey::for_member(m)).collect();
        let copies = topology.ring.iter().map(Vec::len).max().unwrap_or(0);
        let mut warnings = zone_warnings(topology, &eligible, &zones, copies);

        if copies < usize::from(topology.rf) {
            warnings.push(format!(
                "the replication factor is {}, but each key has {}, because the cluster has {} \
                 with slots",
                topology.rf,
                pluralize(copies, "copy"),
                pluralize(eligible.len(), "member")
            ));
        }

        let narrow =
            Slot::all().filter(|slot| spans_too_few_zones(topology, *slot, zones.len())).count();
        if narrow > 0 {
            warnings.push(format!(
                "{narrow} of {} slots have copies that span fewer zones than they could",
                Slot::COUNT
            ));
        }

        let shares = shares(topology);
        let mismatches: Vec<String> = shares
            .iter()
            .filter(|share| share.slots.abs_diff(share.by_weight) > 1)
            .map(|s| {
                format!("{} has {} instead of {}", s.node, pluralize(s.slots, "slot"), s.by_weight)
            })
            .collect();
        if !mismatches.is_empty() {
            warnings.push(format!(
                "the slot counts do not match the weights: {}",
                mismatches.join(", ")
            ));
        }

        Self { shares, even: mismatches.is_empty(), narrow, warnings }
    }
}

fn shares(topology: &Topology) -> Vec<MemberShare> {
    let mut slots: BTreeMap<NodeNum, usize> = BTreeMap::new();
    for node in topology.ring.iter().flatten() {
        *slots.entry(*node).or_default() += 1;
    }
    let total: usize = slots.values().sum();
    let slots_of = |node: NodeNum| slots.get(&node).copied().unwrap_or(0);

    let remaining_members: Vec<Member> = topology
        .members
        .iter()
        .filter(|m| Some(m.node) != topology.leaving_member())
        .cloned()
        .collect();
    let by_weight: BTreeMap<NodeNum, usize> =
        planner::fair_slot_counts(&remaining_members, topology.rf, slots_of).into_iter().collect();

    let share = |m: &Member| MemberShare {
        node: m.node,
        zone: m.zone.clone(),
        weight: m.weight,
        slots: slots_of(m.node),
        part: slots_of(m.node) as f64 / total.max(1) as f64,
        by_weight: by_weight.get(&m.node).copied().unwrap_or(0),
    };
    topology.members.iter().map(share).collect()
}

fn spans_too_few_zones(topology: &Topology, slot: Slot, zones: usize) -> bool {
    let homes = topology.home_replicas(slot);
    let occupied: BTreeSet<ZoneKey<'_>> =
        homes.iter().filter_map(|n| topology.member(*n)).map(ZoneKey::for_member).collect();
    occupied.len() < homes.len().min(zones)
}

/// Returns warnings about zones. There are none if no member has a zone.
fn zone_warnings(
    topology: &Topology,
    eligible: &[&Member],
    zones: &BTreeSet<ZoneKey<'_>>,
    copies: usize,
) -> Vec<String> {
    let names: Vec<&str> = zones
        .iter()
        .filter_map(|z| if let ZoneKey::Named(name) = z { Some(*name) } else { None })
        .collect();
    if names.is_empty() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    let zoneless: Vec<String> =
        eligible.iter().filter(|m| m.zone.is_none()).map(|m| m.node.to_string()).collect();
    if !zoneless.is_empty() {
        let members = zoneless.join(", ");
        let verb = if zoneless.len() == 1 { "has" } else { "have" };
        warnings.push(format!(
            "{members} {verb} no zone, but other members do: each is treated as a separate zone"
        ));
    }

    match zones.len() {
        1 if copies > 1 => warnings.push(format!(
            "all copies are in zone {}, so losing that zone would lose all data",
            names[0]
        )),
        n if n < copies => {
            let colocated =
                Slot::all().filter(|slot| has_colocated_copies(topology, *slot)).count();
            warnings.push(format!(
                "{n} zones are not enough for {copies} copies: {colocated} of {} slots have two or \
                 more copies in one zone",
                Slot::COUNT
            ));
        }
        _ => {}
    }
    if zones.len() > 1 && copies > 1 {
        warnings.extend(zone_loss_warning(topology, &names));
    }
    warnings
}

/// Warns if the loss of one of these zones would leave slots without a quorum.
fn zone_loss_warning(topology: &Topology, zones: &[&str]) -> Option<String> {
    let ring = Ring::new(Arc::new(topology.clone()));
    let new_groups = Slot::all().filter_map(|slot| ring.placement(slot).groups().last());
    let groups: Vec<Group<'_>> = new_groups.collect();

    let mut losses = Vec::new();
    let mut fallback_would_help = true;
    for &zone in zones {
        let survives =
            |node| topology.member(node).is_some_and(|m| m.zone.as_deref() != Some(zone));
        let mut stopped = 0;
        for group in &groups {
            let shortfall = group.shortfall(Level::Quorum, survives);
            stopped += usize::from(shortfall > usize::from(group.fallback.is_some_and(survives)));
            // Only an even number of home replicas has a fallback, and it replaces just one.
            fallback_would_help &= shortfall <= usize::from(group.homes.len().is_multiple_of(2));
        }
        if stopped > 0 {
            losses.push(format!("zone {zone} ({})", pluralize(stopped, "slot")));
        }
    }
    if losses.is_empty() {
        return None;
    }

    let advice = if fallback_would_help {
        "add a node of weight 0 in a third zone, which stores only hints"
    } else {
        "add nodes with a weight above 0 in another zone"
    };
    Some(format!("losing {} would leave slots without a quorum: {advice}", losses.join(" or ")))
}

/// Whether a zone has more than one copy of the slot.
fn has_colocated_copies(topology: &Topology, slot: Slot) -> bool {
    let mut seen = BTreeSet::new();
    topology
        .home_replicas(slot)
        .iter()
        .filter_map(|n| topology.member(*n))
        .any(|m| !seen.insert(ZoneKey::for_member(m)))
}

#[cfg(test)]
mod tests {
    use a3_types::ClusterId;
    use uuid::Uuid;

    use super::*;
    use crate::topology::bootstrap::first_topology;
    use crate::topology::change::{self, TopologyRequest};
    use crate::topology::slot_moves::tests::founder;
    use crate::topology::testing::newcomer;

    /// Returns a cluster whose members are in these zones; `-` means no zone.
    fn in_zones(zones: &str, rf: u8) -> Topology {
        let founders: Vec<_> = zones
            .split(' ')
            .zip(1..)
            .map(|(zone, n)| founder(n, Some(zone).filter(|z| *z != "-"), 1, rf))
            .collect();
        first_topology(&founders, ClusterId(Uuid::from_u128(9)))
    }

    fn warnings(zones: &str, rf: u8) -> Vec<String> {
        SlotDistribution::from_topology(&in_zones(zones, rf)).warnings
    }

    #[test]
    fn spread_reports_actual_and_expected_shares() {
        let spread = SlotDistribution::from_topology(&in_zones("- - -", 2));
        assert_eq!((spread.even, spread.narrow, spread.warnings.len()), (true, 0, 0));
        let slots: usize = spread.shares.iter().map(|s| s.slots).sum();
        assert_eq!((slots, spread.shares.iter().map(|s| s.part).sum::<f64>().round()), (512, 1.0));
        assert!(
            spread
                .shares
                .iter()
                .all(|s| (170..=171).contains(&s.by_weight) && s.slots == s.by_weight)
        );

        let heavier =
            change::begin(&in_zones("- - -", 2), &TopologyRequest::Weight(NodeNum(1), 2)).unwrap();
        let spread = SlotDistribution::from_topology(&heavier);
        assert_eq!((spread.even, spread.shares[0].slots, spread.shares[0].weight), (true, 256, 2));
    }

    #[test]
    fn one_copy_is_spread_evenly_if_all_weights_are_zero() {
        let founders: Vec<_> = (1..=3).map(|n| founder(n, None, 0, 1)).collect();
        let spread = SlotDistribution::from_topology(&first_topology(
            &founders,
            ClusterId(Uuid::from_u128(9)),
        ));
        assert_eq!((spread.even, spread.warnings), (true, Vec::new()));
    }

    #[test]
    fn zone_with_more_copies_than_its_weight_causes_a_warning() {
        let spread = SlotDistribution::from_topology(&in_zones("a a b", 2));
        assert_eq!((spread.even, spread.narrow), (false, 0));
        let warnings = spread.warnings.join("\n");
        assert!(warnings.contains("n3 has 256 slots instead of 17"), "{warnings}");
        assert!(spread.warnings.len() == 2, "{warnings}");
    }

    #[test]
    fn too_few_zones_or_members_cause_a_warning() {
        assert_eq!(warnings("a b c", 3), Vec::<String>::new());
        assert_eq!(
            warnings("a b", 3)[1],
            "the replication factor is 3, but each key has 2 copies, because the cluster has 2 \
             members with slots"
        );
        assert_eq!(
            warnings("a b a b", 3)[0],
            "2 zones are not enough for 3 copies: 256 of 256 slots have two or more copies in one \
             zone"
        );
        assert_eq!(
            warnings("a a a", 2),
            ["all copies are in zone a, so losing that zone would lose all data"]
        );
        assert_eq!(warnings("a a a", 1), Vec::<String>::new());
        assert_eq!(
            warnings("a - b", 3),
            ["n2 has no zone, but other members do: each is treated as a separate zone"]
        );
    }

    #[test]
    fn node_of_weight_zero_is_advised_exactly_where_it_survives_the_loss_of_a_zone() {
        let zone_loss = |topology: &Topology| {
            let warnings = SlotDistribution::from_topology(topology).warnings;
            warnings.into_iter().find(|warning| warning.contains("without a quorum"))
        };

        for (zones, rf, helps) in [
            ("a b", 2, true),
            ("a a b", 2, true),
            ("a a b b", 2, true),
            ("a a b b", 4, true),
            ("a a b b", 3, false),
            ("a a a b", 4, false),
        ] {
            let before = in_zones(zones, rf);
            let mut third = newcomer(9, 9);
            third.zone = Some("c".into());
            third.weight = 0;
            let joining = change::begin(&before, &TopologyRequest::Join(third)).unwrap();
            let after = change::complete(&joining).unwrap();

            let warning = zone_loss(&before).unwrap();
            assert_eq!(warning.contains("weight 0 in a third zone"), helps, "{warning}");
            assert_eq!(zone_loss(&joining).is_none(), helps, "{zones}, {rf}");
            assert_eq!(zone_loss(&after).is_none(), helps, "{zones}, {rf}");
        }
        assert_eq!(zone_loss(&in_zones("a a b b c c", 2)), None);
    }

    #[test]
    fn slots_in_fewer_zones_than_possible_are_counted() {
        let mut topology = in_zones("a a b b", 2);
        assert_eq!(SlotDistribution::from_topology(&topology).narrow, 0);

        topology.ring[7] = vec![NodeNum(1), NodeNum(2)];
        let spread = SlotDistribution::from_topology(&topology);
        assert_eq!(spread.narrow, 1);
        assert!(
            spread.warnings[1].starts_with("1 of 256 slots have copies that span fewer zones"),
            "{spread:?}"
        );
    }

    #[test]
    fn leaving_member_has_no_share_and_its_zone_does_not_count() {
        let leaving =
            change::begin(&in_zones("a a b", 2), &TopologyRequest::Leave(NodeNum(3))).unwrap();
        let spread = SlotDistribution::from_topology(&leaving);
        assert_eq!((spread.shares[2].slots, spread.shares[2].by_weight, spread.even), (0, 0, true));
        assert_eq!(spread.narrow, 0, "no other zone is left");
        assert_eq!(
            spread.warnings,
            ["all copies are in zone a, so losing that zone would lose all data"]
        );
    }
}
