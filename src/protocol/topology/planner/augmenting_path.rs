//! The cheapest chain of moves that gives a slot one more copy: an augmenting path.
//!
//! A path leads from the slot to a member with free quota. The steps slot -> zone -> member add a
//! copy; the steps member -> zone -> slot remove one. Adding a copy that the current ring does not
//! have costs 1, and removing it gives the 1 back.
//!
//! Invariant: no cycle has a negative cost. This is true while all copies are old ones, and each
//! cheapest path preserves it. Hence a search ends, and a path never gets cheaper than it was. Once
//! all slots have their copies, no other ring within the quotas moves fewer.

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

/// The known paths from the start of the search.
struct Paths {
    /// For each step, the cost of the cheapest path to it, and the step before it.
    to: Vec<Option<(i32, Option<PathStep>)>>,
    slots: usize,
    zones: usize,
    queue: VecDeque<PathStep>,
}

impl Paths {
    fn new(layout: &Layout) -> Self {
        let (slots, zones) = (layout.homes.len(), layout.zone_max.len());
        let steps = slots + slots * zones + layout.quota.len();
        Self { to: vec![None; steps], slots, zones, queue: VecDeque::new() }
    }

    fn index(&self, step: PathStep) -> usize {
        match step {
            PathStep::Slot(slot) => slot,
            PathStep::Zone(slot, zone) => self.slots + slot * self.zones + zone,
            PathStep::Member(member) => self.slots + self.slots * self.zones + member,
        }
    }

    fn cost(&self, step: PathStep) -> Option<i32> {
        self.to[self.index(step)].map(|(cost, _)| cost)
    }

    fn offer(&mut self, step: PathStep, cost: i32, before: Option<PathStep>) {
        if self.cost(step).is_none_or(|known| cost < known) {
            let index = self.index(step);
            self.to[index] = Some((cost, before));
            self.queue.push_back(step);
        }
    }
}

impl Layout {
    /// Lets a slot keep one more of its old copies. Other slots may exchange one old copy for
    /// another. Returns whether this was possible.
    pub(super) fn keep_one_more(&mut self) -> bool {
        let short: Vec<usize> =
            (0..self.homes.len()).filter(|slot| self.homes[*slot].len() < self.copies).collect();
        self.augment(&short, 0)
    }

    /// Gives a slot one more copy, and moves copies of other slots to make that possible. Returns
    /// whether it was possible.
    pub(super) fn place_by_moves(&mut self, slot: usize) -> bool {
        self.augment(&[slot], 1)
    }

    /// Applies the cheapest path from one of these slots. No path costs less than `least`. If
    /// `least` is 0, a path that costs more is not taken.
    fn augment(&mut self, slots: &[usize], least: i32) -> bool {
        let mut paths = Paths::new(self);
        let mut best = None;
        // At this cost or above, a new path helps no member of the zone: all have cheaper ones.
        let mut worst = vec![i32::MAX; self.zone_max.len()];
        slots.iter().for_each(|slot| paths.offer(PathStep::Slot(*slot), 0, None));
        while let Some(step) = paths.queue.pop_front() {
            let Some(cost) = paths.cost(step) else { continue };
            match step {
                PathStep::Slot(slot) => {
                    for zone in 0..self.zone_max.len() {
                        if self.in_zone(slot, zone) < self.zone_max[zone] {
                            paths.offer(PathStep::Zone(slot, zone), cost, Some(step));
                        }
                    }
                }
                PathStep::Zone(slot, zone) => {
                    paths.offer(PathStep::Slot(slot), cost, Some(step));
                    let free = |m: &usize| self.zone[*m] == zone && !self.homes[slot].contains(m);
                    for member in self.had[slot].iter().copied().filter(free) {
                        paths.offer(PathStep::Member(member), cost, Some(step));
                    }
                    if least > 0 && cost + 1 < worst[zone] {
                        let takers = self.zone_members[zone].iter().copied();
                        for member in takers.filter(free) {
                            paths.offer(PathStep::Member(member), cost + 1, Some(step));
                        }
                        let costs = self.zone_members[zone]
                            .iter()
                            .map(|m| paths.cost(PathStep::Member(*m)));
                        worst[zone] =
                            costs.map(|cost| cost.unwrap_or(i32::MAX)).max().unwrap_or(i32::MAX);
                    }
                }
                PathStep::Member(member) if self.load[member] < self.quota[member] => {
                    if best.is_none_or(|(known, _)| cost < known) {
                        best = Some((cost, step));
                    }
                    if cost == least {
                        break;
                    }
                }
                PathStep::Member(member) => {
                    let zone = self.zone[member];
                    for slot in
                        (0..self.homes.len()).filter(|slot| self.homes[*slot].contains(&member))
                    {
                        let back = i32::from(!self.had[slot].contains(&member));
                        paths.offer(PathStep::Zone(slot, zone), cost - back, Some(step));
                    }
                }
            }
        }
        best.map(|(_, last)| self.apply(&paths, last)).is_some()
    }

    fn apply(&mut self, paths: &Paths, last: PathStep) {
        let mut step = last;
        while let Some((_, Some(before))) = paths.to[paths.index(step)] {
            match (before, step) {
                (PathStep::Zone(slot, _), PathStep::Member(member)) => self.add(slot, member),
                (PathStep::Member(member), PathStep::Zone(slot, _)) => self.remove(slot, member),
                _ => {}
            }
            step = before;
        }
    }
}
