//! Finds the slots in which a replica has missed a purge floor.
//!
//! A floor says that all home replicas had the same records up to its time. A replica that did not
//! take part may lack some of them, and may have values that were deleted and purged. Its disk went
//! back in time, or a recovery ended its catch-up. With the floor it would reject the missing
//! records forever, and without it deleted keys would come back.
//!
//! **The rule.** Every replica seals a slot before any has the floor. So a replica whose seal is
//! below a floor has missed it. It rejects requests for that slot, transfers the slot from a replica
//! that has the floor, and stores the floor last.
//!
//! Invariants:
//! - A replica with a floor has the records that the floor covers. Older programs break this, so the
//!   rule needs a level of features.
//! - A member that gains a slot in a topology change has missed nothing: it does not count alone,
//!   and its catch-up brings the floor.

use std::collections::BTreeMap;

use crate::types::{Features, Hlc, InstanceId, NodeNum, Slot, SlotFloor, SlotSet, Topology};

/// Whether a replica with this floor and seal has missed the floor of that time.
pub fn has_missed(topology: &Topology, own: &SlotFloor, floor: Hlc) -> bool {
    topology.features >= Features::DISK_REPORTS && own.sealed.max(own.floor.written) < floor
}

/// Whether the node has owned the slot since before any pending change.
pub fn is_settled_replica(topology: &Topology, node: NodeNum, slot: Slot) -> bool {
    topology.previous_replicas(slot).unwrap_or(topology.home_replicas(slot)).contains(&node)
}

/// The floors that other replicas have reported, and that this one has missed.
#[derive(Debug, Default)]
pub struct MissedFloors {
    reported: BTreeMap<(Slot, InstanceId), Hlc>,
    slots: SlotSet,
}

impl MissedFloors {
    /// Replaces the floors that an instance has reported. [`Self::check`] must follow.
    pub fn report(&mut self, from: InstanceId, floors: &[(Slot, Hlc)]) {
        self.reported.retain(|(_, instance), _| *instance != from);
        self.reported.extend(floors.iter().map(|(slot, floor)| ((*slot, from), *floor)));
    }

    /// Forgets the report of a slot that was transferred from this instance. [`Self::check`] must
    /// follow.
    pub fn transferred(&mut self, slot: Slot, from: InstanceId) {
        self.reported.remove(&(slot, from));
    }

    /// Keeps only the floors that `me` has missed, of replicas that this topology lists.
    pub fn check(&mut self, topology: &Topology, me: NodeNum, own: impl Fn(Slot) -> SlotFloor) {
        self.reported.retain(|(slot, instance), floor| {
            let is_replica = |node| is_settled_replica(topology, node, *slot);
            has_missed(topology, &own(*slot), *floor)
                && is_replica(me)
                && topology.members.iter().any(|m| m.instance == *instance && is_replica(m.node))
        });
        self.slots = self.reported.keys().map(|(slot, _)| *slot).collect();
    }

    pub fn slots(&self) -> SlotSet {
        self.slots
    }

    /// Returns each of the slots with each instance that it can be transferred from.
    pub fn sources(&self) -> Vec<(Slot, InstanceId)> {
        self.reported.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::topology::change::{TopologyRequest, begin};
    use crate::protocol::topology::consensus::replaced;
    use crate::protocol::topology::testing::{founded, newcomer};
    use crate::types::Floor;

    const FLOOR: Hlc = Hlc(50);

    /// Returns the slots that a node misses after n1 has reported a floor for each slot.
    fn missed(topology: &Topology, me: u16, own: SlotFloor) -> MissedFloors {
        let mut missed = MissedFloors::default();
        let floors: Vec<_> = Slot::all().map(|slot| (slot, FLOOR)).collect();
        missed.report(topology.members[0].instance, &floors);
        missed.check(topology, NodeNum(me), |_| own);
        missed
    }

    #[test]
    fn floor_is_missed_only_without_its_seal_and_without_a_transfer() {
        let sealed = |at| SlotFloor { sealed: Hlc(at), ..SlotFloor::default() };
        let floor = Floor { written: FLOOR, ..Floor::default() };
        let transferred = SlotFloor { floor, ..SlotFloor::default() };
        let counts = [sealed(49), sealed(50), transferred]
            .map(|own| missed(&founded(3, 3), 2, own).slots().count());
        assert_eq!(counts, [256, 0, 0]);
    }

    #[test]
    fn floor_counts_only_between_replicas_that_have_the_whole_slot() {
        let none = SlotFloor::default();
        let two_copies = founded(3, 2);
        let is_shared = |slot: &Slot| !two_copies.home_replicas(*slot).contains(&NodeNum(3));
        assert_eq!(missed(&two_copies, 2, none).slots(), Slot::all().filter(is_shared).collect());
        let joining = begin(&founded(3, 3), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        assert!(missed(&joining, 4, none).slots().is_empty());
        let mixed = Topology { features: Features::default(), ..founded(3, 3) };
        assert!(missed(&mixed, 2, none).slots().is_empty());
    }

    #[test]
    fn replica_stops_waiting_for_a_floor_that_is_lost() {
        let (topology, none) = (founded(3, 3), SlotFloor::default());
        let mut waiting = missed(&topology, 2, none);
        waiting.check(&replaced(&topology, &newcomer(1, 11)).unwrap(), NodeNum(2), |_| none);
        assert!(waiting.slots().is_empty(), "the instance was replaced");
        let mut waiting = missed(&topology, 2, none);
        waiting.report(topology.members[0].instance, &[]);
        waiting.check(&topology, NodeNum(2), |_| none);
        assert!(waiting.slots().is_empty(), "the instance is being rebuilt");
    }
}
