//! Converts failures of the node to problems. The conversion is exhaustive.

use a3_node::kv::request::{Failure, FailureKind, Outcome};
use a3_types::{Level, NodeNum, PeerError, Refusal, ReplyError, UpdateError, Version};

use crate::http::problem::{Code, Problem};

/// The way out if one of two copies is down, and the request needs a majority of them.
const THREE_COPIES: &str = "Conditions, linearizable requests and requests with an Idempotency-Key \
    need three copies on three nodes to survive a dead node. When all nodes are up again, run: \
    a3 replication-factor 3";

/// The way out if replicas reject only the values of a prefix.
const PREFIX_FULL: &str = "The disks are as full as PREFIX_DISK_MAX permits for this key. Delete \
    keys, or raise the setting. To see what takes the room, run: a3 du";

/// The detail of a write whose outcome is unknown, though no replica has failed.
const OVERTAKEN: &str = "another node wrote this key at the same moment, so it is unknown whether \
    this write was applied. A write with an Idempotency-Key can be repeated safely";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum FailedOperation {
    Read,
    Write,
}

/// Returns the problem of a failed operation. A write without a recorded outcome counts as unknown,
/// which is always true.
pub(in crate::http) fn problem_of(operation: FailedOperation, failure: Failure) -> Problem {
    let problem = match failure.kind {
        FailureKind::Unavailable => Problem::new(Code::Unavailable, shortage(&failure)),
        FailureKind::TimedOut => Problem::new(Code::TimedOut, shortage(&failure)),
        FailureKind::DiskFull => Problem::new(Code::DiskFull, shortage(&failure)),
        FailureKind::ClockSkew { .. } => Problem::new(Code::ClockSkew, failure.kind.to_string()),
        FailureKind::NotReady => Problem::new(Code::NotReady, failure.kind.to_string()),
        // The register's decision is final. The number of replicas that confirmed it is of no use
        // to a client.
        FailureKind::ConditionFailed => {
            return unmet(
                failure
                    .failed_condition
                    .and_then(|failed_condition| failed_condition.version)
                    .as_ref(),
            )
            .with_outcome(decided(failure.outcome));
        }
        FailureKind::Conflict => return refused(Code::Conflict, &failure),
        FailureKind::Unfit { error, .. } => {
            let code = match error {
                UpdateError::OutOfRange { .. } => Code::OutOfRange,
                UpdateError::NotANumber => Code::NotANumber,
                UpdateError::NotJson => Code::NotJson,
                UpdateError::TooLarge { .. } => Code::ValueTooLarge,
            };
            return refused(code, &failure);
        }
        FailureKind::NotUpgraded => return refused(Code::NotUpgraded, &failure),
        FailureKind::KeyReused => return refused(Code::KeyReused, &failure),
        FailureKind::Exhausted => return refused(Code::Exhausted, &failure),
    };
    let mut problem = problem.with_replies(failure.required, &failure.acked, &failure.failed);
    if needs_third_copy(&failure) {
        problem = problem.needing_third_copy(failure.down_for);
    }
    match operation {
        FailedOperation::Read => problem,
        FailedOperation::Write => problem.with_outcome(failure.outcome.unwrap_or(Outcome::Unknown)),
    }
}

/// Whether a linearizable request lacks one of two replicas, old or new ones if the slot is moving.
fn needs_third_copy(failure: &Failure) -> bool {
    let has_failed = |node: &NodeNum| failure.failed.iter().any(|(failed, _)| failed == node);
    let mut sets = failure.placement.iter().flat_map(|placement| &placement.write_sets);
    failure.level == Level::Linearizable
        && sets.any(|set| set.len() == 2 && set.iter().any(has_failed))
}

/// Returns the problem of a condition that is false for this version, or for a missing value.
pub(in crate::http) fn unmet(version: Option<&Version>) -> Problem {
    let detail = match version {
        Some(version) => format!("the condition is false: the current version is {version}"),
        None => "the condition is false: the key has no value".to_owned(),
    };
    Problem::new(Code::PreconditionFailed, detail)
}

/// Describes how many home replicas could take part, and how many the level needs.
///
/// An operation that cannot succeed asks no replica, and stops waiting for those that it has asked.
/// So before the deadline, a replica counts unless it is known to fail.
fn shortage(failure: &Failure) -> String {
    let Failure { kind, level, required, acked, failed, placement, .. } = failure;
    let Some(placement) = placement else { return kind.to_string() };
    let is_undecided = *level == Level::Linearizable && failure.outcome == Some(Outcome::Unknown);
    if is_undecided && acked.is_empty() && failed.is_empty() {
        return OVERTAKEN.to_owned();
    }
    let may_reply = [ReplyError::NotAsked, ReplyError::NoReply];
    let is_down = [PeerError::Unreachable, PeerError::Lost].map(ReplyError::Peer);
    let failing =
        || failed.iter().filter(|(node, why)| placement.is_home(*node) && !may_reply.contains(why));
    let counts = |node: &&NodeNum| match kind {
        FailureKind::TimedOut => acked.contains(node),
        _ => failing().all(|(failing, _)| failing != *node),
    };
    let name = match level {
        Level::Quorum => level.to_string(),
        Level::Linearizable => "this request".to_owned(),
        _ => format!("consistency {level}"),
    };
    let sets = &placement.write_sets;
    let mut tallies =
        sets.iter().map(|set| (set.iter().filter(counts).count(), set.len())).zip(0..);
    let Some(((count, total), at)) = tallies.find(|((n, total), _)| *n < level.required(*total))
    else {
        return format!("{name} needs {required} replicas in each of its steps, and one had fewer");
    };
    let which = if sets.len() == 1 { "" } else { ["old ", "new "][usize::from(at > 0)] };
    let state = match kind {
        FailureKind::TimedOut => "replied in time",
        FailureKind::DiskFull => "can store the write",
        _ if failing().all(|(_, why)| is_down.contains(why)) => "can be reached",
        _ => "can serve the request",
    };
    let needed = level.required(total);
    // The Python client of 0.4.0 matches this sentence.
    let mut text = format!("{count} of {total} {which}replicas {state}, {name} needs {needed}");
    for (fallback, why) in failed.iter().filter(|(node, _)| !placement.is_home(*node)) {
        if let ReplyError::Refused(refusal) = why {
            text.push_str(&format!("; the fallback {fallback} took no hint: {refusal}"));
        }
    }
    if sets.len() > 1 {
        text.push_str(" (a topology change is moving the key)");
    } else if *level == Level::Linearizable
        && total == 2
        && failing().any(|(_, why)| is_down.contains(why))
    {
        text.push_str(&format!(". {THREE_COPIES}"));
    }
    if failing().any(|(_, why)| *why == ReplyError::Refused(Refusal::PrefixFull)) {
        text.push_str(&format!(". {PREFIX_FULL}"));
    }
    text
}

fn refused(code: Code, failure: &Failure) -> Problem {
    Problem::new(code, failure.kind.to_string()).with_outcome(decided(failure.outcome))
}

/// These failures occur only if nothing was written.
fn decided(outcome: Option<Outcome>) -> Outcome {
    outcome.unwrap_or(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use a3_protocol::topology::ring::Placement;

    use super::*;

    fn shown(
        operation: FailedOperation,
        kind: FailureKind,
        outcome: Option<Outcome>,
    ) -> serde_json::Value {
        let failure = Failure {
            kind,
            outcome,
            level: Level::All,
            required: 3,
            placement: None,
            acked: vec![NodeNum(1)],
            failed: vec![(NodeNum(2), ReplyError::Peer(PeerError::Unreachable))],
            failed_condition: None,
            down_for: None,
        };
        serde_json::from_slice(&problem_of(operation, failure).body("r")).unwrap()
    }

    #[test]
    fn each_failure_has_its_status_and_code() {
        let table = [
            (FailureKind::Unavailable, 503, "unavailable"),
            (FailureKind::TimedOut, 504, "timed-out"),
            (FailureKind::ClockSkew { by_ms: -7000 }, 503, "clock-skew"),
            (FailureKind::NotReady, 503, "not-ready"),
            (FailureKind::DiskFull, 507, "disk-full"),
        ];
        for (kind, status, code) in table {
            let body = shown(FailedOperation::Write, kind, Some(Outcome::NotApplied));
            assert_eq!((&body["status"], &body["code"]), (&status.into(), &code.into()));
            assert_eq!((&body["outcome"], &body["required"]), (&"not_applied".into(), &3.into()));
            assert_eq!(
                body["failed"],
                serde_json::json!([{"node": "n2", "reason": "unreachable"}])
            );
        }
    }

    #[test]
    fn register_failures_are_definite_and_list_no_replicas() {
        let table = [
            (FailureKind::ConditionFailed, 412, "precondition-failed", false),
            (FailureKind::Conflict, 409, "conflict", true),
            (FailureKind::KeyReused, 422, "idempotency-key-reused", false),
            (FailureKind::Exhausted, 409, "condition-count-exhausted", false),
        ];
        for (kind, status, code, retryable) in table {
            for outcome in [None, Some(Outcome::NotApplied)] {
                let body = shown(FailedOperation::Write, kind, outcome);
                assert_eq!((&body["status"], &body["code"]), (&status.into(), &code.into()));
                assert_eq!(
                    (&body["outcome"], &body["retryable"]),
                    (&"not_applied".into(), &retryable.into())
                );
                assert_eq!((body.get("required"), body.get("failed")), (None, None));
            }
        }
    }

    /// Returns the detail of a failure with these write sets, and a reason for each replica from
    /// n1 on. An empty reason is an acknowledgement.
    fn detail(kind: FailureKind, level: Level, sets: &[&[u16]], reasons: &[&str]) -> String {
        let write_sets = sets.iter().map(|set| set.iter().copied().map(NodeNum).collect());
        let placement = Placement { write_sets: write_sets.collect(), ..Placement::default() };
        let known = [
            ReplyError::NotAsked,
            ReplyError::NoReply,
            ReplyError::Peer(PeerError::Unreachable),
            ReplyError::Peer(PeerError::Lost),
        ];
        let reason = |text| {
            known
                .iter()
                .find(|why| why.to_string() == text)
                .cloned()
                .unwrap_or(ReplyError::Other(text))
        };
        let replies = (1..).map(NodeNum).zip(reasons.iter().map(|why| (*why).to_owned()));
        let (acked, failed): (Vec<_>, Vec<_>) = replies.partition(|(_, why)| why.is_empty());
        shortage(&Failure {
            kind,
            outcome: Some(Outcome::Unknown),
            level,
            required: placement.needed(level),
            placement: Some(placement.into()),
            acked: acked.into_iter().map(|(node, _)| node).collect(),
            failed: failed.into_iter().map(|(node, why)| (node, reason(why))).collect(),
            failed_condition: None,
            down_for: None,
        })
    }

    #[test]
    fn detail_counts_the_replicas_that_could_take_part() {
        use FailureKind::{TimedOut, Unavailable};
        let (skipped, silent) = (ReplyError::NotAsked.to_string(), ReplyError::NoReply.to_string());
        let of_three =
            |kind, level, reasons: [&str; 3]| detail(kind, level, &[&[1, 2, 3]], &reasons);
        for first in ["", &skipped, &silent] {
            assert_eq!(
                of_three(Unavailable, Level::Quorum, [first, "unreachable", "connection lost"]),
                "1 of 3 replicas can be reached, quorum needs 2"
            );
        }
        assert_eq!(
            of_three(Unavailable, Level::All, ["", "", "overloaded"]),
            "2 of 3 replicas can serve the request, consistency all needs 3"
        );
        assert_eq!(
            of_three(TimedOut, Level::Quorum, ["", &silent, "timed out"]),
            "1 of 3 replicas replied in time, quorum needs 2"
        );
        assert_eq!(
            of_three(TimedOut, Level::Linearizable, ["", "", &silent]),
            "this request needs 2 replicas in each of its steps, and one had fewer"
        );
        // While a slot moves, the total would hide that one write set lacks replicas.
        assert_eq!(
            detail(Unavailable, Level::Quorum, &[&[1, 2], &[2, 3]], &["", "", "unreachable"]),
            "1 of 2 new replicas can be reached, quorum needs 2 (a topology change is moving the key)"
        );
    }

    #[test]
    fn overtaken_write_blames_no_replica() {
        let of = |reasons| detail(FailureKind::TimedOut, Level::Linearizable, &[&[1, 2]], reasons);
        assert_eq!(of(&[]), OVERTAKEN);
        assert_eq!(of(&["timed out"]), "0 of 2 replicas replied in time, this request needs 2");
    }

    #[test]
    fn third_copy_is_advised_only_if_it_would_have_helped() {
        let advises = |level, homes: &[u16], why| {
            let reasons = ["", why, why];
            detail(FailureKind::Unavailable, level, &[homes], &reasons).ends_with(THREE_COPIES)
        };
        assert!(advises(Level::Linearizable, &[1, 2], "unreachable"));
        assert!(!advises(Level::Linearizable, &[1, 2, 3], "unreachable"));
        assert!(!advises(Level::Linearizable, &[1, 2], "overloaded"));
        assert!(!advises(Level::All, &[1, 2], "unreachable"));
    }

    #[test]
    fn clock_skew_names_the_difference() {
        let body = shown(FailedOperation::Read, FailureKind::ClockSkew { by_ms: -7000 }, None);
        assert_eq!(
            body["detail"],
            "this node's clock is -7000 ms off the median of its peers' clocks"
        );
    }

    #[test]
    fn only_writes_have_an_outcome() {
        assert_eq!(shown(FailedOperation::Read, FailureKind::TimedOut, None).get("outcome"), None);
        assert_eq!(
            shown(FailedOperation::Write, FailureKind::TimedOut, None)["outcome"],
            "unknown"
        );
    }
}
