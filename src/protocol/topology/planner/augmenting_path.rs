//! The cheapest chain of moves that gives a slot one more copy: an augmenting path.
//!
//! A path leads from the slot to a member with free quota. The steps slot -> zone -> member add a
//! copy; the steps member -> zone -> slot remove one. Adding a copy that the current ring does not
//! have costs 1, and removing such a copy refunds that cost.
//!
//! Invariant: no cycle has a negative cost. This holds before any copy has moved, and applying a
//! cheapest path preserves it. Every search therefore terminates, and paths never become cheaper.
//! Once all slots are full, no other ring within the quotas would move fewer copies.

use std::collections::VecDeque;

use super::Layout;

#[derive(Clone, Copy, PartialEq, Eq)]
enum PathStep {
    /// This slot needs one more copy.
    Slot(usize),
    /// This slot needs one more copy in this zone.
    Zone(usize, usize),
    /// This member gets one more copy.
    Member(usize),
}

/// The state of a shortest-path search: the cheapest paths found so far, and the steps to expand.
struct PathSearch {
    /// For each step, the cost of the cheapest path to it, and the step before it.
    cheapest_paths: Vec<Option<(i32, Option<PathStep>)>>,
    /// For each zone, the highest known cost of reaching one of its members. A path that costs at
    /// least this much cannot improve on any of them, so the search skips it.
    zone_cost_bound: Vec<i32>,
    slot_count: usize,
    zone_count: usize,
    queue: VecDeque<PathStep>,
}

impl PathSearch {
    fn new(layout: &Layout) -> Self {
        let slots = layout.homes_by_slot.len();
        let zone_count = layout.copies_per_zone_max.len();
        let steps = slots + slots * zone_count + layout.quota_by_member.len();
        Self {
            cheapest_paths: vec![None; steps],
            zone_cost_bound: vec![i32::MAX; zone_count],
            slot_count: slots,
            zone_count,
            queue: VecDeque::new(),
        }
    }

    fn index(&self, step: PathStep) -> usize {
        match step {
            PathStep::Slot(slot) => slot,
            PathStep::Zone(slot, zone) => self.slot_count + slot * self.zone_count + zone,
            PathStep::Member(member) => {
                self.slot_count + self.slot_count * self.zone_count + member
            }
        }
    }

    fn cost(&self, step: PathStep) -> Option<i32> {
        self.cheapest_paths[self.index(step)].map(|(cost, _)| cost)
    }

    /// Records a path to `step` if it is the cheapest so far, and queues that step for expansion.
    fn relax(&mut self, step: PathStep, cost: i32, predecessor: Option<PathStep>) {
        if self.cost(step).is_none_or(|known| cost < known) {
            let index = self.index(step);
            self.cheapest_paths[index] = Some((cost, predecessor));
            self.queue.push_back(step);
        }
    }
}

impl Layout {
    /// Tries to assign one missing copy of any slot to a member that already has the slot's data.
    /// Other slots may be reassigned too, as long as no data moves. Returns whether it succeeded.
    pub(super) fn assign_copy_to_previous_owner(&mut self) -> bool {
        let incomplete_slots: Vec<usize> = (0..self.homes_by_slot.len())
            .filter(|slot| self.homes_by_slot[*slot].len() < self.copies_per_slot)
            .collect();
        self.apply_cheapest_path(&incomplete_slots, 0)
    }

    /// Gives a slot one more copy, and moves copies of other slots to make that possible. Returns
    /// whether it was possible.
    pub(super) fn place_by_moving_others(&mut self, slot: usize) -> bool {
        self.apply_cheapest_path(&[slot], 1)
    }

    /// Finds and applies the cheapest path from any of `slots`. Returns whether there was one.
    ///
    /// No path can cost less than `min_cost`, so the search stops as soon as it finds one with that
    /// cost. If `min_cost` is 0, only paths that move no data are considered.
    fn apply_cheapest_path(&mut self, slots: &[usize], min_cost: i32) -> bool {
        let mut paths = PathSearch::new(self);
        for &slot in slots {
            paths.relax(PathStep::Slot(slot), 0, None);
        }

        let mut best = None;
        while let Some(step) = paths.queue.pop_front() {
            let Some(cost) = paths.cost(step) else { continue };
            match step {
                PathStep::Slot(slot) => self.expand_slot(&mut paths, slot, cost),
                PathStep::Zone(slot, zone) => {
                    self.expand_zone(&mut paths, slot, zone, cost, min_cost > 0);
                }
                // A member with free quota completes a path.
                PathStep::Member(member)
                    if self.load_by_member[member] < self.quota_by_member[member] =>
                {
                    if best.is_none_or(|(best_cost, _)| cost < best_cost) {
                        best = Some((cost, step));
                    }
                    if cost == min_cost {
                        break;
                    }
                }
                PathStep::Member(member) => self.expand_full_member(&mut paths, member, cost),
            }
        }

        let Some((_, last)) = best else { return false };
        self.apply_path(&paths, last);
        true
    }

    /// Extends a path to every zone that can take another copy of the slot.
    fn expand_slot(&self, paths: &mut PathSearch, slot: usize, cost: i32) {
        for zone in 0..self.copies_per_zone_max.len() {
            if self.copies_in_zone(slot, zone) < self.copies_per_zone_max[zone] {
                paths.relax(PathStep::Zone(slot, zone), cost, Some(PathStep::Slot(slot)));
            }
        }
    }

    /// Extends a path to the zone's members, and also back to the slot, so that the search can try
    /// other zones for this copy.
    fn expand_zone(
        &self,
        paths: &mut PathSearch,
        slot: usize,
        zone: usize,
        cost: i32,
        may_move: bool,
    ) {
        let from = Some(PathStep::Zone(slot, zone));
        paths.relax(PathStep::Slot(slot), cost, from);

        // A previous owner still has the data, so returning the slot to it is free.
        let is_candidate =
            |m: &usize| self.zone_by_member[*m] == zone && !self.homes_by_slot[slot].contains(m);
        for member in self.previous_homes[slot].iter().copied().filter(is_candidate) {
            paths.relax(PathStep::Member(member), cost, from);
        }

        if may_move && cost + 1 < paths.zone_cost_bound[zone] {
            let members = &self.zone_members[zone];
            for member in members.iter().copied().filter(is_candidate) {
                paths.relax(PathStep::Member(member), cost + 1, from);
            }

            let costs =
                members.iter().map(|m| paths.cost(PathStep::Member(*m)).unwrap_or(i32::MAX));
            paths.zone_cost_bound[zone] = costs.max().unwrap_or(i32::MAX);
        }
    }

    /// Extends a path to every slot that the member could give up to stay within its quota.
    fn expand_full_member(&self, paths: &mut PathSearch, member: usize, cost: i32) {
        let from = Some(PathStep::Member(member));
        for (slot, homes) in self.homes_by_slot.iter().enumerate() {
            if homes.contains(&member) {
                let refund = i32::from(!self.previous_homes[slot].contains(&member));
                paths.relax(PathStep::Zone(slot, self.zone_by_member[member]), cost - refund, from);
            }
        }
    }

    fn apply_path(&mut self, paths: &PathSearch, last: PathStep) {
        let mut step = last;
        while let Some((_, Some(predecessor))) = paths.cheapest_paths[paths.index(step)] {
            match (predecessor, step) {
                (PathStep::Zone(slot, _), PathStep::Member(member)) => self.add_copy(slot, member),
                (PathStep::Member(member), PathStep::Zone(slot, _)) => self.remove(slot, member),
                _ => {}
            }
            step = predecessor;
        }
    }
}
