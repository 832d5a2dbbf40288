//! Tests of the proposer, one for each rule and verdict. `tests/register` searches all
//! interleavings.

mod abandoned;
mod batches;
mod idempotency;
mod timed_out_replicas;

use a3_types::{
    Condition, Edit, Floor, Hlc, IdempotencyId, NewContent, NodeNum, PeerError, Proposal, Refusal,
    ReplicaReply, Verdict, Version, WriterId,
};

use super::{ProposerMachine, ProposerStep};
use crate::quorum::Reachability;
use crate::register::testing::*;

fn proposal(op: u8, condition: Condition) -> Proposal {
    Proposal {
        key: key(),
        condition,
        edit: Edit::Write(NewContent::value("new")),
        op: op_id(op),
        idempotency: None,
    }
}

fn machine(op: u8, condition: Condition) -> ProposerMachine {
    machine_of(placement(&[ALL], &[]), proposal(op, condition), Version::default())
}

/// Returns an operation with an `Idempotency-Key`.
fn keyed(op: u8, condition: Condition, request: u128) -> ProposerMachine {
    let idempotency = Some(IdempotencyId { key: 1, request });
    machine_of(
        placement(&[ALL], &[]),
        Proposal { idempotency, ..proposal(op, condition) },
        Version::default(),
    )
}

/// Returns the result of each ballot. A ballot has a number, and the replicas that receive its
/// prepare, its accept and its write.
fn outcomes(
    replicas: &mut Replicas,
    machine: &mut ProposerMachine,
    ballots: &[(u64, [&[u16]; 3])],
) -> Vec<String> {
    ballots
        .iter()
        .map(|(ballot, heard)| outcome(&replicas.run(machine, b(*ballot), *heard)))
        .collect()
}

const EVERYWHERE: [&[u16]; 3] = [ALL, ALL, ALL];

// -------------------------------------------------------------------------------------- one ballot

#[test]
fn true_condition_writes_the_next_even_count_above_the_base() {
    for (rows, condition, version, created) in [
        ([None, None, None], create(), v(0, 2).rmw, true),
        ([Some(v(5, 0)); 3], replace(), 2, false),
        ([Some(v(5, 1)), None, None], replace(), 2, false),
        ([Some(v(5, 4)), Some(v(5, 2)), Some(v(4, 8))], Condition::default(), 6, false),
    ] {
        let mut replicas = Replicas::holding(rows);
        let step = replicas.run(&mut machine(1, condition), b(10), EVERYWHERE);

        let Verdict::Applied { version: applied, created: new, acked, .. } =
            single_verdict(step.clone())
        else {
            panic!("{step:?}")
        };
        assert_eq!((applied.rmw, new, acked), (version, created, nodes(ALL)));
        assert_eq!(replicas.rows(), [Some(applied); 3]);
    }
}

#[test]
fn base_is_the_newest_row_or_state_of_the_highest_ballot() {
    let row = Some(v(5, 0));
    for (replicas, base) in [
        (Replicas::holding([row; 3]).accepted(1, b(3), 7, v(5, 2)), v(5, 2)),
        (
            Replicas::holding([row; 3]).accepted(1, b(3), 7, v(5, 4)).accepted(2, b(4), 8, v(5, 2)),
            v(5, 2),
        ),
        (Replicas::holding([row, Some(v(6, 0)), row]).accepted(1, b(3), 7, v(5, 2)), v(6, 0)),
        // Replica 3 does not reply, so its state is not seen.
        (Replicas::holding([row, row, Some(v(7, 0))]).accepted(3, b(3), 7, v(5, 2)), v(5, 0)),
    ] {
        let mut replicas = replicas;
        let step = replicas.run(&mut machine(1, replace()), b(10), [&[1, 2], ALL, &[1, 2]]);
        let Verdict::Applied { version, .. } = single_verdict(step.clone()) else {
            panic!("{step:?}")
        };
        assert_eq!(Some(version), base.next_conditional());
    }
}

#[test]
fn floor_hides_older_states_and_raises_new_versions() {
    let mut replicas = Replicas::new(3).accepted(1, b(3), 7, v(5, 2));
    replicas.cells[1].floor = Floor { written: Hlc(4), version: v(8, 4), ballot: b(4) };

    let step = replicas.run(&mut machine(1, create()), b(10), [&[1, 2], ALL, ALL]);
    let verdict = Verdict::Applied {
        version: v(8, 6),
        created: true,
        expires_at_ms: None,
        value: None,
        acked: nodes(ALL),
    };
    assert_eq!(single_verdict(step), verdict);
}

#[test]
fn new_key_gets_a_version_above_the_clusters_base_version() {
    let base = Version::plain(Hlc::ZERO, WriterId(1_700_000_000));
    for (floor, built_on) in [(Version::default(), base), (v(8, 4), v(8, 4))] {
        let mut replicas = Replicas::new(3);
        replicas.cells[1].floor = Floor { written: Hlc(4), version: floor, ballot: b(4) };
        let mut machine = machine_of(placement(&[ALL], &[]), proposal(1, create()), base);
        let step = replicas.run(&mut machine, b(10), [&[1, 2], ALL, ALL]);
        let Verdict::Applied { version, created: true, .. } = single_verdict(step.clone()) else {
            panic!("{step:?}")
        };
        assert_eq!(Some(version), built_on.next_conditional());
    }
}

#[test]
fn base_is_stored_by_a_majority_before_a_condition_fails() {
    let row = Some(v(5, 0));
    for (replicas, transcript) in [
        (Replicas::holding([row; 3]), "prepare 10 heard by [1, 2]\nfailed of Some(0)\n"),
        (
            Replicas::holding([row, None, None]),
            "prepare 10 heard by [1, 2]\nwrite 0 heard by [1, 2]\nfailed of Some(0)\n",
        ),
        (
            Replicas::holding([row; 3]).accepted(1, b(3), 7, v(5, 2)),
            "prepare 10 heard by [1, 2]\naccept 10 of op 7 with Some(2) heard by [1, 2]\n\
             write 2 heard by [1, 2]\nfailed of Some(2)\n",
        ),
        (
            Replicas::holding([row, Some(v(5, 2)), row]).accepted(1, b(3), 7, v(5, 2)),
            "prepare 10 heard by [1, 2]\nwrite 2 heard by [1, 2]\nfailed of Some(2)\n",
        ),
    ] {
        let mut replicas = replicas;
        replicas.run(&mut machine(1, create()), b(10), [&[1, 2], &[1, 2], &[1, 2]]);
        assert_eq!(replicas.transcript, transcript);
    }
}

#[test]
fn false_condition_removes_a_state_that_a_higher_ballot_has_overruled() {
    let row = v(5, 2);
    let mut replicas =
        Replicas::holding([Some(row); 3]).accepted(1, b(3), 7, v(5, 4)).accepted(2, b(4), 8, row);

    let results = outcomes(&mut replicas, &mut machine(1, create()), &[(10, [&[1, 2]; 3])]);
    assert_eq!(results, ["failed of Some(2)"]);
    assert_eq!(replicas.cells[0].register.accepted.as_ref().map(|a| a.version()), Some(row));
}

#[test]
fn write_time_is_never_before_that_of_the_base() {
    let mut replicas = Replicas::holding([Some(v(50, 0)); 3]);
    replicas.run(&mut machine(1, replace()), b(10), EVERYWHERE);
    assert_eq!(replicas.cells[0].row.as_ref().map(|r| r.written), Some(Hlc(50)));
}

#[test]
fn count_overflow_carries_into_the_writer_until_versions_are_exhausted() {
    let last = |writer| Version { writer: WriterId(writer), ..v(5, u32::MAX - 1) };
    let mut replicas = Replicas::holding([Some(last(1)); 3]);
    replicas.run(&mut machine(1, replace()), b(10), EVERYWHERE);
    assert_eq!(replicas.rows(), [Some(Version { writer: WriterId(2), ..v(5, 2) }); 3]);

    let mut replicas = Replicas::holding([Some(last(u32::MAX)); 3]);
    assert_eq!(
        single_verdict(replicas.run(&mut machine(1, replace()), b(10), EVERYWHERE)),
        Verdict::VersionsExhausted
    );
}

#[test]
fn ballot_needs_a_majority_of_both_write_sets() {
    let mut replicas = Replicas::new(5);
    let mut machine = machine_of(
        placement(&[&[1, 2, 3], &[3, 4, 5]], &[]),
        proposal(1, create()),
        Version::default(),
    );
    assert_eq!(machine.quorum_size(), 2);

    let results = outcomes(
        &mut replicas,
        &mut machine,
        &[
            (10, [&[1, 2, 3], ALL, ALL]),
            (11, [&[1, 3, 4], &[1, 2, 3], ALL]),
            (12, [&[2, 3, 5], &[1, 2, 4, 5], ALL]),
        ],
    );
    assert_eq!(results, ["unavailable", "back off above 11", "applied 2 created true"]);
}

// ---------------------------------------------------------------------------- more than one ballot

#[test]
fn operation_with_a_lost_accept_is_completed_or_unknown() {
    let first: (u64, [&[u16]; 3]) = (10, [&[1, 2], &[1], &[]]);
    for (others, next, expected) in [
        // The accepted state is found again and completed.
        (None, (30, [&[1, 3], ALL, ALL]), "applied 2 created true"),
        // No reply shows the state, so it is proposed again.
        (None, (30, [&[2, 3], ALL, ALL]), "applied 2 created true"),
        // Another operation built on the state.
        (Some((replace(), [&[1u16, 2] as &[u16], ALL, ALL])), (30, [&[1, 3], ALL, ALL]), "unknown"),
        // Another operation did not see the state, but could have.
        (Some((create(), [&[2, 3], &[2], ALL])), (30, [&[2, 3], ALL, ALL]), "unknown"),
        // Another operation wrote the state and reported it.
        (
            Some((create(), [&[1, 3], ALL, ALL])),
            (30, [&[2, 3], ALL, ALL]),
            "applied 2 created true",
        ),
    ] {
        let mut replicas = Replicas::new(3);
        let mut mine = machine(1, create());
        assert_eq!(outcomes(&mut replicas, &mut mine, &[first]), ["back off above 10"]);

        if let Some((condition, heard)) = others {
            replicas.run(&mut machine(2, condition), b(20), heard);
        }
        assert_eq!(
            outcomes(&mut replicas, &mut mine, &[next]),
            [expected],
            "{}",
            replicas.transcript
        );
    }
}

/// Others may have completed the write and deleted the key, and the purge left no trace of that.
#[test]
fn operation_is_unknown_if_its_first_accept_is_below_the_floor() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    outcomes(&mut replicas, &mut mine, &[(10, [ALL, &[1], &[]])]);

    for cell in &mut replicas.cells {
        cell.floor = Floor { written: Hlc(25), version: v(25, 0), ballot: b(25) };
    }

    assert_eq!(outcomes(&mut replicas, &mut mine, &[(30, EVERYWHERE)]), ["unknown"]);
}

/// At the second accept, no reply shows the state that was built on the first one.
#[test]
fn operation_is_unknown_if_others_built_on_its_first_accept() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[1], &[]])]);
    let mut theirs = machine(2, replace());
    outcomes(&mut replicas, &mut theirs, &[(20, [&[1, 2], &[1], &[]])]);

    let results =
        outcomes(&mut replicas, &mut mine, &[(30, [&[2, 3], &[], &[]]), (50, [&[1, 2], ALL, ALL])]);
    assert_eq!(results, ["back off above 30", "unknown"], "{}", replicas.transcript);
    assert_eq!(
        outcomes(&mut replicas, &mut theirs, &[(60, EVERYWHERE)]),
        ["applied 4 created false"]
    );
}

#[test]
fn false_condition_cancels_the_operations_earlier_accept() {
    // Replica 1 alone has a plain write that is still in progress.
    let mut replicas = Replicas::holding([Some(v(5, 0)), None, None]);
    let mut mine = machine(1, replace());

    let results = outcomes(
        &mut replicas,
        &mut mine,
        &[(10, [&[1, 2], &[1], &[]]), (30, [&[2, 3], &[2], &[]]), (31, [&[2, 3], &[2, 3], &[]])],
    );
    assert_eq!(results, ["back off above 10", "back off above 30", "failed of None"]);
    let op = replicas.cells[1].register.accepted.as_ref().map(|a| a.op);
    assert_ne!(
        op,
        Some(op_id(1)),
        "accepting the state again is no attempt to apply the operation"
    );

    let results = outcomes(&mut replicas, &mut machine(2, replace()), &[(40, [&[1, 2], ALL, ALL])]);
    assert_eq!(results, ["applied 2 created false"]);
    assert_eq!(
        replicas.rows(),
        [Some(v(5, 2)); 3],
        "built on the plain write, not on the cancelled state"
    );
}

/// The ballot is late: it finds its own value in a row. Another operation wrote that value under a
/// higher ballot.
#[test]
fn operation_does_not_fail_because_of_its_own_value() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[2], &[]])]);

    let ProposerStep::Send { request, .. } =
        mine.prepare(b(30), b(30), &|_| Reachability::Reachable)
    else {
        panic!("expected a prepare request")
    };
    let early = replicas.handle(1, &request);
    assert_eq!(
        mine.on_reply(NodeNum(1), early, NOW, &|_| Reachability::Reachable),
        ProposerStep::Wait
    );

    let theirs =
        outcomes(&mut replicas, &mut machine(2, create()), &[(40, [&[1, 2], &[1, 2], &[1, 3]])]);
    assert_eq!(theirs, ["failed of Some(2)"]);

    let late = replicas.handle(3, &request);
    assert_eq!(
        mine.on_reply(NodeNum(3), late, NOW, &|_| Reachability::Reachable),
        ProposerStep::BackOff { above: Hlc(30) }
    );
    assert_eq!(outcomes(&mut replicas, &mut mine, &[(50, EVERYWHERE)]), ["applied 2 created true"]);
}

/// Each accepted state identifies the attempt that sent it.
#[test]
fn recovered_attempt_gets_the_verdict_of_its_own_ballot() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[1], &[]])]);
    replicas.write(2, &record(v(5, 0), "plain"));

    // No replica accepts the rejection by the plain write, so the first attempt is found again.
    let results =
        outcomes(&mut replicas, &mut mine, &[(30, [&[2, 3], &[], &[]]), (31, [&[1, 3], ALL, ALL])]);
    assert_eq!(results, ["back off above 30", "applied 2 created true"]);
}

#[test]
fn next_ballot_completes_a_failed_write() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    let results =
        outcomes(&mut replicas, &mut mine, &[(10, [ALL, ALL, &[3]]), (11, [&[1, 2], ALL, ALL])]);
    assert_eq!(results, ["back off above 10", "applied 2 created true"]);

    let mut refused = machine(2, create());
    let mut replicas = Replicas::holding([Some(v(5, 0)), None, None]);
    let results =
        outcomes(&mut replicas, &mut refused, &[(10, [&[1, 2], ALL, &[]]), (11, EVERYWHERE)]);
    assert_eq!(results, ["back off above 10", "failed of Some(0)"]);
}

#[test]
fn topology_change_restarts_the_ballot_with_prepare() {
    let mut replicas = Replicas::new(5);
    let mut mine = machine(1, create());
    outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[1], &[]])]);

    let ProposerStep::Send { to, request } =
        mine.prepare(b(15), b(15), &|_| Reachability::Reachable)
    else {
        panic!("expected a prepare request")
    };

    mine.switch_placement(placement(&[&[1, 2, 3], &[3, 4, 5]], &[]));
    for node in to {
        let late = replicas.handle(node.0, &request);
        assert_eq!(
            mine.on_reply(node, late, NOW, &|_| Reachability::Reachable),
            ProposerStep::Wait
        );
    }

    let all: &[u16] = &[1, 2, 3, 4, 5];
    assert_eq!(outcomes(&mut replicas, &mut mine, &[(20, [all; 3])]), ["applied 2 created true"]);
}

// --------------------------------------------------------------------------------------- giving up

#[test]
fn ballot_without_an_accept_serves_the_next_operation() {
    let reachable = |_| Reachability::Reachable;
    let mut replicas = Replicas::new(3);
    let mut handle = |mine: &mut ProposerMachine, step| {
        let ProposerStep::Send { to, request } = step else { panic!("expected a request") };
        let replies = to[..2].iter().map(|node| (*node, replicas.handle(node.0, &request)));
        let steps = replies.map(|(node, reply)| mine.on_reply(node, reply, NOW, &reachable));
        steps.last().unwrap()
    };

    let mut mine = machine(1, replace());
    let step = mine.prepare(b(5), b(6), &reachable);
    handle(&mut mine, step);
    assert_eq!(mine.unused_ballot(), Some(b(5)), "the condition was false");

    let mut mine = machine(2, create());
    let step = mine.prepare(b(5), b(7), &reachable);
    let accept = handle(&mut mine, step);
    handle(&mut mine, accept);
    assert_eq!(mine.unused_ballot(), Some(b(7)), "the accept used the other one");

    let mut other = machine(3, create());
    let step = other.prepare(b(6), b(8), &reachable);
    handle(&mut other, step);
    assert_eq!(other.unused_ballot(), None, "the replicas have promised 7");
}

#[test]
fn kept_ballot_does_not_build_on_a_newer_record() {
    let reachable = |_| Reachability::Reachable;
    for (row, builds) in [(v(5, 0), true), (v(6, 0), false)] {
        let mut replicas = Replicas::holding([Some(row); 3]);
        let mut mine = machine(1, replace());
        let ProposerStep::Send { request, .. } =
            mine.prepare_with_reused_ballot(b(5), b(9), &reachable)
        else {
            panic!("expected a prepare request")
        };
        let mut step = ProposerStep::Wait;
        for node in [1, 2] {
            step = mine.on_reply(NodeNum(node), replicas.handle(node, &request), NOW, &reachable);
        }

        assert_eq!(matches!(step, ProposerStep::Send { .. }), builds, "{step:?}");
        assert_eq!(
            outcomes(&mut replicas, &mut mine, &[(10, EVERYWHERE)]),
            ["applied 2 created false"]
        );
    }
}

#[test]
fn verdict_at_the_deadline_depends_on_what_was_sent() {
    let verdict = |machine: &ProposerMachine| outcome(&ProposerStep::Done(machine.give_up()));
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    assert_eq!(verdict(&mine), "unavailable");

    let step = mine.prepare(b(5), b(5), &|_| Reachability::Reachable);
    assert!(matches!(step, ProposerStep::Send { .. }));
    let Verdict::Unavailable { required, failed, .. } = mine.give_up().remove(0) else {
        panic!("nothing was sent")
    };
    assert_eq!((required, failed.len()), (2, 3));

    outcomes(&mut replicas, &mut machine(2, replace()), &[(20, EVERYWHERE)]);
    assert_eq!(outcomes(&mut replicas, &mut mine, &[(10, EVERYWHERE)]), ["back off above 20"]);
    assert_eq!(verdict(&mine), "conflict");

    // The ballot is above all promises, but most replicas do not reply. So the verdict is
    // `Unavailable`, not `Conflict`.
    assert_eq!(
        outcomes(&mut replicas, &mut mine.clone(), &[(30, [&[1], ALL, ALL])]),
        ["unavailable"]
    );

    assert_eq!(
        outcomes(&mut replicas, &mut mine, &[(31, [ALL, &[1], ALL])]),
        ["back off above 31"]
    );
    assert_eq!(verdict(&mine), "unknown");
}

#[test]
fn preemption_is_no_conflict_once_a_replica_has_accepted_the_value() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(1, create());
    outcomes(&mut replicas, &mut mine, &[(10, [ALL, &[1], ALL])]);

    // The rival neither hears from n1 nor gets as far as its own accept.
    outcomes(&mut replicas, &mut machine(2, create()), &[(20, [&[2, 3], &[], &[]])]);
    assert_eq!(outcomes(&mut replicas, &mut mine, &[(11, EVERYWHERE)]), ["back off above 20"]);

    assert_eq!(outcome(&ProposerStep::Done(mine.give_up())), "unknown");
}

#[test]
fn no_request_is_sent_without_a_reachable_majority() {
    let mut mine = machine(1, create());
    let step = mine.prepare(b(5), b(5), &|node| {
        if node == NodeNum(1) { Reachability::Reachable } else { Reachability::Disconnected }
    });
    let Verdict::Unavailable { failed, .. } = single_verdict(step.clone()) else {
        panic!("{step:?}")
    };
    assert_eq!(failed.len(), 3);
}

#[test]
fn always_preempted_operation_ends_with_a_conflict() {
    let mut replicas = Replicas::new(3);
    outcomes(&mut replicas, &mut machine(2, replace()), &[(90, EVERYWHERE)]);

    let mut mine = machine(1, create());
    let results: Vec<String> =
        (1..13).flat_map(|n| outcomes(&mut replicas, &mut mine, &[(n, EVERYWHERE)])).collect();
    assert!(results[..11].iter().all(|s| s == "back off above 90"));
    assert_eq!((results[11].as_str(), mine.ballot_count()), ("conflict", 12));
}

// ----------------------------------------------------------------------------------- golden script

#[test]
fn competing_proposers_follow_the_expected_transcript() {
    let mut replicas = Replicas::new(3);
    let mut one = machine(1, create());
    let mut two = machine(2, create());

    replicas.run(&mut one, b(10), [&[1, 2], &[1], &[]]);
    replicas.run(&mut two, b(5), [&[1, 2, 3], &[], &[]]);
    replicas.run(&mut two, b(20), [&[2, 3], &[3], &[]]);
    replicas.run(&mut one, b(21), [&[1, 2], &[1, 2], &[1]]);
    replicas.run(&mut two, b(22), [&[1, 3], &[1, 3], &[1, 3]]);
    replicas.run(&mut one, b(23), EVERYWHERE);

    let expected = "\
prepare 10 heard by [1, 2]
accept 10 of op 1 with Some(2) heard by [1]
back off above 10
prepare 5 heard by [1, 2, 3]
back off above 10
prepare 20 heard by [2, 3]
accept 20 of op 2 with Some(2) heard by [3]
back off above 20
prepare 21 heard by [1, 2]
accept 21 of op 1 with Some(2) heard by [1, 2]
write 2 heard by [1]
back off above 21
prepare 22 heard by [1, 3]
unknown
prepare 23 heard by [1, 2, 3]
accept 23 of op 1 with Some(2) heard by [1, 2, 3]
write 2 heard by [1, 2, 3]
applied 2 created true
";
    assert_eq!(replicas.transcript, expected);
}

#[test]
fn accept_is_not_applied_only_if_every_replica_has_rejected_it() {
    let full = || Ok(ReplicaReply::Refused(Refusal::DiskFull));
    let up = |_| Reachability::Reachable;
    for (last, verdict) in [
        (full(), "unavailable"),
        (Err(PeerError::Unreachable), "unavailable"),
        (Err(PeerError::Lost), "unknown"),
        (Ok(ReplicaReply::Accepted), "unknown"),
    ] {
        let mut replicas = Replicas::new(3);
        let mut machine = machine(1, create());
        let ProposerStep::Send { request, .. } = machine.prepare(b(10), b(11), &up) else {
            panic!()
        };
        for node in [1, 2] {
            machine.on_reply(NodeNum(node), replicas.handle(node, &request), NOW, &up);
        }

        for node in [1, 2] {
            assert_eq!(machine.on_reply(NodeNum(node), full(), NOW, &up), ProposerStep::Wait);
        }
        machine.on_reply(NodeNum(3), last, NOW, &up);
        assert_eq!(outcome(&ProposerStep::Done(machine.give_up())), verdict);
    }
}

#[test]
fn only_lasting_refusals_by_a_majority_rule_out_waiting() {
    use Refusal::{DiskFull, NotReady, Overloaded, WritesStopped};
    let refused = |refusal| Ok(ReplicaReply::Refused(refusal));

    for (second, third, is_refused) in [
        (refused(DiskFull), refused(WritesStopped), true),
        (refused(DiskFull), Err(PeerError::TimedOut), false),
        (refused(DiskFull), refused(Overloaded), false),
        (refused(DiskFull), refused(NotReady), false),
    ] {
        let mut machine = machine(1, create());
        let all_up = |_| Reachability::Reachable;
        let step = machine.prepare(b(10), b(11), &all_up);
        let ProposerStep::Send { request, .. } = step else { panic!("{step:?}") };
        for node in [1, 2] {
            machine.on_reply(NodeNum(node), Replicas::new(3).handle(node, &request), NOW, &all_up);
        }

        machine.on_reply(NodeNum(1), Ok(ReplicaReply::Accepted), NOW, &all_up);
        machine.on_reply(NodeNum(2), second, NOW, &all_up);
        machine.on_reply(NodeNum(3), third.clone(), NOW, &all_up);

        assert_eq!(machine.is_refused(|_| false), is_refused, "{third:?}");
    }
}
