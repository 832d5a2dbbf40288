//! Finds the slots in which a replica has missed a purge floor.
//!
//! A floor says that all home replicas had the same records up to its time. A replica that did not
//! take part may lack some of them, and may have values that were deleted and purged. Its disk went
//! back in time, or a recovery ended its catch-up. With the floor it would reject the missing
//! records forever, and without it deleted keys would come back.
//!
//! **The rule.** Every replica seals a slot before any has the floor. So a replica whose seal is
//! below a floor has missed it. It rejects requests for that slot, transfers the slot from a
//! replica that has the floor, and stores the floor last.
//!
//! Invariants:
//! - A replica with a floor has the records that the floor covers. Older programs break this, so
//!   the rule needs a level of features.
//! - A member that gains a slot in a topology change has missed nothing: it does not count alone,
//!   and its catch-up brings the floor.

use std::collections::BTreeMap;

use a3_types::{
    DiskReport, Epoch, Features, Hlc, InstanceId, NodeNum, Slot, SlotFloor, SlotSet, Topology,
};

use super::rollback::INSTANCES_MAX;

/// Whether a replica with this floor and seal has missed the floor of that time.
pub fn has_missed(topology: &Topology, own: &SlotFloor, floor: Hlc) -> bool {
    topology.features >= Features::DISK_REPORTS && own.sealed.max(own.floor.written) < floor
}

/// Whether the node has owned the slot since before any pending change.
pub fn is_settled_replica(topology: &Topology, node: NodeNum, slot: Slot) -> bool {
    topology.previous_replicas(slot).unwrap_or(topology.home_replicas(slot)).contains(&node)
}

/// The last floors that each instance has reported, with the epoch of the report.
#[derive(Debug, Default)]
pub struct ReportedFloors(BTreeMap<InstanceId, (Epoch, BTreeMap<Slot, Hlc>)>);

/// The slots in which a replica has missed a floor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Missed {
    pub slots: SlotSet,
    /// Each slot with each member that it can be transferred from.
    pub sources: Vec<(Slot, NodeNum)>,
}

impl ReportedFloors {
    /// Replaces the floors of an instance, unless there is no room for another one.
    pub fn insert(&mut self, report: &DiskReport) {
        if self.0.len() < INSTANCES_MAX || self.0.contains_key(&report.instance) {
            self.0.insert(report.instance, (report.epoch, report.floors.iter().copied().collect()));
        }
    }

    /// Forgets the floor of a slot that was transferred from this instance. The instance may have
    /// had a lower one by then.
    pub fn transferred(&mut self, slot: Slot, from: InstanceId) {
        if let Some((_, floors)) = self.0.get_mut(&from) {
            floors.remove(&slot);
        }
    }

    /// Returns what `me` has missed under this topology.
    pub fn missed(
        &self,
        topology: &Topology,
        me: NodeNum,
        own: impl Fn(Slot) -> SlotFloor,
    ) -> Missed {
        let mut missed = Missed::default();
        for (instance, (epoch, floors)) in &self.0 {
            let member = topology.members.iter().find(|member| member.instance == *instance);
            for (slot, floor) in floors {
                let is_replica = |node| is_settled_replica(topology, node, *slot);
                if !has_missed(topology, &own(*slot), *floor) {
                    continue;
                }
                if *epoch > topology.epoch {
                    // This topology may be from an older disk, and its change long complete.
                    if is_replica(me) || topology.home_replicas(*slot).contains(&me) {
                        missed.slots.insert(*slot);
                    }
                } else if let Some(source) = member.filter(|m| is_replica(m.node) && is_replica(me))
                {
                    missed.slots.insert(*slot);
                    missed.sources.push((*slot, source.node));
                }
            }
        }
        missed
    }
}

#[cfg(test)]
mod tests {
    use a3_types::Floor;

    use super::*;
    use crate::topology::change::{TopologyRequest, begin};
    use crate::topology::consensus::replaced;
    use crate::topology::testing::{founded, newcomer};

    const FLOOR: Hlc = Hlc(50);

    /// Returns the report of n1 with a floor for each slot.
    fn report(topology: &Topology) -> DiskReport {
        let (node, instance) = (NodeNum(1), topology.members[0].instance);
        let floors = Slot::all().map(|slot| (slot, FLOOR)).collect();
        DiskReport { node, instance, epoch: topology.epoch, marks: Vec::new(), floors }
    }

    /// Returns what a node without floors has missed after these reports.
    fn missed(topology: &Topology, me: u16, reports: &[DiskReport]) -> Missed {
        let mut reported = ReportedFloors::default();
        reports.iter().for_each(|report| reported.insert(report));
        reported.missed(topology, NodeNum(me), |_| SlotFloor::default())
    }

    #[test]
    fn floor_is_missed_only_without_its_seal_and_without_a_transfer() {
        let sealed = |at| SlotFloor { sealed: Hlc(at), ..SlotFloor::default() };
        let floor = Floor { written: FLOOR, ..Floor::default() };
        let transferred = SlotFloor { floor, ..SlotFloor::default() };
        let topology = founded(3, 3);
        let found =
            [sealed(49), sealed(50), transferred].map(|own| has_missed(&topology, &own, FLOOR));
        assert_eq!(found, [true, false, false]);
        let mixed = Topology { features: Features::default(), ..topology };
        assert!(!has_missed(&mixed, &sealed(49), FLOOR));
    }

    #[test]
    fn only_shared_slots_are_missed() {
        let topology = founded(3, 2);
        let shared =
            || Slot::all().filter(|slot| !topology.home_replicas(*slot).contains(&NodeNum(3)));
        let sources = shared().map(|slot| (slot, NodeNum(1))).collect();
        assert_eq!(
            missed(&topology, 2, &[report(&topology)]),
            Missed { slots: shared().collect(), sources }
        );
    }

    #[test]
    fn member_that_gains_a_slot_has_missed_only_a_floor_of_a_later_epoch() {
        let joining = begin(&founded(3, 3), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        assert_eq!(missed(&joining, 4, &[report(&joining)]), Missed::default());
        let later = DiskReport { epoch: Epoch(9), ..report(&joining) };
        let waits = Missed { slots: joining.moving_slots().collect(), sources: Vec::new() };
        assert_eq!(missed(&joining, 4, &[later]), waits);
    }

    #[test]
    fn replica_stops_waiting_for_a_floor_that_is_lost() {
        let topology = founded(3, 3);
        let without_it = replaced(&topology, &newcomer(1, 11)).unwrap();
        assert_eq!(missed(&without_it, 2, &[report(&topology)]), Missed::default());
        let rebuilding = DiskReport { floors: Vec::new(), ..report(&topology) };
        assert_eq!(missed(&topology, 2, &[report(&topology), rebuilding]), Missed::default());
    }
}
