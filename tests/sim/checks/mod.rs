//! The rules that every run must obey, with any faults. Each check returns the first violation.
//!
//! - [`contents`]: a version has one content, and a write without effect is on no disk.
//! - [`disks`]: an acknowledged write is on as many disks as its receipt says, and stays. Recovered
//!   copies are in sync, and have no old values.
//! - [`order`]: versions follow real time. A conditional write builds on the version that its
//!   condition names.
//! - [`ends`]: a value expires once, with the same tombstone everywhere.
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
mod ends;
mod events;
mod linear;
mod listing;
mod locks;
mod order;
mod retries;
mod search;
pub(crate) mod watch;

use crate::history::{Operation, Told};
use crate::world::World;

type Verdict = Result<(), String>;

/// Runs all checks on a recovered world.
pub(crate) async fn all(world: &World) -> Verdict {
    let history = world.history.operations();
    at_every_step(world, &history)?;
    contents::all(world, &history)?;
    disks::receipts_count_disks(world, &history)?;
    disks::acknowledged_is_kept(world, &history)?;
    disks::sums_are_of_rows(world)?;
    disks::bytes_follow_live_values(world)?;
    retries::all(&history)?;
    ends::all(world, &history)?;
    locks::all(world)?;
    let events = events::of(&history);
    order::all(&history, &events)?;
    ends::nothing_is_built_on_what_ended(&events)?;
    listing::all(world, &events)?;
    watch::misses_nothing(world, &events)?;
    linear::all(world, &events)?;
    for key in world.keys() {
        disks::reading_settles(world, key).await?;
    }
    Ok(())
}

/// Runs the checks that fit a world with an operator. Its histories are too long for [`linear`],
/// and it may have lost several disks, or acknowledged writes.
pub(crate) async fn of_operator(world: &World) -> Verdict {
    let history = world.history.operations();
    at_every_step(world, &history)?;
    let events = events::of(&history);
    order::versions_only_rise(&events)?;
    disks::sums_are_of_rows(world)?;
    disks::bytes_follow_live_values(world)?;
    if !world.operator.has_lost_data() {
        contents::all(world, &history)?;
        disks::acknowledged_is_kept(world, &history)?;
        retries::all(&history)?;
        order::all(&history, &events)?;
    }
    for key in world.keys() {
        disks::reading_settles(world, key).await?;
    }
    Ok(())
}

/// Returns the first violation that was found during the run.
fn at_every_step(world: &World, history: &[Operation]) -> Verdict {
    none(history.iter().filter(|o| matches!(o.told, Told::Stuck)), "never ended")?;
    world.places.iter().for_each(|place| {
        place.node().into_iter().for_each(|(node, _)| world.check_age(place, &node));
    });
    // A replaced instance that is cut off answers its own clients from its old rows.
    let places = world.places.iter().filter(|place| Some(place.number) != world.predecessor);
    let rows = places.filter_map(|place| place.disk.row_older_than_purged());
    let broken = world.broken.lock().clone();
    broken.into_iter().chain(rows).chain(world.witness.conflicts()).next().map_or(Ok(()), Err)
}

fn none<'a>(mut found: impl Iterator<Item = &'a Operation>, what: &str) -> Verdict {
    found.next().map_or(Ok(()), |operation| Err(format!("{what}: {operation}")))
}
