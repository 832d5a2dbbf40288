//! Decides how a topology change can do without a home replica whose disk is full.
//!
//! When a change completes, every acknowledged write must be on a majority of the slot's new group,
//! and every strict write and Paxos state on a majority of its new home replicas. A catch-up by all
//! home replicas achieves both. A full replica cannot store the writes that it has missed, but it
//! need not, if one of these *substitutes* completes the majority:
//!
//! - **The other home replicas**, if there are at least three copies. Once a majority has caught
//!   up, the full replica is merely stale, as it was before the change.
//! - **The new group's fallback**, if there are two copies before and after the change. The full
//!   replica was part of every old majority, so it has every strict write and Paxos state. It lacks
//!   only writes that went to its partner and to the old fallback. It leaves each of those on the
//!   new fallback, as a counted hint for itself. The other new home replica catches up too, so the
//!   write ends up where a sloppy write to the new group would have put it.
//!
//! Both hold however many disks are full. The first replica to leave a slot to the others has seen
//! a majority that stored it. With two copies, one of the new home replicas has each write as a
//! record, so the fallback never has to stand in for both.
//!
//! There is no substitute for a replica that gains the slot, because it lacks the purge floor and
//! the records below it, which no later repair would bring. Nor is there one in a recovery, in
//! which an old replica may have only part of the slot.

use a3_types::{Level, NodeNum, Slot};

use crate::topology::ring::{Placement, Ring};
use crate::topology::slot_sources::stand_in_for_dead_replica;

/// Who can take the place of a full home replica in a slot's catch-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Substitute {
    /// A majority of the new home replicas must catch up ([`is_majority_of_new_homes`]).
    OtherReplicas,
    /// This node must store the records that the full replica lacks, as counted hints.
    Fallback(NodeNum),
}

/// Returns the substitute for the new home replica `full`, or `None` if it must store the slot.
pub fn substitute(ring: &Ring, slot: Slot, full: NodeNum) -> Option<Substitute> {
    let placement = ring.placement(slot);
    if !placement.was_home(full) || ring.topology().is_recovery() {
        return None;
    }

    if is_majority_of_new_homes(placement, |node| node != full) {
        return Some(Substitute::OtherReplicas);
    }

    let has_two_copies = placement.write_sets.iter().all(|homes| homes.len() == 2);
    placement.group_fallback.filter(|_| has_two_copies).map(Substitute::Fallback)
}

/// Whether these nodes are a majority of the slot's home replicas after the pending change.
pub fn is_majority_of_new_homes(placement: &Placement, counts: impl Fn(NodeNum) -> bool) -> bool {
    placement.groups().last().is_some_and(|group| group.shortfall(Level::Quorum, counts) == 0)
}

/// Whether the pending change may have to store records on the member `full`. `dead_leaver` is the
/// leaving member, if it is down, and `is_healthy` tells which members can act as substitutes.
pub fn needs_space(
    ring: &Ring,
    full: NodeNum,
    dead_leaver: Option<NodeNum>,
    is_healthy: impl Fn(NodeNum) -> bool,
) -> bool {
    ring.slots_with_new_group().any(|slot| {
        let placement = ring.placement(slot);
        let has_substitute = match substitute(ring, slot, full) {
            Some(Substitute::OtherReplicas) => is_majority_of_new_homes(placement, &is_healthy),
            Some(Substitute::Fallback(fallback)) => is_healthy(fallback),
            None => false,
        };
        let must_catch_up = placement.remains_home(full) && !has_substitute;

        // The survivor of a dead replica must take its hints before it can be the only source.
        let awaits_hints = dead_leaver.and_then(|dead| stand_in_for_dead_replica(placement, dead));
        must_catch_up || (awaits_hints.is_some() && placement.was_home(full))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::change::{TopologyRequest, begin};
    use crate::topology::testing::{initial_topology, newcomer};

    const FULL: NodeNum = NodeNum(2);

    fn pending(members: u16, copies: u8, request: &TopologyRequest) -> Ring {
        Ring::new(begin(&initial_topology(members, copies), request).unwrap().into())
    }

    #[test]
    fn change_needs_space_only_if_full_member_gains_slots_or_has_no_substitute() {
        use TopologyRequest::{Join, Leave, ReplicationFactor, Weight};

        for (members, copies, request, is_needed) in [
            (4, 2, Join(newcomer(5, 5)), false),
            (5, 2, Join(newcomer(6, 6)), false),
            (5, 3, Join(newcomer(6, 6)), false),
            (5, 2, Weight(FULL, 0), false),
            (5, 3, Leave(FULL), false),
            (5, 3, Leave(NodeNum(1)), true),
            (5, 2, Weight(FULL, 2), true),
            (5, 3, ReplicationFactor(2), true),
            (5, 2, ReplicationFactor(1), true),
        ] {
            let ring = pending(members, copies, &request);

            let found = needs_space(&ring, FULL, None, |node| node != FULL);

            assert_eq!(found, is_needed, "{members}/{copies} {request:?}");
        }
    }

    #[test]
    fn substitute_must_be_healthy() {
        for copies in [2, 3] {
            let ring = pending(5, copies, &TopologyRequest::Join(newcomer(6, 6)));

            assert!(needs_space(&ring, FULL, None, |node| node == NodeNum(6)), "{copies}");
        }
    }

    /// A strict write may have missed one of three replicas, and a hint would not make it strict.
    #[test]
    fn fallback_is_no_substitute_when_three_copies_become_two() {
        let ring = pending(5, 3, &TopologyRequest::ReplicationFactor(2));
        let mut kept = Slot::all().filter(|slot| ring.placement(*slot).remains_home(FULL));

        assert!(kept.all(|slot| substitute(&ring, slot, FULL).is_none()));
    }
}
