//! The guarantees that must hold under any faults. Each check returns its first violation.
//!
//! - [`contents`]: a version identifies one value, and a rejected write is never stored.
//! - [`disks`]: an acknowledged write is durable on as many disks as its receipt says. After
//!   recovery, the replicas agree and retain no superseded values.
//! - [`order`]: versions follow real-time order, and a conditional write builds on the version in
//!   its condition.
//! - [`expiry`]: a value expires once, with the same tombstone everywhere.
//! - [`locks`]: even with wrong clocks, a lock has one holder until it expires, and is free soon
//!   after.
//! - [`retries`]: a request with an `Idempotency-Key` runs once, and returns the same result each
//!   time.
//! - [`linear`]: the history of each key is linearizable.
//! - [`counters`]: additions and merges take effect once, in order, and within their bounds.
//! - [`listing`]: listings contain every key that existed.
//! - [`watch`]: watches report every write.
//!
//! Reads at `one` may be arbitrarily stale, so only their content is checked.
//!
//! The checks treat a purged tombstone as still present, so a resurrected value shows up as a stale
//! version.
//!
//! Some checks are weaker in certain runs:
//!
//! - In runs with topology changes, three kinds of bugs can go unnoticed: acknowledging a write
//!   with too few copies, losing a write made at `one`, and losing one acknowledged copy in a
//!   crash.
//! - In `succession` runs, the receipts of writes at `one` are not checked, and the check that data
//!   survives a crash skips the replaced member and its successor.
//! - After a disk is wiped, rolled back or replaced, the checks require one fewer copy of each
//!   write, and watches may miss non-strict writes.
//! - `operator` runs skip `linear`, `expiry`, `listing`, `watch` and the receipts. If a procedure
//!   loses data, they check only versions, purged keys, recovery, hashes and registers.
//! - A restamped write may supersede a conditional write that was based on its first version.
//!   `linear` allows this, but `contents` verifies that a node had a newer version or a floor. A
//!   handoff floor may come from another key, so `tests/system/run write-order` counts how often
//!   that happens.

mod contents;
pub(crate) mod counters;
mod disks;
mod events;
mod expiry;
mod linear;
mod listing;
mod locks;
mod order;
mod retries;
mod search;
pub(crate) mod watch;

use crate::history::{Operation, Response};
use crate::violation::{Verdict, Violation};
use crate::world::World;
pub(crate) use disks::hashes_match_rows;
pub(crate) use order::missed_version;

/// Runs the checks whose violations clients could notice by comparing their responses.
pub(crate) fn visible_to_clients(world: &World, history: &[Operation]) -> Verdict {
    every_request_finishes(history)?;
    contents::reads_follow_writes(history)?;
    contents::rejected_writes_are_not_read(history)?;
    retries::all(history)?;

    let events = events::of(history);
    order::responses_are_ordered(history, &events)?;
    expiry::expired_values_are_not_updated(&events)?;
    linear::all(world, &events)?;
    order::sloppy_quorums_overlap(world, &events)
}

/// Runs the checks that look inside the nodes, and that hold even before the cluster has recovered.
pub(crate) fn invariants(world: &World, history: &[Operation]) -> Verdict {
    no_violations_during_run(world)?;
    contents::all(world, history)?;
    disks::receipts_meet_level(world, history)?;
    expiry::all(world, history)?;
    order::majority_writes_are_visible(&events::of(history))
}

/// Runs all checks on a recovered cluster.
pub(crate) async fn all(world: &World) -> Verdict {
    let history = world.history.operations();
    visible_to_clients(world, &history)?;
    invariants(world, &history)?;

    disks::acknowledged_writes_are_durable(world, &history)?;
    hashes_match_rows(world)?;
    disks::no_superseded_values_remain(world)?;
    locks::all(world)?;

    let events = events::of(&history);
    listing::all(world, &events)?;
    watch::misses_nothing(world, &events)?;

    for key in world.keys() {
        disks::read_repair_converges(world, key).await?;
    }
    Ok(())
}

/// Runs the checks that apply to operator runs. Their histories are too long for [`linear`], and
/// they may lose several disks or even acknowledged writes.
pub(crate) async fn for_operator_run(world: &World) -> Verdict {
    let history = world.history.operations();
    every_request_finishes(&history)?;
    no_violations_during_run(world)?;
    let events = events::of(&history);
    order::versions_increase(&events)?;
    hashes_match_rows(world)?;
    disks::no_superseded_values_remain(world)?;

    if !world.operator.has_lost_data() {
        contents::all(world, &history)?;
        disks::acknowledged_writes_are_durable(world, &history)?;
        retries::all(&history)?;
        order::all(&history, &events)?;
    }

    for key in world.keys() {
        disks::read_repair_converges(world, key).await?;
    }
    Ok(())
}

/// Returns the first violation that was found during the run.
fn no_violations_during_run(world: &World) -> Verdict {
    for machine in &world.machines {
        if let Some((node, _)) = machine.node() {
            world.check_no_false_rollback(machine, &node);
        }
    }

    // A replaced instance that is cut off answers its own clients from its old rows.
    let machines =
        world.machines.iter().filter(|machine| Some(machine.number) != world.predecessor);
    let rows = machines.filter_map(|machine| machine.disk.row_older_than_purged());
    let violations = world.violations.lock().clone();
    violations
        .into_iter()
        .chain(rows)
        .chain(world.record_log.conflicts())
        .next()
        .map_or(Ok(()), Err)
}

fn every_request_finishes(history: &[Operation]) -> Verdict {
    let stuck = history.iter().filter(|op| matches!(op.response, Response::Stuck));
    expect_none(stuck, "liveness", "a request never finished")
}

/// Fails if `offenders` yields any operation.
fn expect_none<'a>(
    mut offenders: impl Iterator<Item = &'a Operation>,
    guarantee: &'static str,
    explanation: &str,
) -> Verdict {
    match offenders.next() {
        Some(operation) => Err(Violation::new(guarantee, explanation).shown_by([operation])),
        None => Ok(()),
    }
}
