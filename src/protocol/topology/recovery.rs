//! Recovery from a lost majority: the remaining members continue without the lost ones.
//!
//! No node can know that a member is permanently lost, so an operator has to declare it. One of the
//! surviving members then creates the next topology alone, without a vote, and lists only the
//! members that respond. Each slot stays on its surviving replicas, and is copied from
//! them until it is fully replicated again.
//!
//! A replica is *whole* if it is reachable and has everything that it acknowledged. A slot
//! continues with the first of these that exists, and its other replicas start empty:
//!
//! - enough whole replicas to have every strict write;
//! - fewer whole replicas, plus one that was gaining the slot, up to two in total;
//! - up to N members that have any part of the slot, complete copies first;
//! - no data, since rows from earlier epochs may belong to deleted keys.
//!
//! Invariants:
//! - A recovery uses the wall clock in milliseconds as its epoch. Ordinary topology changes never
//!   reach such a high epoch, so lost members are fenced off if they return. If both sides of a
//!   network partition recover, the later recovery wins.
//! - The last surviving rows of a slot are kept, whichever member holds them. A member drops its
//!   rows only if the slot has an intact replica.
//! - A recovery cancels pending rebuilds ([`happened_between`]), because two rebuilding members
//!   would otherwise wait for each other. They catch up like newly joined members instead.
//! - The recovery is encoded as a change of the replication factor to its current value, so that
//!   older releases can read the topology.
//!
//! Caveat: with a replication factor of five or more, a write may be on only one of three or more
//! surviving replicas. [`Losses::at_risk`] counts such slots. Likewise, if three or more members
//! survive but none is intact, each may hold different writes. Anti-entropy spreads them later.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Epoch, NodeNum, PendingChange, Slot, Topology, TopologyChange, majority};

use crate::topology::planner;
use crate::topology::ring::Ring;
use crate::topology::slot_sources::SlotSources;

/// A recovery advances the epoch by at least this much, even if the clock is far behind.
const EPOCH_JUMP_MIN: u64 = 1_000_000;

/// The state of a member, as found by the node that runs the recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberCondition {
    /// The member replies, and has everything that it acknowledged.
    Intact,
    /// The member replies, but does not have all its slots yet.
    Rebuilding,
    /// The member does not reply.
    Lost,
}

pub type MemberConditions = BTreeMap<NodeNum, MemberCondition>;

/// How many of the 256 slots lost copies, and what this means for their writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Slots with all their copies.
    pub complete: usize,
    /// Slots that lost copies but still have every write that reached a majority.
    pub safe: usize,
    /// Slots with so few copies left that acknowledged writes may be missing.
    pub at_risk: usize,
    /// Slots without an intact replica. Any rows that other members had already fetched are kept.
    pub lost: usize,
}

fn members_in_condition(
    conditions: &MemberConditions,
    wanted: MemberCondition,
) -> BTreeSet<NodeNum> {
    conditions
        .iter()
        .filter(|(_, condition)| **condition == wanted)
        .map(|(node, _)| *node)
        .collect()
}

/// Whether every majority of the `left` surviving replicas overlaps every majority of the original
/// `copies`, and so sees every acknowledged write.
fn quorums_overlap(left: usize, copies: usize) -> bool {
    left > 0 && majority(left) + majority(copies) > copies
}

/// Returns the number of intact copies of the slot, and the original number of copies.
fn copies_left(topology: &Topology, intact: &BTreeSet<NodeNum>, slot: Slot) -> (usize, usize) {
    // During a topology change, only the previous replicas are sure to have the whole slot.
    let copies = topology.previous_replicas(slot).unwrap_or_else(|| topology.home_replicas(slot));
    (copies.iter().filter(|node| intact.contains(node)).count(), copies.len())
}

/// Returns the slots that are lost or at risk.
pub fn slots_with_losses(topology: &Topology, conditions: &MemberConditions) -> BTreeSet<Slot> {
    let intact = members_in_condition(conditions, MemberCondition::Intact);
    let is_unsafe = |slot: &Slot| {
        let (left, copies) = copies_left(topology, &intact, *slot);
        !quorums_overlap(left, copies)
    };
    Slot::all().filter(is_unsafe).collect()
}

/// Classifies the slots by how many intact copies they have left.
pub fn assess_losses(topology: &Topology, conditions: &MemberConditions) -> Losses {
    let intact = members_in_condition(conditions, MemberCondition::Intact);
    let mut losses = Losses::default();
    for slot in Slot::all() {
        let (left, copies) = copies_left(topology, &intact, slot);
        let tally = match left {
            0 => &mut losses.lost,
            left if left == copies => &mut losses.complete,
            left if quorums_overlap(left, copies) => &mut losses.safe,
            _ => &mut losses.at_risk,
        };
        *tally += 1;
    }
    losses
}

/// Whether the cluster cannot continue without a recovery. That is the case if a majority of the
/// voters is no longer available, or if too few intact replicas remain to rebuild some member's
/// slots.
pub fn is_needed(topology: &Topology, conditions: &MemberConditions) -> bool {
    let intact = members_in_condition(conditions, MemberCondition::Intact);
    let lost = members_in_condition(conditions, MemberCondition::Lost);

    let voters = topology.voters().count();
    if topology.voters().filter(|m| !lost.contains(&m.node)).count() < majority(voters) {
        return true;
    }

    let ring = Ring::new(topology.clone().into());
    let is_stuck = |node: &NodeNum, slot: Slot| {
        let placement = ring.placement(slot);
        placement.is_home(*node)
            && !SlotSources::for_rebuild(placement, *node).is_satisfied(&intact, None)
    };
    conditions
        .keys()
        .filter(|node| !intact.contains(node))
        .any(|node| Slot::all().any(|slot| is_stuck(node, slot)))
}

/// Whether the cluster needs a recovery if the members that are down never return.
pub fn is_needed_if_members_lost(
    topology: &Topology,
    down: &[NodeNum],
    rebuilding: &[NodeNum],
) -> bool {
    if down.is_empty() {
        return false;
    }

    let condition = |node| {
        if down.contains(&node) {
            MemberCondition::Lost
        } else if rebuilding.contains(&node) {
            MemberCondition::Rebuilding
        } else {
            MemberCondition::Intact
        }
    };
    let conditions = topology.members.iter().map(|m| (m.node, condition(m.node))).collect();
    is_needed(topology, &conditions)
}

/// Returns the members that keep their rows of a slot through the recovery. All other replicas copy
/// the slot from scratch.
fn surviving_replicas(
    topology: &Topology,
    conditions: &MemberConditions,
    slot: Slot,
) -> Vec<NodeNum> {
    let after = topology.home_replicas(slot);
    let before = topology.previous_replicas(slot).unwrap_or(after);
    let gained = || after.iter().filter(|node| !before.contains(node));
    let is_intact = |node: &&NodeNum| conditions.get(node) == Some(&MemberCondition::Intact);
    let is_survivor = |node: &&NodeNum| {
        conditions.get(node).is_some_and(|condition| *condition != MemberCondition::Lost)
    };

    let mut sources: Vec<NodeNum> = before.iter().filter(is_intact).copied().collect();
    if sources.is_empty() {
        // No previous replica is intact, so keep all survivors, each of which may have rows that
        // the others lack. Intact members come first, because the caller truncates this list to the
        // replication factor.
        sources.extend(before.iter().chain(gained()).filter(is_survivor));
        sources.sort_by_key(|node| !is_intact(&node));
    } else if !quorums_overlap(sources.len(), before.len()) {
        // A write that these replicas missed may survive on a member that was gaining the slot.
        // Stop at two sources, so that a majority includes both and no write is overlooked.
        sources.extend(gained().filter(is_intact).take(2usize.saturating_sub(sources.len())));
    }
    sources
}

/// Whether a recovery took place between these epochs. Any other step advances the epoch by one.
pub fn happened_between(older: Epoch, newer: Epoch) -> bool {
    newer.0 >= older.0.saturating_add(EPOCH_JUMP_MIN)
}

/// Returns the topology without the lost members.
pub fn recovered_topology(
    topology: &Topology,
    conditions: &MemberConditions,
    now_ms: u64,
) -> Topology {
    let lost = members_in_condition(conditions, MemberCondition::Lost);
    let mut next = topology.clone();
    next.epoch = Epoch(now_ms.max(topology.epoch.0 + EPOCH_JUMP_MIN));
    next.rf = topology.moving.as_ref().map_or(topology.rf, |moving| moving.rf);
    next.members.retain(|m| !lost.contains(&m.node));

    let mut source_ring: Vec<Vec<NodeNum>> =
        Slot::all().map(|slot| surviving_replicas(topology, conditions, slot)).collect();
    for sources in &mut source_ring {
        sources.truncate(next.rf.into());
    }
    next.ring = planner::plan(&next.members, next.rf, Some(&source_ring));

    // A slot with no surviving copy has nothing to transfer, so assign it directly to its new
    // replicas.
    for (sources, homes) in source_ring.iter_mut().zip(&next.ring) {
        if sources.is_empty() {
            sources.clone_from(homes);
        }
    }

    next.moving = Some(PendingChange {
        since: next.epoch,
        change: TopologyChange::ReplicationFactor,
        rf: next.rf,
        ring: source_ring,
    });
    if next.moving_slots().next().is_none() {
        next.moving = None;
    }
    next
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::MemberCondition::{Intact, Lost, Rebuilding};
    use super::*;
    use crate::topology::change::{TopologyRequest, begin, complete};
    use crate::topology::testing::{initial_topology, newcomer};

    const NOW_MS: u64 = 1_700_000_000_000;

    fn found(conditions: &[MemberCondition]) -> MemberConditions {
        (1..).map(NodeNum).zip(conditions.iter().copied()).collect()
    }

    fn members(topology: &Topology) -> Vec<(u16, u32)> {
        topology.members.iter().map(|m| (m.node.0, m.weight)).collect()
    }

    #[test]
    fn last_member_owns_every_slot() {
        for (size, rf, expected_losses) in [
            (2, 2, Losses { safe: 256, ..Losses::default() }),
            (3, 3, Losses { at_risk: 256, ..Losses::default() }),
            (5, 5, Losses { at_risk: 256, ..Losses::default() }),
        ] {
            let old = initial_topology(size, rf);
            let conditions: MemberConditions =
                (1..=size).map(|n| (NodeNum(n), if n == 1 { Intact } else { Lost })).collect();
            assert!(is_needed(&old, &conditions), "{size} members");
            assert_eq!(assess_losses(&old, &conditions), expected_losses, "{size} members");

            let next = recovered_topology(&old, &conditions, NOW_MS);
            next.check().unwrap();
            assert_eq!((members(&next), next.epoch, next.rf), (vec![(1, 1)], Epoch(NOW_MS), rf));
            assert_eq!((&next.moving, next.next_writer), (&None, old.next_writer));
            assert!(next.ring.iter().all(|homes| homes == &[NodeNum(1)]));

            let grown = begin(&next, &TopologyRequest::Join(newcomer(2, 22))).unwrap();
            assert!(grown.check().is_ok(), "a new instance can join");
            assert!(grown.moving_slots().count() == 256, "a new instance can join");
        }
    }

    #[test]
    fn slots_are_copied_from_the_remaining_replicas() {
        let old = initial_topology(5, 3);
        let conditions = found(&[Intact, Intact, Lost, Lost, Lost]);
        let next = recovered_topology(&old, &conditions, NOW_MS);
        next.check().unwrap();

        let tally = assess_losses(&old, &conditions);
        assert!(tally.lost > 0, "{tally:?}");
        assert!(tally.at_risk > 0, "{tally:?}");
        assert!(tally.safe > 0, "{tally:?}");
        assert!(tally.complete == 0, "{tally:?}");
        assert_eq!(tally.lost + tally.at_risk + tally.safe, Slot::COUNT);
        assert_eq!(slots_with_losses(&old, &conditions).len(), tally.lost + tally.at_risk);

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
            (3, 3, &[Intact, Intact, Intact][..], false),
            (3, 3, &[Intact, Intact, Lost], false),
            (3, 3, &[Intact, Rebuilding, Intact], false),
            (3, 3, &[Intact, Rebuilding, Lost], true),
            (3, 3, &[Intact, Rebuilding, Rebuilding], true),
            (2, 2, &[Intact, Rebuilding], false),
            (2, 2, &[Intact, Lost], true),
            (4, 4, &[Intact, Intact, Lost, Lost], true),
            (5, 2, &[Intact, Intact, Intact, Lost, Lost], true),
            (5, 1, &[Intact, Intact, Intact, Lost, Lost], false),
        ] {
            assert_eq!(
                is_needed(&initial_topology(size, rf), &found(conditions)),
                needed,
                "{size} {rf} {conditions:?}"
            );
        }
    }

    /// Finds a slot that `homes` used to own, and returns its new replicas and their sources.
    fn placement_after_recovery(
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
        let old = initial_topology(3, 3);
        let next = recovered_topology(&old, &found(&[Rebuilding, Intact, Rebuilding]), NOW_MS);
        next.check().unwrap();
        assert_eq!(members(&next), [(1, 1), (2, 1), (3, 1)]);
        assert_eq!(
            placement_after_recovery(&old, &next, [1, 2]),
            ([1, 2, 3].map(NodeNum).into(), Some(vec![NodeNum(2)]))
        );
        assert!(happened_between(old.epoch, next.epoch));
        assert!(!happened_between(next.epoch, Epoch(next.epoch.0 + 9)));
    }

    #[test]
    fn rebuilding_member_keeps_the_last_rows_of_a_slot() {
        let old = initial_topology(3, 2);
        let conditions = found(&[Rebuilding, Lost, Intact]);
        let next = recovered_topology(&old, &conditions, NOW_MS);
        next.check().unwrap();

        let both: Vec<NodeNum> = [1, 3].map(NodeNum).into();
        for (homes, source) in [([1, 2], 1), ([1, 3], 3), ([2, 3], 3)] {
            assert_eq!(
                placement_after_recovery(&old, &next, homes),
                (both.clone(), Some(vec![NodeNum(source)])),
                "{homes:?}"
            );
        }
        assert!(assess_losses(&old, &conditions).lost > 0, "some slots have no whole replica left");

        let none_whole = recovered_topology(
            &initial_topology(3, 3),
            &found(&[Lost, Rebuilding, Rebuilding]),
            NOW_MS,
        );
        none_whole.check().unwrap();
        assert_eq!(
            (members(&none_whole), &none_whole.moving),
            (vec![(2, 1), (3, 1)], &None),
            "both members keep their slots"
        );
    }

    /// n4 joined while n3 was down, and caught up. Then n3 came back, and n1 and n2 were lost.
    #[test]
    fn copy_made_by_a_change_is_kept_along_with_an_older_one() {
        let old = begin(&initial_topology(3, 3), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        let slot =
            old.moving_slots().find(|slot| old.home_replicas(*slot).contains(&NodeNum(3))).unwrap();

        let next = recovered_topology(&old, &found(&[Lost, Lost, Intact, Intact]), NOW_MS);
        next.check().unwrap();
        let mut kept = next.previous_replicas(slot).unwrap_or(next.home_replicas(slot)).to_vec();
        kept.sort();
        assert_eq!(kept, [3, 4].map(NodeNum));

        let one_left = recovered_topology(&old, &found(&[Lost, Intact, Intact, Intact]), NOW_MS);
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
        let old = begin(&initial_topology(3, 2), &TopologyRequest::Join(newcomer(4, 4))).unwrap();
        let matches = |slot: &Slot| {
            old.previous_replicas(*slot).is_some_and(|nodes| !nodes.contains(&NodeNum(3)))
        };
        let slot = old.moving_slots().find(matches).unwrap();

        let next =
            recovered_topology(&old, &found(&[Rebuilding, Rebuilding, Intact, Intact]), NOW_MS);
        let sources = next.previous_replicas(slot).unwrap_or(next.home_replicas(slot));
        assert!(sources.contains(&NodeNum(4)), "{sources:?}");
    }

    #[test]
    fn every_majority_of_sources_includes_the_last_intact_replica() {
        let old = begin(&initial_topology(5, 3), &TopologyRequest::ReplicationFactor(5)).unwrap();
        let slot = Slot::all()
            .find(|slot| old.previous_replicas(*slot).unwrap().contains(&NodeNum(1)))
            .unwrap();
        let others =
            old.previous_replicas(slot).unwrap().iter().copied().filter(|node| node.0 != 1);
        let mut conditions = found(&[Intact; 5]);
        conditions.extend(others.map(|node| (node, Lost)));

        let kept = surviving_replicas(&old, &conditions, slot);
        assert!(kept[0] == NodeNum(1), "{kept:?}");
        assert!(kept.len() == 2, "{kept:?}");

        conditions.insert(NodeNum(1), Rebuilding);
        assert_eq!(
            surviving_replicas(&old, &conditions, slot).len(),
            3,
            "each replica may have other rows"
        );
    }

    #[test]
    fn second_recovery_has_a_higher_epoch_at_any_clock_time() {
        let old = initial_topology(3, 3);
        let first = recovered_topology(&old, &found(&[Intact, Intact, Lost]), NOW_MS);
        let second = recovered_topology(&first, &found(&[Intact, Lost]), 5);
        assert_eq!(second.epoch, Epoch(NOW_MS + EPOCH_JUMP_MIN));
    }

    fn conditions(size: u16) -> impl Strategy<Value = MemberConditions> {
        let condition = prop_oneof![Just(Intact), Just(Rebuilding), Just(Lost)];
        prop::collection::vec(condition, usize::from(size)).prop_map(|found| self::found(&found))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// A recovery may interrupt any topology change, or another recovery. The result is always
        /// valid, lists no lost member, and keeps every slot for which some member still has rows.
        #[test]
        fn every_recovery_is_valid_and_loses_no_remaining_slot(
            (size, mut conditions) in
                (1u16..8).prop_flat_map(|size| (Just(size), conditions(size))),
            rf in 1u8..6,
            request in 0u8..4,
            again in any::<bool>(),
        ) {
            let mut old = initial_topology(size, rf);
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
                        *found = Intact
                    }
                })
                .or_insert(Intact);

            for _ in 0..=u8::from(again) {
                let next = recovered_topology(&old, &conditions, NOW_MS);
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

                    let intact = |node: &NodeNum| conditions[node] == Intact;
                    let had =
                        old.previous_replicas(slot).unwrap_or_else(|| old.home_replicas(slot));
                    let last =
                        had.iter().filter(|node| intact(node) && kept.contains(node)).count();
                    let fit = kept.iter().all(intact) && kept.len() - last < majority(kept.len());
                    prop_assert!(!had.iter().any(intact) || fit, "{} {:?}", slot, kept);
                }

                conditions.retain(|node, _| listed(node));
                if let Some((_, victim)) = conditions.iter_mut().find(|(node, _)| **node != alive) {
                    *victim = Lost;
                }
                old = next;
            }
        }
    }
}
