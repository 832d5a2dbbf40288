//! Locks in worlds with wrong clocks. A value with a `ttl` neither disappears nor gets another
//! holder before it expires, and the lock is free some seconds later. Nodes reject writes only
//! while a clock is wrong.
//!
//! Times are virtual times. A `ttl` counts from the moment when the request was sent, as the
//! documentation tells clients.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_node::kv::request::FailureKind;
use a3_types::Version;
use tokio::time::Instant;

use super::Verdict;
use crate::clocks::{Attempt, RIGHT_WITHIN_MS, Trouble};
use crate::history::{Ask, Told};
use crate::world::World;

/// How much too early a value may expire: correct clocks differ a little, and replies take time.
const EARLY: Duration = Duration::from_millis(4 * RIGHT_WITHIN_MS);
/// How much too late a value may expire.
const LATE: Duration = Duration::from_secs(3);
/// The time within which a corrected clock is known to every member.
const CORRECTED: Duration = Duration::from_secs(5);

pub(super) fn all(world: &World) -> Verdict {
    let Some(clocks) = &world.clocks else { return Ok(()) };
    let (attempts, troubles) = (clocks.attempts.lock(), clocks.troubles.lock());
    for attempt in attempts.iter() {
        let calm = !overlap(&troubles, attempt.asked, attempt.answered);
        if calm && was_refused(attempt) {
            return Err(format!(
                "refused, though every clock was right for {CORRECTED:?}: {}",
                shown(world, attempt)
            ));
        }
        let Some((version, ttl)) = lock_of(attempt) else { continue };
        for other in attempts
            .iter()
            .filter(|a| a.asked > attempt.answered && a.request.key == attempt.request.key)
        {
            let ends = attempt.asked + ttl;
            let (wrong, what) = match finds(other, version) {
                Some(true) => (
                    other.asked > ends + LATE && !overlap(&troubles, attempt.asked, other.answered),
                    "a lock was not free after its time",
                ),
                Some(false) => {
                    let most_wrong = most_were_wrong(
                        &troubles,
                        world.places.len(),
                        attempt.asked,
                        other.answered,
                    );
                    (
                        other.answered + EARLY < ends && !most_wrong,
                        "a lock was gone before its time",
                    )
                }
                None => continue,
            };
            if wrong {
                return Err(format!(
                    "{what}:\n  {}\n  {}",
                    shown(world, attempt),
                    shown(world, other)
                ));
            }
        }
    }
    Ok(())
}

/// Returns the version of the value that the attempt wrote, and its lifetime.
fn lock_of(attempt: &Attempt) -> Option<(Version, Duration)> {
    match (&attempt.told, &attempt.request.ask) {
        (Told::Wrote(receipt), Ask::PutFor(_, ttl)) => {
            Some((receipt.version, Duration::from_millis(ttl.ms())))
        }
        _ => None,
    }
}

/// Whether the attempt found that value alive. Returns `None` if its result does not show this.
fn finds(attempt: &Attempt, version: Version) -> Option<bool> {
    match &attempt.told {
        Told::Wrote(receipt)
            if receipt.created && Some(receipt.version) == version.conditional() =>
        {
            Some(false)
        }
        Told::Found { version: Some(found), .. } if *found == version => Some(true),
        Told::Found { version: Some(found), .. } if *found == version.expiry() => Some(false),
        Told::Failed(failure) if failure.kind == FailureKind::ConditionFailed => {
            let met = failure.failed_condition.as_ref().and_then(|met| met.version);
            (met == Some(version)).then_some(true)
        }
        _ => None,
    }
}

/// Whether the node or a replica rejected the attempt because of a clock.
fn was_refused(attempt: &Attempt) -> bool {
    let Told::Failed(failure) = &attempt.told else { return false };
    let by_a_replica = failure
        .failed
        .iter()
        .any(|(_, why)| why.to_string().contains("ahead of the replica's clock"));
    by_a_replica || matches!(failure.kind, FailureKind::ClockSkew { .. })
}

/// Whether any trouble overlaps this period. Trouble counts for another [`CORRECTED`] after its
/// end.
fn overlap(troubles: &[Trouble], from: Instant, until: Instant) -> bool {
    during(troubles, from, until).next().is_some()
}

fn during(troubles: &[Trouble], from: Instant, until: Instant) -> impl Iterator<Item = &Trouble> {
    let over = move |t: &Trouble| t.until.is_some_and(|end| end + CORRECTED < from);
    troubles.iter().filter(move |t| t.from <= until && !over(t))
}

/// Whether at some moment of this period no majority of the members had correct clocks. A corrected
/// clock counts as wrong until every member has received its new time.
fn most_were_wrong(troubles: &[Trouble], members: usize, from: Instant, until: Instant) -> bool {
    during(troubles, from, until).any(|begun| {
        let wrong: BTreeSet<_> =
            during(troubles, begun.from, begun.from).flat_map(|trouble| &trouble.clocks).collect();
        2 * wrong.len() >= members
    })
}

fn shown(world: &World, attempt: &Attempt) -> String {
    let Attempt { asked, answered, at, request, told } = attempt;
    let seconds = |at: &Instant| world.trace.seconds(*at);
    let at = world.places[*at].socket;
    format!("{:.3} to {:.3} at {at}: {request} -> {told:?}", seconds(asked), seconds(answered))
}
