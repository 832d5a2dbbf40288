//! Checks that versions and values are consistent: a version always identifies the same value, a
//! write is only restamped when necessary, and a write reported as not applied is never stored.
//!
//! A failed conditional write may nevertheless remain in the registers of a minority.

use std::collections::{BTreeMap, BTreeSet};

use a3_node::kv::request::FailureKind;
use a3_types::{Level, Version};

use super::{Verdict, expect_none};
use crate::history::{Operation, Response};
use crate::record_log::{Contents, StoredContent};
use crate::violation::Violation;
use crate::world::World;

pub(super) fn all(world: &World, history: &[Operation]) -> Verdict {
    let contents = world.record_log.contents();
    responses_match_disks(world, history, &contents)?;
    restamps_are_justified(world, history, &contents)?;
    rejected_writes_are_not_stored(world, history, &contents)?;
    rejected_touches_are_not_stored(history, &contents)?;
    reads_follow_writes(history)
}

/// Checks that receipts, reads and failed conditions match the disks. A failed condition or a
/// linearizable read may refer to a version that was chosen but superseded before it became a row.
/// Either may also refer to a write that shared its ballot with later ones, which `linear`
/// verifies.
fn responses_match_disks(world: &World, history: &[Operation], contents: &Contents) -> Verdict {
    let record = |op: &Operation, version: Version| contents.get(&(op.key().clone(), version));
    let accepted = world.record_log.ever_accepted();
    let decided = |op: &Operation, version: Version, content: &dyn Fn(&StoredContent) -> bool| {
        accepted.iter().any(|(key, v, record)| (key, *v) == (op.key(), version) && content(record))
    };
    let is_built_upon = |op: &Operation, version: Version| {
        accepted
            .iter()
            .any(|(key, v, _)| key == op.key() && v.has_same_base_write(&version) && *v > version)
    };

    for op in history {
        let agrees = match &op.response {
            // An acknowledged write may be on no disk, if a newer one superseded it everywhere
            // before it arrived.
            Response::Wrote(receipt) => {
                record(op, receipt.version).is_none_or(|record| op.request.may_have_written(record))
            }
            // Expiry tombstones are checked in `expiry`.
            Response::Found { version: Some(version), text, .. } if version.is_expiry() => {
                text.is_none()
            }
            Response::Found { version: Some(version), text, .. } => {
                let on_disk = record(op, *version).is_some_and(|record| record.text == *text);
                let is_decided = || {
                    decided(op, *version, &|record| record.text == *text)
                        || record(op, *version).is_none() && is_built_upon(op, *version)
                };
                on_disk || op.request.level == Level::Linearizable && is_decided()
            }
            Response::Found { version: None, .. } => true,
            _ => op.failed_on().flatten().is_none_or(|version| {
                record(op, version).is_some_and(|record| record.text.is_some())
                    || decided(op, version, &|record| record.text.is_some())
                    || is_built_upon(op, version)
            }),
        };
        if !agrees {
            return Err(Violation::new(
                "integrity",
                "no disk ever stored this version with this value",
            )
            .shown_by([op]));
        }
    }
    Ok(())
}

/// Checks that each value has one version, not counting touches. The exception is a plain write,
/// which may be restamped once if some disk held a newer version from another write. Its own copy,
/// or a conditional write based on it, does not justify a restamp, because the restamp would
/// overwrite writes that saw the first version.
fn restamps_are_justified(world: &World, history: &[Operation], contents: &Contents) -> Verdict {
    let mut versions_by_value: BTreeMap<&str, BTreeSet<Version>> = BTreeMap::new();
    for ((_, version), record) in contents.iter().filter(|(_, record)| !record.is_touched()) {
        if let Some(text) = &record.text {
            versions_by_value.entry(text).or_default().insert(*version);
        }
    }

    for op in history {
        let Some(versions) = op.request.text().and_then(|text| versions_by_value.get(text)) else {
            continue;
        };
        let allowed = if op.request.level == Level::Linearizable { 1 } else { 2 };
        if versions.len() > allowed {
            return Err(Violation::new(
                "at-most-once execution",
                "a write was stored under too many versions",
            )
            .shown_by([op])
            .with_details(format!("{versions:?}")));
        }

        let (Some(first), Some(second)) = (versions.first(), versions.iter().nth(1)) else {
            continue;
        };
        let between = contents.range((op.key().clone(), *first)..(op.key().clone(), *second));
        // A replica with a purge floor rejects older writes, as if it had a newer record. A
        // handoff floor does the same, although it may come from another key of the slot.
        let purged = op.floor >= *first;
        if !purged
            && !world.record_log.was_hinted_below_newer(*first)
            && !between.into_iter().any(|((_, version), _)| !version.has_same_base_write(first))
        {
            return Err(Violation::new(
                "at-most-once execution",
                "a write was restamped without a conflict",
            )
            .shown_by([op])
            .with_details(format!("from {first:?} to {second:?}")));
        }
    }
    Ok(())
}

/// Checks that no disk stored a write that was reported as not applied, unless another attempt of
/// the same request may have succeeded. Deletes are skipped because tombstones all look alike. A
/// write that failed its condition or reused an `Idempotency-Key` may still have been accepted by a
/// minority before a higher ballot preempted it.
fn rejected_writes_are_not_stored(
    world: &World,
    history: &[Operation],
    contents: &Contents,
) -> Verdict {
    let stored: BTreeSet<&str> =
        contents.values().filter_map(|record| record.text.as_deref()).collect();
    let accepted = world.record_log.ever_accepted();
    let accepted: BTreeSet<&str> =
        accepted.iter().filter_map(|(_, _, record)| record.text.as_deref()).collect();

    let possibly_applied: BTreeSet<&str> = history
        .iter()
        .filter(|op| !op.had_no_effect())
        .filter_map(|op| op.request.text())
        .collect();
    let was_rejected_by_proposer = |op: &&Operation| {
        op.failed_on().is_some()
            || op.failure().is_some_and(|f| f.kind == FailureKind::IdempotencyKeyReused)
    };
    let refused: BTreeSet<&str> = history
        .iter()
        .filter(was_rejected_by_proposer)
        .filter_map(|op| op.request.text())
        .collect();

    let is_violation = |op: &&Operation| {
        let text = op.request.text().filter(|text| !possibly_applied.contains(text));
        let reached_disk =
            |text| stored.contains(text) || accepted.contains(text) && !refused.contains(text);
        op.had_no_effect() && text.is_some_and(reached_disk)
    };
    expect_none(
        history.iter().filter(is_violation),
        "atomicity",
        "a write reported as not applied reached a disk",
    )
}

/// Checks the part of [`rejected_writes_are_not_stored`] that clients can observe.
pub(super) fn rejected_writes_are_not_read(history: &[Operation]) -> Verdict {
    let mut attempts_by_value: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for op in history {
        if let Some(text) = op.request.text() {
            attempts_by_value.entry(text).or_default().push(op);
        }
    }

    for read in history {
        if let Response::Found { text: Some(text), .. } = &read.response
            && let Some(attempts) = attempts_by_value.get(text.as_str())
            && attempts.iter().all(|attempt| attempt.had_no_effect())
        {
            let explanation = "a read returned a write that was reported as not applied";
            return Err(Violation::new("atomicity", explanation).shown_by([attempts[0], read]));
        }
    }
    Ok(())
}

fn rejected_touches_are_not_stored(history: &[Operation], contents: &Contents) -> Verdict {
    let possibly_applied: BTreeSet<u64> = history
        .iter()
        .filter(|op| !op.had_no_effect())
        .filter_map(|op| op.request.touch_ttl_ms())
        .collect();
    let touched: BTreeSet<u64> = contents.values().filter_map(|record| record.ttl).collect();

    let is_violation = |op: &&Operation| {
        let ttl = op.request.touch_ttl_ms().filter(|ttl| !possibly_applied.contains(ttl));
        op.had_no_effect() && ttl.is_some_and(|ttl| touched.contains(&ttl))
    };
    expect_none(
        history.iter().filter(is_violation),
        "atomicity",
        "a touch reported as not applied reached a disk",
    )
}

/// Checks that no read returns a value before its write began.
pub(super) fn reads_follow_writes(history: &[Operation]) -> Verdict {
    let mut started_at: BTreeMap<&str, u64> = BTreeMap::new();
    for op in history {
        if let Some(text) = op.request.text() {
            let first = started_at.entry(text).or_insert(op.started_at);
            *first = op.started_at.min(*first);
        }
    }

    let is_violation = |op: &&Operation| match &op.response {
        Response::Found { text: Some(text), .. } => {
            started_at.get(text.as_str()).is_none_or(|started_at| *started_at > op.finished_at)
        }
        _ => false,
    };
    expect_none(
        history.iter().filter(is_violation),
        "integrity",
        "a read returned a value that had not been written",
    )
}
