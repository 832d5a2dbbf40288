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
//! Reads at `one` are not checked, because they guarantee nothing.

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
use crate::world::World;

type Verdict = Result<(), String>;

/// Runs all checks on a recovered cluster.
pub(crate) async fn all(world: &World) -> Verdict {
    let history = world.history.operations();
    no_violations_during_run(world, &history)?;

    contents::all(world, &history)?;
    disks::receipts_meet_level(world, &history)?;
    disks::acknowledged_writes_are_durable(world, &history)?;
    disks::hashes_match_rows(world)?;
    disks::no_superseded_values_remain(world)?;
    retries::all(&history)?;
    expiry::all(world, &history)?;
    locks::all(world)?;

    let events = events::of(&history);
    order::all(&history, &events)?;
    expiry::expired_values_are_not_updated(&events)?;
    listing::all(world, &events)?;
    watch::misses_nothing(world, &events)?;
    linear::all(world, &events)?;

    for key in world.keys() {
        disks::read_repair_converges(world, key).await?;
    }
    Ok(())
}

/// Runs the checks that apply to operator runs. Their histories are too long for [`linear`], and
/// they may lose several disks or even acknowledged writes.
pub(crate) async fn for_operator_run(world: &World) -> Verdict {
    let history = world.history.operations();
    no_violations_during_run(world, &history)?;
    let events = events::of(&history);
    order::versions_increase(&events)?;
    disks::hashes_match_rows(world)?;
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
fn no_violations_during_run(world: &World, history: &[Operation]) -> Verdict {
    expect_none(
        history.iter().filter(|op| matches!(op.response, Response::Stuck)),
        "liveness violated: a request never finished",
    )?;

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

/// Fails with `message` if `offenders` yields any operation.
fn expect_none<'a>(mut offenders: impl Iterator<Item = &'a Operation>, message: &str) -> Verdict {
    offenders.next().map_or(Ok(()), |operation| Err(format!("{message}: {operation}")))
}
