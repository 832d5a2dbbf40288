//! The clients of the load. Each reads a counter at its node, adds one, and writes it back. In
//! the last way, the store adds.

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

use super::judge::{CounterJudge, WriteEnding};
use super::latency::AttemptLatency;
use super::plan::{LoadPace, LoadPlan};
use crate::cli::CliError;
use crate::cli::client::{Client, Host, RestResponse, key_path};
use crate::cli::dev_control::load_report::{CounterReport, CountingWay};
use crate::http::DEV_USER_AGENT;
use crate::rest::problem::ProblemBody;
use crate::rest::records::ReceiptBody;
use crate::rest::states::WriteOutcome;

/// How much longer than its node a client waits. It is short, so that a paused node soon shows in
/// the figures.
const GRACE: Duration = Duration::from_millis(300);

/// The counters of one way. The clients add to them in turn.
#[derive(Debug)]
pub(super) struct WayCounters {
    began: Instant,
    pub(super) pace: LoadPace,
    counters: Vec<SharedCounter>,
    latency: Mutex<AttemptLatency>,
}

impl WayCounters {
    pub(super) fn new(way: CountingWay, plan: &LoadPlan, began: Instant) -> Self {
        let counter = |key| SharedCounter::new(way, key, began, plan.pace.timeout);
        Self {
            began,
            pace: plan.pace,
            counters: plan.keys(way).into_iter().map(counter).collect(),
            latency: Mutex::default(),
        }
    }

    /// Runs the client at one node. It finishes its addition before it stops.
    pub(super) async fn count(self: Arc<Self>, node: u16, host: Host, stop: CancellationToken) {
        let client = Client::new();
        // All clients have the same ticks and turns, so that their additions meet.
        let mut ticks = interval_at(self.began, self.pace.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while let Some(tick) = stop.run_until_cancelled(ticks.tick()).await {
            let turn = (tick - self.began).div_duration_f64(self.pace.interval).round() as usize;
            let counter = &self.counters[turn % self.counters.len()];
            let sent = Instant::now();
            if Box::pin(counter.add_one(&client, node, &host)).await {
                self.latency.lock().record(self.began.elapsed().as_secs(), sent.elapsed());
            }
        }
    }

    pub(super) fn report(&self, seconds: Range<u64>) -> CounterReport {
        let each = self.counters.iter().map(|counter| counter.judge.lock().report(seconds.clone()));
        let latency_ms = self.latency.lock().mean_ms(seconds.end);
        CounterReport { latency_ms, ..each.reduce(CounterReport::plus).unwrap_or_default() }
    }
}

/// One counter, which the clients at all nodes share.
#[derive(Debug)]
struct SharedCounter {
    way: CountingWay,
    /// The path of the key, with the parameters of the way.
    path: String,
    began: Instant,
    timeout: Duration,
    judge: Mutex<CounterJudge>,
}

impl SharedCounter {
    fn new(way: CountingWay, key: String, began: Instant, timeout: Duration) -> Self {
        let parameter = match way {
            CountingWay::Add => "add=1".to_owned(),
            CountingWay::Conditional => "consistency=quorum".to_owned(),
            level => format!("consistency={}", level.name()),
        };
        let (path, ms) = (key_path(key.as_bytes()), timeout.as_millis());
        let path = format!("{path}?{parameter}&timeout={ms}ms");
        Self { way, path, began, timeout, judge: Mutex::new(CounterJudge::new(way, key)) }
    }

    /// Returns whether the attempt was answered without an error.
    async fn add_one(&self, client: &Client, node: u16, host: &Host) -> bool {
        let send = |method, mut headers: HeaderMap, body| async move {
            headers.insert(USER_AGENT, HeaderValue::from_static(DEV_USER_AGENT));
            let sent = client.send(method, host, &self.path, headers, body);
            let late = || CliError::Unanswered("no response in time".into());
            timeout(self.timeout + GRACE, sent).await.unwrap_or_else(|_| Err(late()))
        };
        let read = self.judge.lock().begin_read(node, self.now_ms());
        if self.way == CountingWay::Add {
            let added = send(Method::PATCH, HeaderMap::new(), Bytes::new()).await;
            let sum = added.as_ref().ok().and_then(|added| added.json().ok()?["value"].as_u64());
            self.judge.lock().on_added(read, ending(added), sum, self.now_ms());
            return sum.is_some();
        }
        let found = match send(Method::GET, HeaderMap::new(), Bytes::new()).await {
            Ok(found) if found.status == 200 || problem(&found).code == "no-such-key" => found,
            failed => {
                let why = failed.map_or_else(|error| reason(&error), |found| title(&found));
                self.judge.lock().on_refused_read(read, &why, self.now_ms());
                return false;
            }
        };
        let version = found.header("a3-version").and_then(|text| text.parse().ok());
        let (number, value) =
            self.judge.lock().on_read(read, (version, &found.body), self.now_ms());
        let condition = match found.headers.get(ETAG).filter(|_| found.status == 200) {
            Some(etag) => (IF_MATCH, etag.clone()),
            None => (IF_NONE_MATCH, HeaderValue::from_static("*")),
        };
        let headers = (self.way == CountingWay::Conditional).then_some(condition);
        let written = send(Method::PUT, HeaderMap::from_iter(headers), value.into()).await;
        let ending = ending(written);
        let is_answered =
            matches!(ending, WriteEnding::Acknowledged(_) | WriteEnding::ConditionFalse);
        self.judge.lock().on_write(number, ending, self.now_ms());
        is_answered
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}

/// Returns how a write ended. Its outcome is unknown unless there is proof of another one.
fn ending(written: Result<RestResponse, CliError>) -> WriteEnding {
    let response = match written {
        Ok(response) => response,
        Err(error @ CliError::Unreachable(_)) => return WriteEnding::NotApplied(reason(&error)),
        Err(error) => return WriteEnding::Unknown(reason(&error)),
    };
    let version = || -> Option<Version> {
        serde_json::from_slice::<ReceiptBody>(&response.body).ok()?.version.parse().ok()
    };
    match response.status {
        200..300 => version()
            .map_or_else(|| WriteEnding::Unknown("no receipt".into()), WriteEnding::Acknowledged),
        412 => WriteEnding::ConditionFalse,
        _ if problem(&response).outcome == Some(WriteOutcome::NotApplied) => {
            WriteEnding::NotApplied(title(&response))
        }
        _ => WriteEnding::Unknown(title(&response)),
    }
}

fn problem(response: &RestResponse) -> ProblemBody {
    serde_json::from_slice(&response.body).unwrap_or_default()
}

/// Returns the title of a problem, as part of a sentence.
fn title(response: &RestResponse) -> String {
    match problem(response).title {
        title if title.is_empty() => format!("status {}", response.status),
        title => title.to_lowercase(),
    }
}

fn reason(error: &CliError) -> String {
    let is_dead = matches!(error, CliError::Unreachable(_));
    if is_dead { "the node refuses the connection" } else { "the node does not respond" }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_is_unknown_without_proof_that_nothing_was_written() {
        let of = |status, body: &'static str| {
            ending(Ok(RestResponse { status, headers: HeaderMap::new(), body: body.into() }))
        };
        let unknown = |ending| matches!(ending, WriteEnding::Unknown(_));
        let not_applied = |ending| matches!(ending, WriteEnding::NotApplied(_));
        let version = "018f3c5a1b2c0000-1-0".parse().unwrap();
        let receipt = r#"{"version":"018f3c5a1b2c0000-1-0"}"#;
        assert_eq!(of(201, receipt), WriteEnding::Acknowledged(version));
        assert_eq!(of(412, "{}"), WriteEnding::ConditionFalse);
        assert!(not_applied(of(503, r#"{"outcome":"not_applied"}"#)));
        assert!(not_applied(ending(Err(CliError::Unreachable(String::new())))));
        assert!(unknown(of(504, r#"{"outcome":"unknown"}"#)));
        assert!(unknown(of(504, r#"{"outcome":"applied"}"#)));
        assert!(unknown(of(502, "a proxy")) && unknown(of(200, "")));
        assert!(unknown(ending(Err(CliError::Unanswered(String::new())))));
    }
}
