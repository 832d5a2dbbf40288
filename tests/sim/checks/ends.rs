//! Values that expire: they expire once, with the same tombstone everywhere. `locks` checks the
//! moment.
//!
//! For strict requests, `order` and `linear` check that an expired value does not return. Its
//! tombstone has a version of its own, above that of the value.

use a3_types::{Key, Version, majority};

use super::Verdict;
use super::events::Event;
use crate::history::{Operation, Told};
use crate::world::World;

pub(super) fn all(world: &World, history: &[Operation]) -> Verdict {
    tombstones_are_those_of_their_values(world)?;
    told_ends_are_of_values(world, history)
}

/// Checks that every replica writes the same expiry tombstone, at any time.
fn tombstones_are_those_of_their_values(world: &World) -> Verdict {
    let ends = world.witness.ends();
    for ((key, version), end) in
        world.witness.records().iter().filter(|((_, version), _)| version.is_expiry())
    {
        if !ends.contains(&(key.clone(), *version, end.checksum))
            && !world.witness.is_taken_back(key, *version)
        {
            return Err(format!("not the tombstone of its value: {key:?} {end:?}"));
        }
    }
    Ok(())
}

/// Checks that reads report only those values as expired that have an expiry time. After a strict
/// read, a majority of the disks must have the expiry tombstone, or a newer record.
fn told_ends_are_of_values(world: &World, history: &[Operation]) -> Verdict {
    let ends = world.witness.ends();
    for o in history {
        let Some(end) = ended(o) else { continue };
        let has_an_end = ends.iter().any(|(key, version, _)| (key, *version) == (o.key(), end));
        if !has_an_end && !world.witness.is_taken_back(o.key(), end) {
            return Err(format!("told to have ended, and never had an end: {o}"));
        }
        let (needed, disks) = (majority(world.replicas(o.key())), o.disks);
        if !world.changes() && o.strict_read().is_some() && disks + world.forgiven(o) < needed {
            return Err(format!(
                "told to have ended, and {disks} disks had its tombstone, not {needed}: {o}"
            ));
        }
    }
    Ok(())
}

fn ended(o: &Operation) -> Option<Version> {
    if let Told::Found { version, .. } = &o.told {
        version.filter(Version::is_expiry)
    } else {
        None
    }
}

/// Checks that no request builds on a value after a strict read has reported it as expired. A
/// conditional write on that value may be in progress during the read, and may still succeed.
pub(super) fn nothing_is_built_on_what_ended(events: &[Event<'_>]) -> Verdict {
    for told in events.iter().map(|e| e.operation) {
        let Some(end) = ended(told).filter(|_| told.strict_read().is_some()) else { continue };
        let builds = |o: &Operation| {
            let upon: Option<(&Key, Version)> =
                o.receipt().filter(|r| !r.created).map(|r| (o.key(), r.version));
            o.request.terms.is_some()
                && end.conditional().is_some_and(|next| upon == Some((told.key(), next)))
        };
        if let Some(later) = events.iter().find(|e| e.began > told.ended && builds(e.operation)) {
            return Err(format!(
                "built upon a value that was told to have ended:\n  {told}\n  {}",
                later.operation
            ));
        }
    }
    Ok(())
}
