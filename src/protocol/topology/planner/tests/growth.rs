//! A cluster grows to a hundred members one by one, and shrinks again. After each step the ring is
//! as good as one planned from scratch, and as few copies as possible have moved.

use super::*;

const MEMBERS_MIN: usize = 3;
const MEMBERS_MAX: usize = 100;
const SLOTS: f64 = Slot::COUNT as f64;

type Homes = [Vec<NodeNum>];

/// Groups the members by zone. A member without a zone forms a group of its own.
fn by_zone(members: &[Member]) -> Vec<Vec<&Member>> {
    let mut zones: BTreeMap<_, Vec<&Member>> = BTreeMap::new();
    for member in members {
        zones.entry(member.zone.as_deref().ok_or(member.node)).or_default().push(member);
    }
    zones.into_values().collect()
}

/// Returns the lowest per-zone limit that still fits all copies of a slot.
fn copies_per_zone_max(members: &[Member], copies: usize) -> usize {
    let zones = by_zone(members);
    (1..=copies).find(|k| zones.iter().map(|z| z.len().min(*k)).sum::<usize>() >= copies).unwrap()
}

/// Finds the water level at which the increasing function `held` reaches `copies`, by bisection.
fn water_level(copies: f64, held: impl Fn(f64) -> f64) -> f64 {
    let mut low = 0.0;
    let mut high = SLOTS * 8.0;
    for _ in 0..50 {
        let middle = (low + high) / 2.0;
        if held(middle) < copies { low = middle } else { high = middle }
    }
    low
}

/// Returns every member's share of all copies by weight. A member has at most one copy of each
/// slot, and a zone no more than it must.
fn shares(members: &[Member], copies: usize) -> BTreeMap<NodeNum, f64> {
    let zone_limit = copies_per_zone_max(members, copies);
    let share = |m: &Member, water_level: f64| SLOTS.min(f64::from(m.weight) * water_level);
    let held = |zone: &[&Member], water_level: f64| {
        zone.iter().map(|m| share(m, water_level)).sum::<f64>()
    };
    let bound = |zone: &[&Member]| zone.len().min(zone_limit) as f64 * SLOTS;

    let zones = by_zone(members);
    let all = water_level(copies as f64 * SLOTS, |h| {
        zones.iter().map(|z| held(z, h).min(bound(z))).sum()
    });
    let of = |zone: &Vec<&Member>| {
        let own = all.min(water_level(bound(zone), |h| held(zone, h)));
        zone.iter().map(|m| (m.node, share(m, own))).collect::<Vec<_>>()
    };
    zones.iter().flat_map(of).collect()
}

fn counts<'a>(kept: impl Iterator<Item = &'a NodeNum>) -> BTreeMap<NodeNum, usize> {
    kept.fold(BTreeMap::new(), |mut counts, node| {
        *counts.entry(*node).or_insert(0) += 1;
        counts
    })
}

/// Whether no ring with the same quotas and zone limits moves fewer copies. This is the case if
/// Bellman-Ford finds no negative cycle, that is, no series of swaps that would save a move.
fn is_cheapest(members: &[Member], before: &Homes, after: &Homes) -> bool {
    let zones = by_zone(members);
    let loads = counts(after.iter().flatten());
    let load = |m: &&Member| loads.get(&m.node).copied().unwrap_or(0);
    let zone_max: Vec<usize> =
        zones.iter().map(|z| z.iter().map(load).sum::<usize>().div_ceil(Slot::COUNT)).collect();

    let mut slot_costs = vec![0i32; after.len()];
    let mut zone_costs = vec![vec![0i32; zones.len()]; after.len()];
    let mut member_costs: BTreeMap<NodeNum, i32> = members.iter().map(|m| (m.node, 0)).collect();
    let relax = |known: &mut i32, offered: i32| {
        let is_lower = offered < *known;
        *known = offered.min(*known);
        is_lower
    };

    for _ in 0..100 {
        let mut changed = false;
        for (slot, homes) in after.iter().enumerate() {
            for (z, zone) in zones.iter().enumerate() {
                let zone_cost = &mut zone_costs[slot][z];
                let cost = |m: &Member| i32::from(!before[slot].contains(&m.node));
                let (here, others): (Vec<&Member>, Vec<&Member>) =
                    zone.iter().partition(|m| homes.contains(&m.node));
                for m in &here {
                    changed |= relax(zone_cost, member_costs[&m.node] - cost(m));
                }
                if !here.is_empty() {
                    changed |= relax(&mut slot_costs[slot], *zone_cost);
                }
                if here.len() < zone_max[z] {
                    changed |= relax(zone_cost, slot_costs[slot]);
                }
                for m in others {
                    changed |= relax(member_costs.get_mut(&m.node).unwrap(), *zone_cost + cost(m));
                }
            }
        }
        if !changed {
            return true;
        }
    }
    false
}

/// Checks the ring after a step. Returns how many copies moved, and how many had to move if only
/// members' shares mattered.
fn check_step(members: &[Member], rf: u8, before: &Homes, after: &Homes) -> (usize, usize) {
    assert_valid(members, rf, after);
    let copies = usize::from(rf).min(members.len());
    assert_eq!(
        slots_over_zone_limit(members, after, copies_per_zone_max(members, copies)),
        0,
        "a zone has a copy too many"
    );

    let of = |counts: &BTreeMap<NodeNum, usize>, node| counts.get(&node).copied().unwrap_or(0);
    let had = counts(before.iter().flatten());
    let has = counts(after.iter().flatten());
    let first = counts(after.iter().filter_map(|homes| homes.first()));
    for (node, share) in shares(members, copies) {
        let kept = of(&has, node) as f64;
        let first = of(&first, node) as f64;
        assert!((kept - share).abs() < 1.001, "{node} owns {kept} slots, its share is {share}");
        assert!(
            (first - kept / copies as f64).abs() < 1.001,
            "{node} is first in {first} of its {kept} slots"
        );
    }

    let ideal = members.iter().map(|m| of(&has, m.node).saturating_sub(of(&had, m.node))).sum();
    let moved = moved(before, after);
    let is_near_optimal = moved * 10 <= ideal * 13 || is_cheapest(members, before, after);
    assert!(
        is_near_optimal,
        "{moved} copies move among {} members, but {ideal} are enough",
        members.len()
    );
    (moved, ideal)
}

/// Returns a hundred members in random order, with random zones and weights.
fn hundred_members() -> impl Strategy<Value = Vec<Member>> {
    let zone = prop::sample::select(vec![1u16, 3, 5])
        .prop_flat_map(|zones| prop::collection::vec(0..zones, MEMBERS_MAX));
    let weight = prop::bool::ANY
        .prop_flat_map(|any| prop::collection::vec(1..=if any { 3u32 } else { 1 }, MEMBERS_MAX));
    let all = (zone, weight).prop_map(|(zones, weights)| {
        let names = ["a", "b", "c", "d", "e"].map(Some);
        let of = |(i, (zone, weight)): (usize, (u16, u32))| {
            member(i as u16 + 1, names[usize::from(zone)], weight)
        };
        zones.into_iter().zip(weights).enumerate().map(of).collect::<Vec<_>>()
    });
    all.prop_shuffle()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4,
        max_shrink_iters: 20,
        ..ProptestConfig::default()
    })]

    /// The members join one by one, and leave in the order in which they joined.
    #[test]
    fn ring_stays_balanced_while_members_join_and_leave(
        all in hundred_members(),
        rf in prop::sample::select(vec![2u8, 3, 5]),
    ) {
        let mut ring = plan(&all[..MEMBERS_MIN], rf, None);
        let sizes = (MEMBERS_MIN + 1..=MEMBERS_MAX)
            .map(|end| (0, end))
            .chain((1..=MEMBERS_MAX - MEMBERS_MIN).map(|start| (start, MEMBERS_MAX)));
        let mut moved = 0;
        let mut ideal = 0;

        for (start, end) in sizes {
            let mut members = all[start..end].to_vec();
            members.sort_by_key(|m| m.node);
            let next = plan(&members, rf, Some(&ring));
            let step = check_step(&members, rf, &ring, &next);
            (moved, ideal) = (moved + step.0, ideal + step.1);
            ring = next;
        }

        prop_assert!(
            moved * 20 <= ideal * 23,
            "{moved} copies moved in all, but {ideal} are enough"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    /// After any change, as few copies as possible have moved.
    #[test]
    fn changes_move_as_few_copies_as_possible(
        members in weighted_members(),
        rf in 1u8..=4,
        at in any::<prop::sample::Index>(),
        change in 0..4,
        zone in "[a-e]",
    ) {
        let before = plan(&members, rf, None);

        let mut members = members;
        let mut rf = rf;
        let at = at.index(members.len());
        match change {
            0 => drop(members.remove(at)),
            1 => members[at].weight = members[at].weight * 2 + 1,
            2 => members[at].zone = Some(zone),
            _ => rf = if rf > 1 { rf - 1 } else { 2 },
        }

        let after = plan(&members, rf, Some(&before));
        members.retain(|m| m.weight > 0);
        prop_assert!(members.is_empty() || is_cheapest(&members, &before, &after));
    }
}
