//! Tests for how the proposer handles values that expire.

use a3_types::{
    Accepted, Condition, Content, Edit, Hlc, IdempotencyHistory, NewContent, Proposal, Record,
    Register, Ttl, Version,
};

use super::proposer::ProposerMachine;
use super::testing::*;

const EVERYWHERE: [&[u16]; 3] = [ALL, ALL, ALL];

fn machine(op: u8, condition: Condition, edit: Edit) -> ProposerMachine {
    let proposal = Proposal { key: key(), condition, edit, op: op_id(op), idempotency: None };
    machine_of(placement(&[ALL], &[]), proposal, Version::default())
}

fn write(op: u8, condition: Condition) -> ProposerMachine {
    machine(op, condition, Edit::Write(NewContent::value("new")))
}

fn touch(op: u8, condition: Condition, ttl_ms: u64) -> ProposerMachine {
    machine(op, condition, Edit::Touch { ttl: Ttl::from_ms(ttl_ms) })
}

/// Returns a value that expires ten milliseconds after 1970.
fn value(version: Version) -> Record {
    let content =
        Content::Value { bytes: "row".into(), content_type: None, expires_at_ms: Some(10) };
    Record::new(&key(), version, Hlc(5), content)
}

/// Returns replicas that have the value, after or before its expiry.
fn holding(expired: bool) -> Replicas {
    let mut replicas = Replicas::new(3);
    replicas.now = at(if expired { 10 } else { 9 });
    for cell in &mut replicas.cells {
        cell.row = Some(value(v(5, 0)));
    }
    replicas
}

fn tombstone() -> Record {
    value(v(5, 0)).expiry_tombstone(&key()).unwrap()
}

fn result_of(
    replicas: &mut Replicas,
    mut machine: ProposerMachine,
    ballot: u64,
    heard: [&[u16]; 3],
) -> String {
    outcome(&replicas.run(&mut machine, b(ballot), heard))
}

#[test]
fn expiry_is_accepted_and_written_before_it_is_reported() {
    let mut replicas = holding(true);
    assert_eq!(result_of(&mut replicas, write(1, replace()), 10, EVERYWHERE), "failed of Some(1)");
    assert!(replicas.cells.iter().all(|cell| cell.row == Some(tombstone())));
    assert_eq!(
        result_of(&mut replicas, write(2, Condition::never()), 20, EVERYWHERE),
        "failed of Some(1)"
    );

    let expected = "\
prepare 10 heard by [1, 2, 3]
accept 10 of op 0 with Some(1) heard by [1, 2, 3]
write 1 heard by [1, 2, 3]
failed of Some(1)
prepare 20 heard by [1, 2, 3]
failed of Some(1)
";
    assert_eq!(
        replicas.transcript, expected,
        "once it was accepted under one ballot, a promise is enough"
    );
}

#[test]
fn expiry_must_be_accepted_by_a_majority_under_one_ballot() {
    let mut replicas = holding(true);
    for cell in &mut replicas.cells {
        cell.row = Some(tombstone());
    }
    result_of(&mut replicas, write(1, replace()), 10, EVERYWHERE);

    // Give each replica the same tombstone, but under a different ballot.
    for (cell, ballot) in replicas.cells.iter_mut().zip([10, 11, 12]) {
        let accepted = Accepted {
            ballot: b(ballot),
            op: op_id(0),
            record: Some(tombstone()),
            recent: IdempotencyHistory::NONE,
        };
        cell.register = Register { promised: b(ballot), accepted: Some(accepted) };
    }
    result_of(&mut replicas, write(2, replace()), 20, EVERYWHERE);

    let expected = "\
prepare 10 heard by [1, 2, 3]
accept 10 of op 0 with Some(1) heard by [1, 2, 3]
write 1 heard by [1, 2, 3]
failed of Some(1)
prepare 20 heard by [1, 2, 3]
accept 20 of op 0 with Some(1) heard by [1, 2, 3]
write 1 heard by [1, 2, 3]
failed of Some(1)
";
    assert_eq!(replicas.transcript, expected);
}

#[test]
fn create_succeeds_over_an_expired_value_or_its_tombstone() {
    for rows in [value(v(5, 0)), tombstone()] {
        let mut replicas = holding(true);
        for cell in &mut replicas.cells {
            cell.row = Some(rows.clone());
        }
        assert_eq!(
            result_of(&mut replicas, write(1, create()), 10, EVERYWHERE),
            "applied 2 created true"
        );
        assert_eq!(replicas.cells[0].row.as_ref().map(|r| r.written), Some(Hlc::from_ms(10)));
    }

    let mut replicas = holding(false);
    assert_eq!(result_of(&mut replicas, write(1, create()), 10, EVERYWHERE), "failed of Some(0)");
    assert_eq!(
        result_of(&mut replicas, write(2, replace()), 20, EVERYWHERE),
        "applied 2 created false"
    );
}

/// One replica accepted a write on the value, and two others have the expiry tombstone in their
/// rows. If these rows were enough to report the expiry, that write could be completed afterwards.
#[test]
fn earlier_write_is_not_completed_after_a_reported_expiry() {
    let mut replicas = holding(false);
    let mut theirs = write(7, replace());
    replicas.run(&mut theirs, b(10), [ALL, &[1], &[]]);
    replicas.now = at(10);
    replicas.write(2, &tombstone());
    replicas.write(3, &tombstone());

    assert_eq!(
        result_of(&mut replicas, write(1, Condition::never()), 20, [&[2, 3], &[2, 3], &[2, 3]]),
        "failed of Some(1)"
    );
    assert_eq!(outcome(&replicas.run(&mut theirs, b(30), EVERYWHERE)), "unknown");
    assert_eq!(
        result_of(&mut replicas, write(2, Condition::never()), 40, [&[1, 2], ALL, ALL]),
        "failed of Some(1)"
    );
    assert_eq!(replicas.rows(), [Some(v(5, 1)); 3]);
}

/// If a ballot does see the earlier write, it completes it, because that write preceded the expiry.
#[test]
fn earlier_write_that_is_seen_is_completed_before_the_expiry() {
    let mut replicas = holding(false);
    replicas.run(&mut write(7, replace()), b(10), [ALL, &[1], &[]]);
    replicas.now = at(10);
    replicas.write(2, &tombstone());
    replicas.write(3, &tombstone());

    assert_eq!(
        result_of(&mut replicas, write(1, Condition::never()), 20, [&[1, 2], ALL, ALL]),
        "failed of Some(2)"
    );
    assert_eq!(replicas.rows(), [Some(v(5, 2)); 3]);
}

#[test]
fn touch_changes_only_the_expiry_and_needs_a_live_value() {
    let mut replicas = holding(false);
    assert_eq!(
        result_of(&mut replicas, touch(1, Condition::default(), 90), 10, EVERYWHERE),
        "applied 2 created false"
    );
    let touched = replicas.cells[0].row.clone().unwrap();
    let content =
        Content::Value { bytes: "row".into(), content_type: None, expires_at_ms: Some(99) };
    assert_eq!(touched, Record::new(&key(), v(5, 2), Hlc(10), content));

    assert_eq!(
        result_of(&mut replicas, touch(2, Condition::default(), 0), 20, EVERYWHERE),
        "applied 4 created false"
    );
    assert_eq!(replicas.cells[0].row.as_ref().unwrap().expires_at_ms(), None);

    assert_eq!(
        result_of(&mut replicas, touch(3, create(), 5), 30, EVERYWHERE),
        "failed of Some(4)"
    );

    assert_eq!(
        result_of(&mut holding(true), touch(1, Condition::default(), 90), 10, EVERYWHERE),
        "failed of Some(1)"
    );
    assert_eq!(
        result_of(&mut Replicas::new(3), touch(1, Condition::default(), 90), 10, EVERYWHERE),
        "failed of None"
    );
}

/// One replica has the operation's value in its row, where it has expired. A later ballot does not
/// see the accepted state and must not write the value a second time.
#[test]
fn operation_does_not_repeat_its_own_expired_write() {
    let mut replicas = Replicas::new(3);
    let mut mine = machine(
        1,
        create(),
        Edit::Write(NewContent::Value {
            bytes: "short".into(),
            content_type: None,
            ttl: Ttl::from_ms(5),
        }),
    );
    replicas.run(&mut mine, b(10), [ALL, &[1, 2], &[1]]);

    replicas.now = at(10);
    let expired = replicas.cells[0].row.as_ref().unwrap().expiry_tombstone(&key()).unwrap();
    replicas.write(1, &expired);
    for cell in &mut replicas.cells {
        cell.register.accepted = None;
    }

    assert_eq!(outcome(&replicas.run(&mut mine, b(20), EVERYWHERE)), "back off above 20");
}

/// If the two middle clocks differ, the one that lets a value live longer counts. This holds for
/// the start of a `ttl` and for the expiry.
#[test]
fn ttl_and_expiry_use_the_clock_that_keeps_values_longer() {
    let mut replicas = holding(false);
    replicas.now.later = Hlc::from_ms(1_000);
    assert_eq!(
        result_of(&mut replicas, write(1, create()), 10, EVERYWHERE),
        "failed of Some(0)",
        "the value has not expired"
    );

    let mut mine = touch(2, Condition::default(), 5);
    replicas.run(&mut mine, b(20), [ALL, &[1], &[]]);

    replicas.now = at(9_999);
    for cell in &mut replicas.cells {
        cell.register.accepted = None;
        cell.row = Some(value(v(5, 0)));
    }
    replicas.now.earlier = Hlc::from_ms(9);
    replicas.run(&mut mine, b(30), EVERYWHERE);

    let expires_at_ms = replicas.cells[0].row.as_ref().and_then(Record::expires_at_ms);
    assert_eq!(expires_at_ms, Some(1_005), "the same in each ballot");
}
