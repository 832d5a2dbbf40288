//! CLI errors, with their messages and exit codes.
//!
//! With `-o json`, an error is printed as one line of JSON. It still goes to stderr, because stdout
//! may already contain a result, such as the report from `a3 status`.

use std::fmt::Display;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use a3_types::Slot;
use serde_json::json;

use crate::config::{ConfigError, check_new_directory};
use crate::rest::problem::ProblemBody;
use crate::rest::states::WriteOutcome;

/// Why a command failed. The variant determines the exit code, and the string is shown to the user.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum CliError {
    /// Any failure that has no variant of its own. Exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The command line is invalid. Exit code 2, which clap also uses for usage errors.
    #[error("{0}")]
    Usage(String),
    /// The key has no value, the member does not exist, or no change is in progress. Exit code 3.
    #[error("{0}")]
    NotFound(String),
    /// The request's condition was not met, so nothing was written. Exit code 4.
    #[error("{0}")]
    ConditionFailed(String),
    /// Too few replicas replied, or the request conflicted with a concurrent write or topology
    /// change. Retrying may help. Exit code 69 (`EX_UNAVAILABLE`).
    #[error("{0}")]
    Unavailable(String),
    /// No node could be reached, so nothing was written. Exit code 69.
    #[error("{0}")]
    Unreachable(String),
    /// The request was sent, but no response arrived. Exit code 69.
    #[error("{0}")]
    Unanswered(String),
    /// The settings are invalid. Exit code 78 (`EX_CONFIG`).
    #[error("{0}")]
    Configuration(String),
    /// A node responded with an error. The exit code is that of the wrapped error.
    #[error("{0}")]
    Refused(Box<RefusedRequest>),
}

/// An error response from a node, together with the CLI error that it maps to.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{error}{advice}")]
pub(crate) struct RefusedRequest {
    error: CliError,
    problem: ProblemBody,
    /// Extra lines that tell the user what to try next.
    advice: String,
}

// Lines that are appended to error messages.
const OTHER_NODE_ADVICE: &str =
    "to use another node: --host HOST:PORT, or --host n2 for an a3 dev node";
const UNKNOWN_OUTCOME_NOTE: &str = "\n  outcome: unknown (the write may have been applied)";
const STRICT_QUORUM_ADVICE: &str = "\n  conditional writes and the `linearizable` and `all` \
     levels need the key's home replicas (see a3 where KEY). Plain reads and writes may still \
     work";
pub(crate) const STATUS_ADVICE: &str =
    "\n  a3 status shows which members to start or repair, and what still works";

/// Problem codes that mean "not found". Any other 404 is a generic failure.
const NOT_FOUND_CODES: &[&str] =
    &["no-such-key", "no-such-member", "no-such-change", "no-such-token"];
/// Problem codes for requests that failed because too few replicas replied.
const REPLICA_SHORTAGE_CODES: &[&str] = &["unavailable", "timed-out"];
/// Problem codes for temporary conflicts, where a retry may succeed.
const RETRYABLE_CODES: &[&str] = &["conflict", "change-under-way"];

/// Maps each problem code to the `a3 explain` topic that its error message suggests.
pub(crate) const EXPLAIN_TOPICS: &[(&str, &str)] = &[
    ("unavailable", "consistency level"),
    ("timed-out", "timeout"),
    ("precondition-failed", "condition"),
    ("conflict", "conflict"),
    ("version-conflict", "version-conflict"),
    ("idempotency-key-reused", "idempotency key"),
    ("clock-skew", "clock skew"),
    ("change-under-way", "topology change"),
    ("change-undecided", "change-undecided"),
    ("watch-gone", "watch-gone"),
    ("needs-token", "needs-token"),
    ("store-damaged", "store-damaged"),
];
/// The `a3 explain` topic for a write with an unknown outcome. It takes precedence over the topic
/// for the error code.
pub(crate) const UNKNOWN_OUTCOME_TOPIC: &str = "outcome";

impl CliError {
    pub(crate) fn for_path(path: &Path, error: impl Display) -> Self {
        CliError::Failed(format!("{}: {error}", path.display()))
    }

    /// Refuses to create a directory whose path a shell should have expanded.
    pub(crate) fn check_new_directory(path: &Path) -> Result<(), Self> {
        check_new_directory(path)
            .map_err(|problem| CliError::Usage(format!("{} {problem}", path.display())))
    }

    fn code(&self) -> u8 {
        match self {
            CliError::Failed(_) => 1,
            CliError::Usage(_) => 2,
            CliError::NotFound(_) => 3,
            CliError::ConditionFailed(_) => 4,
            CliError::Unavailable(_) | CliError::Unreachable(_) | CliError::Unanswered(_) => 69,
            CliError::Configuration(_) => 78,
            CliError::Refused(refused) => refused.error.code(),
        }
    }

    /// Whether retrying, possibly on another node, may help.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.code() == 69
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.code() == 3
    }

    /// Prints the error to stderr, and returns the exit code.
    pub(crate) fn report(&self, as_json: bool) -> ExitCode {
        if as_json {
            // `eprintln!` would panic if stderr is closed, which would replace the exit code.
            let _ = writeln!(std::io::stderr(), "{}", self.to_json());
        } else {
            crate::toolkit::output::print_note(&self.human_readable());
        }

        ExitCode::from(self.code())
    }

    fn human_readable(&self) -> String {
        match self {
            CliError::Unreachable(reason) => {
                format!("a3: {reason}\n  {OTHER_NODE_ADVICE}\n  to start a test cluster: a3 dev")
            }
            CliError::Unanswered(reason) => format!("a3: {reason}\n  {OTHER_NODE_ADVICE}"),
            CliError::Refused(refused) => match explain_topic(&refused.problem) {
                Some(topic) => format!("a3: {self}\n  to learn more: a3 explain {topic}"),
                None => format!("a3: {self}"),
            },
            _ => format!("a3: {self}"),
        }
    }

    /// Formats the error as one line of JSON, including the node's problem document, if any.
    fn to_json(&self) -> String {
        let problem = match self {
            CliError::Refused(refused) => Some(&refused.problem),
            _ => None,
        };

        let error = json!({
            "message": self.to_string(), "exit_code": self.code(), "problem": problem,
        });
        json!({ "error": error }).to_string()
    }

    /// Converts a non-2xx response to an error. If the body is not a problem document, for example
    /// because it came from a proxy, the status alone determines the kind of error.
    pub(crate) fn from_response(status: u16, body: &[u8]) -> Self {
        let Ok(problem) = serde_json::from_slice::<ProblemBody>(body) else {
            return match status {
                502 | 504 => CliError::Unanswered(format!(
                    "a proxy returned status {status}: it got no response from the node"
                )),
                _ => Self::from_problem(status, &ProblemBody::default()),
            };
        };

        CliError::Refused(Box::new(RefusedRequest {
            error: Self::from_problem(status, &problem),
            advice: advice_for(&problem),
            problem,
        }))
    }

    /// Adds advice on what still works when too few home replicas are reachable for this request.
    pub(crate) fn with_strict_advice(mut self) -> Self {
        if let CliError::Refused(refused) = &mut self
            && is_replica_shortage(&refused.problem)
        {
            refused.advice = format!("{STRICT_QUORUM_ADVICE}{STATUS_ADVICE}");
        }
        self
    }

    /// Suggests `--partial` if some of the slots can still be listed.
    pub(crate) fn with_listing_advice(mut self) -> Self {
        if let CliError::Refused(refused) = &mut self {
            let reachable = Slot::COUNT.saturating_sub(refused.problem.unreachable_slots.len());
            if (1..Slot::COUNT).contains(&reachable) {
                refused.advice = format!(
                    "\n  a3 ls --partial (REST: /kv?partial=true) lists the keys in the other \
                     {reachable} of 256 slots"
                );
            }
        }
        self
    }

    /// Replaces the advice for a failed listing, for an `action` that must see every key and
    /// therefore can neither use `one` nor skip slots.
    pub(crate) fn with_quorum_required(mut self, action: &str) -> Self {
        if let CliError::Refused(refused) = &mut self
            && is_replica_shortage(&refused.problem)
            && refused.problem.failed.is_some()
        {
            // The first sentence gives the reason, and any others give advice.
            let reason = refused.problem.detail.split(". ").next().unwrap_or_default();
            refused.error =
                CliError::Unavailable(format!("{action} needs a quorum in every slot; {reason}"));
        }
        self
    }

    /// Points out that a write without a response may still have been applied.
    pub(crate) fn with_write_outcome(self) -> Self {
        match self {
            CliError::Unanswered(reason) => CliError::Unanswered(reason + UNKNOWN_OUTCOME_NOTE),
            error => error,
        }
    }

    /// If a write's outcome is unknown, explains how to retry it safely with its idempotency key.
    pub(crate) fn with_idempotency_key(mut self, key: &str) -> Self {
        let advice = format!(
            "\n  to retry safely, run the command again within ten minutes with \
             --idempotency-key {key}"
        );

        match &mut self {
            CliError::Unanswered(reason) => reason.push_str(&advice),
            CliError::Refused(refused)
                if refused.problem.outcome == Some(WriteOutcome::Unknown) =>
            {
                refused.advice = advice;
            }
            _ => {}
        }
        self
    }

    fn from_problem(status: u16, problem: &ProblemBody) -> Self {
        let is_one_of =
            |codes: &[&str]| problem.code.is_empty() || codes.contains(&problem.code.as_str());
        let text = format_problem(status, problem);

        match status {
            404 if is_one_of(NOT_FOUND_CODES) => CliError::NotFound(text),
            409 if is_one_of(RETRYABLE_CODES) => CliError::Unavailable(text),
            409 if problem.code == "out-of-range" => CliError::ConditionFailed(text),
            412 => CliError::ConditionFailed(text),
            429 | 503 | 504 => CliError::Unavailable(text),
            _ => CliError::Failed(text),
        }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        CliError::Configuration(error.to_string())
    }
}

/// Formats a problem as a headline followed by indented details.
fn format_problem(status: u16, problem: &ProblemBody) -> String {
    let mut text = headline(status, problem);

    text.push_str(match problem.outcome {
        Some(WriteOutcome::Applied) => {
            "\n  outcome: applied (the write is stored, but on fewer replicas than requested)"
        }
        Some(WriteOutcome::NotApplied) => "\n  outcome: not_applied (nothing was written)",
        Some(WriteOutcome::Unknown) => UNKNOWN_OUTCOME_NOTE,
        _ => "",
    });
    if let Some(required) = problem.required {
        let acked = problem.acked.as_deref().unwrap_or_default().join(", ");
        let acked = if acked.is_empty() { "none" } else { &acked };
        text.push_str(&format!("\n  required: {required}, acked: {acked}"));
    }

    for replica in problem.failed.iter().flatten() {
        text.push_str(&format!("\n  {}: {}", replica.node, replica.reason));
    }
    for parameter in &problem.parameters {
        // If only one parameter is invalid, the headline already includes the reason.
        if !problem.detail.contains(&parameter.reason) {
            text.push_str(&format!("\n  {}: {}", parameter.name, parameter.reason));
        }
    }
    for check in problem.checks.iter().filter(|check| !check.ok) {
        text.push_str(&format!("\n  {}: {}", check.name, check.detail));
    }

    text
}

/// Combines a problem's title and detail without saying the same thing twice.
fn headline(status: u16, problem: &ProblemBody) -> String {
    let detail = &problem.detail;
    let title = if problem.title.is_empty() {
        format!("status {status} from a proxy, or from a server that is not an a3 node")
    } else {
        problem.title.clone()
    };

    match detail.split_at_checked(title.len()) {
        // When the access token is missing, the rest of `detail` is advice for REST clients. Show
        // only the title, because the CLI prints its own advice.
        Some((start, _)) if problem.code == "needs-token" && start == problem.title => title,
        Some((start, rest)) if start.eq_ignore_ascii_case(&title) => title + rest,
        _ if detail.is_empty() => title,
        // When too few replicas replied, the detail is just a count, so prefix it with the title.
        _ if is_replica_shortage(problem) => format!("{title}: {detail}"),
        _ => detail.clone(),
    }
}

fn is_replica_shortage(problem: &ProblemBody) -> bool {
    REPLICA_SHORTAGE_CODES.contains(&problem.code.as_str())
}

/// Returns the `a3 explain` topic to suggest for a problem, if there is one.
fn explain_topic(problem: &ProblemBody) -> Option<&'static str> {
    if problem.outcome == Some(WriteOutcome::Unknown) {
        return Some(UNKNOWN_OUTCOME_TOPIC);
    }
    EXPLAIN_TOPICS.iter().find(|(code, _)| *code == problem.code).map(|(_, topic)| *topic)
}

/// Suggests a next step after an authentication failure, or when members are down.
fn advice_for(problem: &ProblemBody) -> String {
    if problem.code == "needs-token" {
        return format!("\n  {}", crate::toolkit::client::credentials::credentials_advice());
    }
    if problem.code == "not-ok-to-stop" {
        return STATUS_ADVICE.to_owned();
    }
    if !is_replica_shortage(problem) {
        return String::new();
    }

    // The node itself says whether `--consistency one` would work, because only it can tell a home
    // replica from a fallback.
    let failed = problem.failed.as_deref().unwrap_or_default();
    if failed.is_empty() { String::new() } else { STATUS_ADVICE.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Converts a response to an error, and strips the `Refused` wrapper.
    fn error_for(status: u16, body: &str) -> CliError {
        match CliError::from_response(status, body.as_bytes()) {
            CliError::Refused(refused) => refused.error,
            error => error,
        }
    }

    #[test]
    fn problem_text_has_all_details() {
        let body = r#"{"title":"Not enough replicas","detail":"2 wanted","code":"unavailable",
            "status":503,"outcome":"unknown","required":2,
            "acked":["n1"],"failed":[{"node":"n2","reason":"unreachable"}]}"#;

        let text = "Not enough replicas: 2 wanted\n  \
                    outcome: unknown (the write may have been applied)\n  \
                    required: 2, acked: n1\n  n2: unreachable";
        assert_eq!(error_for(503, body), CliError::Unavailable(text.into()));
    }

    #[test]
    fn failed_listing_says_how_many_slots_remain() {
        let problem = br#"{"title":"T","code":"unavailable","unreachable_slots":["00","0f"]}"#;
        let listing = CliError::from_response(503, problem).with_listing_advice().to_string();
        assert!(listing.contains("the other 254 of 256 slots"), "{listing}");
    }

    #[test]
    fn failed_condition_names_the_requests_that_still_work() {
        let strict = |code: &str| {
            let problem = format!(r#"{{"title":"T","code":"{code}","outcome":"not_applied"}}"#);
            let error = CliError::from_response(503, problem.as_bytes()).with_strict_advice();
            error.to_string()
        };

        assert!(strict("unavailable").contains("Plain reads and writes may still work"));
        assert!(strict("not-ready").ends_with("(nothing was written)"));
    }

    #[test]
    fn json_error_has_the_exit_code_and_the_problem() {
        let json =
            |error: CliError| serde_json::from_str::<serde_json::Value>(&error.to_json()).unwrap();

        let refused =
            json(CliError::from_response(412, br#"{"title":"T","outcome":"not_applied"}"#));
        assert_eq!(refused["error"]["exit_code"], 4);
        assert_eq!(refused["error"]["problem"]["outcome"], "not_applied");

        let unanswered = CliError::Unanswered("n1:1: no response".into()).with_write_outcome();
        assert!(unanswered.to_string().ends_with("unknown (the write may have been applied)"));

        let silent =
            json(CliError::Unreachable("n1:1: cannot connect".into()).with_write_outcome());
        let expected = json!({"message": "n1:1: cannot connect", "exit_code": 69, "problem": null});
        assert_eq!(silent, json!({ "error": expected }));
    }

    #[test]
    fn detail_that_repeats_the_title_is_shown_once() {
        let body = r#"{"title":"Not enough replicas","detail":"not enough replicas: 1 of 2","status":503}"#;
        assert_eq!(
            error_for(503, body),
            CliError::Unavailable("Not enough replicas: 1 of 2".into())
        );
    }

    #[test]
    fn whole_detail_is_shown_without_its_title() {
        let body =
            r#"{"title":"Member not found","detail":"n9 is not a member","code":"no-such-member"}"#;
        assert_eq!(error_for(404, body), CliError::NotFound("n9 is not a member".into()));
    }

    #[test]
    fn problem_code_selects_the_kind_of_error() {
        let error_for =
            |status, code: &str| error_for(status, &format!(r#"{{"title":"T","code":"{code}"}}"#));

        assert_eq!(error_for(412, "precondition-failed"), CliError::ConditionFailed("T".into()));
        assert_eq!(error_for(409, "conflict"), CliError::Unavailable("T".into()));
        assert_eq!(error_for(409, "condition-count-exhausted"), CliError::Failed("T".into()));
        assert_eq!(error_for(409, "change-under-way"), CliError::Unavailable("T".into()));
        assert_eq!(error_for(409, "change-unfit"), CliError::Failed("T".into()));
        assert_eq!(error_for(404, "no-such-change"), CliError::NotFound("T".into()));
        assert_eq!(error_for(422, "idempotency-key-reused"), CliError::Failed("T".into()));
    }

    #[test]
    fn response_without_a_problem_is_described_by_its_status() {
        let other = |status| {
            format!("status {status} from a proxy, or from a server that is not an a3 node")
        };
        assert_eq!(error_for(413, "<html>"), CliError::Failed(other(413)));

        let lost = error_for(502, "<html>").with_write_outcome();
        assert!(lost.is_unavailable(), "{lost}");
        assert!(lost.to_string().contains("outcome: unknown"), "{lost}");

        let no_page = error_for(404, r#"{"title":"No such page","code":"no-such-page"}"#);
        assert_eq!(no_page, CliError::Failed("No such page".into()));
        assert_eq!(error_for(404, ""), CliError::NotFound(other(404)));
    }
}
