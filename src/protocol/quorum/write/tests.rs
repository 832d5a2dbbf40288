//! One test for each rule of the write state machine, and a property test against a naive count of
//! the disks that hold a copy.

use std::collections::BTreeSet;

use a3_types::{Hlc, Level, NodeNum, PeerError, Refusal, ReplicaReply, ReplicaResult};
use proptest::prelude::*;

use crate::quorum::testing::*;
use crate::quorum::{Reachability, ReachabilityFn, WriteMachine, WriteState, WriteToSend};

fn write(to: u16) -> WriteToSend {
    WriteToSend::Write { to: n(to) }
}

fn hint(to: u16, target: u16, counted: bool) -> WriteToSend {
    WriteToSend::Hint { to: n(to), target: n(target), counted }
}

fn machine(homes: &[u16], fallbacks: &[u16], level: Level) -> WriteMachine {
    WriteMachine::plain(placement(&[homes], fallbacks), level, version(10, 1))
}

const HINTED: ReplicaResult = Ok(ReplicaReply::Hinted);

#[test]
fn two_of_two_acks_meet_quorum_strictly() {
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    assert_eq!(machine.start(&all_up).as_slice(), [write(1), write(2)]);

    machine.on_write_reply(n(1), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting);

    machine.on_write_reply(n(2), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert!(machine.is_strict());
    assert!(machine.has_created_key());
    assert!(!machine.has_pending_replies());
}

#[test]
fn unreachable_replica_gets_a_counted_hint_immediately() {
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    assert_eq!(machine.start(&down(&[2])).as_slice(), [write(1), hint(3, 2, true)]);

    machine.on_write_reply(n(1), &stored(None), &all_up);
    machine.on_hint_reply(n(3), n(2), true, &HINTED, &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert!(!machine.is_strict());
    assert_eq!(machine.stored_hints().collect::<Vec<_>>(), [(n(2), n(3))]);
}

#[test]
fn no_request_is_sent_if_the_level_cannot_be_met() {
    for (fallbacks, level) in
        [(&[][..], Level::Quorum), (&[3][..], Level::All), (&[3][..], Level::Linearizable)]
    {
        let mut machine = machine(&[1, 2], fallbacks, level);
        assert!(machine.start(&down(&[2])).is_empty());
        assert_eq!(machine.state(), WriteState::Failed);
        assert!(!machine.maybe_stored());
        assert_eq!(machine.failures().len(), 2);
    }
}

#[test]
fn write_at_one_needs_one_copy_and_hints_the_other_replica() {
    let mut machine = machine(&[1, 2], &[], Level::One);
    assert_eq!(machine.start(&down(&[2])).as_slice(), [write(1)]);

    machine.on_write_reply(n(1), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert!(!machine.is_strict());
    assert_eq!(machine.uncounted_hints(n(1), &all_up).as_slice(), [hint(1, 2, false)]);
}

#[test]
fn coordinator_with_a_copy_keeps_the_hint_if_there_is_no_fallback() {
    let holder = |fallbacks: &[u16], me| {
        let mut machine = machine(&[1, 2, 3], fallbacks, Level::Linearizable);
        machine.start(&down(&[3]));
        machine.on_write_reply(n(1), &stored(None), &all_up);
        machine.on_write_reply(n(2), &stored(None), &all_up);
        machine.uncounted_hints(n(me), &all_up).to_vec()
    };

    assert_eq!(holder(&[], 2), [hint(2, 3, false)]);
    assert_eq!(holder(&[], 3), [hint(1, 3, false)], "the coordinator has no copy");
    assert_eq!(holder(&[4], 2), [hint(4, 3, false)]);
}

#[test]
fn acknowledgement_under_an_older_topology_does_not_count() {
    let mut machine = machine(&[1, 2, 3], &[], Level::Quorum);
    machine.start(&all_up);
    machine.on_write_reply(n(1), &stored(None), &all_up);
    machine.on_write_reply(n(2), &Err(PeerError::Lost), &all_up);

    assert_eq!(
        machine.switch_placement(placement(&[&[1, 2, 3]], &[]), &all_up).as_slice(),
        [1, 2, 3].map(write)
    );

    machine.on_write_reply(n(2), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting);
    machine.on_write_reply(n(3), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
}

#[test]
fn superseded_write_is_restamped_after_a_majority_replied() {
    let mut machine = machine(&[1, 2, 3], &[4], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &superseded(version(20, 2)), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting);
    machine.on_write_reply(n(2), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(20) });

    let again = machine.restart(version(21, 1), &all_up);
    assert_eq!(again.len(), 3);

    // In the second round, `Superseded` is an acknowledgement.
    machine.on_write_reply(n(1), &superseded(version(30, 2)), &all_up);
    machine.on_write_reply(n(3), &stored(Some(summary(version(10, 1), true))), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert!(machine.is_strict());
    assert_eq!(machine.version(), version(21, 1));
}

#[test]
fn write_to_two_replicas_is_restamped_after_both_replied() {
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &superseded(version(20, 2)), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting);
    machine.on_write_reply(n(2), &superseded(version(30, 2)), &all_up);
    assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(30) });
}

#[test]
fn write_with_a_majority_of_acks_is_not_restamped() {
    let mut machine = machine(&[1, 2, 3], &[], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &stored(None), &all_up);
    machine.on_write_reply(n(2), &stored(None), &all_up);
    machine.on_write_reply(n(3), &superseded(version(20, 2)), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
}

#[test]
fn write_restamped_without_a_majority_is_not_strict() {
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    machine.start(&down(&[2]));

    machine.on_write_reply(n(1), &superseded(version(20, 2)), &all_up);
    machine.on_hint_reply(n(3), n(2), true, &HINTED, &all_up);
    assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(20) });

    machine.restart(version(21, 1), &all_up);
    machine.on_write_reply(n(1), &stored(None), &all_up);
    machine.on_write_reply(n(2), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert!(!machine.is_strict());
}

fn hinted_below(timestamp: u64) -> ReplicaResult {
    Ok(ReplicaReply::HintedBelow { newest: Hlc(timestamp) })
}

#[test]
fn sloppy_write_is_restamped_above_both_the_replica_and_the_fallback() {
    for (home_reply, above) in
        [(stored(None), 30), (superseded(version(20, 2)), 30), (superseded(version(35, 2)), 35)]
    {
        let mut machine = machine(&[1, 2], &[3], Level::Quorum);
        machine.start(&down(&[2]));

        machine.on_write_reply(n(1), &home_reply, &all_up);
        assert_eq!(machine.state(), WriteState::Waiting);
        machine.on_hint_reply(n(3), n(2), true, &hinted_below(30), &all_up);
        assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(above) });

        // In the second round, a newer hint is concurrent.
        machine.restart(version(above + 1, 1), &down(&[2]));
        machine.on_write_reply(n(1), &stored(None), &all_up);
        machine.on_hint_reply(n(3), n(2), true, &hinted_below(40), &all_up);
        assert_eq!(machine.state(), WriteState::Met);
    }
}

#[test]
fn write_is_not_restamped_while_the_rest_of_its_quorum_is_late() {
    let mut machine = machine(&[1, 2, 3], &[], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &superseded(version(20, 2)), &all_up);
    machine.on_replica_timeout(&nodes(&[2, 3]), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting);

    machine.on_write_reply(n(2), &superseded(version(30, 2)), &all_up);
    assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(30) });
}

#[test]
fn promoted_hint_counts_only_by_its_second_reply() {
    let mut machine = machine(&[1, 2, 3, 4], &[5], Level::Quorum);
    machine.start(&down(&[1]));
    machine.on_write_reply(n(2), &stored(None), &down(&[1]));
    machine.on_write_reply(n(3), &stored(None), &down(&[1]));
    assert!(machine.on_replica_timeout(&[n(4)], &down(&[1])).contains(&hint(5, 1, true)));

    machine.on_hint_reply(n(5), n(1), false, &HINTED, &down(&[1]));
    assert_eq!(machine.state(), WriteState::Waiting);

    machine.on_hint_reply(n(5), n(1), true, &hinted_below(30), &down(&[1]));
    assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(30) });
}

#[test]
fn fallback_that_is_too_far_ahead_does_not_count() {
    let mut machine = machine(&[1, 2], &[3, 4], Level::Quorum);
    machine.start(&down(&[2]));
    machine.on_write_reply(n(1), &stored(None), &down(&[2]));

    let requests = machine.on_fallback_too_far_ahead(n(3), n(2), 3_600_000, &down(&[2]));

    assert!(requests.is_empty(), "n4 is outside the group");
    assert_eq!(machine.state(), WriteState::Failed);
}

#[test]
fn skipped_replica_replaces_the_only_fallback_if_that_is_too_far_ahead() {
    let n2_has_stalled = recently_silent(&[2], &[]);
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    machine.start(&n2_has_stalled);
    machine.on_write_reply(n(1), &stored(None), &n2_has_stalled);

    let requests = machine.on_fallback_too_far_ahead(n(3), n(2), 3_600_000, &n2_has_stalled);
    assert_eq!(requests.as_slice(), [write(2)]);

    machine.on_write_reply(n(2), &stored(None), &n2_has_stalled);
    assert_eq!(machine.state(), WriteState::Met);
}

#[test]
fn newer_version_does_not_hide_a_full_disk() {
    let mut machine = machine(&[1, 2], &[], Level::All);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &superseded(version(20, 2)), &all_up);
    machine.on_write_reply(n(2), &Ok(ReplicaReply::Refused(Refusal::DiskFull)), &all_up);

    assert_eq!(machine.state(), WriteState::Failed);
    assert!(machine.failed_only_from_full_disks());
}

#[test]
fn replica_that_already_has_the_write_counts_as_an_ack() {
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &superseded(version(10, 1)), &all_up);
    let built_on_it = a3_types::Version { rmw: 2, ..version(10, 1) };
    machine.on_write_reply(n(2), &superseded(built_on_it), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert!(machine.has_created_key());
}

#[test]
fn write_below_the_floor_is_restamped_once_and_then_fails() {
    let floor = a3_types::Floor { version: version(40, 3), ..Default::default() };
    let below: ReplicaResult = Ok(ReplicaReply::BelowFloor { floor });
    let mut machine = machine(&[1], &[], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &below, &all_up);
    assert_eq!(machine.state(), WriteState::Restamp { above: Hlc(40) });

    machine.restart(version(41, 1), &all_up);
    machine.on_write_reply(n(1), &below, &all_up);
    assert_eq!(machine.state(), WriteState::Failed);
}

#[test]
fn silent_replica_and_its_hint_count_once() {
    let mut machine = machine(&[1, 2, 3, 4], &[5], Level::Quorum);
    machine.start(&all_up);
    machine.on_write_reply(n(3), &stored(None), &all_up);

    machine.on_write_reply(n(1), &Err(PeerError::Unreachable), &all_up);
    let requests = machine.on_replica_timeout(&nodes(&[2]), &all_up);
    // With two of four replicas gone, a hint must count. So the hint for n1 is promoted.
    assert_eq!(requests.as_slice(), [hint(5, 1, true), hint(5, 2, true)]);

    machine.on_hint_reply(n(5), n(2), true, &HINTED, &all_up);
    machine.on_write_reply(n(2), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting, "n2 and the hint for n2 are one copy");

    machine.on_hint_reply(n(5), n(1), true, &HINTED, &all_up);
    assert_eq!(machine.state(), WriteState::Met);
    assert_eq!(machine.stored_hints().collect::<Vec<_>>(), [(n(1), n(5))]);
}

#[test]
fn failed_write_without_a_known_copy_leaves_no_hints() {
    let refused: ReplicaResult = Ok(ReplicaReply::Refused(Refusal::DiskFull));
    let mut machine = machine(&[1, 2, 3], &[4], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &refused, &all_up);
    machine.on_write_reply(n(2), &refused, &all_up);

    assert!(machine.maybe_stored(), "n3 has not replied");
    assert!(machine.uncounted_hints(n(1), &all_up).is_empty());
}

#[test]
fn hints_on_one_disk_count_once() {
    let mut machine = machine(&[1, 2, 3, 4], &[5], Level::Quorum);
    let requests = machine.start(&down(&[2, 3]));
    assert_eq!(requests.as_slice(), [write(1), write(4), hint(5, 2, true), hint(5, 3, true)]);

    machine.on_write_reply(n(1), &stored(None), &all_up);
    for target in [2, 3] {
        machine.on_hint_reply(n(5), n(target), true, &HINTED, &all_up);
    }
    assert_eq!(machine.state(), WriteState::Waiting, "two disks of the three needed");

    machine.on_write_reply(n(4), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
}

#[test]
fn only_a_hint_at_one_goes_to_the_next_fallback_if_the_first_is_full() {
    let full: ReplicaResult = Ok(ReplicaReply::Refused(Refusal::HintsFull));

    let mut at_quorum = machine(&[1, 2], &[3, 4], Level::Quorum);
    at_quorum.start(&down(&[2]));
    assert!(at_quorum.on_hint_reply(n(3), n(2), true, &full, &down(&[2])).is_empty());
    assert_eq!(at_quorum.state(), WriteState::Failed);

    let mut at_one = machine(&[2], &[3, 4], Level::One);
    at_one.start(&down(&[2]));
    assert_eq!(
        at_one.on_hint_reply(n(3), n(2), true, &full, &down(&[2])).as_slice(),
        [hint(4, 2, true)]
    );
    assert!(at_one.on_hint_reply(n(4), n(2), true, &full, &down(&[2])).is_empty());
    assert_eq!(at_one.state(), WriteState::Failed);
}

#[test]
fn write_rejected_by_all_replicas_is_stored_nowhere() {
    let refused: ReplicaResult = Ok(ReplicaReply::Refused(Refusal::DiskFull));
    let mut machine = machine(&[1, 2], &[], Level::Quorum);
    machine.start(&all_up);

    machine.on_write_reply(n(1), &refused, &all_up);
    machine.on_write_reply(n(2), &refused, &all_up);
    assert_eq!(machine.state(), WriteState::Failed);
    assert!(!machine.maybe_stored());
    assert!(machine.failed_only_from_full_disks());

    let mut machine = self::machine(&[1, 2], &[], Level::Quorum);
    machine.start(&all_up);
    machine.on_write_reply(n(1), &refused, &all_up);
    machine.on_write_reply(n(2), &Err(PeerError::Lost), &all_up);
    assert!(machine.maybe_stored());
}

#[test]
fn replica_whose_prefix_is_full_gets_no_hint() {
    let refused: ReplicaResult = Ok(ReplicaReply::Refused(Refusal::PrefixFull));
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    machine.start(&all_up);

    assert!(machine.on_write_reply(n(1), &refused, &all_up).is_empty());
    assert!(machine.on_write_reply(n(2), &refused, &all_up).is_empty());
    assert_eq!(machine.state(), WriteState::Failed);
    assert!(!machine.maybe_stored());
    assert!(machine.failed_only_from_full_disks());
    assert!(machine.uncounted_hints(n(1), &all_up).is_empty());
}

#[test]
fn hint_that_is_not_promoted_may_still_be_delivered() {
    let refused: ReplicaResult = Ok(ReplicaReply::Refused(Refusal::DiskFull));
    let mut machine = machine(&[1, 2, 3, 4], &[5], Level::Quorum);
    assert!(machine.start(&down(&[1])).contains(&hint(5, 1, false)));
    machine.on_hint_reply(n(5), n(1), false, &HINTED, &down(&[1]));

    assert!(machine.on_write_reply(n(2), &refused, &down(&[1])).contains(&hint(5, 1, true)));
    machine.on_hint_reply(n(5), n(1), true, &Err(PeerError::Unreachable), &down(&[1, 5]));
    machine.on_hint_reply(n(5), n(2), true, &Err(PeerError::Unreachable), &down(&[1, 5]));
    machine.on_write_reply(n(3), &refused, &down(&[1, 5]));
    machine.on_write_reply(n(4), &refused, &down(&[1, 5]));

    assert_eq!(machine.state(), WriteState::Failed);
    assert!(machine.maybe_stored(), "n5 stored the first hint");
}

#[test]
fn slow_replica_gets_a_hint_from_the_start() {
    let n2_is_slow =
        |node: NodeNum| if node == n(2) { Reachability::Slow } else { Reachability::Reachable };
    let mut machine = machine(&[1, 2], &[3], Level::Quorum);
    assert_eq!(machine.start(&n2_is_slow).as_slice(), [write(1), write(2), hint(3, 2, true)]);
}

fn recently_silent(numbers: &[u16], down: &[u16]) -> impl Fn(NodeNum) -> Reachability + use<> {
    let last = nodes(numbers);
    let down = nodes(down);
    move |node| match node {
        node if down.contains(&node) => Reachability::Disconnected,
        node if last.contains(&node) => Reachability::LastResort,
        _ => Reachability::Reachable,
    }
}

#[test]
fn recently_silent_node_is_asked_as_a_last_resort() {
    // A fallback takes the place of the home replica.
    let mut fresh = machine(&[1, 2], &[3], Level::Quorum);
    assert_eq!(fresh.start(&recently_silent(&[2], &[])).as_slice(), [write(1), hint(3, 2, true)]);

    // The node is asked if it is the only fallback, the last home replica, or needed by the level.
    let mut fresh = machine(&[1, 2], &[3], Level::Quorum);
    assert_eq!(fresh.start(&recently_silent(&[3], &[2])).as_slice(), [write(1), hint(3, 2, true)]);

    let mut last_home = machine(&[1, 2], &[3], Level::Quorum);
    let requests = last_home.start(&recently_silent(&[1], &[2]));
    assert_eq!(requests.as_slice(), [hint(3, 1, true), hint(3, 2, true), write(1)]);
    last_home.on_hint_reply(n(3), n(2), true, &HINTED, &all_up);
    assert_eq!(last_home.state(), WriteState::Waiting);
    last_home.on_write_reply(n(1), &stored(None), &all_up);
    assert_eq!(last_home.state(), WriteState::Met);

    let mut all = machine(&[1, 2], &[3], Level::All);
    assert_eq!(all.start(&recently_silent(&[2], &[])).as_slice(), [write(1), write(2)]);

    // An uncounted hint is not sent to a node that timed out recently.
    let mut fresh = machine(&[1, 2, 3], &[4], Level::Quorum);
    assert_eq!(fresh.start(&recently_silent(&[4], &[3])).as_slice(), [write(1), write(2)]);
}

#[test]
fn last_resort_fallback_takes_a_second_hint_if_the_quorum_depends_on_it() {
    for state in [Reachability::Slow, Reachability::LastResort] {
        let reachability = |node| if node == n(3) { state } else { Reachability::Reachable };
        let mut machine = machine(&[1, 2], &[3], Level::Quorum);
        machine.start(&reachability);

        // n2 is only slow, so its hint adds no copy. n1 is lost.
        let for_n2 = machine.on_replica_timeout(&[n(2)], &reachability);
        assert_eq!(for_n2.as_slice(), [hint(3, 2, true)]);
        machine.on_write_reply(n(2), &stored(None), &reachability);

        let for_n1 = machine.on_replica_timeout(&[n(1)], &reachability);
        assert_eq!(for_n1.as_slice(), [hint(3, 1, true)]);

        machine.on_hint_reply(n(3), n(1), true, &Ok(ReplicaReply::Hinted), &reachability);
        assert_eq!(machine.state(), WriteState::Met);
    }
}

#[test]
fn skipped_replica_is_asked_once_another_node_times_out() {
    // n2 had a short stall, and nobody has noticed yet that n3 is cut off.
    for (homes, fallbacks) in [(&[1, 2, 3][..], &[][..]), (&[1, 2], &[3])] {
        for reachability in [&recently_silent(&[2], &[]) as ReachabilityFn<'_>, &all_up] {
            let mut machine = machine(homes, fallbacks, Level::Quorum);
            assert!(!machine.start(&recently_silent(&[2], &[])).contains(&write(2)));
            machine.on_write_reply(n(1), &stored(None), reachability);

            assert_eq!(machine.on_replica_timeout(&[n(3)], reachability).as_slice(), [write(2)]);
            assert!(!machine.on_replica_timeout(&[n(2)], reachability).contains(&write(2)));

            machine.on_write_reply(n(2), &stored(None), reachability);
            assert_eq!(machine.state(), WriteState::Met);
            assert!(machine.is_strict());
        }
    }
}

#[test]
fn write_does_not_wait_for_a_skipped_replica() {
    let n3_is_paused = recently_silent(&[3], &[]);
    let mut machine = machine(&[1, 2, 3], &[], Level::Quorum);
    machine.start(&n3_is_paused);
    machine.on_write_reply(n(1), &stored(None), &n3_is_paused);
    assert_eq!(machine.on_replica_timeout(&[n(2)], &n3_is_paused).as_slice(), [write(3)]);

    machine.on_write_reply(n(2), &Ok(ReplicaReply::Refused(Refusal::Overloaded)), &n3_is_paused);
    assert_eq!(machine.state(), WriteState::Failed);
    assert!(machine.failed_only_from_overload());
    assert!(!machine.has_pending_replies());
}

#[test]
fn overload_retry_includes_a_skipped_replica_only_if_it_has_replied() {
    let refusal = Ok(ReplicaReply::Refused(Refusal::Overloaded));
    // The link to a paused node fills up with unanswered requests.
    let full_link = Err(PeerError::Overloaded);

    for (result, retries) in [(&full_link, &[write(2)][..]), (&refusal, &[write(2), write(3)])] {
        let n3_has_stalled = recently_silent(&[3], &[]);
        let mut machine = machine(&[1, 2, 3], &[], Level::Quorum);
        machine.start(&n3_has_stalled);
        machine.on_write_reply(n(1), &stored(None), &n3_has_stalled);
        machine.on_replica_timeout(&[n(2)], &n3_has_stalled);

        machine.on_write_reply(n(3), result, &n3_has_stalled);
        machine.on_write_reply(n(2), &refusal, &n3_has_stalled);

        let retried = machine.retry_overloaded();
        assert_eq!(retried.len(), retries.len());
        assert!(retries.iter().all(|retry| retried.contains(retry)));
    }
}

#[test]
fn timeout_does_not_ask_a_replica_that_is_disconnected_or_has_refused() {
    let mut machine = machine(&[1, 2, 3], &[], Level::One);
    machine.start(&down(&[2]));
    machine.on_write_reply(n(1), &Ok(ReplicaReply::Refused(Refusal::DiskFull)), &down(&[2]));

    assert!(machine.on_replica_timeout(&[n(3)], &down(&[2])).is_empty());
}

#[test]
fn every_write_set_must_be_met() {
    let mut machine =
        WriteMachine::plain(placement(&[&[1, 2], &[2, 3]], &[]), Level::Quorum, version(10, 1));
    assert_eq!(machine.start(&all_up).as_slice(), [write(1), write(2), write(3)]);

    machine.on_write_reply(n(1), &stored(None), &all_up);
    machine.on_write_reply(n(2), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Waiting);

    machine.on_write_reply(n(3), &stored(None), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
}

#[test]
fn write_is_new_unless_it_replaced_a_live_value() {
    for (replaced, new) in [
        (None, true),
        (Some(summary(version(5, 2), false)), true),
        (Some(summary(version(5, 2), true)), false),
    ] {
        let mut machine = machine(&[1], &[], Level::Quorum);
        machine.start(&all_up);
        machine.on_write_reply(n(1), &stored(replaced), &all_up);
        assert_eq!(machine.has_created_key(), new);
    }
}

#[test]
fn write_back_asks_only_replicas_without_the_record() {
    let mut machine = WriteMachine::write_back(
        placement(&[&[1, 2, 3]], &[]),
        Level::Quorum,
        &record(version(10, 1), Some("v")),
        &nodes(&[2]),
    );

    assert_eq!(machine.start(&all_up).as_slice(), [write(1), write(3)]);
    machine.on_write_reply(n(1), &superseded(version(20, 2)), &all_up);
    assert_eq!(machine.state(), WriteState::Met);
}

/// An event during a write.
#[derive(Clone, Debug)]
enum Event {
    Home(u16, u8),
    Hint(usize, bool),
    Silence(u16),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (1u16..=3, 0u8..4).prop_map(|(n, a)| Event::Home(n, a)),
        (0usize..8, any::<bool>()).prop_map(|(i, kept)| Event::Hint(i, kept)),
        (1u16..=3).prop_map(Event::Silence),
    ]
}

proptest! {
    /// For all events in any order, a write is met exactly when enough different disks have a copy
    /// that counts.
    #[test]
    fn write_is_met_exactly_when_enough_disks_have_a_copy(
        rf in 1u16..=3,
        fallbacks in 0u16..3,
        downs in prop::collection::vec(1u16..=6, 0..3),
        level in prop_oneof![Just(Level::One), Just(Level::Quorum), Just(Level::All)],
        events in prop::collection::vec(event(), 0..12),
    ) {
        let homes: Vec<u16> = (1..=rf).collect();
        let reachability = down(&downs);
        let mut machine = machine(&homes, &(4..4 + fallbacks).collect::<Vec<_>>(), level);
        let mut sent: Vec<WriteToSend> = machine.start(&reachability).to_vec();
        let mut replied = BTreeSet::new();
        let mut acked = BTreeSet::new();
        let mut hints: BTreeSet<(u16, u16)> = BTreeSet::new();

        for event in events {
            if machine.state() != WriteState::Waiting {
                break;
            }
            let more = match event {
                Event::Home(to, reply) => {
                    if !sent.contains(&write(to)) || !replied.insert((to, 0, false)) {
                        continue;
                    }
                    let reply = match reply {
                        0 | 1 => {
                            acked.insert(to);
                            stored(None)
                        }
                        2 => Err(PeerError::Lost),
                        _ => Ok(ReplicaReply::Refused(Refusal::WritesStopped)),
                    };
                    machine.on_write_reply(n(to), &reply, &reachability)
                }
                Event::Hint(i, kept) => {
                    let Some(WriteToSend::Hint { to, target, counted }) = sent.get(i).copied()
                    else {
                        continue;
                    };
                    if !replied.insert((to.0, target.0, counted)) {
                        continue;
                    }
                    if kept && counted {
                        hints.insert((target.0, to.0));
                    }
                    let reply =
                        if kept { HINTED } else { Ok(ReplicaReply::Refused(Refusal::HintsFull)) };
                    machine.on_hint_reply(to, target, counted, &reply, &reachability)
                }
                Event::Silence(node) => machine.on_replica_timeout(&[n(node)], &reachability),
            };
            sent.extend(more);
        }

        let holders: BTreeSet<u16> = hints
            .iter()
            .filter(|(t, h)| !acked.contains(t) && !acked.contains(h))
            .map(|(_, h)| *h)
            .collect();
        let needed = level.replies_needed(usize::from(rf));
        prop_assert_eq!(machine.state() == WriteState::Met, acked.len() + holders.len() >= needed);
        for request in &sent {
            let (WriteToSend::Write { to } | WriteToSend::Hint { to, .. }) = request;
            prop_assert!(!downs.contains(&to.0), "no request goes to an unreachable node");
        }
        if level == Level::All {
            prop_assert!(hints.is_empty())
        }
    }
}

#[test]
fn floor_acknowledges_a_written_back_tombstone_but_no_value() {
    let below: ReplicaResult = Ok(ReplicaReply::BelowFloor { floor: Default::default() });
    for (content, state) in [(None, WriteState::Met), (Some("v"), WriteState::Waiting)] {
        let record = record(version(10, 1), content);
        let mut machine = WriteMachine::write_back(
            placement(&[&[1, 2, 3]], &[]),
            Level::Linearizable,
            &record,
            &nodes(&[2]),
        );

        machine.start(&all_up);
        machine.on_write_reply(n(1), &below, &all_up);
        assert_eq!(machine.state(), state);
    }
}

#[test]
fn resumed_write_restamps_for_a_fallback_only_once_the_other_home_replica_has_failed() {
    let attempt = record(version(5, 1), Some("v"));
    let delivered = Ok(ReplicaReply::HintedBelow { newest: attempt.version.hlc });
    let n2_timed_out =
        |node| if node == n(2) { Reachability::LastResort } else { Reachability::Reachable };

    for (late_reply, state) in [
        (superseded(attempt.version), WriteState::Met),
        (Err(PeerError::Lost), WriteState::Restamp { above: attempt.version.hlc }),
    ] {
        let mut write = WriteMachine::resumed(placement(&[&[1, 2]], &[3]), Level::Quorum, &attempt);
        write.start(&n2_timed_out);
        write.on_write_reply(n(1), &superseded(attempt.version), &n2_timed_out);
        write.on_hint_reply(n(3), n(2), true, &delivered, &n2_timed_out);
        assert_eq!(write.state(), WriteState::Waiting);

        write.on_write_reply(n(2), &late_reply, &n2_timed_out);

        assert_eq!(write.state(), state);
    }
}
