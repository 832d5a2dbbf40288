//! Checks locks under clock skew. A lock must not disappear or change hands before its TTL is up,
//! and must be free a few seconds afterward. Nodes may only reject writes for skew while some clock
//! is wrong.
//!
//! Times are virtual times. A `ttl` starts at some moment between the request and its response, so
//! the documentation tells clients to count from the request.
//!
//! A lock must be free within 3 s of the end of its `ttl`, and writes must be accepted again within
//! 5 s of the last clock correction.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_node::kv::request::FailureKind;
use a3_types::Version;
use tokio::time::Instant;

use super::Verdict;
use crate::clocks::{Attempt, ClockFault, NORMAL_SKEW_MS};
use crate::history::{Action, Response};
use crate::violation::{Violation, When};
use crate::world::World;

/// How early a value may expire, since even correct clocks differ slightly and replies take time.
const EARLY_EXPIRY_MAX: Duration = Duration::from_millis(4 * NORMAL_SKEW_MS);
/// How late a value may expire.
const LATE_EXPIRY_MAX: Duration = Duration::from_secs(3);
/// How long it takes every member to learn that a clock was corrected.
const CORRECTION_DELAY: Duration = Duration::from_secs(5);

pub(super) fn all(world: &World) -> Verdict {
    let Some(clocks) = &world.clocks else { return Ok(()) };
    let attempts = clocks.attempts.lock();
    let faults = clocks.faults.lock();

    for attempt in attempts.iter() {
        let clocks_were_correct = !has_fault_during(&faults, attempt.sent_at, attempt.received_at);
        if clocks_were_correct && was_refused(attempt) {
            return Err(Violation::new(
                "availability",
                format!("rejected for clock skew after {CORRECTION_DELAY:?} of correct clocks"),
            )
            .with_details(describe(world, attempt))
            .at(When::Time(attempt.received_at)));
        }
        check_expiry_time(world, attempt, &attempts, &faults)?;
    }
    Ok(())
}

/// If `holder` acquired a lock, checks that later attempts saw it expire neither early nor late.
fn check_expiry_time(
    world: &World,
    holder: &Attempt,
    attempts: &[Attempt],
    faults: &[ClockFault],
) -> Verdict {
    let Some((version, ttl)) = lock_of(holder) else { return Ok(()) };
    let earliest_expiry = holder.sent_at + ttl;
    let latest_expiry = holder.received_at + ttl;
    let is_later =
        |a: &&Attempt| a.sent_at > holder.received_at && a.request.key == holder.request.key;

    for later in attempts.iter().filter(is_later) {
        let is_overdue = || {
            later.sent_at > latest_expiry + LATE_EXPIRY_MAX
                && !has_fault_during(faults, holder.sent_at, later.received_at)
        };
        let is_premature = || {
            later.received_at + EARLY_EXPIRY_MAX < earliest_expiry
                && !lacked_correct_majority(
                    faults,
                    world.machines.len(),
                    holder.sent_at,
                    later.received_at,
                )
        };

        let violation = match saw_lock_held(later, version) {
            Some(true) if is_overdue() => {
                Violation::new("liveness", "a lock was still held after its TTL")
            }
            Some(false) if is_premature() => {
                Violation::new("mutual exclusion", "a lock expired early")
            }
            _ => continue,
        };
        return Err(violation
            .with_details(describe(world, holder))
            .with_details(describe(world, later))
            .at(When::Time(later.received_at)));
    }
    Ok(())
}

/// Returns the version of the value that the attempt wrote, and its lifetime.
fn lock_of(attempt: &Attempt) -> Option<(Version, Duration)> {
    match (&attempt.response, &attempt.request.action) {
        (Response::Wrote(receipt), Action::PutWithTtl(_, ttl)) => {
            Some((receipt.version, Duration::from_millis(ttl.ms())))
        }
        _ => None,
    }
}

/// Whether the attempt saw the lock at `version` as still held, or `None` if there is no telling.
fn saw_lock_held(attempt: &Attempt, version: Version) -> Option<bool> {
    match &attempt.response {
        Response::Wrote(receipt)
            if receipt.created && Some(receipt.version) == version.next_conditional() =>
        {
            Some(false)
        }
        Response::Found { version: Some(found), .. } if *found == version => Some(true),
        Response::Found { version: Some(found), .. } if *found == version.expiry() => Some(false),
        Response::Failed(failure) if failure.kind == FailureKind::ConditionFailed => {
            let failed_on =
                failure.failed_condition.as_ref().and_then(|failed_on| failed_on.version);
            (failed_on == Some(version)).then_some(true)
        }
        _ => None,
    }
}

/// Whether the node or a replica rejected the attempt because of a clock.
fn was_refused(attempt: &Attempt) -> bool {
    let Response::Failed(failure) = &attempt.response else { return false };
    let by_a_replica = failure
        .failed
        .iter()
        .any(|(_, reason)| reason.to_string().contains("ahead of the replica's clock"));
    by_a_replica || matches!(failure.kind, FailureKind::ClockSkew { .. })
}

/// Whether any clock fault overlaps the period. A fault is considered active for another
/// [`CORRECTION_DELAY`] after it is cleared.
fn has_fault_during(faults: &[ClockFault], from: Instant, to: Instant) -> bool {
    faults_during(faults, from, to).next().is_some()
}

fn faults_during(
    faults: &[ClockFault],
    from: Instant,
    to: Instant,
) -> impl Iterator<Item = &ClockFault> {
    let over = move |t: &ClockFault| t.to.is_some_and(|end| end + CORRECTION_DELAY < from);
    faults.iter().filter(move |t| t.from <= to && !over(t))
}

/// Whether at some moment of this period no majority of the members had correct clocks. A corrected
/// clock counts as wrong until every member has received its new time.
fn lacked_correct_majority(
    faults: &[ClockFault],
    members: usize,
    from: Instant,
    to: Instant,
) -> bool {
    faults_during(faults, from, to).any(|first| {
        let wrong: BTreeSet<_> =
            faults_during(faults, first.from, first.from).flat_map(|fault| &fault.clocks).collect();
        2 * wrong.len() >= members
    })
}

fn describe(world: &World, attempt: &Attempt) -> String {
    let Attempt { sent_at, received_at, index, request, response } = attempt;
    let sent = world.trace.seconds(*sent_at);
    let received = world.trace.seconds(*received_at);
    let node = world.machines[*index].socket;
    format!("{sent:.3} to {received:.3} at {node}: {request} -> {response:?}")
}
