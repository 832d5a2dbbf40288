//! The changes that watches reported. Every acknowledged write that began after the watch is
//! reported, with its version or a newer one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Verdict;
use super::events::Event;
use crate::streams::{Stream, StrictWrite};
use crate::world::World;

/// A client is promised a change within 15 s, and needs some of them to resume at another node.
pub(crate) const REPORTED_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn misses_nothing(world: &World, events: &[Event<'_>]) -> Verdict {
    let Some(seen) = world.seen.lock().clone() else { return Ok(()) };
    let held = world.witness.seen();
    if let Some((key, version)) =
        seen.told.iter().find(|(key, version)| !held.contains_key(&((*key).clone(), **version)))
    {
        return Err(format!("a watch told {version:?} of {key:?}, which no disk ever held"));
    }
    for event in events.iter().filter(|event| event.began > seen.began) {
        let Some(receipt) = event.operation.receipt() else { continue };
        // A lost disk may have had the only copy, unless a majority of the home replicas had the
        // write.
        if !receipt.strict && world.wiped().is_some() {
            continue;
        }
        let told = seen.told.get(event.operation.key());
        if told < Some(&receipt.version) {
            let key = event.operation.key();
            return Err(format!(
                "{key:?}: a watch told {told:?} at last, and not what was written:\n  {}",
                event.operation
            ));
        }
    }
    Ok(())
}

/// A watch reports a strict write within a bounded time, or ends.
pub(crate) fn reports_or_ends(stream: &Stream, writes: &[StrictWrite]) -> Verdict {
    for StrictWrite { began, acknowledged, key, version } in writes {
        let due = *acknowledged + REPORTED_WITHIN;
        let mut in_time = stream.changes.iter().filter(|(at, ..)| *at <= due);
        let is_reported = in_time.any(|(_, one, reported)| one == key && reported >= version);
        if *began > stream.began && stream.ended > due && !is_reported {
            return Err(format!(
                "a watch neither reported {version:?} of {key:?} nor ended within {REPORTED_WITHIN:?}"
            ));
        }
    }
    Ok(())
}

/// A client that keeps up gets no version of a key after a newer one.
pub(crate) fn ascends(stream: &Stream) -> Verdict {
    let mut last = BTreeMap::new();
    for (_, key, version) in &stream.changes {
        if let Some(newer) = last.insert(key, version).filter(|before| *before > version) {
            return Err(format!("a watch reported {version:?} of {key:?} after {newer:?}"));
        }
    }
    Ok(())
}
