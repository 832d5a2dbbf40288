//! Versions are totally ordered, so they can be compared with real time. This is cheap, and
//! stricter than [`super::linear`].
//!
//! A strict request must see or supersede every version that was proved before it began. Strict
//! requests are linearizable and conditional ones, reads that counted home replicas alone, and
//! writes that a majority of the home replicas acknowledged.

use std::collections::BTreeMap;

use a3_types::{Key, Version};

use super::Verdict;
use super::events::Event;
use crate::history::{Operation, Wish};

pub(super) fn all(history: &[Operation], events: &[Event<'_>]) -> Verdict {
    sessions_go_forward(history)?;
    real_time_is_kept(events)?;
    what_is_settled_is_seen(events)?;
    conditions_name_the_base(events)?;
    no_version_is_given_twice(events)
}

/// The rules that hold even if acknowledged writes were lost, so that reads go back.
pub(super) fn versions_only_rise(events: &[Event<'_>]) -> Verdict {
    no_version_is_given_twice(events)?;
    let operations = || events.iter().map(|event| (event, event.operation));
    for (write, version) in operations().filter_map(|(e, o)| Some((e, o.strict_write()?))) {
        let is_above = |(event, o): &(&Event<'_>, &Operation)| {
            event.ended < write.began
                && o.key() == write.operation.key()
                && proves(o) >= Some(version)
        };
        if let Some((_, earlier)) = operations().find(is_above) {
            return Err(format!("a version went back:\n  {earlier}\n  {}", write.operation));
        }
    }
    Ok(())
}

/// Returns the version that this operation proves to exist at its end.
pub(super) fn proves(o: &Operation) -> Option<Version> {
    o.strict_write().or_else(|| o.strict_read().flatten()).or_else(|| o.met().flatten())
}

/// Whether the operation may begin after that version existed.
fn may_follow(o: &Operation, version: Version) -> bool {
    match (o.strict_write(), o.strict_read(), o.met()) {
        (Some(written), _, _) => written > version,
        (_, Some(found), _) => found >= Some(version),
        // The result does not name the tombstone that made the condition fail.
        (_, _, Some(Some(met))) => met >= version,
        _ => true,
    }
}

/// Checks that the reads of a client never return a version older than one that it read or wrote
/// before.
fn sessions_go_forward(history: &[Operation]) -> Verdict {
    let mut last: BTreeMap<(usize, &Key), (Version, &Operation)> = BTreeMap::new();
    for o in history {
        let session = (o.client, o.key());
        if let (Some(found), Some((version, before))) = (o.strict_read(), last.get(&session))
            && found < Some(*version)
        {
            return Err(format!("a client read what it had left behind:\n  {before}\n  {o}"));
        }
        // A repeated write returns its old version.
        if let Some(version) =
            proves(o).filter(|v| last.get(&session).is_none_or(|(before, _)| v > before))
        {
            last.insert(session, (version, o));
        }
    }
    Ok(())
}

fn real_time_is_kept(events: &[Event<'_>]) -> Verdict {
    match overlooked(events, proves) {
        Some((_, earlier, later)) => {
            Err(format!("not after what was there before it began:\n  {earlier}\n  {later}"))
        }
        None => Ok(()),
    }
}

/// Checks that a strict request sees or supersedes what a majority of the home replicas had on disk
/// before it began.
fn what_is_settled_is_seen(events: &[Event<'_>]) -> Verdict {
    match overlooked(events, |o| o.settled) {
        Some((settled, earlier, later)) => Err(format!(
            "{settled:?} was on a majority of home replicas after\n  {earlier}\n  before {later}"
        )),
        None => Ok(()),
    }
}

/// Returns the first operation that may not follow the newest version that was known before it
/// began. Also returns that version, and the operation that it is known from.
fn overlooked<'a>(
    events: &[Event<'a>],
    known: impl Fn(&Operation) -> Option<Version>,
) -> Option<(Version, &'a Operation, &'a Operation)> {
    let mut by_end: Vec<_> = events.iter().map(|e| (e.ended, e.operation)).collect();
    by_end.sort_by_key(|(ended, _)| *ended);
    // Each key's newest versions, and since when they are known.
    let mut newest: BTreeMap<&Key, Vec<(u64, Version, &Operation)>> = BTreeMap::new();
    for (ended, operation) in by_end {
        let of_key = newest.entry(operation.key()).or_default();
        let version = known(operation).filter(|v| of_key.last().is_none_or(|last| *v > last.1));
        of_key.extend(version.map(|version| (ended, version, operation)));
    }
    events.iter().find_map(|Event { operation: later, began, .. }| {
        let of_key = newest.get(later.key())?;
        let before = of_key.partition_point(|(ended, ..)| ended < began);
        let (_, version, earlier) = *of_key[..before].last()?;
        (!may_follow(later, version)).then_some((version, earlier, *later))
    })
}

/// Checks that a conditional write gets the next even count above exactly the version that its
/// condition names.
fn conditions_name_the_base(events: &[Event<'_>]) -> Verdict {
    for o in events.iter().map(|e| e.operation) {
        let (Some(receipt), Some(terms)) = (o.receipt(), &o.request.terms) else { continue };
        let right = match terms.wish {
            Wish::Match(base) => base.conditional() == Some(receipt.version) && !receipt.created,
            Wish::Some => !receipt.created,
            Wish::None => receipt.created,
            Wish::Nothing => true,
        };
        let right = right && !(o.request.touches().is_some() && receipt.created);
        if !right || receipt.version.rmw == 0 || !receipt.version.rmw.is_multiple_of(2) {
            return Err(format!(
                "a conditional write that is not above its condition's version: {o}"
            ));
        }
    }
    Ok(())
}

/// Checks that no two writes have one version. So no two conditional writes succeed on one base.
fn no_version_is_given_twice(events: &[Event<'_>]) -> Verdict {
    let mut given: BTreeMap<(&Key, Version), &Operation> = BTreeMap::new();
    for o in events.iter().map(|e| e.operation) {
        let Some(receipt) = o.receipt() else { continue };
        if let Some(other) = given.insert((o.key(), receipt.version), o) {
            return Err(format!("two writes were told one version:\n  {other}\n  {o}"));
        }
    }
    Ok(())
}
