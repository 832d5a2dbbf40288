//! Requests with an `Idempotency-Key`. A retry gets the result of the first request, at any node.
//! Another request with the same name is rejected. Clients retry a request only while its
//! result must be kept (`names`).

use std::collections::BTreeMap;

use a3_node::kv::request::FailureKind;
use a3_types::{Key, Version};

use super::Verdict;
use crate::history::Operation;

/// A final result, which every retry must return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Wrote { version: Version, created: bool },
    ConditionFailed { met: Option<Version> },
}

fn answer(o: &Operation) -> Option<Answer> {
    let wrote = o.receipt().map(|r| Answer::Wrote { version: r.version, created: r.created });
    wrote.or_else(|| o.met().map(|met| Answer::ConditionFailed { met }))
}

pub(super) fn all(history: &[Operation]) -> Verdict {
    let mut named: BTreeMap<(&Key, &str), Vec<&Operation>> = BTreeMap::new();
    for o in history {
        if let Some(name) = o.request.idempotency() {
            named.entry((o.key(), name)).or_default().push(o);
        }
    }
    named.values().try_for_each(|of_name| told_once(of_name))
}

fn told_once(of_name: &[&Operation]) -> Verdict {
    let Some((first, said)) = of_name.iter().find_map(|o| Some((*o, answer(o)?))) else {
        return Ok(());
    };
    for o in of_name {
        let reused = o.failure().is_some_and(|f| f.kind == FailureKind::KeyReused);
        let same = o.request == first.request;
        let wrong = match answer(o) {
            Some(_) if !same => Some("two requests were carried out under one Idempotency-Key"),
            Some(again) if again != said => Some("a repeat was told something else"),
            _ if reused && same => Some("a repeat was taken for another request"),
            _ => None,
        };
        if let Some(wrong) = wrong {
            return Err(format!("{wrong}:\n  {first}\n  {o}"));
        }
    }
    Ok(())
}
