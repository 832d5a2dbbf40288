//! The workload's clients. Each one reads a counter through its node, adds one, and writes the
//! result back, unless its strategy uses the store's atomic increment.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use a3_types::Version;
use bytes::Bytes;
use hyper::Method;
use hyper::header::{ETAG, HeaderMap, HeaderValue, IF_MATCH, IF_NONE_MATCH, USER_AGENT};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tokio_util::sync::CancellationToken;

use super::checker::{CounterChecker, IncrementAttempt, IncrementOutcome};
use super::latency::AttemptLatency;
use super::plan::{LoadPace, LoadPlan};
use crate::http::DEV_USER_AGENT;
use crate::rest::problem::ProblemBody;
use crate::rest::records::ReceiptBody;
use crate::rest::states::WriteOutcome;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, RestResponse, key_path};
use crate::toolkit::dev_control::load_report::{CounterReport, IncrementStrategy};

/// How long a client keeps waiting after the request timeout. This is short, so that a paused node
/// shows up quickly in the statistics.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(300);

/// The counters for one strategy, which the clients increment in round-robin order.
#[derive(Debug)]
pub(super) struct StrategyCounters {
    started_at: Instant,
    pub(super) pace: LoadPace,
    counters: Vec<SharedCounter>,
    latency: Mutex<AttemptLatency>,
}

impl StrategyCounters {
    pub(super) fn new(strategy: IncrementStrategy, plan: &LoadPlan, started_at: Instant) -> Self {
        let counter = |key| SharedCounter::new(strategy, key, started_at, plan.pace.timeout);
        Self {
            started_at,
            pace: plan.pace,
            counters: plan.keys(strategy).into_iter().map(counter).collect(),
            latency: Mutex::default(),
        }
    }

    /// Increments the counters through one node until `stop` is canceled. An increment that is in
    /// progress is allowed to finish.
    pub(super) async fn run_client(
        self: Arc<Self>,
        node: u16,
        host: Host,
        stop: CancellationToken,
    ) {
        let client = Client::new();
        // All clients pick the same counter on the same tick, so that their increments collide.
        let mut ticks = interval_at(self.started_at, self.pace.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        while let Some(tick) = stop.run_until_cancelled(ticks.tick()).await {
            let round =
                (tick - self.started_at).div_duration_f64(self.pace.interval).round() as usize;
            let counter = &self.counters[round % self.counters.len()];

            let sent_at = Instant::now();
            if Box::pin(counter.increment(&client, node, &host)).await {
                self.latency.lock().record(self.started_at.elapsed().as_secs(), sent_at.elapsed());
            }
        }
    }

    pub(super) fn report(&self, seconds: Range<u64>) -> CounterReport {
        let reports =
            self.counters.iter().map(|counter| counter.checker.lock().report(seconds.clone()));
        let latency_ms = self.latency.lock().mean_ms(seconds.end);
        CounterReport { latency_ms, ..reports.reduce(CounterReport::merge).unwrap_or_default() }
    }
}

/// A counter that is incremented by one client per node.
#[derive(Debug)]
struct SharedCounter {
    strategy: IncrementStrategy,
    /// The request path, including the query parameters for the strategy.
    path: String,
    started_at: Instant,
    timeout: Duration,
    checker: Mutex<CounterChecker>,
}

impl SharedCounter {
    fn new(
        strategy: IncrementStrategy,
        key: String,
        started_at: Instant,
        timeout: Duration,
    ) -> Self {
        let parameter = match strategy {
            IncrementStrategy::Add => "add=1".to_owned(),
            IncrementStrategy::Conditional => "consistency=quorum".to_owned(),
            level => format!("consistency={}", level.name()),
        };
        let path = key_path(key.as_bytes());
        let path = format!("{path}?{parameter}&timeout={}ms", timeout.as_millis());
        Self {
            strategy,
            path,
            started_at,
            timeout,
            checker: Mutex::new(CounterChecker::new(strategy, key)),
        }
    }

    /// Tries to increment the counter, and returns whether the attempt completed without an error.
    async fn increment(&self, client: &Client, node: u16, host: &Host) -> bool {
        let attempt = self.checker.lock().begin_attempt(node, self.now_ms());
        if self.strategy == IncrementStrategy::Add {
            self.add_atomically(client, host, attempt).await
        } else {
            self.read_modify_write(client, host, attempt).await
        }
    }

    async fn add_atomically(
        &self,
        client: &Client,
        host: &Host,
        attempt: IncrementAttempt,
    ) -> bool {
        let result = self.send(client, host, Method::PATCH, HeaderMap::new(), Bytes::new()).await;
        let sum = result.as_ref().ok().and_then(|response| response.json().ok()?["value"].as_u64());

        self.checker.lock().on_atomic_increment(attempt, classify(result), sum, self.now_ms());
        sum.is_some()
    }

    async fn read_modify_write(
        &self,
        client: &Client,
        host: &Host,
        attempt: IncrementAttempt,
    ) -> bool {
        let current = match self.read(client, host).await {
            Ok(response) => response,
            Err(reason) => {
                self.checker.lock().on_refused_read(attempt, &reason, self.now_ms());
                return false;
            }
        };
        let version = current.header("a3-version").and_then(|text| text.parse().ok());
        let (id, value) =
            self.checker.lock().on_read(attempt, version, &current.body, self.now_ms());

        let mut headers = HeaderMap::new();
        if self.strategy == IncrementStrategy::Conditional {
            match current.headers.get(ETAG) {
                Some(etag) if current.status == 200 => headers.insert(IF_MATCH, etag.clone()),
                _ => headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*")),
            };
        }
        let outcome = classify(self.send(client, host, Method::PUT, headers, value.into()).await);

        let is_answered = matches!(
            outcome,
            IncrementOutcome::Acknowledged(_) | IncrementOutcome::ConditionFailed
        );
        self.checker.lock().on_write(id, outcome, self.now_ms());
        is_answered
    }

    /// Reads the counter, or describes why that failed. A missing key is not a failure.
    async fn read(&self, client: &Client, host: &Host) -> Result<RestResponse, String> {
        let result = self.send(client, host, Method::GET, HeaderMap::new(), Bytes::new()).await;
        let response = result.map_err(|error| describe_error(&error))?;

        if response.status == 200 || parse_problem(&response).code == "no-such-key" {
            Ok(response)
        } else {
            Err(problem_title(&response))
        }
    }

    async fn send(
        &self,
        client: &Client,
        host: &Host,
        method: Method,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<RestResponse, CliError> {
        headers.insert(USER_AGENT, HeaderValue::from_static(DEV_USER_AGENT));
        timeout(self.timeout + TIMEOUT_MARGIN, client.send(method, host, &self.path, headers, body))
            .await
            .unwrap_or_else(|_| Err(CliError::Unanswered("the request timed out".into())))
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

/// Classifies the result of a write. The outcome is unknown unless the result proves otherwise.
fn classify(result: Result<RestResponse, CliError>) -> IncrementOutcome {
    let response = match result {
        Ok(response) => response,
        Err(error @ CliError::Unreachable(_)) => {
            return IncrementOutcome::NotApplied(describe_error(&error));
        }
        Err(error) => return IncrementOutcome::Unknown(describe_error(&error)),
    };

    match response.status {
        200..300 => match receipt_version(&response) {
            Some(version) => IncrementOutcome::Acknowledged(version),
            None => IncrementOutcome::Unknown("the response contained no valid receipt".into()),
        },
        412 => IncrementOutcome::ConditionFailed,
        _ if parse_problem(&response).outcome == Some(WriteOutcome::NotApplied) => {
            IncrementOutcome::NotApplied(problem_title(&response))
        }
        _ => IncrementOutcome::Unknown(problem_title(&response)),
    }
}

fn receipt_version(response: &RestResponse) -> Option<Version> {
    serde_json::from_slice::<ReceiptBody>(&response.body).ok()?.version.parse().ok()
}

fn parse_problem(response: &RestResponse) -> ProblemBody {
    serde_json::from_slice(&response.body).unwrap_or_default()
}

/// Returns the title of an error response, in lowercase so that it fits into a sentence.
fn problem_title(response: &RestResponse) -> String {
    let title = parse_problem(response).title;
    if title.is_empty() { format!("status {}", response.status) } else { title.to_lowercase() }
}

fn describe_error(error: &CliError) -> String {
    match error {
        CliError::Unreachable(_) => "the node refused the connection".into(),
        _ => "the node did not respond".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_is_unknown_without_proof_that_nothing_was_written() {
        let outcome_of = |status, body: &'static str| {
            classify(Ok(RestResponse { status, headers: HeaderMap::new(), body: body.into() }))
        };
        let unknown = |outcome| matches!(outcome, IncrementOutcome::Unknown(_));
        let not_applied = |outcome| matches!(outcome, IncrementOutcome::NotApplied(_));
        let version = "018f3c5a1b2c0000-1-0".parse().unwrap();
        let receipt = r#"{"version":"018f3c5a1b2c0000-1-0"}"#;

        assert_eq!(outcome_of(201, receipt), IncrementOutcome::Acknowledged(version));
        assert_eq!(outcome_of(412, "{}"), IncrementOutcome::ConditionFailed);

        assert!(not_applied(outcome_of(503, r#"{"outcome":"not_applied"}"#)));
        assert!(not_applied(classify(Err(CliError::Unreachable(String::new())))));

        assert!(unknown(outcome_of(504, r#"{"outcome":"unknown"}"#)));
        assert!(unknown(outcome_of(504, r#"{"outcome":"applied"}"#)));
        assert!(unknown(outcome_of(502, "a proxy")));
        assert!(unknown(outcome_of(200, "")));
        assert!(unknown(classify(Err(CliError::Unanswered(String::new())))));
    }
}
