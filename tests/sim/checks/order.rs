//! Versions are totally ordered, so they can be compared with real time. This is cheap, and
//! stricter than [`super::linear`].
//!
//! A strict request must see or supersede every version that was observed before it began. The
//! strict requests are linearizable and conditional ones, reads that relied only on home replicas,
//! and writes that a majority of the home replicas acknowledged. Unless a disk has lost data, even a
//! sloppy read or write must see or supersede every acknowledged write.

use std::collections::BTreeMap;

use a3_types::{Key, Level, Version};

use super::Verdict;
use super::events::Event;
use crate::history::{Operation, Precondition, Response};
use crate::rollback;
use crate::violation::Violation;
use crate::world::World;

pub(super) fn all(history: &[Operation], events: &[Event<'_>]) -> Verdict {
    responses_are_ordered(history, events)?;
    majority_writes_are_visible(events)
}

/// Checks the rules that depend on the responses alone, and not on what the disks held.
pub(super) fn responses_are_ordered(history: &[Operation], events: &[Event<'_>]) -> Verdict {
    sessions_are_monotonic(history)?;
    versions_follow_real_time(events)?;
    writes_match_preconditions(events)?;
    versions_are_unique(events)
}

/// Checks the rules that hold even after data loss, when reads may return older versions.
pub(super) fn versions_increase(events: &[Event<'_>]) -> Verdict {
    versions_are_unique(events)?;

    let operations = || events.iter().map(|event| (event, event.operation));
    for (write, version) in operations().filter_map(|(e, op)| Some((e, op.strict_write()?))) {
        let is_above = |(event, op): &(&Event<'_>, &Operation)| {
            event.finished_at < write.started_at
                && op.key() == write.operation.key()
                && observed_version(op) >= Some(version)
        };
        if let Some((_, earlier)) = operations().find(is_above) {
            return Err(Violation::new(
                "real-time order",
                "a write's version is not above an earlier one",
            )
            .shown_by([earlier, write.operation]));
        }
    }
    Ok(())
}

/// Returns the version that is known to exist once this operation has finished.
pub(super) fn observed_version(op: &Operation) -> Option<Version> {
    op.strict_write().or_else(|| op.strict_read().flatten()).or_else(|| op.failed_on().flatten())
}

/// Whether the operation's result is valid, given that `version` existed before it began.
fn may_follow(op: &Operation, version: Version) -> bool {
    match (op.strict_write(), op.strict_read(), op.failed_on()) {
        (Some(written), _, _) => written > version,
        (_, Some(found), _) => found >= Some(version),
        // A condition that failed on a tombstone reports no version, so it cannot be checked.
        (_, _, Some(Some(failed_on))) => failed_on >= version,
        _ => true,
    }
}

/// Checks monotonic reads and read-your-writes: a client never reads a version older than one that
/// it has already read or written.
fn sessions_are_monotonic(history: &[Operation]) -> Verdict {
    let mut last: BTreeMap<(usize, &Key), (Version, &Operation)> = BTreeMap::new();
    for op in history {
        let session = (op.client, op.key());
        if let (Some(found), Some((version, before))) = (op.strict_read(), last.get(&session))
            && found < Some(*version)
        {
            return Err(missed_version(before, op));
        }

        // Keep the maximum, because a retried write returns its original version.
        if let Some(version) =
            observed_version(op).filter(|v| last.get(&session).is_none_or(|(before, _)| v > before))
        {
            last.insert(session, (version, op));
        }
    }
    Ok(())
}

fn versions_follow_real_time(events: &[Event<'_>]) -> Verdict {
    match find_missed_version(events, observed_version, may_follow) {
        Some((_, earlier, later)) => Err(missed_version(earlier, later)),
        None => Ok(()),
    }
}

/// Returns the version of an acknowledged write, unless it used `one`.
pub(super) fn acknowledged_version(op: &Operation) -> Option<Version> {
    op.receipt().filter(|_| op.request.level != Level::One).map(|receipt| receipt.version)
}

/// Whether the assumption holds under which any two quorums overlap: no disk has lost data.
pub(super) fn are_disks_intact(world: &World) -> bool {
    world.lost_at.lock().is_none() && !rollback::is_enabled(world)
}

/// Checks that no request reads or writes below an acknowledged version, unless either used `one`.
pub(super) fn sloppy_quorums_overlap(world: &World, events: &[Event<'_>]) -> Verdict {
    if !are_disks_intact(world) {
        return Ok(());
    }
    world.history.count(match world.machines.len() {
        _ if world.changes_topology() => "overlap: checked through topology changes",
        1..3 => "overlap: checked with fewer than three nodes",
        3 => "overlap: checked with three nodes",
        _ => "overlap: checked with more than three nodes",
    });

    let reflects = |op: &Operation, version| match op.response {
        Response::Found { version: found, .. } if op.request.level != Level::One => {
            found.or(op.purged_tombstone) >= Some(version)
        }
        _ => acknowledged_version(op).is_none_or(|written| written > version),
    };
    match find_missed_version(events, acknowledged_version, reflects) {
        Some((_, earlier, later)) if later.receipt().is_some() => {
            Err(missed_version(earlier, later))
        }
        Some((_, write, read)) => {
            let explanation = "a read missed an acknowledged write";
            Err(Violation::new("quorum overlap", explanation).shown_by([write, read]))
        }
        None => Ok(()),
    }
}

/// Names the guarantee that is broken if `later` misses the version that `earlier` observed.
pub(crate) fn missed_version(earlier: &Operation, later: &Operation) -> Violation {
    let is_same_client = earlier.client == later.client;
    let (guarantee, explanation) = match (&earlier.response, &later.response) {
        (Response::Found { .. }, Response::Found { .. }) => (
            if is_same_client { "monotonic reads" } else { "linearizability" },
            "a read returned an older version than an earlier read",
        ),
        (Response::Wrote(_), Response::Found { .. }) => (
            if is_same_client { "read-your-writes" } else { "linearizability" },
            "a stale read missed an acknowledged write",
        ),
        (Response::Wrote(first), Response::Wrote(second)) if first.version == second.version => {
            return shared_version(earlier, later);
        }
        (Response::Wrote(_), Response::Wrote(_)) => (
            if is_same_client { "monotonic writes" } else { "linearizability" },
            "an acknowledged write lost to an earlier one",
        ),
        _ => ("linearizability", "a request missed a version that an earlier one had observed"),
    };
    Violation::new(guarantee, explanation).shown_by([earlier, later])
}

/// Checks that a strict request sees or supersedes what a majority of the home replicas had on disk
/// before it began.
pub(super) fn majority_writes_are_visible(events: &[Event<'_>]) -> Verdict {
    match find_missed_version(events, |op| op.majority_version, may_follow) {
        Some((majority_version, earlier, later)) => Err(Violation::new(
            "quorum overlap",
            "a request missed a version that a majority had stored",
        )
        .shown_by([earlier, later])
        .with_details(format!("a majority had {majority_version:?} after the first request"))),
        None => Ok(()),
    }
}

/// Finds the first operation that missed a version known before it began. Returns the version, the
/// operation that revealed it, and the operation that missed it.
fn find_missed_version<'a>(
    events: &[Event<'a>],
    known: impl Fn(&Operation) -> Option<Version>,
    may_follow: impl Fn(&Operation, Version) -> bool,
) -> Option<(Version, &'a Operation, &'a Operation)> {
    let mut by_end: Vec<_> = events.iter().map(|e| (e.finished_at, e.operation)).collect();
    by_end.sort_by_key(|(finished_at, _)| *finished_at);

    // For each key, the times at which a newer version became known.
    let mut newest: BTreeMap<&Key, Vec<(u64, Version, &Operation)>> = BTreeMap::new();
    for (finished_at, operation) in by_end {
        let for_key = newest.entry(operation.key()).or_default();
        let version = known(operation).filter(|v| for_key.last().is_none_or(|last| *v > last.1));
        for_key.extend(version.map(|version| (finished_at, version, operation)));
    }

    events.iter().find_map(|Event { operation: later, started_at, .. }| {
        let for_key = newest.get(later.key())?;
        let before = for_key.partition_point(|(finished_at, ..)| finished_at < started_at);
        let (_, version, earlier) = *for_key[..before].last()?;
        (!may_follow(later, version)).then_some((version, earlier, *later))
    })
}

/// Checks that a conditional write's version directly follows the one in its condition, using the
/// next even counter.
fn writes_match_preconditions(events: &[Event<'_>]) -> Verdict {
    for op in events.iter().map(|e| e.operation) {
        let (Some(receipt), Some(conditional)) = (op.receipt(), &op.request.conditional) else {
            continue;
        };
        let is_valid = match conditional.precondition {
            Precondition::Match(base) => {
                base.next_conditional() == Some(receipt.version) && !receipt.created
            }
            Precondition::Exists => !receipt.created,
            Precondition::Absent => receipt.created,
            Precondition::Unconditional => true,
        };
        let is_valid = is_valid && !(op.request.touch_ttl_ms().is_some() && receipt.created);

        if !is_valid || receipt.version.rmw == 0 || !receipt.version.rmw.is_multiple_of(2) {
            return Err(Violation::new(
                "compare-and-swap",
                "a write's result contradicts its condition",
            )
            .shown_by([op]));
        }
    }
    Ok(())
}

/// Checks that versions are unique, which implies that at most one conditional write succeeds on
/// each base version.
fn versions_are_unique(events: &[Event<'_>]) -> Verdict {
    let mut by_version: BTreeMap<(&Key, Version), &Operation> = BTreeMap::new();
    for op in events.iter().map(|e| e.operation) {
        let Some(receipt) = op.receipt() else { continue };
        if let Some(other) = by_version.insert((op.key(), receipt.version), op) {
            return Err(shared_version(other, op));
        }
    }
    Ok(())
}

fn shared_version(first: &Operation, second: &Operation) -> Violation {
    let violation = if second.request.conditional.is_some() {
        Violation::new("agreement", "two conditional writes succeeded on the same state")
    } else {
        Violation::new("uniqueness of versions", "two writes were given the same version")
    };
    violation.shown_by([first, second])
}
