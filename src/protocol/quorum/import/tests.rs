//! Tests of the import state machine.

use a3_types::{Floor, PeerError, Record, Refusal, ReplicaReply, ReplicaResult};
use proptest::prelude::*;

use super::{HINTED_RECORD_AGE_MS_MAX, ImportMachine, ImportOptions, ImportState, ImportVerdict};
use crate::quorum::WriteToSend;
use crate::quorum::testing::*;

/// The terms for a record that is recent enough to be hinted.
const RECENT: ImportOptions = ImportOptions { hints: true, planted: false };

fn imported_record() -> Record {
    record(version(5, 1), Some("v"))
}

fn same() -> ReplicaResult {
    let by = a3_types::RecordSummary::from_record(&imported_record(), a3_types::Hlc::ZERO);
    Ok(ReplicaReply::Superseded { by })
}

fn newer() -> ReplicaResult {
    superseded(version(9, 1))
}

fn below() -> ReplicaResult {
    Ok(ReplicaReply::BelowFloor { floor: Floor::default() })
}

fn fresh() -> ReplicaResult {
    stored(None)
}

fn replaced() -> ReplicaResult {
    stored(Some(summary(version(2, 1), true)))
}

fn lost() -> ReplicaResult {
    Err(PeerError::Lost)
}

fn refused(refusal: Refusal) -> ReplicaResult {
    Ok(ReplicaReply::Refused(refusal))
}

/// The record replaced a tombstone.
fn revived() -> ReplicaResult {
    stored(Some(summary(version(2, 1), false)))
}

/// Returns the state after these replies of the home replicas 1, 2, ..., without fallbacks.
fn state_after(replies: &[ReplicaResult]) -> ImportState {
    state_with_terms(replies, RECENT)
}

fn state_with_terms(replies: &[ReplicaResult], terms: ImportOptions) -> ImportState {
    let homes: Vec<u16> = (1..=replies.len() as u16).collect();
    let mut machine = ImportMachine::new(placement(&[&homes], &[]), &imported_record(), terms);
    assert_eq!(machine.start(&all_up).len(), replies.len());

    for (home, reply) in homes.iter().zip(replies) {
        assert_eq!(machine.state(), ImportState::Waiting);
        assert!(machine.on_write_reply(n(*home), reply, &all_up).is_empty());
    }
    machine.state()
}

#[test]
fn replies_determine_the_import_verdict() {
    use ImportState::{Decided, Failed};
    use ImportVerdict::{Older, Stored, Unchanged};
    let older = Decided(Older { take_back: false });
    let taken_back = Decided(Older { take_back: true });

    for (replies, expected) in [
        (vec![fresh()], Decided(Stored)),
        (vec![replaced(), fresh(), fresh()], Decided(Stored)),
        (vec![same(), same(), same()], Decided(Unchanged)),
        // One replica lagged, but a majority had the record.
        (vec![same(), fresh(), same()], Decided(Unchanged)),
        (vec![same(), fresh(), replaced()], Decided(Stored)),
        (vec![same(), fresh(), lost()], Decided(Stored)),
        (vec![same(), same(), lost()], Decided(Unchanged)),
        // One newer version is enough, and no record must be removed.
        (vec![newer(), newer()], older.clone()),
        (vec![fresh(), newer()], older.clone()),
        (vec![fresh(), same(), newer()], older.clone()),
        (vec![fresh(), below(), newer()], older.clone()),
        // The record was purged.
        (vec![below(), below()], older.clone()),
        (vec![below(), below(), same()], older.clone()),
        (vec![below(), below(), lost()], older.clone()),
        // The floor was being raised.
        (vec![fresh(), below()], taken_back.clone()),
        (vec![fresh(), fresh(), below()], taken_back.clone()),
        (vec![below(), same(), fresh()], taken_back.clone()),
        // The floor may also have covered a tombstone that the record replaced elsewhere.
        (vec![revived(), below()], taken_back.clone()),
        (vec![revived(), revived(), below()], taken_back.clone()),
        (vec![revived(), replaced(), below()], taken_back.clone()),
        (vec![revived(), revived(), lost()], Decided(Stored)),
        (vec![revived(), newer(), below()], older.clone()),
        // Records from before the import are not removed.
        (vec![same(), same(), below()], Decided(Unchanged)),
        (vec![replaced(), same(), below()], Decided(Stored)),
        (vec![replaced(), below()], older),
        // Too few replicas replied.
        (vec![fresh(), lost()], Failed),
        (vec![newer(), lost(), lost()], Failed),
        (vec![below(), lost()], Failed),
    ] {
        assert_eq!(state_after(&replies), expected, "{replies:?}");
    }
}

#[test]
fn import_reports_different_content_under_the_same_version() {
    let summary = a3_types::RecordSummary::from_record(
        &record(version(5, 1), Some("w")),
        a3_types::Hlc::ZERO,
    );
    // The other content stays, or the record replaced it.
    for other in [Ok(ReplicaReply::Superseded { by: summary }), stored(Some(summary))] {
        assert_eq!(state_after(&[other.clone(), other.clone()]), ImportState::ValueConflict);
        assert_eq!(state_after(&[other.clone(), fresh(), fresh()]), ImportState::ValueConflict);
        assert_eq!(state_after(&[same(), same(), other.clone()]), ImportState::ValueConflict);
        assert_eq!(
            state_after(&[other.clone(), newer()]),
            ImportState::Decided(ImportVerdict::Older { take_back: false })
        );
        assert_eq!(state_after(&[other.clone(), lost(), lost()]), ImportState::Failed);

        // No hint is sent.
        let mut machine =
            ImportMachine::new(placement(&[&[1, 2, 3]], &[4]), &imported_record(), RECENT);
        machine.start(&all_up);
        for (node, reply) in [(3, other), (1, fresh()), (2, lost())] {
            assert!(machine.on_write_reply(n(node), &reply, &all_up).is_empty(), "{reply:?}");
        }
        assert_eq!(machine.state(), ImportState::ValueConflict);
    }

    // Two tombstones of one version are the same deletion, even with different times. A value under
    // that version is not.
    let tombstone = record(version(5, 1), None);
    let later =
        Record::new(&key(), tombstone.version, a3_types::Hlc(99), tombstone.content.clone());
    let of_tombstone = |by: &Record| {
        let mut machine = ImportMachine::new(placement(&[&[1]], &[]), &tombstone, RECENT);
        machine.start(&all_up);
        machine.on_write_reply(
            n(1),
            &Ok(ReplicaReply::Superseded {
                by: a3_types::RecordSummary::from_record(by, later.written),
            }),
            &all_up,
        );
        machine.state()
    };

    assert_eq!(of_tombstone(&later), ImportState::Decided(ImportVerdict::Unchanged));
    assert_eq!(of_tombstone(&imported_record()), ImportState::ValueConflict);
}

#[test]
fn record_of_an_earlier_attempt_is_removed_too() {
    let planted = ImportOptions { planted: true, ..RECENT };
    let taken_back = ImportState::Decided(ImportVerdict::Older { take_back: true });
    for replies in
        [vec![same(), below()], vec![same(), same(), below()], vec![below(), below(), same()]]
    {
        assert_eq!(state_with_terms(&replies, planted), taken_back, "{replies:?}");
    }

    assert_eq!(
        state_with_terms(&[same(), same(), lost()], planted),
        ImportState::Decided(ImportVerdict::Unchanged)
    );
    assert_eq!(
        state_with_terms(&[below(), below(), lost()], planted),
        ImportState::Decided(ImportVerdict::Older { take_back: false })
    );
}

#[test]
fn old_record_needs_a_majority_of_its_home_replicas() {
    let old_record_terms = ImportOptions::default();
    let reachability = down(&[2]);
    let mut machine =
        ImportMachine::new(placement(&[&[1, 2]], &[3]), &imported_record(), old_record_terms);
    machine.start(&reachability);

    assert!(machine.on_write_reply(n(1), &fresh(), &reachability).is_empty());
    assert_eq!(machine.state(), ImportState::Failed);

    let written = a3_types::Hlc::from_ms(500);
    assert!(ImportOptions::at(written, 500 + HINTED_RECORD_AGE_MS_MAX, false).hints);
    assert!(!ImportOptions::at(written, 501 + HINTED_RECORD_AGE_MS_MAX, false).hints);
}

#[test]
fn permanent_rejection_by_a_majority_ends_the_import() {
    let skew = Refusal::ClockSkew { ahead_ms: 7 };
    assert_eq!(state_after(&[refused(skew), refused(skew), fresh()]), ImportState::Refused(skew));
    assert_eq!(
        state_after(&[refused(skew), fresh(), fresh()]),
        ImportState::Decided(ImportVerdict::Stored)
    );
    assert_eq!(state_after(&[refused(skew), lost(), fresh()]), ImportState::Failed);
    assert_eq!(
        state_after(&[refused(Refusal::Overloaded), refused(Refusal::NotReady)]),
        ImportState::Failed
    );

    let full = refused(Refusal::DiskFull);
    let mut machine = ImportMachine::new(placement(&[&[1, 2]], &[]), &imported_record(), RECENT);
    machine.start(&all_up);
    assert!(!machine.failed_only_from_full_disks());

    machine.on_write_reply(n(1), &full, &all_up);
    machine.on_write_reply(n(2), &fresh(), &all_up);
    assert!(machine.failed_only_from_full_disks());
    assert!(machine.has_stored());
    assert_eq!(
        (machine.state(), machine.acked(), machine.failures().len()),
        (ImportState::Failed, vec![n(2)], 1)
    );
}

#[test]
fn import_waits_for_all_replicas_except_silent_ones() {
    let mut machine =
        ImportMachine::new(placement(&[&[1, 2, 3]], &[4]), &imported_record(), RECENT);
    machine.start(&all_up);

    for node in [1, 2] {
        machine.on_write_reply(n(node), &fresh(), &all_up);
    }
    assert_eq!(machine.state(), ImportState::Waiting, "the third may be below its floor");

    let mut late = machine.clone();
    late.on_write_reply(n(3), &below(), &all_up);
    assert_eq!(late.state(), ImportState::Decided(ImportVerdict::Older { take_back: true }));

    assert!(
        machine.on_replica_timeout(&[n(3)], &all_up).is_empty(),
        "a majority has the record, so no hint is sent"
    );
    assert_eq!(machine.state(), ImportState::Decided(ImportVerdict::Stored));
}

#[test]
fn hint_is_sent_only_after_a_home_replica_has_the_record() {
    let reachability = down(&[2]);
    let hint = WriteToSend::Hint { to: n(3), target: n(2), counted: true };
    for (reply, hinted) in
        [(fresh(), true), (replaced(), true), (same(), true), (newer(), false), (below(), false)]
    {
        let mut machine =
            ImportMachine::new(placement(&[&[1, 2]], &[3, 4]), &imported_record(), RECENT);
        assert_eq!(
            machine.start(&reachability).to_vec(),
            [WriteToSend::Write { to: n(1) }],
            "no hint before a reply"
        );

        let requests = machine.on_write_reply(n(1), &reply, &reachability);
        assert_eq!(requests.to_vec(), if hinted { vec![hint] } else { vec![] }, "{reply:?}");
        if !hinted {
            assert_eq!(machine.state(), ImportState::Failed);
            continue;
        }
        assert_eq!(machine.state(), ImportState::Waiting);

        machine.on_hint_reply(n(3), n(2), &Ok(ReplicaReply::Hinted), &reachability);
        let expected =
            if machine.has_stored() { ImportVerdict::Stored } else { ImportVerdict::Unchanged };
        assert_eq!(machine.state(), ImportState::Decided(expected));
    }
}

#[test]
fn fallback_outside_the_group_gets_no_hint() {
    let reachability = down(&[2]);
    let mut machine =
        ImportMachine::new(placement(&[&[1, 2]], &[3, 4]), &imported_record(), RECENT);
    machine.start(&reachability);
    machine.on_write_reply(n(1), &fresh(), &reachability);

    let requests = machine.on_hint_reply(n(3), n(2), &refused(Refusal::HintsFull), &reachability);

    assert!(requests.is_empty());
    assert_eq!(machine.state(), ImportState::Failed);
}

#[test]
fn copy_and_hint_of_one_home_replica_count_once() {
    let mut machine =
        ImportMachine::new(placement(&[&[1, 2, 3, 4]], &[5]), &imported_record(), RECENT);
    let reachability = down(&[4]);
    machine.start(&reachability);
    machine.on_write_reply(n(1), &fresh(), &reachability);
    machine.on_replica_timeout(&[n(2), n(3)], &reachability);

    machine.on_hint_reply(n(5), n(2), &Ok(ReplicaReply::Hinted), &reachability);
    machine.on_write_reply(n(2), &fresh(), &reachability);
    assert_eq!(machine.state(), ImportState::Waiting, "n2 and the hint for n2 are one copy");

    machine.on_hint_reply(n(5), n(4), &Ok(ReplicaReply::Hinted), &reachability);
    assert_eq!(machine.state(), ImportState::Decided(ImportVerdict::Stored));
}

#[test]
fn moving_slot_needs_the_record_in_both_write_sets() {
    let mut machine =
        ImportMachine::new(placement(&[&[1, 2, 3], &[3, 4, 5]], &[]), &imported_record(), RECENT);
    machine.start(&all_up);

    for node in [1, 2, 3] {
        machine.on_write_reply(n(node), &fresh(), &all_up);
    }
    machine.on_replica_timeout(&[n(4), n(5)], &all_up);
    assert_eq!(
        machine.state(),
        ImportState::Waiting,
        "only one replica of the second set has the record"
    );

    machine.on_write_reply(n(5), &same(), &all_up);
    assert_eq!(machine.state(), ImportState::Decided(ImportVerdict::Stored));
}

proptest! {
    /// Whatever the replies and their order, the verdict matches what the replicas hold.
    #[test]
    fn verdict_is_true_for_all_replies_in_any_order(
        replies in prop::collection::vec(0..7usize, 1..6), order in any::<prop::sample::Index>(),
    ) {
        let all = [fresh(), replaced(), same(), newer(), below(), lost(), revived()];
        let given: Vec<ReplicaResult> = replies.iter().map(|at| all[*at].clone()).collect();
        let homes: Vec<u16> = (1..=given.len() as u16).collect();
        let mut machine = ImportMachine::new(placement(&[&homes], &[]), &imported_record(), RECENT);
        machine.start(&all_up);

        let first = order.index(homes.len());
        for at in (0..homes.len()).map(|i| (i + first) % homes.len()) {
            prop_assert_eq!(machine.state(), ImportState::Waiting);
            machine.on_write_reply(n(homes[at]), &given[at], &all_up);
        }

        let count = |which: &[usize]| replies.iter().filter(|at| which.contains(at)).count();
        let enough = given.len() / 2 + 1;
        match machine.state() {
            ImportState::Decided(ImportVerdict::Stored | ImportVerdict::Unchanged) => {
                prop_assert!(count(&[0, 1, 2, 6]) >= enough);
                prop_assert!(count(&[3]) == 0);
                prop_assert!(
                    count(&[0, 6]) == 0 || count(&[4]) == 0,
                    "no floor rejects a stored record"
                );
            }
            ImportState::Decided(ImportVerdict::Older { take_back }) => {
                prop_assert!(count(&[3, 4]) > 0);
                prop_assert_eq!(take_back, count(&[3]) == 0 && count(&[0, 6]) > 0);
            }
            state => {
                prop_assert!(state == ImportState::Failed);
                prop_assert!(count(&[5]) > given.len() - enough);
            }
        }
    }
}
