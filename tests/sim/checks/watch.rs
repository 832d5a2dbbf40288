//! Checks that a watch reports every acknowledged write that began after it, either with that
//! write's version or with a newer one.
//!
//! It must never report a write that did not happen. During a prolonged fault, it must either close
//! or report each quorum write within 10 s.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Verdict;
use super::events::Event;
use crate::streams::{QuorumWrite, Stream};
use crate::violation::Violation;
use crate::world::World;

/// Clients are promised each change within 15 s, which includes time to resume on another node.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn misses_nothing(world: &World, events: &[Event<'_>]) -> Verdict {
    let Some(log) = world.watch_log.lock().clone() else { return Ok(()) };
    let contents = world.record_log.contents();
    if let Some((key, version)) = log
        .reported
        .iter()
        .find(|(key, version)| !contents.contains_key(&((*key).clone(), **version)))
    {
        return Err(
            format!("a watch reported {version:?} of {key:?}, which was never stored").into()
        );
    }

    for event in events.iter().filter(|event| event.started_at > log.started_at) {
        let Some(receipt) = event.operation.receipt() else { continue };
        // A lost disk may have had the only copy, unless a majority of the home replicas had the
        // write.
        if !receipt.strict && world.wiped().is_some() {
            continue;
        }

        let reported = log.reported.get(event.operation.key());
        if reported < Some(&receipt.version) {
            let key = event.operation.key();
            return Err(Violation::from(format!(
                "a watch missed a write to {key:?}; it last reported {reported:?}"
            ))
            .shown_by([event.operation]));
        }
    }
    Ok(())
}

/// Checks that a watch either reports each quorum write in time or closes.
pub(crate) fn reports_or_closes(stream: &Stream, writes: &[QuorumWrite]) -> Result<(), String> {
    for QuorumWrite { started_at, acknowledged, key, version } in writes {
        let due = *acknowledged + REPORT_TIMEOUT;
        let mut in_time = stream.changes.iter().filter(|(received_at, ..)| *received_at <= due);
        let is_reported =
            in_time.any(|(_, changed_key, reported)| changed_key == key && reported >= version);
        if *started_at > stream.started_at && stream.finished_at > due && !is_reported {
            return Err(format!(
                "a watch neither reported {version:?} of {key:?} nor closed within \
                 {REPORT_TIMEOUT:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that a client that keeps up receives each key's versions in ascending order.
pub(crate) fn versions_ascend(stream: &Stream) -> Result<(), String> {
    let mut last = BTreeMap::new();
    for (_, key, version) in &stream.changes {
        if let Some(newer) = last.insert(key, version).filter(|before| *before > version) {
            return Err(format!("a watch reported {version:?} of {key:?} after {newer:?}"));
        }
    }
    Ok(())
}
