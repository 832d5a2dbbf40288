//! Explains failed reads and writes to the client by converting them to problems.

use a3_node::kv::request::{Failure, FailureKind, Outcome};
use a3_protocol::topology::ring::Placement;
use a3_types::ReplyError::{NewerVersion, NoReply, NotAsked};
use a3_types::{Degradation, Level, NodeNum, PeerError, Refusal, ReplyError, UpdateError, Version};

use super::missing::explain_missing_quorum;
use super::operation::FailedOperation;
use super::wait::{TIMEOUT_ADVICE, Wait};
use crate::http::problem::{Code, Problem};

/// Advice for a request that failed because the key has only two replicas and one of them is down.
const THIRD_COPY_ADVICE: &str = "Conditional writes, linearizable requests and requests with an \
    Idempotency-Key need three copies on three nodes to keep working while a node is down. When \
    all nodes are up again, run: a3 replication-factor 3";

/// Advice for a write that was rejected because of its prefix's disk limit.
const PREFIX_FULL_ADVICE: &str = "Disk usage has reached the PREFIX_DISK_MAX limit for this key. \
    Delete keys or raise the limit. To see what is using the space, run: a3 du";

/// Advice for an import that ran out of time. It has no timeout parameter.
const IMPORT_TIMEOUT_ADVICE: &str =
    "If the nodes are slow, raise their REQUEST_TIMEOUT, for example to 30s";

/// Explains how a write's outcome can be unknown even though no replica has failed.
const CONCURRENT_WRITE_DETAIL: &str = "another node wrote this key concurrently, so it is unknown \
     whether this write was applied. A write with an Idempotency-Key can be retried safely";

/// Converts a failure to a problem. If a write has no recorded outcome, it is reported as unknown,
/// which is always safe. `wait` is given if the operation had its own timeout.
pub(in crate::http) fn failure_problem(
    operation: FailedOperation,
    failure: Failure,
    wait: Option<&Wait>,
) -> Problem {
    let advice = &match (operation, wait) {
        (FailedOperation::Import, _) => IMPORT_TIMEOUT_ADVICE.to_owned(),
        (_, Some(wait)) => wait.advice(),
        (_, None) => TIMEOUT_ADVICE.to_owned(),
    };

    let problem = match failure.kind {
        FailureKind::Unavailable => {
            Problem::new(Code::Unavailable, explain_shortage(operation, &failure, advice))
        }
        FailureKind::TimedOut => {
            Problem::new(Code::TimedOut, explain_shortage(operation, &failure, advice))
        }
        FailureKind::DiskFull => Problem::new(Code::DiskFull, describe_shortage(&failure)),
        FailureKind::ClockSkew { .. } => Problem::new(Code::ClockSkew, failure.kind.to_string()),
        FailureKind::NotReady => Problem::new(Code::NotReady, failure.kind.to_string()),
        // A failed condition is a definitive result, so the client does not need to know how many
        // replicas confirmed it.
        FailureKind::ConditionFailed => {
            let version = failure.failed_condition.and_then(|current| current.version);
            return condition_failed(version.as_ref())
                .with_outcome(outcome_of_rejection(failure.outcome));
        }
        FailureKind::Conflict => {
            return Problem::new(Code::Conflict, format!("{}. {advice}", failure.kind))
                .with_outcome(outcome_of_rejection(failure.outcome));
        }
        FailureKind::Unfit { error, .. } => {
            let code = match error {
                UpdateError::OutOfRange { .. } => Code::OutOfRange,
                UpdateError::NotANumber => Code::NotANumber,
                UpdateError::NotJson => Code::NotJson,
                UpdateError::TooLarge { .. } => Code::ValueTooLarge,
            };
            return rejection_problem(code, &failure);
        }
        FailureKind::IdempotencyKeyReused => return rejection_problem(Code::KeyReused, &failure),
        FailureKind::VersionsExhausted => return rejection_problem(Code::Exhausted, &failure),
        FailureKind::NoTurn { .. } => return rejection_problem(Code::NoTurn, &failure),
        FailureKind::ValueOmitted => return Problem::from_code(Code::ValueOmitted),
        FailureKind::Overtaken => return rejection_problem(Code::Overtaken, &failure),
    };

    let mut problem = problem
        .with_replies(failure.required, &failure.acked, &failure.failed)
        .with_outage(failure.down_for);
    if needs_third_copy(&failure) {
        problem = problem.with_third_copy_needed();
    }
    match operation {
        FailedOperation::Read => problem,
        FailedOperation::Write | FailedOperation::Import => {
            problem.with_outcome(failure.outcome.unwrap_or(Outcome::Unknown))
        }
    }
}

/// Whether a linearizable request failed because the key has only two replicas and one of them
/// failed. For a moving slot, both the old and the new replica sets are checked.
fn needs_third_copy(failure: &Failure) -> bool {
    let has_failed = |node: &NodeNum| failure.failed.iter().any(|(failed, _)| failed == node);
    let mut sets = failure.placement.iter().flat_map(|placement| &placement.write_sets);
    failure.level == Level::Linearizable
        && sets.any(|set| set.len() == 2 && set.iter().any(has_failed))
}

/// Returns the problem for a failed condition. `version` is the key's current version, or `None` if
/// the key has no value.
pub(in crate::http) fn condition_failed(version: Option<&Version>) -> Problem {
    let detail = match version {
        Some(version) => format!("the condition is false: the current version is {version}"),
        None => "the condition is false: the key has no value".to_owned(),
    };
    Problem::new(Code::PreconditionFailed, detail)
}

/// Like [`describe_shortage`], but also names the missing nodes, and suggests the level `one` or a
/// longer timeout if that could have helped.
fn explain_shortage(operation: FailedOperation, failure: &Failure, advice: &str) -> String {
    let mut sentences = vec![describe_shortage(failure)];
    sentences.extend(explain_missing_quorum(operation, failure));
    if could_succeed_later(failure) {
        sentences.push(advice.to_owned());
    }
    sentences.join(". ")
}

/// Whether some nodes were merely late, and enough remain without those that really failed.
fn could_succeed_later(failure: &Failure) -> bool {
    let Failure { failed, level, placement: Some(placement), .. } = failure else { return false };
    let may_ack = |error: &ReplyError| error.is_late() || *error == NewerVersion;
    let is_usable = |node| failed.iter().all(|(other, error)| *other != node || may_ack(error));
    let is_late = |node| failed.iter().any(|(other, error)| *other == node && error.is_late());

    let has_enough = placement.groups().all(|group| {
        let late_fallbacks = placement.stand_ins(group, *level).filter(|node| is_late(*node));
        late_fallbacks.count() >= group.shortfall(*level, is_usable)
    });
    has_enough && failed.iter().any(|(_, error)| error.is_late())
}

/// Explains why too few replicas took part in an operation, and what can be done about it.
fn describe_shortage(failure: &Failure) -> String {
    let Failure { kind, level, required, acked, failed, placement, .. } = failure;
    let Some(placement) = placement else { return kind.to_string() };
    let is_undecided = *level == Level::Linearizable && failure.outcome == Some(Outcome::Unknown);
    if is_undecided && acked.is_empty() && failed.is_empty() {
        return CONCURRENT_WRITE_DETAIL.to_owned();
    }

    let subject = match level {
        Level::Quorum => level.to_string(),
        Level::Linearizable => "this request".to_owned(),
        _ => format!("consistency {level}"),
    };
    let Some(ReplicaShortfall { set_index, available_replicas: available, total_replicas: total }) =
        find_shortfall(failure, placement)
    else {
        return format!(
            "{subject} needs {required} replicas in every protocol round, but one round received \
             too few replies"
        );
    };

    let is_moving = placement.write_sets.len() > 1;
    let set_name = match (is_moving, set_index) {
        (false, _) => "",
        (true, 0) => "old ",
        (true, _) => "new ",
    };
    let errors = || failed_home_replicas(failure, placement).map(|(_, error)| error);
    let state = match kind {
        FailureKind::TimedOut => "replied in time",
        FailureKind::DiskFull => "can store the write",
        _ if errors().all(is_unreachable) => "can be reached",
        _ => "can serve the request",
    };
    let quorum = level.replies_needed(total);

    let mut text =
        format!("{available} of {total} {set_name}replicas {state}, {subject} needs {quorum}");
    let disk_faults = || failed_home_replicas(failure, placement).filter_map(describe_disk_fault);
    for fault in disk_faults() {
        text.push_str(&format!("; {fault}"));
    }
    for (fallback, error) in failed.iter().filter(|(node, _)| !placement.is_home(*node)) {
        match error {
            ReplyError::Refused(refusal) => {
                text.push_str(&format!("; the fallback {fallback} rejected the hint: {refusal}"));
            }
            ReplyError::Other(reason) => {
                text.push_str(&format!("; the fallback {fallback} does not count: {reason}"));
            }
            _ => {}
        }
    }

    // A third copy makes up for one faulty disk, but not for two.
    let is_replica_lost = errors().any(is_unreachable) || disk_faults().count() == 1;
    if is_moving {
        text.push_str(" (a topology change is moving the key)");
    } else if *level == Level::Quorum && placement.has_new_group() {
        text.push_str(" (a topology change is replacing the key's fallback, so both are needed)");
    } else if *level == Level::Linearizable && total == 2 && is_replica_lost {
        text.push_str(&format!(". {THIRD_COPY_ADVICE}"));
    }
    if errors().any(|error| *error == ReplyError::Refused(Refusal::PrefixFull)) {
        text.push_str(&format!(". {PREFIX_FULL_ADVICE}"));
    }
    text
}

/// A write set with fewer available replicas than the consistency level requires.
struct ReplicaShortfall {
    set_index: usize,
    available_replicas: usize,
    total_replicas: usize,
}

/// Finds the first write set with too few available replicas for the consistency level.
///
/// An operation gives up as soon as it cannot succeed, without waiting for the remaining replicas.
/// Those replicas therefore count as available, unless the operation timed out.
fn find_shortfall(failure: &Failure, placement: &Placement) -> Option<ReplicaShortfall> {
    let is_available = |node: &&NodeNum| match failure.kind {
        FailureKind::TimedOut => {
            failure.acked.contains(node) || failure.failed.contains(&(**node, NewerVersion))
        }
        _ => failed_home_replicas(failure, placement).all(|(failed, _)| failed != *node),
    };

    for (set_index, set) in placement.write_sets.iter().enumerate() {
        let available_replicas = set.iter().filter(is_available).count();
        if available_replicas < failure.level.replies_needed(set.len()) {
            return Some(ReplicaShortfall {
                set_index,
                available_replicas,
                total_replicas: set.len(),
            });
        }
    }
    None
}

/// Returns the home replicas that are known to have failed, along with their errors. One with a
/// newer version is not among them, because it would have stored the restamped write.
fn failed_home_replicas<'a>(
    failure: &'a Failure,
    placement: &'a Placement,
) -> impl Iterator<Item = &'a (NodeNum, ReplyError)> {
    failure.failed.iter().filter(|(node, error)| {
        placement.is_home(*node) && !matches!(error, NotAsked | NoReply | NewerVersion)
    })
}

fn describe_disk_fault((node, error): &(NodeNum, ReplyError)) -> Option<String> {
    let degradation = match error {
        ReplyError::Refused(Refusal::DiskFull) => Degradation::DiskFull,
        ReplyError::Refused(Refusal::WritesStopped) => Degradation::DiskFrozen,
        _ => return None,
    };
    Some(degradation.describe(*node))
}

fn is_unreachable(error: &ReplyError) -> bool {
    matches!(error, ReplyError::Peer(PeerError::Unreachable | PeerError::Lost))
}

fn rejection_problem(code: Code, failure: &Failure) -> Problem {
    Problem::new(code, failure.kind.to_string()).with_outcome(outcome_of_rejection(failure.outcome))
}

/// Returns the outcome of a rejected write. The default is `NotApplied`, because a write can only
/// be rejected before anything is stored.
fn outcome_of_rejection(outcome: Option<Outcome>) -> Outcome {
    outcome.unwrap_or(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use a3_protocol::peers::patience::{PATIENCE, Silence, Timeout};

    use super::*;

    fn problem_json(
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
        serde_json::from_slice(&failure_problem(operation, failure, None).body("r")).unwrap()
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
            let body = problem_json(FailedOperation::Write, kind, Some(Outcome::NotApplied));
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
            (FailureKind::IdempotencyKeyReused, 422, "idempotency-key-reused", false),
            (FailureKind::VersionsExhausted, 409, "condition-count-exhausted", false),
        ];

        for (kind, status, code, retryable) in table {
            for outcome in [None, Some(Outcome::NotApplied)] {
                let body = problem_json(FailedOperation::Write, kind, outcome);
                assert_eq!((&body["status"], &body["code"]), (&status.into(), &code.into()));
                assert_eq!(
                    (&body["outcome"], &body["retryable"]),
                    (&"not_applied".into(), &retryable.into())
                );
                assert_eq!((body.get("required"), body.get("failed")), (None, None));
            }
        }
    }

    fn detail(kind: FailureKind, level: Level, sets: &[&[u16]], reasons: &[&str]) -> String {
        describe_shortage(&failure(kind, level, sets, reasons))
    }

    /// Returns a failure with these write sets. `reasons` contains the replies of
    /// n1, n2 and so on, where an empty string stands for an acknowledgement.
    fn failure(kind: FailureKind, level: Level, sets: &[&[u16]], reasons: &[&str]) -> Failure {
        let write_sets = sets.iter().map(|set| set.iter().copied().map(NodeNum).collect());
        let placement = Placement { write_sets: write_sets.collect(), ..Placement::default() };

        let known = [
            NewerVersion,
            NotAsked,
            NoReply,
            ReplyError::Peer(PeerError::Unreachable),
            ReplyError::Peer(PeerError::Lost),
            ReplyError::Peer(PeerError::TimedOut),
            ReplyError::Refused(Refusal::DiskFull),
            ReplyError::Refused(Refusal::WritesStopped),
        ];
        let reason = |text| {
            known
                .iter()
                .find(|error| error.to_string() == text)
                .cloned()
                .unwrap_or(ReplyError::Other(text))
        };
        let replies = (1..).map(NodeNum).zip(reasons.iter().map(|error| (*error).to_owned()));
        let (acked, failed): (Vec<_>, Vec<_>) = replies.partition(|(_, error)| error.is_empty());

        Failure {
            kind,
            outcome: Some(Outcome::Unknown),
            level,
            required: placement.replies_needed(level),
            placement: Some(placement.into()),
            acked: acked.into_iter().map(|(node, _)| node).collect(),
            failed: failed.into_iter().map(|(node, error)| (node, reason(error))).collect(),
            failed_condition: None,
            down_for: None,
        }
    }

    #[test]
    fn detail_counts_the_replicas_that_could_take_part() {
        use FailureKind::{TimedOut, Unavailable};
        let skipped = NotAsked.to_string();
        let silent = NoReply.to_string();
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
            "this request needs 2 replicas in every protocol round, but one round received too \
             few replies"
        );

        // While a slot moves, the total would hide that one write set lacks replicas.
        assert_eq!(
            detail(Unavailable, Level::Quorum, &[&[1, 2], &[2, 3]], &["", "", "unreachable"]),
            "1 of 2 new replicas can be reached, quorum needs 2 (a topology change is moving the \
             key)"
        );
    }

    #[test]
    fn replica_with_a_newer_version_is_not_blamed_for_a_missing_quorum() {
        let newer = NewerVersion.to_string();
        let of = |kind, reason| detail(kind, Level::All, &[&[1, 2]], &[&newer, reason]);

        assert!(of(FailureKind::TimedOut, "timed out").starts_with("1 of 2 replicas replied"));
        assert!(of(FailureKind::Unavailable, "unreachable").starts_with("1 of 2 replicas can be"));
    }

    #[test]
    fn overtaken_write_blames_no_replica() {
        let of = |reasons| detail(FailureKind::TimedOut, Level::Linearizable, &[&[1, 2]], reasons);
        assert_eq!(of(&[]), CONCURRENT_WRITE_DETAIL);
        assert_eq!(of(&["timed out"]), "0 of 2 replicas replied in time, this request needs 2");
    }

    #[test]
    fn longer_timeout_is_advised_only_if_it_could_have_helped() {
        let advises = |reasons: &[&str]| {
            let failure =
                failure(FailureKind::TimedOut, Level::Linearizable, &[&[1, 2, 3]], reasons);
            explain_shortage(FailedOperation::Write, &failure, TIMEOUT_ADVICE)
                .ends_with(TIMEOUT_ADVICE)
        };

        assert!(advises(&["timed out"]));
        assert!(advises(&["", &NoReply.to_string(), "unreachable"]));
        assert!(!advises(&["timed out", "unreachable", "unreachable"]));
        assert!(!advises(&[]), "another node overtook the write");
    }

    #[test]
    fn timeout_and_conflict_state_the_time_that_applied() {
        let second = Duration::from_secs(1);
        let patient = Timeout { duration: second, patience: 4 * second };

        for kind in [FailureKind::TimedOut, FailureKind::Unavailable, FailureKind::Conflict] {
            for (timeout, ending) in [
                (patient, "The timeout was 1s, plus up to 4s for nodes that are alive"),
                (Timeout::from(second / 2), "The timeout was 500ms"),
            ] {
                let failure = failure(kind, Level::Linearizable, &[&[1, 2]], &["timed out"]);
                let problem =
                    failure_problem(FailedOperation::Write, failure, Some(&timeout.into()));

                let body: serde_json::Value = serde_json::from_slice(&problem.body("r")).unwrap();
                assert!(body["detail"].as_str().unwrap().ends_with(ending), "{body}");
            }
        }
    }

    #[test]
    fn timeout_without_patience_names_the_nodes_that_ignored_probes() {
        let reasons = ["", "timed out", "timed out"];
        let failure = failure(FailureKind::TimedOut, Level::Quorum, &[&[1, 2, 3]], &reasons);
        let silent_nodes = [2, 3].map(|node| (NodeNum(node), Silence::IgnoredProbes));
        let timeout = Timeout { duration: Duration::from_secs(1), patience: PATIENCE };
        let wait = Wait { timeout, silent_nodes: silent_nodes.to_vec() };

        let problem = failure_problem(FailedOperation::Write, failure, Some(&wait));

        let body: serde_json::Value = serde_json::from_slice(&problem.body("r")).unwrap();
        let detail = body["detail"].as_str().unwrap();
        assert!(detail.ends_with("because n2 and n3 ignored probes"), "{detail}");
        assert!(!detail.contains("alive"), "{detail}");
    }

    #[test]
    fn faulty_disk_of_two_copies_is_named_with_the_advice_about_a_third() {
        for (refusal, cause) in [
            (Refusal::WritesStopped, "the disk of n2 does not finish its writes"),
            (Refusal::DiskFull, "the disk of n2 is full"),
        ] {
            let reasons = ["", &refusal.to_string()];

            assert_eq!(
                detail(FailureKind::Unavailable, Level::Linearizable, &[&[1, 2]], &reasons),
                format!(
                    "1 of 2 replicas can serve the request, this request needs 2; {cause}. \
                     {THIRD_COPY_ADVICE}"
                )
            );
        }
    }

    #[test]
    fn third_copy_is_advised_only_if_it_would_have_helped() {
        let advises = |level, homes: &[u16], error| {
            let reasons = ["", error, error];
            detail(FailureKind::Unavailable, level, &[homes], &reasons).ends_with(THIRD_COPY_ADVICE)
        };
        assert!(advises(Level::Linearizable, &[1, 2], "unreachable"));
        assert!(!advises(Level::Linearizable, &[1, 2, 3], "unreachable"));
        assert!(!advises(Level::Linearizable, &[1, 2], "overloaded"));
        assert!(!advises(Level::All, &[1, 2], "unreachable"));
        assert!(!advises(Level::Linearizable, &[2, 3], "the disk is full"), "both disks are full");
    }

    #[test]
    fn clock_skew_names_the_difference() {
        let body =
            problem_json(FailedOperation::Read, FailureKind::ClockSkew { by_ms: -7000 }, None);
        assert_eq!(
            body["detail"],
            "this node's clock is -7000 ms off the median of its peers' clocks"
        );
    }

    #[test]
    fn only_writes_have_an_outcome() {
        assert_eq!(
            problem_json(FailedOperation::Read, FailureKind::TimedOut, None).get("outcome"),
            None
        );
        assert_eq!(
            problem_json(FailedOperation::Write, FailureKind::TimedOut, None)["outcome"],
            "unknown"
        );
    }
}
