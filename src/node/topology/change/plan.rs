//! Previews a topology change: which slots and how many bytes it would move.
//!
//! `protocol::topology::change` computes the new topology, and `protocol::topology::slot_moves` the
//! slots that move. Only the bytes are an estimate. For its own slots the node knows the number of
//! records; for the others it uses the totals that members report through gossip.

use a3_ports::StoreTotals;
use a3_protocol::peers::service::ServiceLevel;
use a3_protocol::topology::change::{InvalidChange, TopologyRequest};
use a3_protocol::topology::full_disk;
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::slot_moves::SlotMoves;
use a3_protocol::topology::spread::SlotDistribution;
use a3_types::{NodeNum, Slot, Topology};

use super::{ChangeDriver, ChangeFailure};
use crate::member_states::MemberStates;
use crate::topology::views::PlanView;

impl ChangeDriver {
    /// Returns what the change would move, without starting it.
    ///
    /// # Errors
    /// Fails if the change could not be started right now.
    pub(crate) async fn plan(&self, request: &TopologyRequest) -> Result<PlanView, ChangeFailure> {
        let states = self.confirmed_states().await;
        let ring = self.parts.routing.ring().ok_or(ChangeFailure::NotReady)?;
        let before = ring.topology();
        let after = self.next_topology(before, request, &states)?;
        // A topology without a pending change means that the request changes nothing.
        let change = after.moving.as_ref().ok_or(InvalidChange::NoEffect)?.change.clone();

        let transfer = SlotMoves::between(before, &after);
        let sizes = self.slot_bytes(before);
        let bytes = |slots: &[Slot]| {
            slots.iter().map(|slot| sizes[slot.index()]).sum::<f64>().round() as u64
        };

        Ok(PlanView {
            asked: self.parts.me,
            epoch: before.epoch,
            change,
            rf: (before.rf, after.rf),
            bytes: transfer.parts.iter().map(|part| bytes(&part.gained)).collect(),
            transfer,
            spread: SlotDistribution::from_topology(&after),
            waits_for: self.change_cost(before, &after, &states).waits_for.into_iter().collect(),
            needs_space_on: self.full_disks_in_the_way(&after, &states),
            not_ready: states.not_ready,
        })
    }

    /// Returns the members with a full disk on which the pending change may have to store records.
    fn full_disks_in_the_way(&self, pending: &Topology, states: &MemberStates) -> Vec<NodeNum> {
        let ring = Ring::new(pending.clone().into());
        let dead_leaver = pending.leaving_member().filter(|node| states.down.contains(node));
        let is_healthy = |node| self.service_level(node, states) == ServiceLevel::StoresHints;

        let members = pending.members.iter().map(|member| member.node);
        members
            .filter(|node| self.parts.health.has_full_disk(*node))
            .filter(|node| full_disk::needs_space(&ring, *node, dead_leaver, is_healthy))
            .collect()
    }

    /// Estimates the size of each slot on a single replica, in bytes.
    fn slot_bytes(&self, topology: &Topology) -> Vec<f64> {
        let me = self.parts.me;
        let totals = self.parts.store.totals();
        let bytes_of = |node: NodeNum| {
            if node == me {
                Some(totals.bytes)
            } else {
                self.parts.directory.info(node).map(|info| info.bytes)
            }
        };
        let mean_bytes = mean_slot_bytes(topology, bytes_of);

        Slot::all()
            .zip(self.parts.store.slot_sums())
            .map(|(slot, sum)| match sum {
                Some(sum) if topology.home_replicas(slot).contains(&me) => {
                    sum.records as f64 * mean_record_bytes(&totals)
                }
                _ => mean_bytes,
            })
            .collect()
    }
}

fn mean_record_bytes(totals: &StoreTotals) -> f64 {
    totals.bytes as f64 / (totals.keys + totals.tombstones).max(1) as f64
}

/// Returns the mean size of a slot on the members that have reported their total size.
fn mean_slot_bytes(topology: &Topology, bytes_of: impl Fn(NodeNum) -> Option<u64>) -> f64 {
    let mut bytes = 0.0;
    let mut slots = 0usize;
    for member in &topology.members {
        let Some(total) = bytes_of(member.node) else { continue };
        bytes += total as f64;
        slots += topology.ring.iter().filter(|homes| homes.contains(&member.node)).count();
    }
    bytes / slots.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fakes::topology;

    #[test]
    fn slot_size_is_mean_over_members_that_reported() {
        let three = topology(1, 3, 1);
        let reported = |node: NodeNum| [Some(8600), Some(8500), None][usize::from(node.0) - 1];
        assert_eq!(
            mean_slot_bytes(&three, reported),
            100.0,
            "n1 owns 86 slots, n2 owns 85, and n3 did not report"
        );
        assert_eq!(mean_slot_bytes(&three, |_| None), 0.0);

        let totals = StoreTotals { keys: 3, tombstones: 1, bytes: 400, ..StoreTotals::default() };
        assert_eq!(
            (mean_record_bytes(&totals), mean_record_bytes(&StoreTotals::default())),
            (100.0, 0.0)
        );
    }
}
