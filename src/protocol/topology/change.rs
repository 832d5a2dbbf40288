//! The steps of a topology change: start, complete and abort.
//!
//! A topology change takes two epochs. [`begin`] adds the new home replicas of each slot to the
//! current ones, and requests need a quorum in both write sets until the change ends
//! (`Topology::moving`). [`complete`] drops the old write sets once every new replica has caught
//! up. [`abort`] drops the new write sets instead. That is safe at any time, because the old ones
//! have kept receiving every write.
//!
//! Invariant: the same topology and the same request give the same step on every node, so a voter
//! can check a proposal. Different releases must therefore produce identical plans.

use a3_types::limits::{MEMBERS_MAX, REPLICATION_FACTOR_MAX, WEIGHT_MAX, ZONE_BYTES_MAX};
use a3_types::{
    Announcement, Degradation, Epoch, FeatureLevel, Member, NodeNum, PendingChange, Topology,
    TopologyChange, WriterId,
};

use crate::topology::group::tolerates_one_dead_replica;
use crate::topology::planner;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopologyRequest {
    /// Adds a node that is not a member.
    Join(Announcement),
    /// Moves a member's slots to other members, then removes the member. The member may be dead.
    Leave(NodeNum),
    /// Changes a member's weight.
    Weight(NodeNum, u32),
    /// Sets or clears a member's zone.
    Zone(NodeNum, Option<String>),
    /// Changes the number of copies of each key.
    ReplicationFactor(u8),
}

/// Why a topology change cannot start. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidChange {
    #[error("{0} is not a member")]
    NotAMember(NodeNum),
    /// The node that wants to join is already a member.
    #[error("{0} is already a member")]
    Member(NodeNum),
    #[error("the change would have no effect")]
    NoEffect,
    /// Another topology change is in progress.
    #[error("another topology change is in progress: {0}")]
    UnderWay(String),
    /// There would be too few members for the replication factor.
    #[error(
        "{rf} copies of each key need {rf} members that can hold slots, but the cluster would have \
         only {left}"
    )]
    TooFew { rf: u8, left: usize },
    /// Without the leaving member, there would be too few for the replication factor.
    #[error(
        "{rf} copies of each key need {rf} members, so {node} cannot leave: start it again. \
         If its disk is lost, run {command}"
    )]
    TooFewWithout { rf: u8, node: NodeNum, command: String },
    #[error(
        "{0} is down and has the only copy of some slots: start it again. If its data is lost, \
         run a3 replace {0} before removing it"
    )]
    OnlyCopy(NodeNum),
    #[error(
        "the change would make {slots} of 256 slots unavailable while members are down or cannot \
         write: start {down} first or repair the disk, or see a3 status"
    )]
    StopsSlots { slots: usize, down: String },
    #[error(
        "the change would make {slots} of 256 slots unavailable, because {}: {}",
        Degradation::DiskFull.describe(*node),
        Degradation::DiskFull.advice(*node)
    )]
    DiskFull { slots: usize, node: NodeNum },
    #[error(
        "the change would make {slots} of 256 slots unavailable while members are not ready: \
         wait for {members}, or see a3 status"
    )]
    MembersNotReady { slots: usize, members: String },
    #[error(
        "the change cannot finish while {0} are down: start them again. If their disks are lost, \
         run a3 recover"
    )]
    NeedsRecovery(String),
    #[error("{what} must be between {low} and {high}")]
    OutOfRange { what: &'static str, low: u64, high: u64 },
    #[error("the cluster already has {MEMBERS_MAX} members, which is the maximum")]
    TooManyMembers,
    #[error("the cluster has run out of writer numbers")]
    WritersExhausted,
    #[error("a recovery cannot be aborted; it finishes once all copies have been restored")]
    RecoveryNotAbortable,
}

/// Starts a topology change, and returns the next topology, in which that change is pending.
///
/// # Errors
/// Fails if another change is pending, the request is invalid, or too few members would remain.
pub fn begin(topology: &Topology, request: &TopologyRequest) -> Result<Topology, InvalidChange> {
    if let Some(pending) = topology.describe_pending_change() {
        return Err(InvalidChange::UnderWay(pending));
    }

    let mut next = topology.clone();
    let change = apply_request(&mut next, request)?;
    next.epoch = Epoch(topology.epoch.0 + 1);
    next.moving = Some(PendingChange {
        since: next.epoch,
        change,
        rf: topology.rf,
        ring: topology.ring.clone(),
    });

    // A cluster may have been bootstrapped with fewer members than its replication factor. It must
    // still be able to grow, so reject only changes that make the shortage worse.
    let owners_before = topology.slot_owners().count();
    let owners_after = next.slot_owners().count();
    let is_worse = owners_after < owners_before || next.rf > topology.rf;
    if owners_after < usize::from(next.rf) && is_worse {
        return Err(InvalidChange::TooFew { rf: next.rf, left: owners_after });
    }

    let leaver = next.leaving_member();
    let remaining_members: Vec<Member> =
        next.members.iter().filter(|m| Some(m.node) != leaver).cloned().collect();
    next.ring = planner::plan(&remaining_members, next.rf, Some(&topology.ring));
    Ok(next)
}

/// Begins the removal of an unreachable member.
///
/// # Errors
/// Fails like [`begin`], or if the member holds the only copy of a slot, because the change could
/// then never complete.
pub fn begin_dead_member_removal(
    topology: &Topology,
    leaver: NodeNum,
) -> Result<Topology, InvalidChange> {
    let next = begin(topology, &TopologyRequest::Leave(leaver))?;

    let holds_only_copy = topology
        .ring
        .iter()
        .any(|homes| homes.contains(&leaver) && !tolerates_one_dead_replica(homes.len()));
    if holds_only_copy { Err(InvalidChange::OnlyCopy(leaver)) } else { Ok(next) }
}

/// Applies the request to the members and the replication factor. The caller then plans the ring.
fn apply_request(
    next: &mut Topology,
    request: &TopologyRequest,
) -> Result<TopologyChange, InvalidChange> {
    let index_of_member = |next: &Topology, node: NodeNum| {
        next.members
            .binary_search_by_key(&node, |m| m.node)
            .map_err(|_| InvalidChange::NotAMember(node))
    };

    match request {
        TopologyRequest::Join(newcomer) => add_member(next, newcomer),
        TopologyRequest::Leave(node) => {
            index_of_member(next, *node).map(|_| TopologyChange::Leave { node: *node })
        }
        TopologyRequest::Weight(node, weight) => {
            let index = index_of_member(next, *node)?;
            if *weight > WEIGHT_MAX {
                return Err(InvalidChange::OutOfRange {
                    what: "the weight",
                    low: 0,
                    high: WEIGHT_MAX.into(),
                });
            }

            let before = std::mem::replace(&mut next.members[index].weight, *weight);
            if before == *weight {
                Err(InvalidChange::NoEffect)
            } else {
                Ok(TopologyChange::Weight { node: *node, before })
            }
        }
        TopologyRequest::Zone(node, zone) => {
            let index = index_of_member(next, *node)?;
            if zone.as_ref().is_some_and(|zone| zone.is_empty() || zone.len() > ZONE_BYTES_MAX) {
                return Err(InvalidChange::OutOfRange {
                    what: "the length of a zone name in bytes",
                    low: 1,
                    high: ZONE_BYTES_MAX as u64,
                });
            }

            let before = std::mem::replace(&mut next.members[index].zone, zone.clone());
            if before == *zone {
                Err(InvalidChange::NoEffect)
            } else {
                Ok(TopologyChange::Zone { node: *node, before })
            }
        }
        TopologyRequest::ReplicationFactor(rf) => {
            if *rf == 0 || usize::from(*rf) > REPLICATION_FACTOR_MAX {
                let high = REPLICATION_FACTOR_MAX as u64;
                return Err(InvalidChange::OutOfRange {
                    what: "the number of copies",
                    low: 1,
                    high,
                });
            }

            let before = std::mem::replace(&mut next.rf, *rf);
            if before == *rf {
                Err(InvalidChange::NoEffect)
            } else {
                Ok(TopologyChange::ReplicationFactor)
            }
        }
    }
}

fn add_member(
    next: &mut Topology,
    newcomer: &Announcement,
) -> Result<TopologyChange, InvalidChange> {
    let is_duplicate = |m: &Member| m.node == newcomer.node || m.instance == newcomer.instance;
    if next.members.iter().any(is_duplicate) {
        return Err(InvalidChange::Member(newcomer.node));
    }
    if next.members.len() >= MEMBERS_MAX {
        return Err(InvalidChange::TooManyMembers);
    }

    let writer = next.next_writer;
    next.next_writer = WriterId(writer.0.checked_add(1).ok_or(InvalidChange::WritersExhausted)?);
    next.members.push(newcomer.to_member(writer));
    next.members.sort_by_key(|m| m.node);
    Ok(TopologyChange::Join { node: newcomer.node })
}

/// Returns the topology after the pending change. `None` if no change is pending.
pub fn complete(topology: &Topology) -> Option<Topology> {
    let mut next = topology.clone();
    let leaver = topology.leaving_member();
    next.moving.take()?;
    next.members.retain(|m| Some(m.node) != leaver);
    next.epoch = Epoch(topology.epoch.0 + 1);
    Some(next)
}

/// Returns the topology with the pending change undone, or `None` if no change is pending. Any
/// member replacements made during the change are kept.
pub fn abort(topology: &Topology) -> Option<Topology> {
    let mut next = topology.clone();
    let PendingChange { change, rf, ring, .. } = next.moving.take()?;
    next.rf = rf;
    next.ring = ring;
    next.epoch = Epoch(topology.epoch.0 + 1);

    match change {
        TopologyChange::Join { node } => next.members.retain(|m| m.node != node),
        TopologyChange::Weight { node, before } => {
            if let Some(member) = next.members.iter_mut().find(|m| m.node == node) {
                member.weight = before;
            }
        }
        TopologyChange::Zone { node, before } => {
            if let Some(member) = next.members.iter_mut().find(|m| m.node == node) {
                member.zone = before;
            }
        }
        TopologyChange::Leave { .. } | TopologyChange::ReplicationFactor => {}
    }
    Some(next)
}

/// Reconstructs the request that would have produced the proposal's pending change.
fn requested_change(proposal: &Topology) -> Option<TopologyRequest> {
    let moving = proposal.moving.as_ref()?;
    Some(match &moving.change {
        TopologyChange::Join { node } => {
            TopologyRequest::Join(to_announcement(proposal.member(*node)?, proposal.rf))
        }
        TopologyChange::Leave { node } => TopologyRequest::Leave(*node),
        TopologyChange::Weight { node, .. } => {
            TopologyRequest::Weight(*node, proposal.member(*node)?.weight)
        }
        TopologyChange::Zone { node, .. } => {
            TopologyRequest::Zone(*node, proposal.member(*node)?.zone.clone())
        }
        TopologyChange::ReplicationFactor => TopologyRequest::ReplicationFactor(proposal.rf),
    })
}

pub(super) fn to_announcement(member: &Member, rf: u8) -> Announcement {
    Announcement {
        node: member.node,
        instance: member.instance,
        zone: member.zone.clone(),
        weight: member.weight,
        mesh_address: member.mesh_address.clone(),
        http_address: member.http_address.clone(),
        cluster_size: 0,
        rf,
        features: FeatureLevel::default(),
    }
}

/// Whether the proposal begins, completes or aborts a change to the current topology.
pub(super) fn is_change_step(topology: &Topology, proposal: &Topology) -> bool {
    match &topology.moving {
        Some(_) => {
            [complete(topology), abort(topology)].iter().flatten().any(|next| next == proposal)
        }
        None => requested_change(proposal)
            .is_some_and(|request| begin(topology, &request).as_ref() == Ok(proposal)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use a3_types::Slot;
    use proptest::prelude::*;

    use super::*;
    use crate::topology::ring::Ring;
    use crate::topology::testing::{initial_topology, newcomer};

    #[test]
    fn joining_member_gets_its_share_alongside_the_old_replicas() {
        let old = initial_topology(3, 2);
        let next = begin(&old, &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        next.check().unwrap();

        assert_eq!(
            (next.epoch, next.joining_member(), next.next_writer),
            (Epoch(2), Some(NodeNum(4)), WriterId(5))
        );
        let gained = next.ring.iter().filter(|homes| homes.contains(&NodeNum(4))).count();
        assert_eq!((gained, next.moving_slots().count()), (128, 128));

        let ring = Ring::new(Arc::new(next.clone()));
        let slot = next.moving_slots().next().unwrap();
        let placement = ring.placement(slot);
        assert_eq!(
            placement.write_sets[0].as_slice(),
            old.home_replicas(slot),
            "replicas with all writes come first"
        );
        assert_eq!(placement.write_sets[1].as_slice(), next.home_replicas(slot));
        let stationary_slot =
            Slot::all().find(|slot| next.previous_replicas(*slot).is_none()).unwrap();
        assert_eq!(ring.placement(stationary_slot).write_sets.len(), 1);
        assert_eq!(next.voters().count(), 3, "a joining member does not vote");

        let after = complete(&next).unwrap();
        after.check().unwrap();
        assert_eq!((after.epoch, &after.moving, &after.ring), (Epoch(3), &None, &next.ring));

        let aborted = abort(&next).unwrap();
        assert_eq!(
            (&aborted.members, &aborted.ring, aborted.epoch),
            (&old.members, &old.ring, Epoch(3))
        );
        assert_eq!(aborted.next_writer, WriterId(5), "a writer number is never used twice");
    }

    #[test]
    fn leaving_node_is_a_member_until_the_change_is_complete() {
        let old = initial_topology(4, 3);
        let next = begin(&old, &TopologyRequest::Leave(NodeNum(2))).unwrap();
        next.check().unwrap();
        assert!(next.member(NodeNum(2)).is_some());
        assert!(next.ring.iter().all(|homes| !homes.contains(&NodeNum(2))));

        let after = complete(&next).unwrap();
        after.check().unwrap();
        assert_eq!((after.members.len(), after.member(NodeNum(2))), (3, None));
        assert_eq!(Topology { epoch: old.epoch, ..abort(&next).unwrap() }, old);
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let old = initial_topology(3, 3);
        let rejection = |request: TopologyRequest| begin(&old, &request).unwrap_err();

        assert_eq!(
            rejection(TopologyRequest::Join(newcomer(2, 2))),
            InvalidChange::Member(NodeNum(2))
        );
        assert_eq!(
            rejection(TopologyRequest::Leave(NodeNum(9))),
            InvalidChange::NotAMember(NodeNum(9))
        );
        assert_eq!(
            rejection(TopologyRequest::Leave(NodeNum(1))),
            InvalidChange::TooFew { rf: 3, left: 2 }
        );
        assert_eq!(
            rejection(TopologyRequest::ReplicationFactor(4)),
            InvalidChange::TooFew { rf: 4, left: 3 }
        );
        assert!(matches!(
            rejection(TopologyRequest::ReplicationFactor(0)),
            InvalidChange::OutOfRange { .. }
        ));
        assert_eq!(rejection(TopologyRequest::Weight(NodeNum(1), 1)), InvalidChange::NoEffect);
        assert_eq!(
            rejection(TopologyRequest::Weight(NodeNum(1), 0)),
            InvalidChange::TooFew { rf: 3, left: 2 }
        );
        assert!(matches!(
            rejection(TopologyRequest::Zone(NodeNum(1), Some(String::new()))),
            InvalidChange::OutOfRange { .. }
        ));

        assert_eq!(
            begin_dead_member_removal(&initial_topology(4, 1), NodeNum(4)),
            Err(InvalidChange::OnlyCopy(NodeNum(4)))
        );
        assert_eq!(
            begin_dead_member_removal(&initial_topology(2, 2), NodeNum(2)),
            Err(InvalidChange::TooFew { rf: 2, left: 1 })
        );
        for rf in [2, 3] {
            assert!(
                begin_dead_member_removal(&initial_topology(4, rf), NodeNum(4)).is_ok(),
                "another copy of each slot is left"
            );
        }

        let pending = begin(&old, &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        let second = begin(&pending, &TopologyRequest::Join(newcomer(5, 5)));
        assert_eq!(second, Err(InvalidChange::UnderWay("n4 joins".into())));
    }

    fn requests() -> impl Strategy<Value = TopologyRequest> {
        let node = || (1u16..9).prop_map(NodeNum);
        prop_oneof![
            (1u16..9).prop_map(|n| TopologyRequest::Join(newcomer(n, n.into()))),
            node().prop_map(TopologyRequest::Leave),
            (node(), 0u32..4).prop_map(|(node, weight)| TopologyRequest::Weight(node, weight)),
            (node(), prop::option::of("[ab]"))
                .prop_map(|(node, zone)| TopologyRequest::Zone(node, zone)),
            (1u8..5).prop_map(TopologyRequest::ReplicationFactor),
        ]
    }

    proptest! {
        /// Every step is valid and is accepted as a step, and nothing else is.
        #[test]
        fn only_valid_steps_are_accepted(
            requests in prop::collection::vec((requests(), any::<bool>()), 1..12),
        ) {
            let mut current = initial_topology(3, 2);
            for (request, aborted) in requests {
                let Ok(next) = begin(&current, &request) else { continue };
                prop_assert!(next.check().is_ok(), "{:?}", next.check());
                prop_assert!(is_change_step(&current, &next));
                prop_assert!(!is_change_step(&next, &next));
                prop_assert!(!is_change_step(&current, &current));

                let end = if aborted { abort(&next) } else { complete(&next) }.unwrap();
                prop_assert!(end.check().is_ok(), "{:?}", end.check());
                prop_assert!(is_change_step(&next, &end));
                prop_assert!(!is_change_step(&current, &end));

                let mut wrong = next.clone();
                wrong.ring.swap(0, 1);
                prop_assert!(wrong == next || !is_change_step(&current, &wrong));
                current = end;
            }
        }
    }
}
