//! Sends a request again after a failure, if that is safe and may help.
//!
//! Invariants:
//! - A write that may have been applied is sent again only with an `Idempotency-Key`.
//! - Only a result ends the doubt about such a write. The `not_applied` of a later attempt says
//!   nothing about the earlier one.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderName};
use tokio::time::sleep;

use super::{Client, Host, RESPONSE_TIMEOUT, RestResponse, request, within};
use crate::cli::CliError;
use crate::rest::problem::ProblemBody;
use crate::rest::states::WriteOutcome;

pub(in crate::cli) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The pause before each retry of a write whose outcome is unknown.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(500), Duration::from_secs(2)];
/// Problems that may be those of one node.
const OF_ONE_NODE: &[&str] = &["unavailable", "timed-out", "not-ready", "clock-skew"];
/// Problems that the register of a key has decided. A retry returns them as its result.
const RESULTS: &[&str] = &[
    "precondition-failed",
    "no-such-key",
    "out-of-range",
    "not-a-number",
    "not-json",
    "idempotency-key-reused",
];

type Attempt = Result<RestResponse, CliError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Result,
    /// The request had no effect, and another node would reject it, too.
    Rejected,
    /// The request had no effect, and another node may serve it.
    NotServed,
    /// The request may have had its effect.
    InDoubt,
}

impl Ending {
    fn of(attempt: &Attempt) -> Self {
        let response = match attempt {
            Ok(response) if response.status < 400 => return Self::Result,
            Ok(response) => response,
            Err(CliError::Unreachable(_)) => return Self::NotServed,
            Err(CliError::Unanswered(_)) => return Self::InDoubt,
            Err(_) => return Self::Rejected,
        };
        match serde_json::from_slice::<ProblemBody>(&response.body) {
            Ok(ProblemBody { outcome: Some(outcome), .. })
                if outcome != WriteOutcome::NotApplied =>
            {
                Self::InDoubt
            }
            Ok(problem) if RESULTS.contains(&problem.code.as_str()) => Self::Result,
            Ok(problem) if OF_ONE_NODE.contains(&problem.code.as_str()) => Self::NotServed,
            // The page of a proxy.
            Err(_) if response.status >= 500 => Self::InDoubt,
            _ => Self::Rejected,
        }
    }
}

impl Client {
    /// Sends a request and returns the whole response.
    ///
    /// # Errors
    /// [`CliError::Unreachable`] if no node was reached, and [`CliError::Unanswered`] if there is
    /// no response. A write may then have been applied.
    pub(in crate::cli) async fn send(
        &self,
        method: Method,
        host: &Host,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Attempt {
        let send_to = |address: String| {
            let request =
                request(method.clone(), &address, path, headers.clone(), Full::new(body.clone()));
            async move { within(RESPONSE_TIMEOUT, host, self.exchange(&address, request?)).await }
        };
        let (mut address, mut tried) = (self.address(host).await?, Vec::new());
        let attempt = loop {
            let attempt = send_to(address.clone()).await;
            match Ending::of(&attempt) {
                Ending::Result | Ending::Rejected => return attempt,
                Ending::InDoubt if !method.is_safe() => break attempt,
                Ending::InDoubt | Ending::NotServed => tried.push(address.clone()),
            }
            // If the same node is the best choice again, the failure is that of the cluster.
            match self.choose_again(host).await {
                Some(next) if !tried.contains(&next) => address = next,
                _ => break attempt,
            }
        };
        if Ending::of(&attempt) == Ending::InDoubt && headers.contains_key(IDEMPOTENCY_KEY) {
            for pause in PAUSES {
                sleep(pause).await;
                let Some(next) = self.choose_again(host).await else { continue };
                let repeated = send_to(next).await;
                if Ending::of(&repeated) == Ending::Result {
                    return repeated;
                }
            }
        }
        // Only the node that has responded has the trace of the request.
        host.set_in_use(attempt.is_ok().then_some(address));
        attempt
    }

    async fn choose_again(&self, host: &Host) -> Option<String> {
        host.set_in_use(None);
        self.address(host).await.ok()
    }
}
