//! Compares the results that clients received with the disks.
//!
//! Once a disk has been wiped, each acknowledged write is allowed to have one fewer copy.
//!
//! A receipt must list enough distinct disks for its level, and those must hold the write through
//! every crash. Hashes must match the rows, and no register may retain a superseded value.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_node::kv::request::{Get, Outcome, ReadPurpose};
use a3_types::{Key, Level, NodeNum, Version, majority};
use tokio::time::{Instant, sleep};

use super::Verdict;
use crate::history::{Action, Operation, Response};
use crate::violation::{Violation, When};
use crate::world::World;

/// How often to try for a read that reaches every replica.
const READ_ATTEMPTS_MAX: usize = 10;

fn lost_disks(world: &World) -> usize {
    usize::from(world.wiped().is_some())
}

/// Restates [`Level::replies_needed`], because a mistake there must not weaken the checks as well.
fn copies_promised(level: Level, replicas: usize) -> usize {
    match level {
        Level::One => replicas.min(1),
        Level::Quorum | Level::Linearizable => replicas / 2 + 1,
        Level::All => replicas,
    }
}

/// Checks that each receipt lists enough distinct disks for its consistency level, and that at
/// least that many disks really held the write.
pub(super) fn receipts_meet_level(world: &World, history: &[Operation]) -> Verdict {
    for op in history {
        let Some(receipt) = op.receipt() else { continue };
        // While the replication factor changes, its value at the time of the write is unknown here.
        let replicas = if world.changes_topology() { 1 } else { world.replicas(op.key()) };
        let needed = copies_promised(op.request.level, replicas);
        let holders = receipt.hinted.iter().map(|(_, holder)| holder);
        let listed: BTreeSet<&NodeNum> = receipt.acked.iter().chain(holders).collect();

        if op.request.level == Level::One && world.predecessor.is_some() {
            // A replaced instance that does not know of its replacement counts its own disk.
            continue;
        }
        if listed.len() < needed || op.disks + world.missing_copies_allowed(op) < needed {
            let listed = listed.len();
            let disks = op.disks;
            return Err(Violation::new(
                "write quorum",
                format!("{needed} copies required, {listed} listed, {disks} stored"),
            )
            .shown_by([op]));
        }
    }
    Ok(())
}

/// Checks that each acknowledged write, or a newer one, is still on as many home replicas as its
/// consistency level requires.
pub(super) fn acknowledged_writes_are_durable(world: &World, history: &[Operation]) -> Verdict {
    for write in history.iter().filter(|op| op.request.action != Action::Get) {
        if world.changes_topology() && write.request.level == Level::One {
            // The only replica with the write may have been unreachable when its slot moved.
            continue;
        }

        let replicas = world.replicas(write.key());
        let (version, needed) = match (&write.response, write.outcome()) {
            (Response::Wrote(receipt), _) => {
                (receipt.version, copies_promised(write.request.level, replicas))
            }
            (Response::Imported, _) | (_, Some(Outcome::Applied)) => {
                match original_version(world, write) {
                    Some(stamp) => (stamp, majority(replicas)),
                    None => continue,
                }
            }
            _ => continue,
        };

        let copies = world.copies(write.key());
        let kept = copies.iter().filter(|copy| **copy >= Some(version)).count();
        if kept + lost_disks(world) < needed {
            return Err(Violation::new(
                "durability",
                format!("an acknowledged write is on {kept} of the {needed} required disks"),
            )
            .shown_by([write])
            .with_details(format!("the disks hold {copies:?}"))
            .at(When::EndOfRun));
        }
    }
    Ok(())
}

/// Returns the smallest version of the value that was written. It is unknown for a tombstone.
fn original_version(world: &World, write: &Operation) -> Option<Version> {
    let text = write.request.text()?;
    let contents = world.record_log.contents();
    let matching = contents
        .iter()
        .filter(|((key, _), content)| key == write.key() && content.text.as_deref() == Some(text));
    matching.map(|((_, version), _)| *version).min()
}

/// Checks that the hash sums of each disk match its rows, because anti-entropy compares copies by
/// these sums.
pub(crate) fn hashes_match_rows(world: &World) -> Verdict {
    for machine in &world.machines {
        for slot in world.slots() {
            if !machine.disk.hashes_match_rows(slot) {
                return Err(Violation::new(
                    "convergence",
                    format!(
                        "the Merkle tree for {slot} on {} does not match its rows",
                        machine.number
                    ),
                ));
            }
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
    let Some((node, _)) = world.machines.iter().find_map(|p| p.node()) else {
        return Err("no node is up".into());
    };

    let level = Level::All;
    for _ in 0..READ_ATTEMPTS_MAX {
        let deadline = Instant::now() + Duration::from_secs(1);
        world.trace.log(format_args!("final read of {key:?} at {level}"));
        match node
            .get(
                Get {
                    key: key.clone(),
                    level,
                    deadline: deadline.into(),
                    purpose: ReadPurpose::CompareCopies,
                },
                || deadline,
            )
            .await
        {
            Ok(found) if found.copies.len() >= copies => {
                let purged_tombstone =
                    world.record_log.purged_tombstone(key).map(|(version, _)| version);
                return Ok(found.record.map(|r| r.version).or(purged_tombstone));
            }
            Ok(_) => sleep(Duration::from_secs(1)).await,
            Err(failure) => {
                return Err(format!(
                    "a read at {level} failed after recovery: {key:?}: {failure:?}"
                ));
            }
        }
    }

    let members = node.cluster().into_iter().flat_map(|cluster| cluster.members);
    let peer_states: Vec<_> = members.map(|m| (m.node, m.liveness, m.reachable)).collect();
    Err(format!(
        "a home replica of {key:?} is up, but {:?} no longer contacts it: {peer_states:?}",
        node.identity().node
    ))
}

/// Checks that a read of every copy returns the newest version, and leaves that version on every
/// home replica.
pub(super) async fn read_repair_converges(world: &World, key: &Key) -> Verdict {
    let before = world.copies(key);
    let newest = before.iter().max().copied().flatten();
    let found = read_every_copy(world, key, before.len()).await?;

    // The value may expire meanwhile.
    let records = world.record_log.records();
    let expires_at_ms = newest
        .and_then(|v| records.get(&(key.clone(), v)))
        .and_then(|record| record.expires_at_ms());
    let is_newest_or_its_expiry = |version: Option<Version>| {
        version == newest || expires_at_ms.is_some() && version == newest.map(|v| v.expiry())
    };
    if !is_newest_or_its_expiry(found) {
        return Err(Violation::new(
            "convergence",
            format!(
                "reading all replicas of {key:?} returned {found:?}, but \
             they hold {before:?}"
            ),
        ));
    }

    // A majority has the version when the read returns, and the others soon after.
    sleep(Duration::from_secs(1)).await;
    let after = world.copies(key);
    if after.iter().any(|copy| !is_newest_or_its_expiry(*copy)) {
        return Err(Violation::new(
            "convergence",
            format!("read repair left stale replicas of {key:?}: {after:?}"),
        ));
    }
    Ok(())
}

/// Checks that no disk keeps a value that was deleted or replaced, or that has expired.
pub(super) fn no_superseded_values_remain(world: &World) -> Verdict {
    for machine in world.member_machines() {
        if let Some(key) =
            world.slots().iter().find_map(|slot| machine.disk.find_superseded_value(*slot))
        {
            return Err(format!(
                "{} keeps an old value of {key:?} in its register",
                machine.socket
            )
            .into());
        }
    }
    Ok(())
}
