//! Decides which replicas a slot transfer must copy from before the slot is complete.
//!
//! Every acknowledged write and every chosen Paxos value is stored on a majority of some group.
//! Majorities overlap, so copying from a majority of that group's home replicas finds all of them.
//! That includes a write that was acknowledged by n1 and by a fallback with a hint for n2.
//!
//! - A replica that *catches up* for a topology change fetches from the write set before the
//!   change. Later writes reach a majority of the new group anyway.
//! - A new instance that is being *rebuilt* must recover everything that its predecessor
//!   acknowledged. In each of its write sets, it fetches from a majority of the other replicas,
//!   because every such write is on at least one of them.
//! - A slot that the new instance only *gains* in a pending change is different. Its old group has
//!   taken part in every write, and the change cannot complete before the new instance has caught
//!   up. The rebuild therefore fetches only what any rebuild guarantees, the strict writes and the
//!   purge floor, for which one of two old replicas is enough. If it needed both, it could wait for
//!   a dead member whose removal waits for the rebuild.
//!
//! The rebuild cannot skip a gained slot altogether. A node whose disk was rolled back may keep its
//! instance, and then the change may have completed on the strength of its earlier report.
//!
//! A catch-up may use fewer sources if the leaving member has been down for a long time. One replica
//! out of two is then enough, once the group's fallback has delivered its hints to it
//! ([`stand_in_for_dead_replica`]). In all other cases the catch-up waits for a majority, because a
//! write at level `one` may exist only on the replicas that have not replied.
//!
//! Replicas that are giving up the slot are contacted first, because a write at level `one` that
//! reached only them would otherwise be lost.

use std::collections::BTreeSet;

use a3_types::{Level, NodeNum, majority};
use smallvec::SmallVec;

use crate::topology::group::tolerates_one_dead_replica;
use crate::topology::ring::{Placement, WriteSet};

/// The replicas from which a slot can be copied, and how many of them must reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSources {
    quorums: SmallVec<[SourceQuorum; 2]>,
    /// All sources, in order of preference.
    all_sources: Vec<NodeNum>,
}

/// A write set, and how many of its replicas must reply.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SourceQuorum {
    replicas: WriteSet,
    replies_needed: usize,
    /// Takes the place of `replies_needed` if one of the replicas is known to be dead.
    replies_needed_if_one_dead: usize,
}

impl SourceQuorum {
    fn majority_of(replicas: WriteSet) -> Self {
        let replies_needed = majority(replicas.len());
        Self { replicas, replies_needed, replies_needed_if_one_dead: replies_needed }
    }

    /// Needs the fewest replies that include a member of every majority.
    fn overlapping_every_majority_of(replicas: WriteSet) -> Self {
        let replies_needed = replicas.len() + 1 - majority(replicas.len());
        Self { replicas, replies_needed, replies_needed_if_one_dead: replies_needed }
    }
}

/// Returns how many replicas must reply if one of them is dead. This is still a majority, except
/// that with two replicas, the survivor is enough.
fn quorum_size_if_one_dead(copies: usize) -> usize {
    if tolerates_one_dead_replica(copies) {
        majority(copies).min(copies - 1)
    } else {
        majority(copies)
    }
}

/// Returns the fallback that completes the survivor's quorum if a catch-up must do without the
/// replica `dead`. A write may be on these two alone, so the fallback's hints must reach the survivor
/// before the slot is copied from there.
pub fn stand_in_for_dead_replica(placement: &Placement, dead: NodeNum) -> Option<NodeNum> {
    let old_group = placement.groups().next()?;
    let needs_fallback = old_group.shortfall(Level::Quorum, |node| node != dead) > 0;
    if needs_fallback { old_group.fallback } else { None }
}

impl SlotSources {
    /// Returns the replicas from which `me` must copy a slot that it will own after the topology
    /// change. If `me` already owned the slot, its own copy counts toward the required majority.
    pub fn for_catch_up(placement: &Placement, me: NodeNum) -> Self {
        let before = placement.write_sets.iter().take(1).map(|set| {
            let own_copies = usize::from(set.contains(&me));
            let replies_needed = majority(set.len()) - own_copies;
            let replies_needed_if_one_dead = quorum_size_if_one_dead(set.len()) - own_copies;
            SourceQuorum {
                replicas: other_replicas(set, me),
                replies_needed,
                replies_needed_if_one_dead,
            }
        });
        Self::new(before.collect(), placement)
    }

    /// Returns the replicas from which `me` must copy a slot after starting over as a new instance.
    pub fn for_rebuild(placement: &Placement, me: NodeNum) -> Self {
        if !placement.was_home(me) {
            let before = placement.write_sets.iter().take(1).cloned();
            let quorums = before.map(SourceQuorum::overlapping_every_majority_of);
            return Self::new(quorums.collect(), placement);
        }

        let own_sets = placement.write_sets.iter().filter(|set| set.contains(&me));
        let mut sets: SmallVec<[SourceQuorum; 2]> = own_sets
            .map(|set| other_replicas(set, me))
            .filter(|others| !others.is_empty())
            .map(SourceQuorum::majority_of)
            .collect();

        if sets.is_empty() {
            // This node was the only replica. Fall back to the nodes that are gaining the slot,
            // which may have copied it already.
            let rest = placement.write_sets.iter().filter(|set| !set.contains(&me));
            sets.extend(rest.map(|set| SourceQuorum::majority_of(set.clone())));
        }
        Self::new(sets, placement)
    }

    fn new(quorums: SmallVec<[SourceQuorum; 2]>, placement: &Placement) -> Self {
        let mut all_sources: Vec<NodeNum> = Vec::new();
        for node in quorums.iter().flat_map(|quorum| &quorum.replicas) {
            if !all_sources.contains(node) {
                all_sources.push(*node);
            }
        }

        all_sources.sort_by_key(|node| placement.remains_home(*node));
        Self { quorums, all_sources }
    }

    /// Returns all sources, in order of preference.
    pub fn all(&self) -> &[NodeNum] {
        &self.all_sources
    }

    /// Whether enough sources have replied. `dead_leaver` is the leaving member, if it has been
    /// down for so long that the transfer should not wait for it.
    pub fn is_satisfied(&self, replied: &BTreeSet<NodeNum>, dead_leaver: Option<NodeNum>) -> bool {
        self.quorums.iter().all(|quorum| {
            let has_dead_replica =
                dead_leaver.is_some_and(|dead_leaver| quorum.replicas.contains(&dead_leaver));
            let replies_needed = if has_dead_replica {
                quorum.replies_needed_if_one_dead
            } else {
                quorum.replies_needed
            };
            quorum.replicas.iter().filter(|node| replied.contains(node)).count() >= replies_needed
        })
    }
}

fn other_replicas(set: &WriteSet, me: NodeNum) -> WriteSet {
    set.iter().copied().filter(|node| *node != me).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placement(sets: &[&[u16]]) -> Placement {
        let write_sets =
            sets.iter().map(|set| set.iter().copied().map(NodeNum).collect()).collect();
        Placement { write_sets, ..Placement::default() }
    }

    fn is_enough(sources: &SlotSources, nodes: &[u16]) -> bool {
        is_enough_without(sources, nodes, None)
    }

    fn is_enough_without(sources: &SlotSources, nodes: &[u16], dead_leaver: Option<u16>) -> bool {
        sources
            .is_satisfied(&nodes.iter().copied().map(NodeNum).collect(), dead_leaver.map(NodeNum))
    }

    fn numbers(sources: &SlotSources) -> Vec<u16> {
        sources.all().iter().map(|node| node.0).collect()
    }

    #[test]
    fn catch_up_needs_a_majority_of_the_previous_replicas() {
        let placement = placement(&[&[1, 2, 3], &[1, 2, 4]]);
        let new = SlotSources::for_catch_up(&placement, NodeNum(4));
        assert_eq!(numbers(&new), [3, 1, 2], "the replica that leaves the slot comes first");
        assert!(!is_enough(&new, &[3]));
        assert!(!is_enough(&new, &[3, 4]));
        assert!(is_enough(&new, &[1, 3]));

        let stays = SlotSources::for_catch_up(&placement, NodeNum(1));
        assert!(!is_enough(&stays, &[]), "the replica counts itself");
        assert!(is_enough(&stays, &[2]), "the replica counts itself");
        assert!(is_enough(&stays, &[3]), "the replica counts itself");

        let alone = SlotSources::for_catch_up(&self::placement(&[&[1], &[1, 2]]), NodeNum(1));
        assert!(is_enough(&alone, &[]), "the replica had the only copy");
    }

    /// Each row has the replicas before the change, those that replied, the dead leaving member,
    /// and whether the replies are enough. A replica that catches up counts among those that
    /// replied if it had the slot.
    #[test]
    fn catch_up_skips_a_dead_leaving_member_only_with_two_replicas() {
        type Row = (&'static [u16], &'static [u16], Option<u16>, bool);
        let table: &[Row] = &[
            (&[1, 2], &[1], None, false),
            (&[1, 2], &[1], Some(2), true),
            (&[1, 2], &[1], Some(9), false),
            (&[1, 2], &[], Some(2), false),
            (&[1, 2], &[1, 2], None, true),
            (&[1], &[], Some(1), false),
            (&[1, 2, 3], &[1], Some(3), false),
            (&[1, 2, 3], &[1, 2], Some(3), true),
            (&[1, 2, 3, 4], &[1, 2], Some(4), false),
            (&[1, 2, 3, 4], &[1, 2, 3], Some(4), true),
            (&[1, 2, 3, 4, 5], &[1, 2, 3], Some(5), true),
        ];

        for (before, responders, dead_leaver, enough) in table {
            let after: Vec<u16> = before
                .iter()
                .copied()
                .filter(|node| Some(*node) != *dead_leaver)
                .chain([7])
                .collect();
            let placement = placement(&[before, &after]);
            let new = SlotSources::for_catch_up(&placement, NodeNum(7));
            assert_eq!(
                is_enough_without(&new, responders, *dead_leaver),
                *enough,
                "{before:?} {responders:?} {dead_leaver:?}"
            );

            if let Some((me, others)) = responders.split_first() {
                let stays = SlotSources::for_catch_up(&placement, NodeNum(*me));
                assert_eq!(
                    is_enough_without(&stays, others, *dead_leaver),
                    *enough,
                    "n{me} of {before:?} {responders:?} {dead_leaver:?}"
                );
            }

            let meets_every_majority = responders.len() + majority(before.len()) > before.len();
            assert!(!enough || meets_every_majority, "{before:?} {responders:?}");
        }

        let rebuilt = SlotSources::for_rebuild(&placement(&[&[1, 2], &[1, 3]]), NodeNum(1));
        assert!(
            !is_enough_without(&rebuilt, &[3], Some(2)),
            "a new instance does not count itself"
        );
    }

    #[test]
    fn rebuild_needs_a_majority_of_the_others_in_each_write_set() {
        let one = SlotSources::for_rebuild(&placement(&[&[1, 2, 3]]), NodeNum(1));
        assert!(!is_enough(&one, &[2]));
        assert!(is_enough(&one, &[2, 3]));
        assert!(is_enough(&SlotSources::for_rebuild(&placement(&[&[1, 2]]), NodeNum(1)), &[2]));

        let only = SlotSources::for_rebuild(&placement(&[&[1]]), NodeNum(1));
        assert!(only.all().is_empty());
        assert!(is_enough(&only, &[]));

        let moved = SlotSources::for_rebuild(&placement(&[&[1], &[3]]), NodeNum(1));
        assert!(!is_enough(&moved, &[]), "no other replica had a copy");
        assert!(is_enough(&moved, &[3]), "no other replica had a copy");

        let moving = placement(&[&[1, 2, 3], &[3, 4, 5]]);
        let gets = SlotSources::for_rebuild(&moving, NodeNum(4));
        assert!(!is_enough(&gets, &[3, 5]));
        assert!(is_enough(&gets, &[1, 2]), "the old replicas take part in every write");
        assert!(is_enough(&gets, &[2, 3, 5]));

        let gives = SlotSources::for_rebuild(&moving, NodeNum(1));
        assert!(is_enough(&gives, &[2, 3]));
        assert!(!is_enough(&gives, &[3, 4]));
    }

    /// n5 is dead and leaving, and its removal waits for n4 as the slot's old fallback.
    #[test]
    fn rebuild_of_a_gained_slot_needs_one_of_two_old_replicas() {
        let gains = SlotSources::for_rebuild(&placement(&[&[1, 5], &[1, 4]]), NodeNum(4));

        assert!(is_enough(&gains, &[1]));
        assert!(!is_enough(&gains, &[]));
    }
}
