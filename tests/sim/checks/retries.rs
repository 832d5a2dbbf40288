//! Checks idempotency. A retry must return the original result on any node, and a different request
//! with the same `Idempotency-Key` must be rejected. Clients only retry for as long as the store
//! has to retain the result (see `idempotency`).

use std::collections::BTreeMap;

use a3_node::kv::request::FailureKind;
use a3_types::{Key, Version};

use super::Verdict;
use crate::history::Operation;
use crate::violation::Violation;

/// A final result, which every retry must return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FinalResult {
    Wrote { version: Version, created: bool },
    ConditionFailed { failed_on: Option<Version> },
}

fn final_result(op: &Operation) -> Option<FinalResult> {
    let wrote = op.receipt().map(|r| FinalResult::Wrote { version: r.version, created: r.created });
    wrote.or_else(|| op.failed_on().map(|failed_on| FinalResult::ConditionFailed { failed_on }))
}

pub(super) fn all(history: &[Operation]) -> Verdict {
    let mut by_idempotency_key: BTreeMap<(&Key, &str), Vec<&Operation>> = BTreeMap::new();
    for op in history {
        if let Some(name) = op.request.idempotency() {
            by_idempotency_key.entry((op.key(), name)).or_default().push(op);
        }
    }

    by_idempotency_key.values().try_for_each(|same_id| check_attempts_agree(same_id))
}

fn check_attempts_agree(same_id: &[&Operation]) -> Verdict {
    let Some((first, original)) = same_id.iter().find_map(|op| Some((*op, final_result(op)?)))
    else {
        return Ok(());
    };

    for op in same_id {
        let reused = op.failure().is_some_and(|f| f.kind == FailureKind::IdempotencyKeyReused);
        let same = op.request == first.request;
        let violation = match final_result(op) {
            Some(_) if !same => {
                Some("two different requests were executed with one Idempotency-Key")
            }
            Some(result) if result != original => Some("a retry's result differs"),
            _ if reused && same => Some("a retry was mistaken for a different request"),
            _ => None,
        };
        if let Some(explanation) = violation {
            return Err(Violation::new("idempotency", explanation).shown_by([first, *op]));
        }
    }
    Ok(())
}
