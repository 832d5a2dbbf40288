//! The errors of commands, with their texts and exit codes.
//!
//! With `-o json`, an error is a line of JSON. It goes to stderr like every error, because stdout
//! may already have the result, such as the report of `a3 status`.

use std::fmt::Display;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use a3_types::Slot;
use serde_json::json;

use crate::config::ConfigError;
use crate::rest::problem::ProblemBody;
use crate::rest::states::WriteOutcome;

/// The reason why a command failed. The variant decides the exit code, and the text is for people.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CliError {
    /// Exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The command line is invalid. Exit code 2, which clap uses, too.
    #[error("{0}")]
    Usage(String),
    /// The key has no value, the member does not exist, or no change is in progress. Exit code 3.
    #[error("{0}")]
    NotFound(String),
    /// The condition of the request is false; nothing was written. Exit code 4.
    #[error("{0}")]
    ConditionFailed(String),
    /// Too few replicas answered, or another write or change came first. Trying again may help.
    /// Exit code 69 (`EX_UNAVAILABLE`).
    #[error("{0}")]
    Unavailable(String),
    /// No node was reached, so nothing was written. Exit code 69, too.
    #[error("{0}")]
    Unreachable(String),
    /// The request was sent, and there is no response. Exit code 69, too.
    #[error("{0}")]
    Unanswered(String),
    /// Exit code 78 (`EX_CONFIG`).
    #[error("{0}")]
    Configuration(String),
    /// The response of a node is a problem. Has the exit code of the error in it.
    #[error("{0}")]
    Refused(Box<RefusedRequest>),
}

/// A problem that a node returned, and the error that it means.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{error}{advice}")]
pub struct RefusedRequest {
    error: CliError,
    problem: ProblemBody,
    /// Further lines, which name what still works.
    advice: String,
}

/// The advice if no node responded.
const OTHER_NODES: &str =
    "to use another node: --host HOST:PORT, or --host n2 for a node of a3 dev";

const UNKNOWN: &str = "\n  outcome: unknown (the write may have been applied)";
/// Problems that mean "not found". Other 404s are failures.
const NOT_FOUND: &[&str] = &["no-such-key", "no-such-member", "no-such-change", "no-such-token"];
/// Problems of a request that too few replicas answered.
const LACKS_REPLICAS: &[&str] = &["unavailable", "timed-out"];
const STRICT_ADVICE: &str = "\n  conditions, linearizable and all need home replicas of the key, which a3 where KEY \
                             shows. Plain reads and writes may still work";
/// Conflicts that may disappear later.
const RETRYABLE: &[&str] = &["conflict", "change-under-way"];
/// Problems whose text takes an idea for granted, each with its word for `a3 explain`.
pub(super) const WORDS_OF_PROBLEMS: &[(&str, &str)] = &[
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
/// The word for a write that may have been applied. That matters more than why it failed.
pub(super) const WORD_OF_UNKNOWN_OUTCOME: &str = "outcome";

impl CliError {
    pub(super) fn of_file(path: &Path, error: impl Display) -> Self {
        CliError::Failed(format!("{}: {error}", path.display()))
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

    /// Whether trying again, or at another node, may help.
    pub(super) fn is_unavailable(&self) -> bool {
        self.code() == 69
    }

    pub(super) fn is_not_found(&self) -> bool {
        self.code() == 3
    }

    /// Prints the error to stderr, and returns the exit code.
    pub(super) fn report(&self, as_json: bool) -> ExitCode {
        let text = match self {
            _ if as_json => self.json(),
            CliError::Unreachable(why) => {
                format!("a3: {why}\n  {OTHER_NODES}\n  to start a test cluster: a3 dev")
            }
            CliError::Unanswered(why) => format!("a3: {why}\n  {OTHER_NODES}"),
            CliError::Refused(refused) => match word_to_explain(&refused.problem) {
                Some(word) => format!("a3: {self}\n  to learn more: a3 explain {word}"),
                None => format!("a3: {self}"),
            },
            _ => format!("a3: {self}"),
        };
        if as_json {
            // `eprintln!` would panic if stderr is closed, which would replace the exit code.
            let _ = writeln!(std::io::stderr(), "{text}");
        } else {
            super::output::note(&text);
        }
        ExitCode::from(self.code())
    }

    /// Returns the error as a line of JSON, with the problem that a node returned.
    fn json(&self) -> String {
        let problem = match self {
            CliError::Refused(refused) => Some(&refused.problem),
            _ => None,
        };
        let error = json!({
            "message": self.to_string(), "exit_code": self.code(), "problem": problem,
        });
        json!({ "error": error }).to_string()
    }

    /// Returns the error for a response other than 2xx. A response from another server has no
    /// problem. Its status then decides alone.
    pub(super) fn from_response(status: u16, body: &[u8]) -> Self {
        let Ok(problem) = serde_json::from_slice::<ProblemBody>(body) else {
            return match status {
                502 | 504 => CliError::Unanswered(format!(
                    "a proxy returned status {status}: it got no response from the node"
                )),
                _ => Self::of_problem(status, &ProblemBody::default()),
            };
        };
        CliError::Refused(Box::new(RefusedRequest {
            error: Self::of_problem(status, &problem),
            advice: advice(&problem),
            problem,
        }))
    }

    /// Adds what still works if a request needed a majority of the key's home replicas.
    pub(super) fn of_strict_request(mut self) -> Self {
        if let CliError::Refused(refused) = &mut self
            && LACKS_REPLICAS.contains(&refused.problem.code.as_str())
        {
            refused.advice = format!("{STRICT_ADVICE}{START_MEMBERS}");
        }
        self
    }

    /// Adds how to list the slots that are still reachable.
    pub(super) fn of_listing(mut self) -> Self {
        if let CliError::Refused(refused) = &mut self {
            let reachable = Slot::COUNT.saturating_sub(refused.problem.unreachable_slots.len());
            if (1..Slot::COUNT).contains(&reachable) {
                refused.advice = format!(
                    "\n  a3 ls --partial (REST: /kv?partial=true) lists the keys of the other {reachable} of 256 slots"
                );
            }
        }
        self
    }

    /// Adds the outcome of a write if there is no response to it.
    pub(super) fn of_write(self) -> Self {
        match self {
            CliError::Unanswered(why) => CliError::Unanswered(why + UNKNOWN),
            error => error,
        }
    }

    /// Adds how to get the result of a write with this idempotency key, if its outcome is unknown.
    pub(super) fn with_idempotency_key(mut self, name: &str) -> Self {
        let advice = format!(
            "\n  to apply it only once, repeat the command within ten minutes with --idempotency-key {name}"
        );
        match &mut self {
            CliError::Unanswered(why) => why.push_str(&advice),
            CliError::Refused(refused)
                if refused.problem.outcome == Some(WriteOutcome::Unknown) =>
            {
                refused.advice = advice;
            }
            _ => {}
        }
        self
    }

    fn of_problem(status: u16, problem: &ProblemBody) -> Self {
        let is_one_of =
            |codes: &[&str]| problem.code.is_empty() || codes.contains(&problem.code.as_str());
        let text = readable(status, problem);
        match status {
            404 if is_one_of(NOT_FOUND) => CliError::NotFound(text),
            409 if is_one_of(RETRYABLE) => CliError::Unavailable(text),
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

pub(super) const START_MEMBERS: &str =
    "\n  a3 status shows which members to start or repair, and what still works";

/// Formats a problem for people.
fn readable(status: u16, problem: &ProblemBody) -> String {
    let ProblemBody { title, detail, .. } = problem;
    let mut lines = if title.is_empty() {
        format!("status {status} from a proxy, or from a server that is not an a3 node")
    } else {
        title.clone()
    };
    let is_count = LACKS_REPLICAS.contains(&problem.code.as_str());
    match detail.get(..lines.len()) {
        // That detail is advice for clients of REST. Commands have their own.
        Some(start) if problem.code == "needs-token" && start == title => {}
        // A detail may begin with the title, which is then not repeated.
        Some(start) if start.eq_ignore_ascii_case(&lines) => lines.push_str(&detail[lines.len()..]),
        _ if detail.is_empty() => {}
        _ if is_count => lines.push_str(&format!(": {detail}")),
        // Other details are whole messages, and the title would only repeat them.
        _ => lines.clone_from(detail),
    }
    lines.push_str(match problem.outcome {
        Some(WriteOutcome::Applied) => {
            "\n  outcome: applied (the write is stored, but on fewer replicas than requested)"
        }
        Some(WriteOutcome::NotApplied) => "\n  outcome: not_applied (nothing was written)",
        Some(WriteOutcome::Unknown) => UNKNOWN,
        _ => "",
    });
    if let Some(required) = problem.required {
        let acked = problem.acked.as_deref().unwrap_or_default().join(", ");
        let acked = if acked.is_empty() { "none" } else { &acked };
        lines.push_str(&format!("\n  required: {required}, acked: {acked}"));
    }
    let failed =
        problem.failed.iter().flatten().map(|replica| (replica.node.to_string(), &replica.reason));
    // The detail of a single parameter has its reason.
    let parameters = problem.parameters.iter().filter(|one| !detail.ends_with(&one.reason));
    let parameters = parameters.map(|parameter| (parameter.name.clone(), &parameter.reason));
    let checks = problem
        .checks
        .iter()
        .filter(|check| !check.ok)
        .map(|check| (check.name.clone(), &check.detail));
    for (name, reason) in failed.chain(parameters).chain(checks) {
        lines.push_str(&format!("\n  {name}: {reason}"));
    }
    lines
}

/// Returns the word that `a3 explain` should be asked for, if that helps with this problem.
fn word_to_explain(problem: &ProblemBody) -> Option<&'static str> {
    if problem.outcome == Some(WriteOutcome::Unknown) {
        return Some(WORD_OF_UNKNOWN_OUTCOME);
    }
    WORDS_OF_PROBLEMS.iter().find(|(code, _)| *code == problem.code).map(|(_, word)| *word)
}

/// Returns what to do about a token, or what still works if nodes are down.
fn advice(problem: &ProblemBody) -> String {
    if problem.code == "needs-token" {
        return format!("\n  {}", super::client::credentials::advice());
    }
    if problem.code == "not-ok-to-stop" {
        return START_MEMBERS.to_owned();
    }
    let replied = problem.acked.iter().flatten();
    // Replicas are not asked if too many others are down. One of them would reply.
    let failed = problem.failed.iter().flatten();
    let connected = failed.filter(|failed| failed.was_skipped());
    let nodes: Vec<_> = replied.chain(connected.map(|failed| &failed.node)).cloned().collect();
    let is_read = problem.outcome.is_none();
    if LACKS_REPLICAS.contains(&problem.code.as_str()) && is_read && !nodes.is_empty() {
        let nodes = nodes.join(", ");
        return format!(
            "\n  --consistency one (REST: ?consistency=one) returns what {nodes} has, which may be old"
        );
    }
    let lacks_nodes = LACKS_REPLICAS.contains(&problem.code.as_str())
        && problem.failed.iter().flatten().next().is_some();
    if lacks_nodes { START_MEMBERS.to_owned() } else { String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error that a response means, without the problem itself.
    fn of(status: u16, body: &str) -> CliError {
        match CliError::from_response(status, body.as_bytes()) {
            CliError::Refused(refused) => refused.error,
            error => error,
        }
    }

    #[test]
    fn problem_text_has_all_details() {
        let body = r#"{"title":"Not enough replicas","detail":"2 wanted","code":"unavailable","status":503,"outcome":"unknown","required":2,
            "acked":["n1"],"failed":[{"node":"n2","reason":"unreachable"}]}"#;
        let text = "Not enough replicas: 2 wanted\n  outcome: unknown (the write may have been applied)\n  \
                    required: 2, acked: n1\n  n2: unreachable";
        assert_eq!(of(503, body), CliError::Unavailable(text.into()));
    }

    #[test]
    fn failed_read_names_what_still_works() {
        let text = |problem: &str| {
            let body = format!(r#"{{"title":"T","code":"unavailable",{problem}}}"#);
            CliError::from_response(503, body.as_bytes()).to_string()
        };
        let read = text(r#""required":2,"acked":["n1"]"#);
        assert!(read.contains("?consistency=one) returns what n1 has"), "{read}");
        assert!(!text(r#""required":2,"acked":[]"#).contains("consistency"));
        let known_down = text(
            r#""acked":[],"failed":[{"node":"n1","reason":"not asked: the level cannot be met"},
               {"node":"n2","reason":"unreachable"}]"#,
        );
        assert!(known_down.contains("?consistency=one) returns what n1 has"), "{known_down}");
        let problem = br#"{"title":"T","code":"unavailable","unreachable_slots":["00","0f"]}"#;
        let listing = CliError::from_response(503, problem).of_listing().to_string();
        assert!(listing.contains("the other 254 of 256 slots"), "{listing}");
    }

    #[test]
    fn failed_condition_names_the_requests_that_still_work() {
        let strict = |code: &str| {
            let problem = format!(r#"{{"title":"T","code":"{code}","outcome":"not_applied"}}"#);
            let error = CliError::from_response(503, problem.as_bytes()).of_strict_request();
            error.to_string()
        };
        assert!(strict("unavailable").contains("Plain reads and writes may still work"));
        assert!(strict("not-ready").ends_with("(nothing was written)"));
    }

    #[test]
    fn json_error_has_the_exit_code_and_the_problem() {
        let json =
            |error: CliError| serde_json::from_str::<serde_json::Value>(&error.json()).unwrap();
        let refused =
            json(CliError::from_response(412, br#"{"title":"T","outcome":"not_applied"}"#));
        assert_eq!(refused["error"]["exit_code"], 4);
        assert_eq!(refused["error"]["problem"]["outcome"], "not_applied");
        let unanswered = CliError::Unanswered("n1:1: no response".into()).of_write();
        assert!(unanswered.to_string().ends_with("unknown (the write may have been applied)"));
        let silent = json(CliError::Unreachable("n1:1: cannot connect".into()).of_write());
        let wanted = json!({"message": "n1:1: cannot connect", "exit_code": 69, "problem": null});
        assert_eq!(silent, json!({ "error": wanted }));
    }

    #[test]
    fn detail_that_repeats_the_title_is_shown_once() {
        let body = r#"{"title":"Not enough replicas","detail":"not enough replicas: 1 of 2","status":503}"#;
        assert_eq!(of(503, body), CliError::Unavailable("Not enough replicas: 1 of 2".into()));
    }

    #[test]
    fn whole_detail_is_shown_without_its_title() {
        let body =
            r#"{"title":"Member not found","detail":"n9 is not a member","code":"no-such-member"}"#;
        assert_eq!(of(404, body), CliError::NotFound("n9 is not a member".into()));
    }

    #[test]
    fn problem_code_selects_the_kind_of_error() {
        let of = |status, code: &str| of(status, &format!(r#"{{"title":"T","code":"{code}"}}"#));
        assert_eq!(of(412, "precondition-failed"), CliError::ConditionFailed("T".into()));
        assert_eq!(of(409, "conflict"), CliError::Unavailable("T".into()));
        assert_eq!(of(409, "condition-count-exhausted"), CliError::Failed("T".into()));
        assert_eq!(of(409, "change-under-way"), CliError::Unavailable("T".into()));
        assert_eq!(of(409, "change-unfit"), CliError::Failed("T".into()));
        assert_eq!(of(404, "no-such-change"), CliError::NotFound("T".into()));
        assert_eq!(of(422, "idempotency-key-reused"), CliError::Failed("T".into()));
    }

    #[test]
    fn response_without_a_problem_is_described_by_its_status() {
        let other = |status| {
            format!("status {status} from a proxy, or from a server that is not an a3 node")
        };
        assert_eq!(of(413, "<html>"), CliError::Failed(other(413)));
        let lost = of(502, "<html>").of_write();
        assert!(lost.is_unavailable() && lost.to_string().contains("outcome: unknown"), "{lost}");
        let no_page = of(404, r#"{"title":"No such page","code":"no-such-page"}"#);
        assert_eq!(no_page, CliError::Failed("No such page".into()));
        assert_eq!(of(404, ""), CliError::NotFound(other(404)));
    }
}
