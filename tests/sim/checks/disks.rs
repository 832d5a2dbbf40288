//! Compares the results that clients received with the disks.
//!
//! A wiped disk also loses data that it alone had. Each acknowledgement may then have one copy
//! less.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_node::kv::request::{Get, Outcome, ReadPurpose};
use a3_types::{Key, Level, NodeNum, Version, majority};
use tokio::time::{Instant, sleep};

use super::Verdict;
use crate::history::{Ask, Operation, Told};
use crate::world::World;

/// The maximum number of reads until one has counted every copy.
const TRIES: usize = 10;

fn lost(world: &World) -> usize {
    usize::from(world.wiped().is_some())
}

/// Checks that a receipt names as many disks as its level requires, none of them twice, and that so
/// many disks had the write.
pub(super) fn receipts_count_disks(world: &World, history: &[Operation]) -> Verdict {
    for o in history {
        let Some(receipt) = o.receipt() else { continue };
        // While the replication factor changes, its value at the time of the write is unknown here.
        let replicas = if world.changes() { 1 } else { world.replicas(o.key()) };
        let needed = o.request.level.required(replicas);
        let holders = receipt.hinted.iter().map(|(_, holder)| holder);
        let named: BTreeSet<&NodeNum> = receipt.acked.iter().chain(holders).collect();
        if o.request.level == Level::One && world.predecessor.is_some() {
            // A replaced instance that does not know of its replacement counts its own disk.
            continue;
        }
        if named.len() < needed || o.disks + world.forgiven(o) < needed {
            let (named, disks) = (named.len(), o.disks);
            return Err(format!(
                "{needed} disks are needed, {named} are named, {disks} had it: {o}"
            ));
        }
    }
    Ok(())
}

/// Checks that each acknowledged write, or a newer one, is on a majority of the home replicas. At
/// `one` it is on one home replica, and at `all` on each.
pub(super) fn acknowledged_is_kept(world: &World, history: &[Operation]) -> Verdict {
    for write in history.iter().filter(|o| o.request.ask != Ask::Get) {
        if world.changes() && write.request.level == Level::One {
            // The only replica with the write may have been unreachable when its slot moved.
            continue;
        }
        let replicas = world.replicas(write.key());
        let (version, needed) = match (&write.told, write.outcome()) {
            (Told::Wrote(receipt), _) => (receipt.version, write.request.level.required(replicas)),
            (Told::Imported, _) | (_, Some(Outcome::Applied)) => match first_stamp(world, write) {
                Some(stamp) => (stamp, majority(replicas)),
                None => continue,
            },
            _ => continue,
        };
        let copies = world.copies(write.key());
        let kept = copies.iter().filter(|copy| **copy >= Some(version)).count();
        if kept + lost(world) < needed {
            let what = "acknowledged and lost";
            return Err(format!(
                "{what}: on {kept} of {needed} disks, which hold {copies:?}\n  {write}"
            ));
        }
    }
    Ok(())
}

/// Returns the smallest version of the value that was written. It is unknown for a tombstone.
fn first_stamp(world: &World, write: &Operation) -> Option<Version> {
    let text = write.request.text()?;
    let seen = world.witness.seen();
    let of_it = seen
        .iter()
        .filter(|((key, _), held)| key == write.key() && held.text.as_deref() == Some(text));
    of_it.map(|((_, version), _)| *version).min()
}

/// Checks that the hash sums of each disk match its rows, because anti-entropy compares copies by
/// these sums.
pub(super) fn sums_are_of_rows(world: &World) -> Verdict {
    for (place, slot) in world
        .places
        .iter()
        .flat_map(|place| world.slots().into_iter().map(move |slot| (place, slot)))
    {
        if !place.disk.sums_are_of_rows(slot) {
            return Err(format!(
                "the sums of {slot} on {} are not those of its rows",
                place.number
            ));
        }
    }
    Ok(())
}

/// Reads at `all` until every home replica has replied. A read skips replicas that did not respond
/// recently.
async fn read_every_copy(
    world: &World,
    key: &Key,
    copies: usize,
) -> Result<Option<Version>, String> {
    let Some((node, _)) = world.places.iter().find_map(|p| p.node()) else {
        return Err("no node is up".into());
    };
    let level = Level::All;
    for _ in 0..TRIES {
        let deadline = Instant::now() + Duration::from_secs(1);
        world.trace.note(format_args!("the last read of {key:?}, at {level}"));
        match node
            .get(Get { key: key.clone(), level, deadline, purpose: ReadPurpose::Copies })
            .await
        {
            Ok(found) if found.copies.len() >= copies => {
                let buried = world.witness.buried(key).map(|(version, _)| version);
                return Ok(found.record.map(|r| r.version).or(buried));
            }
            Ok(_) => sleep(Duration::from_secs(1)).await,
            Err(failure) => {
                return Err(format!("no read at {level} after healing: {key:?}: {failure:?}"));
            }
        }
    }
    let held = node.cluster().into_iter().flat_map(|cluster| cluster.members);
    let held: Vec<_> = held.map(|m| (m.node, m.liveness, m.reachable)).collect();
    Err(format!(
        "a home replica of {key:?} is up, and not asked any more by {:?}: {held:?}",
        node.identity().node
    ))
}

/// Checks that a read of every copy returns the newest version, and leaves that version on every
/// home replica.
pub(super) async fn reading_settles(world: &World, key: &Key) -> Verdict {
    let before = world.copies(key);
    let newest = before.iter().max().copied().flatten();
    let found = read_every_copy(world, key, before.len()).await?;
    // The value may expire meanwhile.
    let records = world.witness.records();
    let ends = newest
        .and_then(|v| records.get(&(key.clone(), v)))
        .and_then(|record| record.expires_at_ms());
    let or_ended = |version: Option<Version>| {
        version == newest || ends.is_some() && version == newest.map(|v| v.expiry())
    };
    if !or_ended(found) {
        return Err(format!(
            "a read of every copy of {key:?} found {found:?}, and the disks hold {before:?}"
        ));
    }
    // A majority has the version when the read returns, and the others soon after.
    sleep(Duration::from_secs(1)).await;
    let after = world.copies(key);
    if after.iter().any(|copy| !or_ended(*copy)) {
        return Err(format!("a read of every copy of {key:?} left the disks with {after:?}"));
    }
    Ok(())
}

/// Checks that no disk keeps a value that was deleted or replaced, or that has expired.
pub(super) fn bytes_follow_live_values(world: &World) -> Verdict {
    for place in world.member_places() {
        if let Some(key) = world.slots().iter().find_map(|slot| place.disk.needless_value(*slot)) {
            return Err(format!("{} keeps an old value of {key:?} in its register", place.socket));
        }
    }
    Ok(())
}
