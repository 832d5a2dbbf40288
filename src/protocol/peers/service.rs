//! Which requests a slot can serve with the members as they are, and whether one more may stop.

use a3_types::{Level, NodeNum, Sickness, Slot};

use super::picture::HealthPicture;
use crate::topology::ring::{Placement, Ring, WriteSet};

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
    pub fn of(node: NodeNum, picture: &HealthPicture) -> Self {
        let has = |sickness| picture.has(node, sickness);
        if has(Sickness::DiskFrozen) || has(Sickness::DiskFull) {
            Self::Reads
        } else if has(Sickness::HintsFull) {
            Self::Writes
        } else {
            Self::Hints
        }
    }

    /// Returns what a reachable member does in time. Nothing can be promised of a slow one.
    pub fn in_time(node: NodeNum, picture: &HealthPicture) -> Self {
        if picture.has(node, Sickness::Slow) { Self::Nothing } else { Self::of(node, picture) }
    }
}

/// Whether a plain write of a value meets `quorum`, if necessary with hints.
pub fn takes_writes(placement: &Placement, ability: impl Fn(NodeNum) -> Ability) -> bool {
    let takes_hints = |node: &&NodeNum| ability(**node) == Ability::Hints;
    let fallbacks = |_: &WriteSet| placement.fallbacks.iter().filter(takes_hints).count();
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
