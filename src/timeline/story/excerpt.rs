//! Limits a story with hundreds of different requests to the most recent ones.
//!
//! The latest anomaly of each kind stays in the excerpt with its cause, however old it is.

use std::collections::{BTreeMap, BTreeSet};

use super::messages::Importance;
use super::operations::Operation;
use super::outline::Outline;

/// The number of recent operations that are always drawn. A repetition counts as one.
const RECENT_OPERATIONS: usize = 200;
/// The number of earlier operations that explain a note. A lost update takes two reads and a write.
const CONTEXT_OPERATIONS: usize = 3;

/// Returns whether each event is part of the excerpt, and at least this important.
pub(super) fn select(outline: &Outline<'_>, importance_min: Importance) -> Vec<bool> {
    let operations = &outline.operations;
    let mut is_selected = outline.select(importance_min);
    if operations.len() <= RECENT_OPERATIONS {
        return is_selected;
    }

    let start = operations[operations.len() - RECENT_OPERATIONS].request;
    let examples = examples_of_remarks(outline);
    let is_kept = |owner: Operation| owner.end() >= start || examples.contains(&owner.request);
    for (is_selected, owner) in is_selected[..start].iter_mut().zip(&outline.owners) {
        *is_selected &= owner.is_some_and(is_kept);
    }
    is_selected
}

/// Returns the requests of the latest operation with each kind of remark, and of its causes.
fn examples_of_remarks(outline: &Outline<'_>) -> BTreeSet<usize> {
    let events = &outline.timeline.events;
    let operations = &outline.operations;
    let latest_by_kind: BTreeMap<_, _> = operations
        .iter()
        .filter_map(|operation| Some((operation.remarked_event(events)?.alert(), operation)))
        .collect();

    let mut examples = Vec::new();
    for remarked in latest_by_kind.into_values() {
        examples.push(remarked);

        let earlier = operations.iter().rev().filter(|other| other.request < remarked.request);
        if events[remarked.end()].anomaly.is_some() {
            // An anomaly contradicts the newest write that was acknowledged before it began.
            let acknowledged = earlier
                .filter(|other| other.end() < remarked.request && !events[other.end()].failed);
            examples.extend(acknowledged.max_by_key(|other| other.written_rank(events)));
        } else {
            examples.extend(earlier.take(CONTEXT_OPERATIONS));
        }
    }
    examples.into_iter().map(|operation| operation.request).collect()
}
