//! Names the nodes that a request at `quorum` is missing, and says whether `one` would work.

use std::collections::BTreeSet;

use a3_node::kv::request::{Failure, FailureKind};
use a3_protocol::topology::ring::Placement;
use a3_types::ReplyError::{NewerVersion, NoReply, NotAsked};
use a3_types::{Level, NodeNum, PeerError, Refusal, ReplyError};

use super::operation::FailedOperation;

pub(in crate::http) const RESTORE_ADVICE: &str = "Bring the missing nodes back";
pub(in crate::http) const LEVEL_ONE: &str = "?consistency=one (--consistency one in the CLI)";

pub(in crate::http) fn join_nodes<'a>(
    nodes: impl IntoIterator<Item = &'a NodeNum>,
    separator: &str,
) -> String {
    nodes.into_iter().map(NodeNum::to_string).collect::<Vec<_>>().join(separator)
}

/// Returns the sentences that name the missing nodes and give advice, unless the request failed for
/// another reason than a missing quorum.
pub(super) fn explain_missing_quorum(
    operation: FailedOperation,
    failure: &Failure,
) -> Option<String> {
    if failure.level != Level::Quorum {
        return None;
    }

    let placement = failure.placement.as_ref()?;
    let is_prefix_full = |(_, error): &(_, _)| *error == ReplyError::Refused(Refusal::PrefixFull);
    let homes = placement.home_replicas().into_iter();
    let missing: BTreeSet<NodeNum> = homes.filter(|node| is_missing(failure, *node)).collect();
    if missing.is_empty() || failure.failed.iter().any(is_prefix_full) {
        return None;
    }

    let mut text = format!("The quorum is missing {}", join_nodes(&missing, ", "));
    let fallbacks = missing_fallbacks(failure, placement);
    if !fallbacks.is_empty() {
        let names = join_nodes(&fallbacks, " or ");
        text.push_str(&format!(", and the fallback {names} could not stand in"));
    }

    text.push_str(&format!(". {RESTORE_ADVICE}"));
    if let Some(risk) = risk_at_one(operation, failure, placement) {
        text.push_str(&format!(", or use {LEVEL_ONE}, {risk}"));
    }
    Some(text)
}

/// Whether a node has failed, or has let the operation time out.
fn has_failed(failure: &Failure, node: NodeNum) -> bool {
    let mut errors = failure.failed.iter().filter(|(failed, _)| *failed == node);
    errors.any(|(_, error)| match error {
        NotAsked | NewerVersion => false,
        NoReply => failure.kind == FailureKind::TimedOut,
        _ => true,
    })
}

/// Like [`has_failed`], but leaves out a node that is merely busy, because a retry is enough then.
fn is_missing(failure: &Failure, node: NodeNum) -> bool {
    let overloads =
        [ReplyError::Refused(Refusal::Overloaded), ReplyError::Peer(PeerError::Overloaded)];
    let is_busy = overloads.into_iter().any(|error| failure.failed.contains(&(node, error)));
    has_failed(failure, node) && !is_busy
}

/// Returns the groups' fallbacks that were needed and did not count.
///
/// A disconnected fallback is never asked, so the failure does not list it. However, if the
/// fallbacks would have completed every group's quorum, then one of them must be missing.
fn missing_fallbacks(failure: &Failure, placement: &Placement) -> BTreeSet<NodeNum> {
    let mut needed = BTreeSet::new();
    let mut would_suffice = true;
    for group in placement.groups() {
        let shortfall = group.shortfall(Level::Quorum, |node| !has_failed(failure, node));
        if shortfall > 0 {
            needed.extend(group.fallback);
            would_suffice &= shortfall == 1 && group.fallback.is_some();
        }
    }

    let failed: BTreeSet<NodeNum> =
        needed.iter().copied().filter(|node| has_failed(failure, *node)).collect();
    if failed.is_empty() && would_suffice { needed } else { failed }
}

/// Describes what the request would risk at `one`. Returns `None` if that level would not work.
fn risk_at_one(
    operation: FailedOperation,
    failure: &Failure,
    placement: &Placement,
) -> Option<&'static str> {
    let is_usable = |node| !has_failed(failure, node);
    let has_home_replica = placement.meets(Level::One, is_usable);
    let has_fallback = placement.fallbacks.iter().copied().any(is_usable);

    match operation {
        FailedOperation::Read if has_home_replica => Some("which may return a stale value"),
        FailedOperation::Write if has_home_replica || has_fallback => {
            Some("which may store only one copy that reads can miss")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::FailedOperation::{Import, Read, Write};
    use super::*;

    const DOWN: ReplyError = ReplyError::Peer(PeerError::Unreachable);

    /// Returns a failure at `quorum`. An even number of home replicas has the fallback n8.
    fn failure(homes: &[u16], failed: &[(u16, ReplyError)]) -> Failure {
        let fallback = homes.len().is_multiple_of(2).then_some(NodeNum(8));
        let placement = Placement {
            write_sets: [homes.iter().copied().map(NodeNum).collect()].into(),
            group_fallback: fallback,
            previous_group_fallback: fallback,
            fallbacks: vec![NodeNum(8), NodeNum(9)],
            ..Placement::default()
        };

        Failure {
            kind: FailureKind::Unavailable,
            outcome: None,
            level: Level::Quorum,
            required: 2,
            placement: Some(placement.into()),
            acked: Vec::new(),
            failed: failed.iter().map(|(node, error)| (NodeNum(*node), error.clone())).collect(),
            down_for: None,
            failed_condition: None,
        }
    }

    fn explain(operation: FailedOperation, failure: &Failure) -> String {
        explain_missing_quorum(operation, failure).unwrap_or_default()
    }

    #[test]
    fn fallback_is_named_even_if_it_was_never_asked() {
        let text = explain(Read, &failure(&[1, 2], &[(1, NotAsked), (2, DOWN)]));

        assert_eq!(
            text,
            "The quorum is missing n2, and the fallback n8 could not stand in. Bring the missing \
             nodes back, or use ?consistency=one (--consistency one in the CLI), which may return \
             a stale value"
        );
    }

    #[test]
    fn new_fallback_is_named_when_a_change_keeps_the_home_replicas() {
        let mut failure = failure(&[1, 2], &[(2, DOWN), (9, DOWN)]);
        let old = failure.placement.as_deref().unwrap().clone();
        failure.placement = Some(Placement { group_fallback: Some(NodeNum(9)), ..old }.into());

        assert!(explain(Write, &failure).contains("the fallback n9 could not"));
    }

    #[test]
    fn only_a_write_is_advised_to_use_one_without_a_home_replica() {
        let failure = failure(&[1, 2], &[(1, DOWN), (2, DOWN), (8, NotAsked)]);

        let plain = "The quorum is missing n1, n2. Bring the missing nodes back";
        assert_eq!(explain(Read, &failure), plain);
        assert_eq!(explain(Import, &failure), plain);
        assert!(explain(Write, &failure).contains("?consistency=one"));
    }

    #[test]
    fn silent_replica_is_missing_only_after_a_timeout() {
        let early = failure(&[1, 2, 3], &[(1, NoReply), (2, DOWN), (3, DOWN)]);
        let late = Failure { kind: FailureKind::TimedOut, ..early.clone() };

        assert!(explain(Read, &early).starts_with("The quorum is missing n2, n3."));
        assert!(explain(Read, &late).starts_with("The quorum is missing n1, n2, n3."));
    }

    #[test]
    fn conditional_write_and_overload_get_no_advice() {
        let down = failure(&[1, 2], &[(2, DOWN)]);
        let busy = failure(&[1, 2], &[(2, ReplyError::Refused(Refusal::Overloaded))]);

        assert_eq!(explain(Write, &Failure { level: Level::Linearizable, ..down }), "");
        assert_eq!(explain(Write, &busy), "");
    }
}
