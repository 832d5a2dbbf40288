//! Recovery from a lost majority: the remaining members continue without the lost ones.
//!
//! No node can know that a member is permanently lost; a person decides it. One of the remaining
//! members therefore takes this step alone, without a vote. The next topology lists only the
//! members that reply. Each slot stays on its remaining replicas (`sources`), and is copied from
//! them until it has all its copies again.
//!
//! Invariants:
//! - The epoch of a recovery is the wall clock in milliseconds. Lost members cannot reach so high
//!   an epoch by topology changes, so they are fenced if they return. If both sides of a network
//!   partition recover, the later recovery is kept.
//! - The last rows of a slot stay, whichever member has them. A member drops its rows only if a
//!   whole replica has the slot.
//! - A recovery ends pending rebuilds ([`is_between`]): two members that are being rebuilt would
//!   otherwise wait for each other. They catch up like members that joined.
//! - The topology looks like a change of the replication factor to the same number, so older
//!   programs can read it.
//!
//! Caveat: if three or more of five or more copies remain, a write may be on only one of them.
//! [`Losses::at_risk`] counts such slots. If three or more members remain and none is whole, each
//! may have other writes, too. Anti-entropy copies these writes later.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Epoch, NodeNum, PendingChange, Slot, Topology, TopologyChange, majority};

use crate::topology::planner;
use crate::topology::ring::Ring;
use crate::topology::slot_sources::SlotSources;

/// The smallest distance to the previous epoch. It matters only if the clock is far behind.
const EPOCHS_AHEAD: u64 = 1_000_000;

/// The state of a member, as found by the node that runs the recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberCondition {
    /// The member replies, and has everything that it acknowledged.
    Whole,
    /// The member replies, but does not have all its slots yet.
    Rebuilding,
    /// The member does not reply.
    Lost,
}

pub type Conditions = BTreeMap<NodeNum, MemberCondition>;

/// How many of the 256 slots lost copies, and what this means for their writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Slots with all their copies.
    pub complete: usize,
    /// Slots that lost copies, but no write that a majority of the copies had.
    pub safe: usize,
    /// Slots with so few copies left that acknowledged writes may be missing.
    pub at_risk: usize,
    /// Slots without a whole replica. The rows that other members have fetched of them stay.
    pub lost: usize,
}

fn in_condition(conditions: &Conditions, wanted: MemberCondition) -> BTreeSet<NodeNum> {
    conditions
        .iter()
        .filter(|(_, condition)| **condition == wanted)
        .map(|(node, _)| *node)
        .collect()
}

/// Whether any majority of the remaining replicas has every write that a majority of all copies
/// had.
fn have_all(left: usize, copies: usize) -> bool {
    // Two majorities share a replica if together they are more than all copies.
    left > 0 && majority(left) + majority(copies) > copies
}

/// Returns how many of the slot's copies the whole members have, and how many there were.
fn copies_left(topology: &Topology, whole: &BTreeSet<NodeNum>, slot: Slot) -> (usize, usize) {
    // During a topology change, the replicas from before it have everything.
    let copies = topology.previous_replicas(slot).unwrap_or_else(|| topology.home_replicas(slot));
    (copies.iter().filter(|node| whole.contains(node)).count(), copies.len())
}

/// Returns the slots that are lost or at risk.
pub fn slots_with_losses(topology: &Topology, conditions: &Conditions) -> BTreeSet<Slot> {
    let whole = in_condition(conditions, MemberCondition::Whole);
    let is_unsafe = |slot: &Slot| {
        let (left, copies) = copies_left(topology, &whole, *slot);
        !have_all(left, copies)
    };
    Slot::all().filter(is_unsafe).collect()
}

/// Counts the slots by the copies that the whole members have.
pub fn losses(topology: &Topology, conditions: &Conditions) -> Losses {
    let whole = in_condition(conditions, MemberCondition::Whole);
    let mut losses = Losses::default();
    for slot in Slot::all() {
        let (left, copies) = copies_left(topology, &whole, slot);
        let counted = match left {
            0 => &mut losses.lost,
            left if left == copies => &mut losses.complete,
            left if have_all(left, copies) => &mut losses.safe,
            _ => &mut losses.at_risk,
        };
        *counted += 1;
    }
    losses
}

/// Whether the cluster cannot continue without a recovery: no majority can vote, or a new instance
/// has too few sources for its rebuild.
pub fn is_needed(topology: &Topology, conditions: &Conditions) -> bool {
    let whole = in_condition(conditions, MemberCondition::Whole);
    let lost = in_condition(conditions, MemberCondition::Lost);
    let voters = topology.voters().count();
    if topology.voters().filter(|m| !lost.contains(&m.node)).count() < majority(voters) {
        return true;
    }
    let ring = Ring::new(topology.clone().into());
    let is_stuck = |node: &NodeNum, slot: Slot| {
        let placement = ring.placement(slot);
        placement.is_home(*node)
            && !SlotSources::to_rebuild(placement, *node).is_satisfied(&whole, None)
    };
    conditions
        .keys()
        .filter(|node| !whole.contains(node))
        .any(|node| Slot::all().any(|slot| is_stuck(node, slot)))
}

/// Whether the cluster needs a recovery if the members that are down never return.
pub fn is_needed_without(topology: &Topology, down: &[NodeNum], rebuilding: &[NodeNum]) -> bool {
    let condition = |node| {
        if down.contains(&node) {
            MemberCondition::Lost
        } else if rebuilding.contains(&node) {
            MemberCondition::Rebuilding
        } else {
            MemberCondition::Whole
        }
    };
    !down.is_empty()
        && is_needed(
            topology,
            &topology.members.iter().map(|m| (m.node, condition(m.node))).collect(),
        )
}

/// Returns the members whose rows of a slot count from the start of the recovery. All others start
/// the slot from nothing.
fn sources(topology: &Topology, conditions: &Conditions, slot: Slot) -> Vec<NodeNum> {
    let after = topology.home_replicas(slot);
    let before = topology.previous_replicas(slot).unwrap_or(after);
    let gained = || after.iter().filter(|node| !before.contains(node));
    let is_whole = |node: &&NodeNum| conditions.get(node) == Some(&MemberCondition::Whole);
    let is_left = |node: &&NodeNum| {
        conditions.get(node).is_some_and(|condition| *condition != MemberCondition::Lost)
    };
    let mut sources: Vec<NodeNum> = before.iter().filter(is_whole).copied().collect();
    if sources.is_empty() {
        // Each member may have rows that the others lack. Complete copies come first, because the
        // caller cuts this list to the replication factor.
        sources.extend(before.iter().chain(gained()).filter(is_left));
        sources.sort_by_key(|node| !is_whole(&node));
    } else if !have_all(sources.len(), before.len()) {
        // These replicas may lack a write that a member which gained the slot in the change has.
        // With two sources, every majority is both of them, so no write is missed.
        sources.extend(gained().filter(is_whole).take(2usize.saturating_sub(sources.len())));
    }
    sources
}

/// Whether a recovery took place between these epochs. A topology change adds only one.
pub fn is_between(older: Epoch, newer: Epoch) -> bool {
    newer.0 >= older.0.saturating_add(EPOCHS_AHEAD)
}

/// Returns the topology without the lost members.
pub fn recovered(topology: &Topology, conditions: &Conditions, now_ms: u64) -> Topology {
    let lost = in_condition(conditions, MemberCondition::Lost);
    let mut next = topology.clone();
    next.epoch = Epoch(now_ms.max(topology.epoch.0 + EPOCHS_AHEAD));
    next.rf = topology.moving.as_ref().map_or(topology.rf, |moving| moving.rf);
    next.members.retain(|m| !lost.contains(&m.node));
    let mut before: Vec<Vec<NodeNum>> =
        Slot::all().map(|slot| sources(topology, conditions, slot)).collect();
    before.iter_mut().for_each(|sources| sources.truncate(next.rf.into()));
    next.ring = planner::plan(&next.members, next.rf, Some(&before));
    // A slot without a copy has nothing to fetch.
    before
        .iter_mut()
        .zip(&next.ring)
        .filter(|(sources, _)| sources.is_empty())
        .for_each(|(sources, homes)| sources.clone_from(homes));
    next.moving = Some(PendingChange {
        since: next.epoch,
        change: TopologyChange::ReplicationFactor,
        rf: next.rf,
        ring: before,
    });
    if next.moving_slots().next().is_none() {
        next.moving = None;
    }
    next
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::MemberCondition::{Lost, Rebuilding, Whole};
    use super::*;
    use crate::topology::change::{TopologyRequest, begin, complete};
    use crate::topology::testing::{founded, newcomer};

    const NOW_MS: u64 = 1_700_000_000_000;

    fn found(conditions: &[MemberCondition]) -> Conditions {
        (1..).map(NodeNum).zip(conditions.iter().copied()).collect()
    }

    fn members(topology: &Topology) -> Vec<(u16, u32)> {
        topology.members.iter().map(|m| (m.node.0, m.weight)).collect()
    }

    #[test]
    fn last_member_owns_every_slot() {
        for (size, rf, losses_then) in [
            (2, 2, Losses { safe: 256, ..Losses::default() }),
            (3, 3, Losses { at_risk: 256, ..Losses::default() }),
            (5, 5, Losses { at_risk: 256, ..Losses::default() }),
        ] {
            let old = founded(size, rf);
            let conditions: Conditions =
                (1..=size).map(|n| (NodeNum(n), if n == 1 { Whole } else { Lost })).collect();
            assert!(is_needed(&old, &conditions), "{size} members");
            assert_eq!(losses(&old, &conditions), losses_then, "{size} members");
            let next = recovered(&old, &conditions, NOW_MS);
            next.check().unwrap();
            assert_eq!((members(&next), next.epoch, next.rf), (vec![(1, 1)], Epoch(NOW_MS), rf));
            assert_eq!((&next.moving, next.next_writer), (&None, old.next_writer));
            assert!(next.ring.iter().all(|homes| homes == &[NodeNum(1)]));
            let grown = begin(&next, &TopologyRequest::Join(newcomer(2, 22))).unwrap();
            assert!(
                grown.check().is_ok() && grown.moving_slots().count() == 256,
                "a new instance can join"
            );
        }
    }

    #[test]
    fn slots_are_copied_from_the_remaining_replicas() {
        let old = founded(5, 3);
        let conditions = found(&[Whole, Whole, Lost, Lost, Lost]);
        let next = recovered(&old, &conditions, NOW_MS);
        next.check().unwrap();
        let counted = losses(&old, &conditions);
        assert!(
            counted.lost > 0 && counted.at_risk > 0 && counted.safe > 0 && counted.complete == 0,
            "{counted:?}"
        );
        assert_eq!(counted.lost + counted.at_risk + counted.safe, Slot::COUNT);
        assert_eq!(slots_with_losses(&old, &conditions).len(), counted.lost + counted.at_risk);
        let left = |slot: Slot| old.home_replicas(slot).iter().filter(|node| node.0 <= 2).count();
        for slot in Slot::all() {
            let before = next.previous_replicas(slot).map(<[_]>::len);
            assert_eq!(before, (left(slot) == 1).then_some(1), "{slot}: {before:?}");
        }
        assert!(complete(&next).unwrap().check().is_ok());
    }

    #[test]
    fn recovery_is_needed_only_if_members_cannot_continue() {
        for (size, rf, conditions, needed) in [
            (3, 3, &[Whole, Whole, Whole][..], false),
            (3, 3, &[Whole, Whole, Lost], false),
            (3, 3, &[Whole, Rebuilding, Whole], false),
            (3, 3, &[Whole, Rebuilding, Lost], true),
            (3, 3, &[Whole, Rebuilding, Rebuilding], true),
            (2, 2, &[Whole, Rebuilding], false),
            (2, 2, &[Whole, Lost], true),
            (4, 4, &[Whole, Whole, Lost, Lost], true),
            (5, 2, &[Whole, Whole, Whole, Lost, Lost], true),
            (5, 1, &[Whole, Whole, Whole, Lost, Lost], false),
        ] {
            assert_eq!(
                is_needed(&founded(size, rf), &found(conditions)),
                needed,
                "{size} {rf} {conditions:?}"
            );
        }
    }

    /// Returns the home replicas of a slot that these members had, and the sources of the catch-up.
    fn placed(
        old: &Topology,
        next: &Topology,
        homes: [u16; 2],
    ) -> (Vec<NodeNum>, Option<Vec<NodeNum>>) {
        let matches = |slot: &Slot| {
            homes.iter().all(|node| old.home_replicas(*slot).contains(&NodeNum(*node)))
        };
        let slot = Slot::all().find(matches).unwrap();
        let mut homes = next.home_replicas(slot).to_vec();
        homes.sort();
        (homes, next.previous_replicas(slot).map(<[_]>::to_vec))
    }

    #[test]
    fn rebuilding_members_get_their_copies_back() {
        let old = founded(3, 3);
        let next = recovered(&old, &found(&[Rebuilding, Whole, Rebuilding]), NOW_MS);
        next.check().unwrap();
        assert_eq!(members(&next), [(1, 1), (2, 1), (3, 1)]);
        assert_eq!(
            placed(&old, &next, [1, 2]),
            ([1, 2, 3].map(NodeNum).into(), Some(vec![NodeNum(2)]))
        );
        assert!(
            is_between(old.epoch, next.epoch) && !is_between(next.epoch, Epoch(next.epoch.0 + 9))
        );
    }

    #[test]
    fn rebuilding_member_keeps_the_last_rows_of_a_slot() {
        let old = founded(3, 2);
        let conditions = found(&[Rebuilding, Lost, Whole]);
        let next = recovered(&old, &conditions, NOW_MS);
        next.check().unwrap();
        let both: Vec<NodeNum> = [1, 3].map(NodeNum).into();
        for (homes, source) in [([1, 2], 1), ([1, 3], 3), ([2, 3], 3)] {
            assert_eq!(
                placed(&old, &next, homes),
                (both.clone(), Some(vec![NodeNum(source)])),
                "{homes:?}"
            );
        }
        assert!(losses(&old, &conditions).lost > 0, "some slots have no whole replica left");
        let none_whole = recovered(&founded(3, 3), &found(&[Lost, Rebuilding, Rebuilding]), NOW_MS);
        none_whole.check().unwrap();
        assert_eq!(
            (members(&none_whole), &none_whole.moving),
            (vec![(2, 1), (3, 1)], &None),
            "both members keep their slots"
        );
    }

    /// n4 joined while n3 was down, and caught up. Then n3 came back, and n1 and n2 were lost.
    #[test]
    fn copy_made_by_a_change_counts_beside_an_older_one() {
        let old = begin(&founded(3, 3), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        let slot =
            old.moving_slots().find(|slot| old.home_replicas(*slot).contains(&NodeNum(3))).unwrap();
        let next = recovered(&old, &found(&[Lost, Lost, Whole, Whole]), NOW_MS);
        next.check().unwrap();
        let mut kept = next.previous_replicas(slot).unwrap_or(next.home_replicas(slot)).to_vec();
        kept.sort();
        assert_eq!(kept, [3, 4].map(NodeNum));
        let one_left = recovered(&old, &found(&[Lost, Whole, Whole, Whole]), NOW_MS);
        let complete =
            old.previous_replicas(slot).unwrap().iter().copied().filter(|node| node.0 != 1);
        assert_eq!(
            one_left.previous_replicas(slot),
            Some(&complete.collect::<Vec<_>>()[..]),
            "two of three replicas have all writes"
        );
    }

    /// n4 joined and caught up. Then n1 and n2 lost their disks, and each waits for the other.
    #[test]
    fn only_complete_copy_of_a_slot_is_kept() {
        let old = begin(&founded(3, 2), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        let matches = |slot: &Slot| {
            old.previous_replicas(*slot).is_some_and(|nodes| !nodes.contains(&NodeNum(3)))
        };
        let slot = old.moving_slots().find(matches).unwrap();
        let next = recovered(&old, &found(&[Rebuilding, Rebuilding, Whole, Whole]), NOW_MS);
        let sources = next.previous_replicas(slot).unwrap_or(next.home_replicas(slot));
        assert!(sources.contains(&NodeNum(4)), "{sources:?}");
    }

    #[test]
    fn every_majority_of_sources_has_the_last_whole_replica() {
        let old = begin(&founded(5, 3), &TopologyRequest::ReplicationFactor(5)).unwrap();
        let slot = Slot::all()
            .find(|slot| old.previous_replicas(*slot).unwrap().contains(&NodeNum(1)))
            .unwrap();
        let others =
            old.previous_replicas(slot).unwrap().iter().copied().filter(|node| node.0 != 1);
        let mut conditions = found(&[Whole; 5]);
        conditions.extend(others.map(|node| (node, Lost)));
        let kept = sources(&old, &conditions, slot);
        assert!(kept[0] == NodeNum(1) && kept.len() == 2, "{kept:?}");
        conditions.insert(NodeNum(1), Rebuilding);
        assert_eq!(sources(&old, &conditions, slot).len(), 3, "each replica may have other rows");
    }

    #[test]
    fn second_recovery_has_a_higher_epoch_at_any_clock_time() {
        let old = founded(3, 3);
        let first = recovered(&old, &found(&[Whole, Whole, Lost]), NOW_MS);
        let second = recovered(&first, &found(&[Whole, Lost]), 5);
        assert_eq!(second.epoch, Epoch(NOW_MS + EPOCHS_AHEAD));
    }

    fn conditions(size: u16) -> impl Strategy<Value = Conditions> {
        let condition = prop_oneof![Just(Whole), Just(Rebuilding), Just(Lost)];
        prop::collection::vec(condition, usize::from(size)).prop_map(|found| self::found(&found))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// The recovery may come during any topology change, and during another recovery. Its
        /// topology is valid, lists no lost member, and loses no slot of which a member has rows.
        #[test]
        fn every_recovery_is_valid_and_loses_no_remaining_slot(
            (size, mut conditions) in
                (1u16..8).prop_flat_map(|size| (Just(size), conditions(size))),
            rf in 1u8..6,
            request in 0u8..4,
            again in any::<bool>(),
        ) {
            let mut old = founded(size, rf);
            let request = match request {
                0 => Some(TopologyRequest::Join(newcomer(9, 99))),
                1 => Some(TopologyRequest::Leave(NodeNum(1))),
                2 => Some(TopologyRequest::ReplicationFactor(rf + 1)),
                _ => None,
            };
            old = request.and_then(|request| begin(&old, &request).ok()).unwrap_or(old);
            let alive = old.members.last().unwrap().node;
            conditions
                .entry(alive)
                .and_modify(|found| {
                    if *found == Lost {
                        *found = Whole
                    }
                })
                .or_insert(Whole);
            for _ in 0..=u8::from(again) {
                let next = recovered(&old, &conditions, NOW_MS);
                prop_assert!(next.check().is_ok(), "{:?}", next.check());
                prop_assert!(next.epoch > old.epoch);
                let listed = |node: &NodeNum| next.member(*node).is_some();
                for (node, condition) in &conditions {
                    prop_assert_eq!(listed(node), *condition != Lost);
                }
                for slot in Slot::all() {
                    let kept =
                        next.previous_replicas(slot).unwrap_or_else(|| next.home_replicas(slot));
                    let had = old
                        .previous_replicas(slot)
                        .unwrap_or_default()
                        .iter()
                        .chain(old.home_replicas(slot));
                    let left: Vec<&NodeNum> = had.filter(|node| listed(node)).collect();
                    prop_assert!(
                        left.is_empty() || kept.iter().all(|node| left.contains(&node)),
                        "{} {:?}",
                        slot,
                        kept
                    );
                    let whole = |node: &NodeNum| conditions[node] == Whole;
                    let had =
                        old.previous_replicas(slot).unwrap_or_else(|| old.home_replicas(slot));
                    let last = had.iter().filter(|node| whole(node) && kept.contains(node)).count();
                    let fit = kept.iter().all(whole) && kept.len() - last < majority(kept.len());
                    prop_assert!(!had.iter().any(whole) || fit, "{} {:?}", slot, kept);
                }
                conditions.retain(|node, _| listed(node));
                conditions
                    .iter_mut()
                    .filter(|(node, _)| **node != alive)
                    .take(1)
                    .for_each(|(_, found)| *found = Lost);
                old = next;
            }
        }
    }
}
