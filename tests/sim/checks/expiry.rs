//! Checks that a value expires only once, and leaves the same tombstone on every replica. The
//! timing of the expiry is checked in `locks`.
//!
//! For strict requests, `order` and `linear` check that an expired value does not return. Its
//! tombstone has a version of its own, above that of the value.

use a3_types::{Key, Version, majority};

use super::Verdict;
use super::events::Event;
use crate::history::{Operation, Response};
use crate::violation::Violation;
use crate::world::World;

pub(super) fn all(world: &World, history: &[Operation]) -> Verdict {
    tombstones_match_values(world)?;
    reported_expiries_are_valid(world, history)
}

/// Checks that every replica writes the same expiry tombstone, no matter when it does so.
fn tombstones_match_values(world: &World) -> Verdict {
    let expiry_tombstones = world.record_log.expiry_tombstones();
    for ((key, version), tombstone) in
        world.record_log.records().iter().filter(|((_, version), _)| version.is_expiry())
    {
        if !expiry_tombstones.contains(&(key.clone(), *version, tombstone.checksum))
            && !world.record_log.is_retraction(key, *version)
        {
            return Err(Violation::new(
                "convergence",
                "an expiry tombstone does not match its value",
            )
            .with_details(format!("{key:?} {tombstone:?}")));
        }
    }
    Ok(())
}

/// Checks that only values with a TTL are reported as expired. After a strict read, a majority of
/// the disks must hold the expiry tombstone or a newer record.
fn reported_expiries_are_valid(world: &World, history: &[Operation]) -> Verdict {
    let expiry_tombstones = world.record_log.expiry_tombstones();
    for op in history {
        let Some(tombstone) = reported_expiry(op) else { continue };
        let has_ttl = expiry_tombstones
            .iter()
            .any(|(key, version, _)| (key, *version) == (op.key(), tombstone));
        if !has_ttl && !world.record_log.is_retraction(op.key(), tombstone) {
            return Err(Violation::new(
                "durability",
                "a value without a TTL was reported as expired",
            )
            .shown_by([op]));
        }

        let needed = majority(world.replicas(op.key()));
        let disks = op.disks;
        if !world.changes_topology()
            && op.strict_read().is_some()
            && disks + world.missing_copies_allowed(op) < needed
        {
            return Err(Violation::new(
                "quorum overlap",
                format!("a reported expiry was on only {disks} of {needed} disks"),
            )
            .shown_by([op]));
        }
    }
    Ok(())
}

fn reported_expiry(op: &Operation) -> Option<Version> {
    if let Response::Found { version, .. } = &op.response {
        version.filter(Version::is_expiry)
    } else {
        None
    }
}

/// Checks that no request builds on a value after a strict read has reported it as expired. A
/// conditional write on that value may be in progress during the read, and may still succeed.
pub(super) fn expired_values_are_not_updated(events: &[Event<'_>]) -> Verdict {
    for read in events.iter().map(|e| e.operation).filter(|op| op.strict_read().is_some()) {
        let Some(tombstone) = reported_expiry(read) else { continue };
        let updates_expired_value = |op: &Operation| {
            let update: Option<(&Key, Version)> =
                op.receipt().filter(|r| !r.created).map(|r| (op.key(), r.version));
            op.request.conditional.is_some()
                && tombstone
                    .next_conditional()
                    .is_some_and(|next| update == Some((read.key(), next)))
        };

        let mut later_events = events.iter().filter(|e| e.started_at > read.finished_at);
        if let Some(later) = later_events.find(|e| updates_expired_value(e.operation)) {
            return Err(Violation::new(
                "linearizability",
                "a write updated a value that was already reported as expired",
            )
            .shown_by([read, later.operation]));
        }
    }
    Ok(())
}
