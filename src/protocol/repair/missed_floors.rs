//! Finds the slots in which a replica has missed a purge floor.
//!
//! A purge floor guarantees that all home replicas agreed on the records written before it. A
//! replica can miss a floor if its disk is rolled back, or if a recovery interrupts its slot
//! transfer. It may then lack some records and still hold values that were deleted and purged. If
//! it simply adopted the floor, it would reject the missing records forever. If it ignored the
//! floor, deleted keys would return.
//!
//! **The rule.** All replicas seal a slot before any of them stores the floor, so a replica whose
//! seal is below a floor must have missed it. That replica rejects requests for the slot, copies
//! the slot from a replica that has the floor, and only then stores the floor.
//!
//! Until it has the floor, the replica also stops expiring values.
//!
//! Invariants:
//! - A replica that has a floor also has the records that it covers.
//! - A member that is gaining a slot has not missed anything. No quorum relies on it alone, and it
//!   receives the floor when it catches up.

use std::collections::BTreeMap;

use a3_types::{DiskReport, Epoch, Hlc, InstanceId, NodeNum, Slot, SlotFloor, SlotSet, Topology};

use super::rollback::TRACKED_INSTANCES_MAX;

/// Whether a replica has missed the purge that raised the slot's floor to `floor`. `own` is that
/// replica's purge state.
pub fn has_missed_purge(own: &SlotFloor, floor: Hlc) -> bool {
    own.sealed.max(own.floor.written) < floor
}

/// Whether the node has owned the slot since before any pending change.
pub fn is_established_replica(topology: &Topology, node: NodeNum, slot: Slot) -> bool {
    topology.previous_replicas(slot).unwrap_or(topology.home_replicas(slot)).contains(&node)
}

/// The last floors that each instance has reported, with the epoch of the report.
#[derive(Debug, Default)]
pub struct ReportedFloors(BTreeMap<InstanceId, (Epoch, BTreeMap<Slot, Hlc>)>);

/// The slots in which a replica has missed a floor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissedFloors {
    pub slots: SlotSet,
    /// Pairs of an affected slot and a member from which that slot can be copied.
    pub sources: Vec<(Slot, NodeNum)>,
}

impl ReportedFloors {
    /// Stores an instance's latest floors. New instances are ignored once the table is full.
    pub fn insert(&mut self, report: &DiskReport) {
        if self.0.len() < TRACKED_INSTANCES_MAX || self.0.contains_key(&report.instance) {
            self.0.insert(report.instance, (report.epoch, report.floors.iter().copied().collect()));
        }
    }

    /// Forgets the purge floor that `from` reported for this slot, now that the slot has been
    /// copied from that instance. The report may have been out of date by the time of the transfer.
    pub fn on_slot_transferred(&mut self, slot: Slot, from: InstanceId) {
        if let Some((_, floors)) = self.0.get_mut(&from) {
            floors.remove(&slot);
        }
    }

    /// Returns the slots in which this node has missed a purge floor that a peer has reported.
    /// `own` returns this node's purge state for a slot.
    pub fn missed_floors(
        &self,
        topology: &Topology,
        me: NodeNum,
        own: impl Fn(Slot) -> SlotFloor,
    ) -> MissedFloors {
        let mut missed = MissedFloors::default();
        for (instance, (epoch, floors)) in &self.0 {
            let member = topology.members.iter().find(|member| member.instance == *instance);
            for (slot, floor) in floors {
                if !has_missed_purge(&own(*slot), *floor) {
                    continue;
                }

                let is_replica = |node| is_established_replica(topology, node, *slot);
                if *epoch > topology.epoch {
                    // The peer has a newer topology, so ours may have been rolled back along with
                    // our disk. A change that looks pending to us may have completed long ago, so
                    // include the slots that it assigns to us.
                    if is_replica(me) || topology.home_replicas(*slot).contains(&me) {
                        missed.slots.insert(*slot);
                    }
                } else if let Some(source) = member
                    && is_replica(source.node)
                    && is_replica(me)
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
    use crate::topology::consensus::with_replacement;
    use crate::topology::testing::{initial_topology, newcomer};

    const FLOOR: Hlc = Hlc(50);

    /// Returns the report of n1 with a floor for each slot.
    fn report(topology: &Topology) -> DiskReport {
        let node = NodeNum(1);
        let instance = topology.members[0].instance;
        let floors = Slot::all().map(|slot| (slot, FLOOR)).collect();
        DiskReport { node, instance, epoch: topology.epoch, marks: Vec::new(), floors }
    }

    /// Returns what a node without floors has missed after these reports.
    fn missed(topology: &Topology, me: u16, reports: &[DiskReport]) -> MissedFloors {
        let mut reported = ReportedFloors::default();
        for report in reports {
            reported.insert(report);
        }
        reported.missed_floors(topology, NodeNum(me), |_| SlotFloor::default())
    }

    #[test]
    fn floor_is_missed_only_without_its_seal_and_without_a_transfer() {
        let sealed = |at| SlotFloor { sealed: Hlc(at), ..SlotFloor::default() };
        let floor = Floor { written: FLOOR, ..Floor::default() };
        let transferred = SlotFloor { floor, ..SlotFloor::default() };

        let found = [sealed(49), sealed(50), transferred].map(|own| has_missed_purge(&own, FLOOR));
        assert_eq!(found, [true, false, false]);
    }

    #[test]
    fn only_shared_slots_are_missed() {
        let topology = initial_topology(3, 2);
        let shared =
            || Slot::all().filter(|slot| !topology.home_replicas(*slot).contains(&NodeNum(3)));
        let sources = shared().map(|slot| (slot, NodeNum(1))).collect();
        assert_eq!(
            missed(&topology, 2, &[report(&topology)]),
            MissedFloors { slots: shared().collect(), sources }
        );
    }

    #[test]
    fn member_that_gains_a_slot_has_missed_only_a_floor_of_a_later_epoch() {
        let joining =
            begin(&initial_topology(3, 3), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        assert_eq!(missed(&joining, 4, &[report(&joining)]), MissedFloors::default());

        let later = DiskReport { epoch: Epoch(9), ..report(&joining) };
        let waits = MissedFloors { slots: joining.moving_slots().collect(), sources: Vec::new() };
        assert_eq!(missed(&joining, 4, &[later]), waits);
    }

    #[test]
    fn replica_stops_waiting_for_a_floor_that_is_lost() {
        let topology = initial_topology(3, 3);
        let without_it = with_replacement(&topology, &newcomer(1, 11)).unwrap();
        assert_eq!(missed(&without_it, 2, &[report(&topology)]), MissedFloors::default());

        let rebuilding = DiskReport { floors: Vec::new(), ..report(&topology) };
        assert_eq!(missed(&topology, 2, &[report(&topology), rebuilding]), MissedFloors::default());
    }
}
