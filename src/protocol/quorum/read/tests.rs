//! Tests of the read state machine, one for each rule.

use a3_types::{
    Floor, Hlc, Level, NodeNum, PeerError, ReadPart, Refusal, ReplicaReply, ReplicaResult,
    ReplyError, Version,
};

use crate::peers::health_view::ClusterHealthView;
use crate::quorum::testing::*;
use crate::quorum::{QuorumState, Reachability, ReadMachine, ReadToSend};

fn machine(homes: &[u16], fallbacks: &[u16], level: Level) -> ReadMachine {
    ReadMachine::new(placement(&[homes], fallbacks), level, Hlc::ZERO, false)
}

fn record_request(to: u16) -> ReadToSend {
    ReadToSend { to: n(to), part: ReadPart::Record, hints: false }
}

fn version_request(to: u16) -> ReadToSend {
    ReadToSend { to: n(to), part: ReadPart::Version, hints: false }
}

fn from_fallback(to: u16) -> ReadToSend {
    ReadToSend { to: n(to), part: ReadPart::Record, hints: true }
}

fn record_reply(version: Option<Version>) -> ReplicaResult {
    Ok(ReplicaReply::Record {
        record: version.map(|v| record(v, Some("v"))),
        floor: Floor::default(),
    })
}

fn version_reply(version: Option<Version>) -> ReplicaResult {
    Ok(ReplicaReply::Version { seen: version.map(|v| summary(v, true)), floor: Floor::default() })
}

#[test]
fn read_asks_this_node_first_and_no_more_than_needed() {
    let mut machine = machine(&[1, 2, 3], &[4], Level::Quorum);
    assert_eq!(
        machine.start(&ClusterHealthView::new(n(3)), &all_up).as_slice(),
        [record_request(3), version_request(1)]
    );

    machine.on_reply(n(1), version_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Waiting);

    machine.on_reply(n(3), record_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert!(!machine.needs_repair());
    assert!(machine.is_strict());
}

#[test]
fn newer_version_is_fetched_and_written_back() {
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(1)), &all_up);

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    let requests = machine.on_reply(n(2), version_reply(Some(version(6, 2))), &all_up);
    assert_eq!(requests.as_slice(), [record_request(2)]);
    assert_eq!(machine.state(), QuorumState::Waiting);

    machine.on_reply(n(2), record_reply(Some(version(6, 2))), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert!(machine.needs_repair());
    assert_eq!(machine.up_to_date_nodes().as_slice(), [n(2)]);
    assert_eq!(machine.into_record().map(|r| r.version), Some(version(6, 2)));
}

#[test]
fn key_absent_on_all_replicas_needs_no_repair() {
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(9)), &all_up);

    machine.on_reply(n(1), record_reply(None), &all_up);
    machine.on_reply(n(2), version_reply(None), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert!(!machine.needs_repair());
    assert_eq!(machine.into_record(), None);
}

#[test]
fn missing_copy_needs_repair() {
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(1)), &all_up);

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    machine.on_reply(n(2), version_reply(None), &all_up);
    assert!(machine.needs_repair());
    assert_eq!(machine.up_to_date_nodes().as_slice(), [n(1)]);
}

#[test]
fn read_with_a_fallback_succeeds_but_is_not_strict() {
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    assert_eq!(
        machine.start(&ClusterHealthView::new(n(1)), &down(&[2])).as_slice(),
        [from_fallback(3)]
    );

    assert_eq!(
        machine.on_fallback_reply(n(3), record_reply(None), &all_up).as_slice(),
        [record_request(1)]
    );
    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert!(!machine.is_strict());
    assert!(!machine.needs_repair(), "a fallback without a hint does not differ");
}

#[test]
fn record_found_only_in_a_hint_is_written_back() {
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(1)), &down(&[2]));

    machine.on_fallback_reply(n(3), record_reply(Some(version(5, 1))), &all_up);
    machine.on_reply(n(1), record_reply(None), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert!(machine.needs_repair());
    assert!(machine.up_to_date_nodes().is_empty());
}

#[test]
fn levels_all_and_linearizable_use_no_fallbacks() {
    for level in [Level::All, Level::Linearizable] {
        let mut machine = machine(&[1, 2], &[3], level);
        machine.start(&ClusterHealthView::new(n(1)), &all_up);
        assert!(machine.on_reply(n(2), Err(PeerError::Lost), &all_up).is_empty());
        assert_eq!(machine.state(), QuorumState::Failed);
    }
}

#[test]
fn no_request_is_sent_if_the_level_cannot_be_met() {
    let cases: [(Level, &[u16], &[u16]); 4] = [
        (Level::All, &[2], &[1]),
        (Level::Linearizable, &[2], &[1]),
        (Level::Quorum, &[2, 3], &[1]),
        (Level::One, &[1, 2, 3], &[]),
    ];
    for (level, unreachable, reachable) in cases {
        let mut machine = machine(&[1, 2], &[3], level);
        assert!(
            machine.start(&ClusterHealthView::new(n(1)), &down(unreachable)).is_empty(),
            "{level}"
        );
        assert_eq!(machine.state(), QuorumState::Failed, "{level}");

        let not_asked: Vec<_> = machine
            .failures()
            .into_iter()
            .filter(|(_, error)| *error == ReplyError::NotAsked)
            .collect();
        assert_eq!(
            not_asked.into_iter().map(|(n, _)| n).collect::<Vec<_>>(),
            nodes(reachable),
            "{level}"
        );
    }
}

#[test]
fn read_of_a_moving_slot_is_sent_even_if_one_write_set_lacks_a_quorum() {
    let placement = placement(&[&[1, 2], &[2, 3]], &[]);
    let mut machine = ReadMachine::new(placement, Level::Linearizable, Hlc::ZERO, false);
    let first_is_down =
        |node| if node == n(1) { Reachability::Disconnected } else { Reachability::Reachable };

    assert_eq!(
        machine.start(&ClusterHealthView::new(n(2)), &first_is_down).len(),
        2,
        "a reply may bring the topology after the change"
    );
    assert_eq!(machine.state(), QuorumState::Waiting);
}

#[test]
fn read_at_one_tries_the_next_replica_after_a_failure() {
    let mut machine = machine(&[1, 2], &[3], Level::One);
    assert_eq!(
        machine.start(&ClusterHealthView::new(n(2)), &all_up).as_slice(),
        [record_request(2)]
    );

    let damaged: ReplicaResult = Ok(ReplicaReply::Refused(Refusal::Damaged));
    assert_eq!(machine.on_reply(n(2), damaged, &all_up).as_slice(), [version_request(1)]);
    let requests = machine.on_reply(n(1), version_reply(Some(version(5, 1))), &all_up);
    assert_eq!(requests.as_slice(), [record_request(1)], "its record is still needed");

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert!(machine.needs_repair(), "the damaged copy must be written again");
}

#[test]
fn fallback_cannot_prove_absence_at_level_one() {
    let mut machine = machine(&[1, 2], &[3], Level::One);
    assert_eq!(
        machine.start(&ClusterHealthView::new(n(9)), &down(&[1, 2])).as_slice(),
        [from_fallback(3)]
    );
    machine.on_fallback_reply(n(3), record_reply(None), &down(&[1, 2]));
    assert_eq!(machine.state(), QuorumState::Failed);

    let mut machine = self::machine(&[1, 2], &[3], Level::One);
    machine.start(&ClusterHealthView::new(n(9)), &down(&[1, 2]));
    machine.on_fallback_reply(n(3), record_reply(Some(version(5, 1))), &down(&[1, 2]));
    assert_eq!(machine.state(), QuorumState::Met);
}

#[test]
fn nodes_outside_the_group_are_not_asked() {
    let cases: [(&[u16], &[u16], &[u16]); 4] = [
        (&[1], &[2, 3], &[1]),
        (&[1, 2], &[3, 4, 5], &[1, 2]),
        (&[1, 2], &[3, 4, 5], &[2, 3]),
        (&[1, 2, 3], &[4, 5], &[1, 2]),
    ];
    for (homes, fallbacks, unreachable) in cases {
        let mut machine = machine(homes, fallbacks, Level::Quorum);

        let requests = machine.start(&ClusterHealthView::new(n(5)), &down(unreachable));

        assert!(requests.is_empty(), "{homes:?} without {unreachable:?}");
        assert_eq!(machine.state(), QuorumState::Failed);
    }
}

#[test]
fn damaged_row_does_not_complete_a_sloppy_quorum() {
    let mut machine = machine(&[1, 2], &[3, 4], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(3)), &down(&[1]));

    machine.on_fallback_reply(n(3), record_reply(None), &down(&[1]));
    machine.on_reply(n(2), Ok(ReplicaReply::Refused(Refusal::Damaged)), &down(&[1]));

    assert_eq!(machine.state(), QuorumState::Failed);
}

#[test]
fn read_asks_another_node_if_a_replica_is_silent() {
    let mut machine = machine(&[1, 2, 3, 4], &[5, 6], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(1)), &all_up);

    assert_eq!(machine.on_replica_timeout(&nodes(&[2]), &all_up).as_slice(), [version_request(4)]);
    assert_eq!(machine.on_replica_timeout(&nodes(&[3]), &all_up).as_slice(), [from_fallback(5)]);
    assert_eq!(machine.on_replica_timeout(&nodes(&[5]), &all_up).as_slice(), []);

    machine.on_reply(n(1), record_reply(None), &all_up);
    machine.on_reply(n(4), version_reply(None), &all_up);
    machine.on_reply(n(2), version_reply(None), &all_up);
    assert_eq!(machine.state(), QuorumState::Met, "the late reply still counts");
    assert!(machine.is_strict());
}

#[test]
fn timed_out_fetch_is_abandoned_for_other_replicas() {
    let mut machine = machine(&[1, 2, 3], &[], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(1)), &all_up);

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    assert_eq!(
        machine.on_reply(n(2), version_reply(Some(version(6, 1))), &all_up).as_slice(),
        [record_request(2)]
    );

    assert_eq!(machine.on_replica_timeout(&nodes(&[2]), &all_up).as_slice(), [version_request(3)]);
    machine.on_reply(n(3), version_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert_eq!(machine.record().map(|r| r.version), Some(version(5, 1)));
}

/// Sending a large value can take longer than the replica's timeout.
#[test]
fn timed_out_fetch_is_awaited_if_no_other_replica_is_left() {
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    let stored = Some(version(5, 1));
    machine.start(&ClusterHealthView::new(n(1)), &all_up);

    assert_eq!(
        machine.on_reply(n(2), version_reply(stored), &all_up).as_slice(),
        [record_request(2)]
    );
    assert!(machine.on_replica_timeout(&nodes(&[1, 2]), &all_up).is_empty());
    assert_eq!(machine.state(), QuorumState::Waiting);

    machine.on_reply(n(1), record_reply(stored), &all_up);
    machine.on_reply(n(2), record_reply(stored), &all_up);
    assert_eq!((machine.state(), machine.is_strict()), (QuorumState::Met, true));
}

#[test]
fn read_waits_for_every_copy_if_requested() {
    let mut machine =
        ReadMachine::new(placement(&[&[1, 2, 3]], &[]), Level::Quorum, Hlc::ZERO, true);
    assert_eq!(machine.start(&ClusterHealthView::new(n(1)), &all_up).len(), 3);

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    machine.on_reply(n(2), version_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Waiting);

    machine.on_reply(n(3), Err(PeerError::Lost), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert_eq!(machine.copies().len(), 2);
}

#[test]
fn missing_copy_is_omitted_at_the_deadline() {
    let mut machine =
        ReadMachine::new(placement(&[&[1, 2, 3]], &[]), Level::Quorum, Hlc::ZERO, true);
    machine.start(&ClusterHealthView::new(n(1)), &all_up);

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &all_up);
    assert_ne!(machine.clone().on_deadline(), QuorumState::Met, "one reply is not enough");

    machine.on_reply(n(2), version_reply(Some(version(5, 1))), &all_up);
    assert_eq!(machine.state(), QuorumState::Waiting);
    assert_eq!(machine.on_deadline(), QuorumState::Met);
    assert_eq!(machine.copies().len(), 2);
}

#[test]
fn recently_silent_node_is_asked_as_a_last_resort() {
    let n2_timed_out = |node: NodeNum| {
        if node == n(2) { Reachability::LastResort } else { Reachability::Reachable }
    };
    assert_eq!(
        machine(&[1, 2], &[3], Level::Quorum)
            .start(&ClusterHealthView::new(n(1)), &n2_timed_out)
            .as_slice(),
        [from_fallback(3)]
    );
    assert_eq!(
        machine(&[1, 2], &[], Level::Quorum)
            .start(&ClusterHealthView::new(n(1)), &n2_timed_out)
            .as_slice(),
        [record_request(1), version_request(2)]
    );
    assert_eq!(
        machine(&[1, 2], &[3], Level::All)
            .start(&ClusterHealthView::new(n(1)), &n2_timed_out)
            .as_slice(),
        [record_request(1), version_request(2)]
    );
    assert_eq!(
        machine(&[1, 2, 3], &[], Level::Quorum)
            .start(&ClusterHealthView::new(n(1)), &n2_timed_out)
            .as_slice(),
        [record_request(1), version_request(3)]
    );

    let only_fallback = |node: NodeNum| match node.0 {
        1 => Reachability::Reachable,
        2 => Reachability::Disconnected,
        _ => Reachability::LastResort,
    };
    assert_eq!(
        machine(&[1, 2], &[3], Level::Quorum)
            .start(&ClusterHealthView::new(n(1)), &only_fallback)
            .as_slice(),
        [from_fallback(3)]
    );
}

#[test]
fn failure_lists_unasked_and_avoided_replicas() {
    let mut machine = machine(&[1, 2], &[3], Level::All);
    assert!(machine.start(&ClusterHealthView::new(n(1)), &down(&[2])).is_empty());
    assert_eq!(machine.state(), QuorumState::Failed);

    let failed = machine.failures();
    assert_eq!(
        failed,
        [(n(1), ReplyError::NotAsked), (n(2), ReplyError::Peer(PeerError::Unreachable))]
    );
}

/// Starts a read on nodes 1 and 2 with a cached record of this version.
fn knowing(known: Version) -> ReadMachine {
    let known = record(known, Some("v"));
    let confirm =
        |to| ReadToSend { part: ReadPart::Confirmation(known.checksum), ..version_request(to) };
    let mut machine =
        machine(&[1, 2, 3], &[], Level::Quorum).with_cached_record(Some(known.clone()));
    assert_eq!(
        machine.start(&ClusterHealthView::new(n(1)), &all_up).as_slice(),
        [confirm(1), confirm(2)]
    );
    machine
}

#[test]
fn confirmed_record_is_returned_without_a_fetch() {
    let known = version(5, 1);
    for (other, needs_repair) in [(Some(known), false), (Some(version(4, 1)), true), (None, true)] {
        let mut machine = knowing(known);
        assert!(machine.on_reply(n(2), version_reply(Some(known)), &all_up).is_empty());
        assert!(machine.on_reply(n(1), version_reply(other), &all_up).is_empty());
        assert_eq!((machine.state(), machine.needs_repair()), (QuorumState::Met, needs_repair));
        assert_eq!(machine.into_record(), Some(record(known, Some("v"))));
    }
}

#[test]
fn known_record_that_no_replica_has_is_never_returned() {
    for stored in [None, Some(version(4, 1)), Some(version(6, 1))] {
        let mut machine = knowing(version(5, 1));
        let requests = [1, 2].map(|from| machine.on_reply(n(from), version_reply(stored), &all_up));
        for request in requests.into_iter().flatten() {
            assert_eq!(request.part, ReadPart::Record);
            machine.on_reply(request.to, record_reply(stored), &all_up);
        }

        assert_eq!(machine.state(), QuorumState::Met);
        assert_eq!(machine.into_record().map(|r| r.version), stored);
    }
}

#[test]
fn confirmed_record_gives_way_to_a_newer_one() {
    let mut machine = knowing(version(5, 1));
    let newer = Some(version(6, 1));
    machine.on_reply(n(1), version_reply(Some(version(5, 1))), &all_up);
    assert_eq!(
        machine.on_reply(n(2), version_reply(newer), &all_up).as_slice(),
        [record_request(2)]
    );
    machine.on_reply(n(2), record_reply(newer), &all_up);
    assert_eq!(machine.into_record().map(|r| r.version), newer);
}

#[test]
fn slow_replicas_are_asked_if_no_fallback_has_a_hint() {
    let homes_are_slow = |node: NodeNum| {
        if node <= n(2) { Reachability::Slow } else { Reachability::Reachable }
    };
    let mut machine = machine(&[1, 2], &[3, 4], Level::One);
    machine.start(&ClusterHealthView::new(n(3)), &homes_are_slow);

    machine.on_fallback_reply(n(3), record_reply(None), &homes_are_slow);
    let requests = machine.on_fallback_reply(n(4), record_reply(None), &homes_are_slow);
    assert_eq!(requests.as_slice(), [record_request(1)]);

    machine.on_reply(n(1), record_reply(Some(version(5, 1))), &homes_are_slow);
    assert_eq!(machine.state(), QuorumState::Met);
}

#[test]
fn home_replica_is_asked_again_after_a_fallback() {
    let stored = Some(version(5, 1));
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(1)), &all_up);
    machine.on_reply(n(1), record_reply(None), &all_up);
    machine.on_replica_timeout(&nodes(&[2]), &all_up);

    // Meanwhile, n3 has handed its hint to n1.
    assert_eq!(
        machine.on_fallback_reply(n(3), record_reply(None), &all_up).as_slice(),
        [version_request(1)]
    );
    assert_eq!(machine.state(), QuorumState::Waiting);

    machine.on_reply(n(1), version_reply(stored), &all_up);
    machine.on_reply(n(1), record_reply(stored), &all_up);
    assert_eq!(machine.state(), QuorumState::Met);
    assert_eq!(machine.record().map(|record| record.version), stored);
}

#[test]
fn late_replies_of_both_home_replicas_finish_the_read() {
    let stored = Some(version(5, 1));
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    machine.start(&ClusterHealthView::new(n(3)), &all_up);
    machine.on_replica_timeout(&nodes(&[1, 2]), &all_up);
    machine.on_fallback_reply(n(3), record_reply(None), &all_up);

    assert_eq!(
        machine.on_reply(n(1), record_reply(stored), &all_up).as_slice(),
        [version_request(1)]
    );
    assert_eq!(machine.on_reply(n(2), version_reply(stored), &all_up).as_slice(), []);

    assert_eq!(machine.state(), QuorumState::Met);
    assert!(machine.is_strict());
}

/// The old and the new group of a slot, each as its home replicas and its fallback.
type Groups = [(&'static [u16], Option<u16>); 2];

const THIRD_COPY: Groups = [(&[1, 2], Some(3)), (&[1, 2, 3], None)];
const N6_LEAVES: Groups = [(&[1, 2, 6], None), (&[1, 2, 3], None)];
const NEW_FALLBACK: Groups = [(&[1, 2], Some(3)), (&[1, 2], Some(4))];

/// Runs a read while n2 is down. `copy` says what a node replies to each request.
fn read_without_n2(groups: Groups, copy: impl Fn(ReadToSend) -> Option<Version>) -> ReadMachine {
    let n2_down = down(&[2]);
    let placement = with_groups(&groups).into();
    let mut machine = ReadMachine::new(placement, Level::Quorum, Hlc::ZERO, false);
    let mut requests = machine.start(&ClusterHealthView::new(n(1)), &n2_down);

    while let Some(request) = requests.pop() {
        let reply = record_reply(copy(request));
        requests.extend(if request.hints {
            machine.on_fallback_reply(request.to, reply, &n2_down)
        } else {
            machine.on_reply(request.to, reply, &n2_down)
        });
    }
    machine
}

#[test]
fn read_during_a_change_finds_a_hint_on_either_fallback() {
    for (groups, holder) in [(THIRD_COPY, 3), (NEW_FALLBACK, 3), (NEW_FALLBACK, 4)] {
        let hint = |request| (request == from_fallback(holder)).then_some(version(5, 1));

        let machine = read_without_n2(groups, hint);

        assert_eq!(machine.state(), QuorumState::Met);
        assert_eq!(machine.record().map(|record| record.version), Some(version(5, 1)));
        assert!(machine.up_to_date_nodes().is_empty(), "a hint is not the replica's row");
        assert!(machine.needs_repair());
    }
}

#[test]
fn new_replica_ignores_its_hints_while_the_old_ones_are_up() {
    for level in [Level::Quorum, Level::All] {
        let mut machine =
            ReadMachine::new(with_groups(&THIRD_COPY).into(), level, Hlc::ZERO, false);

        let requests = machine.start(&ClusterHealthView::new(n(3)), &all_up);

        assert!(requests.iter().all(|request| !request.hints), "{level}");
    }
}

#[test]
fn equal_copies_need_no_repair_while_an_outage_holds_up_a_change() {
    for (groups, is_strict) in [(THIRD_COPY, false), (N6_LEAVES, true), (NEW_FALLBACK, false)] {
        let machine = read_without_n2(groups, |_| Some(version(5, 1)));

        assert_eq!(machine.state(), QuorumState::Met, "{groups:?}");
        assert_eq!(machine.is_strict(), is_strict, "{groups:?}");
        assert!(!machine.needs_repair(), "{groups:?}");
    }
}

#[test]
fn repair_is_not_skipped_for_a_value_whose_tombstone_may_have_been_purged() {
    let value = record(version(5, 1), Some("v"));
    let failures = [(n(2), ReplyError::Refused(Refusal::DiskFull))];

    for (purged_up_to, may_skip) in [(4, true), (6, false)] {
        let placement = placement(&[&[1, 2, 3]], &[]);
        let mut read = ReadMachine::new(placement, Level::Quorum, Hlc::ZERO, false);
        let floor = Floor { version: version(purged_up_to, 1), ..Default::default() };
        let copy = ReplicaReply::Record { record: Some(value.clone()), floor: Default::default() };

        read.start(&ClusterHealthView::new(n(1)), &down(&[3]));
        read.on_reply(n(1), Ok(copy), &down(&[3]));
        read.on_reply(n(2), Ok(ReplicaReply::Version { seen: None, floor }), &down(&[3]));

        assert_eq!(read.may_skip_repair(&value, &failures), may_skip);
    }
}
