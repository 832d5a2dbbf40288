//! Checks that a listing contains every key known to exist before it began, at that version or a
//! newer one, unless a later write removed the key. No listing may contain a version that never
//! existed.
//!
//! A key is known to exist once any write but one at `one` has been acknowledged. If a disk has lost
//! data, only strict requests count.

use super::Verdict;
use super::events::Event;
use super::order::{acknowledged_version, are_disks_intact, observed_version};
use crate::history::Operation;
use crate::listing::List;
use crate::violation::{Violation, When};
use crate::world::World;

pub(super) fn all(world: &World, events: &[Event<'_>]) -> Verdict {
    let lists = world.lists.lock().clone();
    for list in &lists {
        check_listing(world, events, list)
            .map_err(|reason| Violation::from(reason).at(When::Time(list.finished_at)))?;
    }
    Ok(())
}

fn check_listing(world: &World, events: &[Event<'_>], list: &List) -> Result<(), String> {
    if !list.listed.is_sorted_by(|(a, _), (b, _)| a < b) {
        return Err(format!("a listing has unsorted or duplicate keys: {list:?}"));
    }

    let contents = world.record_log.contents();
    for (key, version) in &list.listed {
        let version = version
            .ok_or_else(|| format!("a listing reported an intact record as corrupt: {list:?}"))?;
        if contents.get(&(key.clone(), version)).is_none_or(|stored| stored.text.is_none()) {
            return Err(format!(
                "{key:?} was listed with {version:?}, which was never a stored value: {list:?}"
            ));
        }
    }

    let counts_sloppy_writes = are_disks_intact(world);
    let known_version = |op: &Operation| {
        observed_version(op).max(acknowledged_version(op).filter(|_| counts_sloppy_writes))
    };
    for key in world.keys() {
        let listed = list.listed.iter().find(|(k, _)| k == key).and_then(|(_, version)| *version);
        let for_key =
            events.iter().filter(|e| e.operation.key() == key && e.finished_at < list.started_at);
        let newest_observed = for_key
            .filter_map(|e| Some((known_version(e.operation)?, e.operation)))
            .max_by_key(|(v, _)| *v);
        let Some((version, operation)) = newest_observed else { continue };

        if let Some(listed) = listed {
            if listed < version {
                return Err(format!(
                    "stale listing: {key:?} has the outdated {listed:?}:\n  {operation}\n  {list:?}"
                ));
            }
            continue;
        }

        // The key may be missing if it was deleted or could have expired, even after the listing.
        let newer = contents.range((key.clone(), version)..).take_while(|((k, _), _)| k == key);
        let may_be_removed =
            newer.clone().any(|(_, stored)| stored.text.is_none() || stored.ttl.is_some());
        if !may_be_removed && newer.count() > 0 {
            return Err(format!(
                "a listing omitted {key:?}, which existed before it began:\n  \
                 {operation}\n  {list:?}"
            ));
        }
    }
    Ok(())
}
