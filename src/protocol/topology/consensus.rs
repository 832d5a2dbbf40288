//! Consensus on the topology: the members of each epoch vote on the topology of the next one.
//!
//! Each epoch is one single-decree Paxos, and the members are its acceptors. Any member may
//! propose:
//! 1. The proposer prepares a ballot made from its own clock and writer number.
//! 2. If a majority's promises show an accepted topology, the proposer adopts that one.
//! 3. The proposer asks all members to accept the topology.
//!
//! A topology is chosen once a majority *of all members* has accepted it under one ballot, and each
//! member stores it upon learning of it. Only joining members are left out when the size of that
//! majority is computed. A member that is being replaced is included even though it cannot vote,
//! because two conflicting replacements could otherwise both be chosen.
//!
//! Invariants:
//! - A vote is on disk before it is sent. It belongs to one instance: a new instance has no votes.
//! - A member accepts only a topology that is one step from the current one. A step either replaces
//!   a member with a new instance, raises the feature level, records a data loss, or advances a
//!   topology change ([`super::change`]).
//!
//! Source: Lamport, "Paxos Made Simple" (2001).
//!
//! Caveat: a cluster of one or two members loses its majority along with any member. An operator
//! must then declare that member lost, so that the rest can continue ([`super::recovery`]).

use std::collections::BTreeSet;

use a3_types::{
    Announcement, Ballot, Epoch, FeatureLevel, Hlc, NodeNum, Slot, Topology, Vote, WriterId,
    majority,
};

/// Returns the topology in which the new instance replaces the member of the same number. `None` if
/// no member has that number, or if the instance is already that member.
pub fn with_replacement(topology: &Topology, newcomer: &Announcement) -> Option<Topology> {
    let mut next = topology.clone();
    let member = next
        .members
        .iter_mut()
        .find(|m| m.node == newcomer.node && m.instance != newcomer.instance)?;

    member.instance = newcomer.instance;
    member.writer = next.next_writer;
    member.mesh_address.clone_from(&newcomer.mesh_address);
    member.http_address.clone_from(&newcomer.http_address);

    next.next_writer = WriterId(next.next_writer.0.checked_add(1)?);
    next.epoch = Epoch(topology.epoch.0 + 1);
    Some(next)
}

/// Returns the topology with a higher feature level, which every member must support. Returns
/// `None` if the level is already that high. It also returns `None` during a topology change,
/// because a new epoch would restart the slot transfers.
pub fn with_features(topology: &Topology, features: FeatureLevel) -> Option<Topology> {
    let epoch = Epoch(topology.epoch.0 + 1);
    (features > topology.features && topology.moving.is_none()).then(|| Topology {
        epoch,
        features,
        ..topology.clone()
    })
}

/// Records a data loss in these slots. Returns `None` if that would not change the topology.
pub fn with_data_loss(topology: &Topology, slots: BTreeSet<Slot>, now: Hlc) -> Option<Topology> {
    let mut next = Topology { epoch: Epoch(topology.epoch.0 + 1), ..topology.clone() };
    next.record_loss(slots, now);
    (next.data_losses != topology.data_losses).then_some(next)
}

/// Returns the members that were removed or replaced between the two topologies.
pub fn replaced_members(older: &Topology, newer: &Topology) -> Vec<NodeNum> {
    let newer_instance = |node| newer.member(node).map(|m| m.instance);
    older
        .members
        .iter()
        .filter(|m| newer_instance(m.node) != Some(m.instance))
        .map(|m| m.node)
        .collect()
}

/// Whether the proposal is a valid direct successor of the current topology.
fn is_next_epoch(topology: &Topology, proposal: &Topology) -> bool {
    proposal.check().is_ok()
        && (super::change::is_change_step(topology, proposal)
            || is_replacement_step(topology, proposal)
            || is_feature_step(topology, proposal)
            || is_data_loss_step(topology, proposal))
}

fn is_replacement_step(topology: &Topology, proposal: &Topology) -> bool {
    let [node] = replaced_members(topology, proposal)[..] else { return false };
    let Some(member) = proposal.member(node) else { return false };

    let newcomer = super::change::to_announcement(member, topology.rf);
    with_replacement(topology, &newcomer).as_ref() == Some(proposal)
}

fn is_feature_step(topology: &Topology, proposal: &Topology) -> bool {
    with_features(topology, proposal.features).as_ref() == Some(proposal)
}

fn is_data_loss_step(topology: &Topology, proposal: &Topology) -> bool {
    let Some(loss) = proposal.data_losses.last() else { return false };
    with_data_loss(topology, loss.slots.clone(), loss.base.hlc).as_ref() == Some(proposal)
}

/// Handles an accept request, or a prepare request if there is no proposal. Returns the member's
/// new vote, which must be saved to disk before it is sent.
///
/// # Errors
/// - Returns the saved vote if it has promised a higher ballot. A prepare request also fails if the
///   ballots are equal.
/// - Returns `None` if the request is not for the next epoch, or if the proposal is not a valid
///   successor of the current topology.
pub fn vote(
    topology: &Topology,
    saved: Option<Vote>,
    epoch: Epoch,
    ballot: Ballot,
    proposal: Option<&Topology>,
) -> Result<Vote, Option<Box<Vote>>> {
    if epoch.0 != topology.epoch.0 + 1
        || proposal.is_some_and(|proposal| !is_next_epoch(topology, proposal))
    {
        return Err(None);
    }

    let blank = Vote { epoch, promised: Ballot::default(), accepted: None };
    let mut vote = saved.filter(|saved| saved.epoch == epoch).unwrap_or(blank);
    let is_preempted =
        if proposal.is_some() { ballot < vote.promised } else { ballot <= vote.promised };
    if is_preempted {
        return Err(Some(Box::new(vote)));
    }

    vote.promised = ballot;
    if let Some(proposal) = proposal {
        vote.accepted = Some((ballot, proposal.clone()));
    }
    Ok(vote)
}

/// Tallies the votes in one prepare or accept round.
#[derive(Debug)]
pub struct VoteRound {
    ballot: Ballot,
    quorum_size: usize,
    voters: BTreeSet<NodeNum>,
    highest_accepted: Option<(Ballot, Topology)>,
    preempted_by: Option<Ballot>,
}

impl VoteRound {
    pub fn new(topology: &Topology, ballot: Ballot) -> Self {
        let quorum_size = majority(topology.voters().count());
        Self {
            ballot,
            quorum_size,
            voters: BTreeSet::new(),
            highest_accepted: None,
            preempted_by: None,
        }
    }

    pub fn on_vote(&mut self, from: NodeNum, vote: Vote) {
        if vote.promised == self.ballot {
            self.voters.insert(from);
        } else {
            self.preempted_by = self.preempted_by.max(Some(vote.promised));
        }

        if let Some(accepted) = vote.accepted
            && self.highest_accepted.as_ref().is_none_or(|(ballot, _)| *ballot < accepted.0)
        {
            self.highest_accepted = Some(accepted);
        }
    }

    /// Whether a majority voted for this ballot.
    pub fn is_met(&self) -> bool {
        self.voters.len() >= self.quorum_size
    }

    /// Returns the topology to propose once a majority has promised. A previously accepted topology
    /// may already have been chosen, so it takes precedence over the proposer's own.
    pub fn proposal(self, own: Option<Topology>) -> Option<Topology> {
        self.highest_accepted.map(|(_, topology)| topology).or(own)
    }

    /// Returns the highest competing ballot that a voter has promised.
    pub fn preempted_by(&self) -> Option<Ballot> {
        self.preempted_by
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{ClusterId, Hlc};
    use proptest::prelude::*;
    use uuid::Uuid;

    use super::*;
    use crate::topology::testing::{initial_topology, newcomer};

    fn ballot(hlc: u64, writer: u32) -> Ballot {
        Ballot { hlc: Hlc(hlc), writer: WriterId(writer) }
    }

    #[test]
    fn new_instance_keeps_the_slots_and_gets_a_new_writer_number() {
        let old = initial_topology(3, 2);
        let next = with_replacement(&old, &newcomer(2, 20)).unwrap();
        next.check().unwrap();

        let member = next.member(NodeNum(2)).unwrap();
        assert_eq!(
            (member.writer, next.next_writer, next.epoch),
            (WriterId(4), WriterId(5), Epoch(2))
        );
        assert_eq!((&next.ring, replaced_members(&old, &next)), (&old.ring, vec![NodeNum(2)]));
        assert_eq!(
            with_replacement(&old, &newcomer(2, 2)),
            None,
            "the instance is a member already"
        );
        assert_eq!(with_replacement(&old, &newcomer(9, 20)), None, "no member has this number");
    }

    #[test]
    fn only_one_step_from_the_current_topology_gets_votes() {
        let old = initial_topology(3, 2);
        let next = with_replacement(&old, &newcomer(2, 20)).unwrap();
        let request_vote = |epoch, proposal: Option<&Topology>| {
            vote(&old, None, Epoch(epoch), ballot(1, 1), proposal)
        };
        assert!(request_vote(2, Some(&next)).is_ok());
        assert!(request_vote(2, None).is_ok());
        assert_eq!(request_vote(3, None), Err(None));

        let mut two = with_replacement(&next, &newcomer(3, 30)).unwrap();
        two.epoch = Epoch(2);
        let mut same_writer = next.clone();
        same_writer.members[1].writer = WriterId(2);
        let mut moved = next.clone();
        moved.ring[0].reverse();

        for wrong in
            [two, same_writer, moved, Topology { cluster_id: ClusterId(Uuid::nil()), ..next }]
        {
            assert_eq!(request_vote(2, Some(&wrong)), Err(None));
        }
    }

    #[test]
    fn loss_is_one_step_and_raises_the_base_of_its_slots_only() {
        let slots = |numbers: [u8; 2]| numbers.map(Slot).into();
        let first = with_data_loss(&initial_topology(3, 1), slots([1, 2]), Hlc(50)).unwrap();
        let second = with_data_loss(&first, slots([2, 3]), Hlc(7)).unwrap();

        assert!(is_next_epoch(&first, &second));
        assert!(!is_next_epoch(&initial_topology(3, 1), &second));
        let second = Topology::decode(&second.encode()).unwrap();
        let bases = [0, 1, 2, 3].map(|slot| second.base_version_after_loss(Slot(slot)).hlc.0);
        assert_eq!(bases, [0, 50, 51, 51], "a base never falls, even if the clock does");

        let mixed = Topology { features: FeatureLevel::default(), ..initial_topology(3, 1) };
        assert_eq!(with_data_loss(&mixed, slots([1, 2]), Hlc(50)), None);
    }

    #[test]
    fn votes_never_return_to_a_lower_ballot() {
        let old = initial_topology(3, 2);
        let next = with_replacement(&old, &newcomer(2, 20)).unwrap();
        let promised = vote(&old, None, Epoch(2), ballot(5, 1), None).unwrap();
        let request_vote =
            |ballot, proposal| vote(&old, Some(promised.clone()), Epoch(2), ballot, proposal);

        assert_eq!(
            request_vote(ballot(5, 1), None),
            Err(Some(Box::new(promised.clone()))),
            "a ballot is prepared once"
        );
        assert_eq!(request_vote(ballot(4, 9), Some(&next)), Err(Some(Box::new(promised.clone()))));

        let accepted = request_vote(ballot(5, 1), Some(&next)).unwrap();
        let later = vote(&old, Some(accepted.clone()), Epoch(2), ballot(6, 1), None).unwrap();
        assert_eq!((later.promised, later.accepted), (ballot(6, 1), accepted.accepted.clone()));

        let stale = vote(&next, Some(accepted), Epoch(3), ballot(1, 1), None).unwrap();
        assert_eq!(stale.accepted, None, "a vote is valid for one epoch");
    }

    /// Runs proposers that may stop at any step, over messages that may be lost. Returns each
    /// topology that got a majority: all must be equal.
    fn chosen_topologies(members: u16, steps: &[(u8, u8, bool)]) -> Vec<Topology> {
        let old = initial_topology(members, 2);
        let mut votes: Vec<Option<Vote>> = vec![None; members.into()];
        let mut chosen_topologies = Vec::new();

        for (step, (proposer, reached, accepts)) in steps.iter().enumerate() {
            let ballot = ballot(
                u64::from(*proposer) + step as u64 % 3,
                u32::from(*proposer) + 1 + 100 * step as u32,
            );
            let own = with_replacement(
                &old,
                &newcomer(1 + u16::from(*proposer) % members, 100 + u128::from(*proposer)),
            )
            .unwrap();
            let request_vote = |votes: &mut Vec<Option<Vote>>,
                                mask: u8,
                                proposal: Option<&Topology>| {
                let mut round = VoteRound::new(&old, ballot);
                for (n, saved) in votes.iter_mut().enumerate().filter(|(n, _)| mask >> n & 1 == 1) {
                    match vote(&old, saved.clone(), Epoch(2), ballot, proposal) {
                        Ok(vote) => {
                            *saved = Some(vote.clone());
                            round.on_vote(NodeNum(n as u16 + 1), vote);
                        }
                        Err(Some(higher)) => round.on_vote(NodeNum(n as u16 + 1), *higher),
                        Err(None) => {}
                    }
                }
                round
            };

            let prepared = request_vote(&mut votes, *reached, None);
            if !prepared.is_met() {
                continue;
            }

            let Some(proposal) = prepared.proposal(Some(own)) else { continue };
            let mask = if *accepts { *reached } else { reached.rotate_left(3) };
            if request_vote(&mut votes, mask, Some(&proposal)).is_met() {
                chosen_topologies.push(proposal);
            }
        }
        chosen_topologies
    }

    proptest! {
        #[test]
        fn at_most_one_topology_is_chosen_per_epoch(
            members in 3u16..6,
            steps in prop::collection::vec((0u8..4, any::<u8>(), any::<bool>()), 1..12),
        ) {
            let chosen_topologies = chosen_topologies(members, &steps);
            prop_assert!(chosen_topologies.windows(2).all(|pair| pair[0] == pair[1]));
        }
    }
}
