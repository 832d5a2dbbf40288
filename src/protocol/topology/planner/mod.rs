//! The planner computes the ring: which members own which slots.
//!
//! Its input is the members, the replication factor and the current ring. The next ring follows
//! these rules. If two rules conflict, the first one wins:
//! - Each slot has as many distinct home replicas as the replication factor requires. If there are
//!   too few members, it is stored on every member with a nonzero weight.
//! - The home replicas of a slot are in as many zones as possible. A member without a zone is a
//!   zone of its own.
//! - Every member owns its share by weight, to within one slot.
//! - As few copies as possible move.
//! - All members are the first replica of a slot about equally often.
//!
//! The planner rounds shares to quotas (`quota`), and then solves a minimum-cost flow. Copies flow
//! from slot to zone to member; a copy that stays costs 0, a copy that moves costs 1. Copies within
//! the quotas stay. Each missing copy is placed directly or by the cheapest chain of moves
//! (`augmenting_path`), so the result is the cheapest flow.
//!
//! Such a chain exists whenever the quotas can be met, and they always can. To see why, sort the
//! members by zone, and give each its quota of consecutive slots, wrapping around after the last
//! slot. This meets every quota without exceeding any zone's limit on copies of one slot.
//!
//! The same input gives the same ring on every node.

mod augmenting_path;
mod first_replica;
mod quota;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Member, NodeNum, Slot};
use xxhash_rust::xxh3::xxh3_64;

/// Returns the home replicas of every slot in order of preference, keeping as much of the `current`
/// ring as possible. Without members, all slots are empty. If every weight is zero, each slot gets
/// a single copy, and the members share the slots evenly.
pub fn plan(members: &[Member], rf: u8, current: Option<&[Vec<NodeNum>]>) -> Vec<Vec<NodeNum>> {
    let (mut eligible, copies) = eligible_members(members, rf);
    eligible.sort_by_key(|m| m.node);

    // The planner works with member indexes. Copies on ineligible members are dropped here.
    let index: BTreeMap<NodeNum, usize> =
        eligible.iter().enumerate().map(|(i, m)| (m.node, i)).collect();
    let current_homes: Vec<Vec<usize>> = (0..Slot::COUNT)
        .map(|slot| {
            let homes = current.and_then(|ring| ring.get(slot)).map_or(&[][..], Vec::as_slice);
            let mut seen = BTreeSet::new();
            homes.iter().filter_map(|n| index.get(n).copied()).filter(|m| seen.insert(*m)).collect()
        })
        .collect();

    let mut layout = Layout::new(&eligible, copies, current_homes);
    layout.remove_excess_copies();
    layout.add_missing_copies();
    layout.balance_first_replicas();

    layout
        .homes_by_slot
        .iter()
        .map(|homes| homes.iter().map(|m| eligible[*m].node).collect())
        .collect()
}

/// Returns the members that may own slots, and the number of copies of each slot.
fn eligible_members(members: &[Member], rf: u8) -> (Vec<&Member>, usize) {
    let eligible: Vec<&Member> = members.iter().filter(|m| m.weight > 0).collect();
    if eligible.is_empty() {
        return (members.iter().collect(), members.len().min(1));
    }

    let copies = usize::from(rf).min(eligible.len());
    (eligible, copies)
}

fn weights(eligible: &[&Member]) -> Vec<u64> {
    eligible.iter().map(|m| u64::from(m.weight.max(1))).collect()
}

/// Returns the number of slots that each member would own by weight alone, as if every member were
/// a zone of its own. Slots that cannot be divided evenly go to members that own more already.
pub(crate) fn fair_slot_counts(
    members: &[Member],
    rf: u8,
    owned: impl Fn(NodeNum) -> usize,
) -> Vec<(NodeNum, usize)> {
    let (eligible, copies) = eligible_members(members, rf);
    let owned: Vec<usize> = eligible.iter().map(|m| owned(m.node)).collect();
    let zones: Vec<Vec<usize>> = (0..eligible.len()).map(|m| vec![m]).collect();
    let quotas = quota::quotas(&weights(&eligible), &zones, copies, &owned);
    eligible.iter().map(|m| m.node).zip(quotas).collect()
}

/// A ring that is being planned. Members are indexes into the list of those that may own slots.
/// Zones are indexes, too.
struct Layout {
    copies_per_slot: usize,
    quota_by_member: Vec<usize>,
    /// Each member's node number, which is hashed together with the slot to break ties. Hashing
    /// gives the same result on every node, and avoids always grouping the same members together.
    tie_break_salts: Vec<u16>,
    zone_by_member: Vec<usize>,
    /// How many copies of the same slot each zone may hold.
    copies_per_zone_max: Vec<usize>,
    zone_members: Vec<Vec<usize>>,
    /// The owners of each slot in the current ring.
    previous_homes: Vec<Vec<usize>>,
    homes_by_slot: Vec<Vec<usize>>,
    load_by_member: Vec<usize>,
}

impl Layout {
    fn new(eligible: &[&Member], copies_per_slot: usize, homes_by_slot: Vec<Vec<usize>>) -> Self {
        let mut zones = BTreeMap::new();
        let zone_by_member: Vec<usize> = eligible
            .iter()
            .map(|m| {
                let next = zones.len();
                *zones.entry(m.zone.as_deref().ok_or(m.node)).or_insert(next)
            })
            .collect();
        let mut zone_members = vec![Vec::new(); zones.len()];
        for (member, z) in zone_by_member.iter().enumerate() {
            zone_members[*z].push(member);
        }

        let mut load_by_member = vec![0; eligible.len()];
        for &member in homes_by_slot.iter().flatten() {
            load_by_member[member] += 1;
        }
        let quota_by_member =
            quota::quotas(&weights(eligible), &zone_members, copies_per_slot, &load_by_member);
        let zone_max = zone_members
            .iter()
            .map(|z| z.iter().map(|m| quota_by_member[*m]).sum::<usize>().div_ceil(Slot::COUNT))
            .collect();

        let tie_break_salts = eligible.iter().map(|m| m.node.0).collect();
        Self {
            copies_per_slot,
            quota_by_member,
            tie_break_salts,
            zone_by_member,
            copies_per_zone_max: zone_max,
            zone_members,
            previous_homes: homes_by_slot.clone(),
            homes_by_slot,
            load_by_member,
        }
    }

    fn tie_breaker(&self, slot: usize, member: usize) -> u64 {
        let [high, low] = self.tie_break_salts[member].to_be_bytes();
        xxh3_64(&[slot as u8, high, low])
    }

    fn copies_in_zone(&self, slot: usize, zone: usize) -> usize {
        self.homes_by_slot[slot].iter().filter(|m| self.zone_by_member[**m] == zone).count()
    }

    fn add_copy(&mut self, slot: usize, member: usize) {
        self.homes_by_slot[slot].push(member);
        self.load_by_member[member] += 1;
    }

    fn remove(&mut self, slot: usize, member: usize) {
        self.homes_by_slot[slot].retain(|m| *m != member);
        self.load_by_member[member] -= 1;
    }

    /// Returns how far a member is over its quota, in slots.
    fn slots_over_quota(&self, member: usize) -> isize {
        self.load_by_member[member] as isize - self.quota_by_member[member] as isize
    }

    /// Removes copies that exceed a zone's limit, the replication factor or a member's quota.
    fn remove_excess_copies(&mut self) {
        for slot in 0..self.homes_by_slot.len() {
            for zone in 0..self.copies_per_zone_max.len() {
                while self.copies_in_zone(slot, zone) > self.copies_per_zone_max[zone] {
                    self.remove_one_replica(slot, |member, layout| {
                        layout.zone_by_member[member] == zone
                    });
                }
            }
            while self.homes_by_slot[slot].len() > self.copies_per_slot {
                self.remove_one_replica(slot, |_, _| true);
            }
        }

        for member in 0..self.quota_by_member.len() {
            let mut slots: Vec<usize> = (0..self.homes_by_slot.len())
                .filter(|s| self.homes_by_slot[*s].contains(&member))
                .collect();
            slots.sort_by_key(|slot| self.tie_breaker(*slot, member));
            slots
                .truncate(self.load_by_member[member].saturating_sub(self.quota_by_member[member]));
            for slot in slots {
                self.remove(slot, member);
            }
        }
    }

    /// Takes the slot away from the candidate that is furthest over its quota.
    fn remove_one_replica(&mut self, slot: usize, is_candidate: impl Fn(usize, &Self) -> bool) {
        let fullest = self.homes_by_slot[slot]
            .iter()
            .copied()
            .filter(|m| is_candidate(*m, self))
            .max_by_key(|m| self.slots_over_quota(*m));
        if let Some(member) = fullest {
            self.remove(slot, member);
        }
    }

    /// Adds the missing copies of every slot, while moving as few existing ones as possible.
    fn add_missing_copies(&mut self) {
        while self.assign_copy_to_previous_owner() {}

        for slot in 0..self.homes_by_slot.len() {
            while self.homes_by_slot[slot].len() < self.copies_per_slot
                && (self.place_copy(slot) || self.place_by_moving_others(slot))
            {}
        }

        // Previous owners keep their order, and new ones come last.
        for (homes, previous_homes) in self.homes_by_slot.iter_mut().zip(&self.previous_homes) {
            homes.sort_by_key(|m| {
                previous_homes.iter().position(|before| before == m).unwrap_or(usize::MAX)
            });
        }
    }

    /// Places a copy of the slot on a member that is below its quota, and returns false if no
    /// member qualifies. The choice is pseudo-random, but favors members with more unused quota.
    /// Always choosing the emptiest member would make the same few members share many slots, and
    /// they alone would absorb the load when one of them fails.
    fn place_copy(&mut self, slot: usize) -> bool {
        let fits = |m: &usize| {
            self.load_by_member[*m] < self.quota_by_member[*m]
                && !self.homes_by_slot[slot].contains(m)
                && self.copies_in_zone(slot, self.zone_by_member[*m])
                    < self.copies_per_zone_max[self.zone_by_member[*m]]
        };
        let chosen = (0..self.quota_by_member.len()).filter(fits).max_by_key(|m| {
            (self.quota_by_member[*m] - self.load_by_member[*m]) as u64
                * (self.tie_breaker(slot, *m) >> 32)
        });

        let Some(member) = chosen else { return false };
        self.add_copy(slot, member);
        true
    }
}
