//! Requests with an `Idempotency-Key`, and their retries.

use a3_types::{Content, IdempotentResult, Record};

use super::*;

#[test]
fn idempotency_key_returns_its_result_only_to_retries() {
    let mut replicas = Replicas::new(3);
    assert_eq!(
        outcomes(&mut replicas, &mut keyed(1, create(), 1), &[(10, EVERYWHERE)]),
        ["applied 2 created true"]
    );

    outcomes(&mut replicas, &mut machine(2, replace()), &[(20, EVERYWHERE)]);
    assert_eq!(
        outcomes(&mut replicas, &mut keyed(3, create(), 1), &[(30, EVERYWHERE)]),
        ["applied 2 created true"]
    );
    assert_eq!(replicas.rows()[0].map(|v| v.rmw), Some(4), "nothing was written again");
    let op = replicas.cells[0].register.accepted.as_ref().map(|a| a.op);
    assert_eq!(
        op,
        Some(op_id(2)),
        "accepted again, with the ID of the operation that made the state"
    );

    assert_eq!(
        outcomes(&mut replicas, &mut keyed(4, create(), 2), &[(40, EVERYWHERE)]),
        ["key reused"]
    );
}

/// A floor may be above the register of a key that still exists. The results recorded there stay
/// valid.
#[test]
fn recorded_result_survives_a_floor_until_its_key_is_purged() {
    let floor = Floor { written: Hlc(15), version: v(1, 0), ballot: b(15) };
    let mut replicas = Replicas::new(3);
    outcomes(&mut replicas, &mut keyed(1, create(), 1), &[(10, EVERYWHERE)]);
    for cell in &mut replicas.cells {
        cell.floor = floor;
    }
    let mut purged = replicas.clone();

    assert_eq!(
        outcomes(&mut replicas, &mut keyed(2, create(), 1), &[(20, EVERYWHERE)]),
        ["applied 2 created true"]
    );
    assert_eq!(replicas.rows()[0].map(|v| v.rmw), Some(2), "nothing was written again");

    purged.cells[0] = Cell { floor, ..Cell::default() };
    let results = outcomes(&mut purged, &mut keyed(2, create(), 1), &[(20, [&[1, 2], ALL, ALL])]);
    assert_eq!(results, ["applied 2 created true"], "only one replica has purged the key");
}

/// Only replica 1 accepted the first attempt. The others have purged the states that overruled it.
#[test]
fn expired_result_is_ignored_after_a_purge() {
    let mut replicas = Replicas::new(3);
    outcomes(&mut replicas, &mut keyed(1, create(), 1), &[(10, [ALL, &[1], &[]])]);
    replicas.now = at(RETENTION_MS);
    let version = Version { rmw: 4, ..Version::default() };
    let floor = Floor { written: Hlc(15), version, ballot: b(15) };
    for cell in &mut replicas.cells {
        cell.floor = floor;
    }

    assert_eq!(
        outcomes(&mut replicas, &mut keyed(2, create(), 1), &[(20, EVERYWHERE)]),
        ["applied 6 created true"]
    );
}

/// Replica 3 gains the slot and has no data yet. The other two have a floor above the ballot of the
/// recorded result.
#[test]
fn recorded_result_survives_a_move_of_the_slot() {
    let mut replicas = Replicas::new(3);
    outcomes(&mut replicas, &mut keyed(1, create(), 1), &[(10, [&[1, 2]; 3])]);
    let floor = Floor { written: Hlc(15), version: v(1, 0), ballot: b(15) };
    for cell in &mut replicas.cells[..2] {
        cell.floor = floor;
    }
    let moving = |op, request| {
        let idempotency = Some(IdempotencyId { key: request, request });
        let proposal = Proposal { idempotency, ..proposal(op, Condition::default()) };
        machine_of(placement(&[&[1, 2], &[1, 3]], &[]), proposal, Version::default())
    };

    assert_eq!(
        outcomes(&mut replicas, &mut moving(2, 7), &[(20, EVERYWHERE)]),
        ["applied 4 created false"]
    );
    assert_eq!(
        outcomes(&mut replicas, &mut moving(3, 1), &[(30, EVERYWHERE)]),
        ["applied 2 created true"]
    );
    assert_eq!(replicas.rows()[0].map(|v| v.rmw), Some(4), "nothing was written again");
}

#[test]
fn retried_failure_reports_the_version_it_first_found() {
    let tombstone = Record::new(&key(), v(5, 0), Hlc(5), Content::Tombstone);
    for (row, condition, first, again) in [
        (Some(record(v(5, 0), "row")), create(), "failed of Some(0)", "failed before of Some(0)"),
        (Some(tombstone), replace(), "failed of None", "failed before of None"),
        (None, replace(), "failed of None", "failed before of None"),
    ] {
        let mut replicas = Replicas::new(3);
        for cell in &mut replicas.cells {
            cell.row = row.clone();
        }
        assert_eq!(
            outcomes(&mut replicas, &mut keyed(1, condition.clone(), 1), &[(10, EVERYWHERE)]),
            [first]
        );

        outcomes(&mut replicas, &mut machine(2, Condition::default()), &[(20, EVERYWHERE)]);
        assert_eq!(
            outcomes(&mut replicas, &mut keyed(3, condition, 1), &[(30, EVERYWHERE)]),
            [again]
        );
    }
}

/// The operation that made the state can still find it under its own ID.
#[test]
fn recorded_failure_keeps_the_operation_id_of_the_state() {
    let mut replicas = Replicas::new(3);
    let mut theirs = machine(2, create());
    outcomes(&mut replicas, &mut theirs, &[(10, [ALL, ALL, &[1]])]);

    assert_eq!(
        outcomes(&mut replicas, &mut keyed(1, create(), 1), &[(20, EVERYWHERE)]),
        ["failed of Some(2)"]
    );
    assert_eq!(
        outcomes(&mut replicas, &mut theirs, &[(30, EVERYWHERE)]),
        ["applied 2 created true"]
    );

    let accepted = replicas.cells[0].register.accepted.as_ref().unwrap();
    assert_eq!(
        accepted.recent.entries().first().map(|r| r.answer),
        Some(IdempotentResult::ConditionFailed)
    );
}

/// A retry may find the result on a single replica, so the outcome is not yet certain.
#[test]
fn failure_is_unknown_until_a_majority_has_recorded_it() {
    let mut replicas = Replicas::new(3).accepted(1, b(3), 7, v(5, 2));
    let mut mine = keyed(1, create(), 1);

    assert_eq!(
        outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[1], &[]])]),
        ["back off above 10"]
    );
    assert!(matches!(mine.give_up()[0], Verdict::Unknown { .. }));

    assert_eq!(
        outcomes(&mut replicas, &mut mine, &[(11, [&[1, 2], ALL, ALL])]),
        ["failed of Some(2)"]
    );
}

/// No replica accepted the failed condition, so a retry finds the first attempt and completes it.
#[test]
fn request_and_its_retry_get_the_same_result() {
    let mut replicas = Replicas::new(3);
    let mut mine = keyed(1, create(), 1);
    outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[1], &[]])]);
    replicas.write(3, &record(v(5, 0), "plain"));

    assert_eq!(
        outcomes(&mut replicas, &mut mine, &[(20, [&[2, 3], &[], &[]])]),
        ["back off above 20"]
    );

    let retry_outcome =
        outcomes(&mut replicas, &mut keyed(2, create(), 1), &[(30, [&[1, 3], ALL, ALL])]);
    assert_eq!(retry_outcome, ["applied 2 created true"]);
    assert_eq!(outcomes(&mut replicas, &mut mine, &[(40, EVERYWHERE)]), retry_outcome);
}

/// A retry completes the first attempt despite a plain write, and both requests get the same
/// result.
#[test]
fn completed_retry_decides_the_result_of_the_request() {
    let mut replicas = Replicas::new(3);
    let mut mine = keyed(1, create(), 1);
    outcomes(&mut replicas, &mut mine, &[(10, [&[1, 2], &[1], &[]])]);
    replicas.write(2, &record(v(5, 0), "plain"));

    // The condition fails because of the plain write, but no replica accepts this.
    outcomes(&mut replicas, &mut mine, &[(30, [&[2, 3], &[], &[]])]);

    let mut retry = keyed(2, create(), 1);
    assert_eq!(
        outcomes(&mut replicas, &mut retry, &[(40, [&[1, 2], ALL, ALL])]),
        ["applied 2 created true"]
    );
    assert_eq!(outcomes(&mut replicas, &mut mine, &[(50, EVERYWHERE)]), ["applied 2 created true"]);
}
