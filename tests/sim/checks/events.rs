//! Collapses the retries of a request into one event, because it takes effect at most once.

use std::collections::BTreeMap;

use crate::history::{Operation, Request};

/// A single operation, or all attempts of a request with an `Idempotency-Key`. It took effect
/// either at one instant or not at all.
pub(super) struct Event<'a> {
    /// The operation whose result counts.
    pub(super) operation: &'a Operation,
    /// When the request was first sent.
    pub(super) started_at: u64,
    /// When a client first received the result.
    pub(super) finished_at: u64,
}

pub(super) fn of(history: &[Operation]) -> Vec<Event<'_>> {
    let mut events = Vec::with_capacity(history.len());
    let mut by_request: BTreeMap<&Request, Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        match operation.request.idempotency() {
            Some(_) => by_request.entry(&operation.request).or_default().push(operation),
            None => events.push(Event {
                operation,
                started_at: operation.started_at,
                finished_at: operation.finished_at,
            }),
        }
    }

    events.extend(by_request.into_values().filter_map(|attempts| merge_attempts(&attempts)));
    events
}

/// Merges all attempts of one request. Returns `None` if it had no effect.
fn merge_attempts<'a>(attempts: &[&'a Operation]) -> Option<Event<'a>> {
    let started_at = attempts.iter().map(|op| op.started_at).min()?;
    let has_final_result = |op: &&&Operation| op.receipt().is_some() || op.failed_on().is_some();
    if let Some(first_final) =
        attempts.iter().filter(has_final_result).min_by_key(|op| op.finished_at)
    {
        return Some(Event {
            operation: first_final,
            started_at,
            finished_at: first_final.finished_at,
        });
    }

    let undecided = attempts.iter().find(|op| !op.had_no_effect())?;
    Some(Event { operation: undecided, started_at, finished_at: u64::MAX })
}
