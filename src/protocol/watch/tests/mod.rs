//! Tests of the watch state machine.

mod model;

use std::sync::Arc;

use a3_types::{
    ChangeKind, Hlc, InstanceId, Key, PendingChange, Topology, TopologyChange, Version, WriterId,
};
use uuid::Uuid;

use super::*;
use crate::topology::testing::topology;

fn ring(epoch: u64, members: u16, rf: u8) -> Arc<Ring> {
    Arc::new(Ring::new(topology(epoch, members, rf)))
}

/// Returns the topology of the next epoch, with this change.
fn next_epoch(ring: &Ring, change: impl FnOnce(&mut Topology)) -> Arc<Ring> {
    let mut next = (**ring.topology()).clone();
    next.epoch = Epoch(next.epoch.0 + 1);
    change(&mut next);
    Arc::new(Ring::new(Arc::new(next)))
}

/// Begins a change that shifts every slot by this many members.
fn begin(by: u16, rf: u8) -> impl FnOnce(&mut Topology) {
    move |next| {
        let since = next.epoch;
        let change = TopologyChange::ReplicationFactor;
        let before = std::mem::take(&mut next.ring);
        let members = next.members.len() as u16;
        let homes = |slot: u16| {
            (0..rf.into()).map(|i: u16| NodeNum((slot + by + i) % members + 1)).collect()
        };
        next.ring = (0..Slot::COUNT as u16).map(homes).collect();
        next.moving = Some(PendingChange { since, change, rf: next.rf, ring: before });
        next.rf = rf;
    }
}

fn complete(next: &mut Topology) {
    next.moving = None;
}

fn abort(next: &mut Topology) {
    let moving = next.moving.take().unwrap();
    next.rf = moving.rf;
    next.ring = moving.ring;
}

fn change(key: &str, version: u64) -> KeyChange {
    let version = Version::plain(Hlc(version), WriterId(1));
    KeyChange { key: Key::new(key.to_owned()).unwrap(), version, kind: ChangeKind::Delete }
}

fn page(boot: u64, seq: u64, reaches: bool, changes: Vec<KeyChange>) -> ChangesPage {
    ChangesPage { changes, at: LogPosition { boot, seq }, reaches, more: false }
}

#[test]
fn watch_catches_up_once_it_has_read_all_busy_members_and_covered_all_slots() {
    let [one, two, three] = [1, 2, 3].map(NodeNum);
    let mut watch = WatchMachine::new(ring(1, 3, 3), all_slots(), None).unwrap();
    for node in [one, two, three] {
        watch.on_page(node, page(1, 0, false, vec![]), (0, 0)).unwrap();
    }
    watch.activate();

    watch.on_page(one, page(1, 1, true, vec![change("k", 1)]), (11, 12)).unwrap();
    watch.on_page(two, page(1, 0, true, vec![]), (10, 12)).unwrap();
    assert!(!watch.has_caught_up(10, &[]), "n2 was asked too early");

    watch.on_page(two, page(1, 0, true, vec![]), (12, 13)).unwrap();
    assert!(watch.has_caught_up(10, &[one]));
    assert!(!watch.has_caught_up(10, &[three]));
    assert_eq!(
        [13, 12 + WRITE_IN_FLIGHT_MS].map(|now| watch.members_with_recent_changes(now)),
        [vec![one], vec![]]
    );

    watch.on_page(three, page(2, 0, false, vec![]), (13, 14)).unwrap();
    assert!(watch.has_caught_up(10, &[]), "n3 has lost its log, but the others cover");

    watch.on_page(three, page(2, 0, true, vec![]), (21, 22)).unwrap();
    watch.on_page(two, page(1, 0, true, vec![]), (21, 22)).unwrap();
    assert!(!watch.has_caught_up(20, &[]), "n3 does not cover yet");
}

fn all_slots() -> SlotSet {
    Slot::all().collect()
}

/// Returns an active watch of three members with two copies.
fn active_watch() -> WatchMachine {
    let mut watch = WatchMachine::new(ring(1, 3, 2), all_slots(), None).unwrap();
    for node in 1..=3 {
        assert_eq!(watch.log_position(NodeNum(node)), None);
        assert_eq!(watch.on_page(NodeNum(node), page(1, 10, false, vec![]), (0, 1)), Ok(vec![]));
        // Two logs of each group of three are enough.
        assert_eq!(
            (watch.covers_all_slots(), watch.has_pending_members()),
            (node >= 2, node < 3),
            "{node}"
        );
    }
    watch.activate();
    watch
}

fn resumed(cursor: &Cursor) -> Result<WatchMachine, WatchGone> {
    WatchMachine::new(ring(1, 3, 2), all_slots(), Some(cursor))
}

fn lose_log(watch: &mut WatchMachine, node: u16, now_ms: u64) -> Result<Vec<KeyChange>, WatchGone> {
    watch.on_page(NodeNum(node), page(2, 3, false, vec![]), (now_ms, now_ms))
}

fn read_to_end(watch: &mut WatchMachine, node: u16, sent_ms: u64) {
    let LogPosition { boot, seq } = watch.log_position(NodeNum(node)).unwrap();
    assert_eq!(
        watch.on_page(NodeNum(node), page(boot, seq + 1, true, vec![]), (sent_ms, sent_ms)),
        Ok(vec![])
    );
}

#[test]
fn change_on_two_replicas_is_reported_once() {
    let mut watch = active_watch();
    let reported =
        watch.on_page(NodeNum(1), page(1, 12, true, vec![change("a", 5), change("b", 6)]), (2, 3));
    assert_eq!(reported, Ok(vec![change("a", 5), change("b", 6)]));

    let reported = watch.on_page(
        NodeNum(2),
        page(1, 13, true, vec![change("a", 4), change("a", 5), change("a", 7)]),
        (2, 3),
    );
    assert_eq!(reported, Ok(vec![change("a", 7)]));

    assert_eq!(watch.log_position(NodeNum(2)), Some(LogPosition { boot: 1, seq: 13 }));
    let places: Vec<u64> = watch.cursor().places.iter().map(|(_, at)| at.seq).collect();
    assert_eq!(places, [12, 13, 10]);
}

#[test]
fn restarted_member_covers_again_after_the_others_caught_up() {
    let mut watch = active_watch();
    assert_eq!(lose_log(&mut watch, 1, 1_000), Ok(vec![]));
    assert_eq!(watch.cursor().places.iter().map(|(node, _)| node.0).collect::<Vec<_>>(), [2, 3]);

    read_to_end(&mut watch, 2, 1_000 + WRITE_IN_FLIGHT_MS - 1);
    read_to_end(&mut watch, 3, 1_000 + WRITE_IN_FLIGHT_MS);
    assert_eq!(watch.log_position(NodeNum(1)), Some(LogPosition { boot: 2, seq: 3 }));

    let mut too_soon = WatchMachine { members: watch.members.clone(), ..active_watch() };
    assert!(
        matches!(lose_log(&mut too_soon, 2, 6_500), Err(WatchGone::Forgotten(_))),
        "no log covers the slots of nodes 1 and 2"
    );

    read_to_end(&mut watch, 2, 1_000 + WRITE_IN_FLIGHT_MS);
    assert_eq!(watch.cursor().places.len(), 3);
    assert_eq!(lose_log(&mut watch, 2, 6_500), Ok(vec![]));
}

/// Returns an active watch of slot 0, whose home replicas are nodes 1 and 2, and whose fallback is
/// node 3. As far as this watch knows, node 3 owns no slot.
fn watch_of_slot_0() -> WatchMachine {
    let mut watch = WatchMachine::new(ring(1, 5, 2), slot_0(), None).unwrap();
    for node in 1..=3 {
        watch.on_page(NodeNum(node), page(1, 10, false, vec![]), (0, 1)).unwrap();
    }
    watch.activate();
    watch
}

fn slot_0() -> SlotSet {
    [Slot(0)].into_iter().collect()
}

fn resumed_slot_0(cursor: &Cursor) -> WatchMachine {
    let cursor = Cursor::from_bytes(&cursor.to_bytes()).unwrap();
    WatchMachine::new(ring(1, 5, 2), slot_0(), Some(&cursor)).unwrap()
}

#[test]
fn restarted_member_covers_slots_whose_group_replied() {
    let mut watch = WatchMachine::new(ring(1, 5, 2), all_slots(), None).unwrap();
    for node in 1..=5 {
        watch.on_page(NodeNum(node), page(1, 10, false, vec![]), (0, 1)).unwrap();
    }
    watch.activate();
    assert_eq!(lose_log(&mut watch, 1, 1_000), Ok(vec![]));
    for node in [2, 3, 5] {
        read_to_end(&mut watch, node, 7_000);
    }

    // Node 4 has not replied. Of the groups of node 1, it is only in the one with node 5.
    let mut other = WatchMachine { members: watch.members.clone(), ..watch_of_slot_0() };
    other.slots = all_slots();
    assert_eq!(lose_log(&mut other, 2, 7_500), Ok(vec![]));
    assert!(matches!(lose_log(&mut watch, 5, 7_500), Err(WatchGone::Forgotten(_))));
}

#[test]
fn watch_ends_if_a_home_replica_and_the_fallback_restart() {
    let mut watch = watch_of_slot_0();

    assert_eq!(lose_log(&mut watch, 1, 1_000), Ok(vec![]));
    assert_eq!(lose_log(&mut watch, 3, 1_000), Err(WatchGone::Forgotten(Slot(0))));
}

#[test]
fn cursor_remembers_the_gap_of_a_fallback_without_slots() {
    let mut watch = watch_of_slot_0();
    assert_eq!(lose_log(&mut watch, 3, 1_000), Ok(vec![]));

    let mut watch = resumed_slot_0(&watch.cursor());

    assert_eq!(lose_log(&mut watch, 1, 1_000), Err(WatchGone::Forgotten(Slot(0))));
}

#[test]
fn cursor_that_does_not_mention_the_fallback_survives_one_restart() {
    let mut cursor = watch_of_slot_0().cursor();
    cursor.places.retain(|(node, _)| *node != NodeNum(3));
    let mut watch = resumed_slot_0(&cursor);

    assert_eq!(lose_log(&mut watch, 1, 1_000), Ok(vec![]));
    assert_eq!(watch.on_page(NodeNum(3), page(1, 10, false, vec![]), (0, 1)), Ok(vec![]));
    read_to_end(&mut watch, 2, 1_000);

    assert!(watch.covers_all_slots());
    assert_eq!(lose_log(&mut watch, 2, 2_000), Err(WatchGone::Forgotten(Slot(0))));
}

#[test]
fn watch_ends_if_a_slot_gets_another_fallback() {
    let mut watch = watch_of_slot_0();
    let next = next_epoch(&watch.ring, |next| next.ring[1] = vec![NodeNum(2), NodeNum(4)]);

    assert_eq!(watch.switch_ring(next), Err(WatchGone::Epoch { from: Epoch(1), to: Epoch(2) }));
}

#[test]
fn member_that_replies_after_activation_does_not_cover_yet() {
    let mut watch = WatchMachine::new(ring(1, 3, 2), all_slots(), None).unwrap();
    for node in [1, 2] {
        assert_eq!(watch.on_page(NodeNum(node), page(1, 10, false, vec![]), (0, 1)), Ok(vec![]));
    }
    watch.activate();

    assert_eq!(watch.on_page(NodeNum(3), page(1, 10, false, vec![]), (0, 1)), Ok(vec![]));
    assert_eq!(watch.cursor().places.len(), 2);
    assert!(
        matches!(lose_log(&mut watch, 1, 2), Err(WatchGone::Forgotten(_))),
        "the earlier changes of node 3 are unknown"
    );
}

#[test]
fn watch_ends_if_the_only_replica_restarts() {
    let mut watch = WatchMachine::new(ring(1, 1, 1), all_slots(), None).unwrap();
    assert_eq!(watch.on_page(NodeNum(1), page(1, 1, false, vec![]), (0, 1)), Ok(vec![]));
    assert!(watch.covers_all_slots());

    watch.activate();
    assert_eq!(
        watch.on_page(NodeNum(1), page(2, 0, false, vec![]), (2, 3)),
        Err(WatchGone::Forgotten(Slot(0)))
    );
}

#[test]
fn cursor_is_valid_while_every_slot_is_covered() {
    let cursor = active_watch().cursor();
    let mut watch = resumed(&cursor).unwrap();
    assert_eq!(watch.log_position(NodeNum(3)), Some(LogPosition { boot: 1, seq: 10 }));

    assert_eq!(lose_log(&mut watch, 1, 1_000), Ok(vec![]));
    assert!(!watch.covers_all_slots());
    read_to_end(&mut watch, 2, 1_000);
    assert!(!watch.covers_all_slots(), "no replica of the slots on nodes 1 and 3 has replied");
    read_to_end(&mut watch, 3, 1_000);
    assert!(watch.covers_all_slots());

    let mut watch = resumed(&cursor).unwrap();
    assert_eq!(lose_log(&mut watch, 1, 1_000), Ok(vec![]));
    assert!(matches!(lose_log(&mut watch, 2, 1_000), Err(WatchGone::Forgotten(_))));

    let few = Cursor { places: vec![(NodeNum(1), LogPosition::default())], ..cursor.clone() };
    assert!(matches!(resumed(&few), Err(WatchGone::Forgotten(_))));
    assert_eq!(
        resumed(&Cursor { cluster: 1, ..cursor.clone() }).unwrap_err(),
        WatchGone::ForeignCluster
    );
    let other = WatchMachine::new(ring(2, 3, 2), all_slots(), Some(&cursor)).unwrap_err();
    assert_eq!(other, WatchGone::Epoch { from: Epoch(1), to: Epoch(2) });
}

/// Returns a key of this slot.
fn key_of(ring: &Ring, slot: u8) -> String {
    (0u32..)
        .map(|n| n.to_string())
        .find(|name| ring.token(&Key::new(name.clone()).unwrap()).slot() == Slot(slot))
        .unwrap()
}

#[test]
fn watch_continues_while_the_same_members_cover_its_slots() {
    // With four members and two copies, slot 0 moves from nodes 1 and 2 to nodes 2 and 3. The other
    // slots move in the same way.
    let first = ring(1, 4, 2);
    let watch_of = |slots: SlotSet| {
        let mut watch = WatchMachine::new(first.clone(), slots, None).unwrap();
        for node in 1..=4 {
            watch.on_page(NodeNum(node), page(1, 10, false, vec![]), (0, 1)).unwrap();
        }
        watch.activate();
        watch
    };
    let moving = next_epoch(&first, begin(1, 2));
    let gone = |from, to| Err(WatchGone::Epoch { from: Epoch(from), to: Epoch(to) });

    let mut watch = watch_of(all_slots());
    let cursor = watch.cursor();
    assert_eq!(watch.switch_ring(moving.clone()), Ok(()));
    assert_eq!(
        (watch.epoch(), watch.log_position(NodeNum(1))),
        (Epoch(2), Some(LogPosition { boot: 1, seq: 10 }))
    );
    assert_eq!(
        watch.switch_ring(next_epoch(&moving, abort)),
        Ok(()),
        "the previous write sets always counted"
    );

    let mut watch = watch_of(all_slots());
    watch.switch_ring(moving.clone()).unwrap();
    assert_eq!(watch.switch_ring(next_epoch(&moving, complete)), gone(2, 3));
    assert_eq!(
        watch_of(all_slots()).switch_ring(next_epoch(&moving, abort)),
        gone(1, 3),
        "the watch has skipped an epoch"
    );

    // A cursor is valid in its own epoch, and in the next one if a change started there.
    assert!(WatchMachine::new(moving.clone(), all_slots(), Some(&cursor)).is_ok());
    assert_eq!(
        WatchMachine::new(moving.clone(), all_slots(), Some(&watch.cursor())).map(drop),
        Ok(())
    );
    for next in
        [next_epoch(&moving, abort), next_epoch(&first, |_| {}), next_epoch(&moving, |_| {})]
    {
        let resumed = WatchMachine::new(next.clone(), all_slots(), Some(&cursor));
        assert_eq!(resumed.map(drop), gone(1, next.epoch().0));
    }

    // Node 1 gets a new instance. The first watch follows node 1, and the second one does not.
    let replaced =
        next_epoch(&first, |next| next.members[0].instance = InstanceId(Uuid::from_u128(99)));
    assert_eq!(watch_of(all_slots()).switch_ring(replaced.clone()), gone(1, 2));
    let one = [Slot(1)].into_iter().collect();
    assert_eq!(watch_of(one).members().collect::<Vec<_>>(), [2, 3, 4].map(NodeNum));
    assert_eq!(watch_of(one).switch_ring(replaced), Ok(()));
}

#[test]
fn moving_slot_is_covered_only_by_its_previous_group() {
    let moving = next_epoch(&ring(1, 4, 2), begin(2, 2));
    let only = [Slot(0)].into_iter().collect();
    let watch = WatchMachine::new(moving.clone(), only, None).unwrap();
    assert_eq!(
        watch.members().collect::<Vec<_>>(),
        [1, 2, 3].map(NodeNum),
        "nodes 3 and 4 gain the slot, and node 3 is its previous fallback"
    );

    let mut watch = WatchMachine::new(moving.clone(), all_slots(), None).unwrap();
    for node in 3..=4 {
        watch.on_page(NodeNum(node), page(1, 10, false, vec![]), (0, 1)).unwrap();
    }
    assert!(watch.uncovered_slots().contains(Slot(0)));
    assert!(!watch.uncovered_slots().contains(Slot(2)));

    watch.on_page(NodeNum(1), page(1, 10, false, vec![]), (0, 1)).unwrap();
    watch.activate();
    let in_gained_slot = change(&key_of(&moving, 0), 5);
    let in_owned_slot = change(&key_of(&moving, 2), 5);

    let reported = watch.on_page(
        NodeNum(4),
        page(1, 12, true, vec![in_gained_slot.clone(), in_owned_slot.clone()]),
        (2, 3),
    );
    assert_eq!(reported, Ok(vec![in_owned_slot]), "the other change may come from read repair");
    assert_eq!(
        watch.on_page(NodeNum(1), page(1, 11, true, vec![in_gained_slot.clone()]), (2, 3)),
        Ok(vec![in_gained_slot])
    );

    let hint = change(&key_of(&moving, 0), 6);
    let reported = watch.on_page(NodeNum(3), page(1, 11, true, vec![hint.clone()]), (2, 3));
    assert_eq!(reported, Ok(vec![hint]));
}
