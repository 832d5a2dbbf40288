//! Retries a failed request when that is safe and likely to help.
//!
//! Invariants:
//! - A write that may have been applied is retried only if it has an `Idempotency-Key`.
//! - Such a write stays in doubt until a retry returns a definitive result. A `not_applied` from a
//!   later attempt says nothing about the earlier one.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderName};
use tokio::time::sleep;

use super::call::Call;
use super::{Client, Host, RESPONSE_TIMEOUT, RestResponse, with_timeout};
use crate::rest::problem::ProblemBody;
use crate::rest::states::WriteOutcome;
use crate::toolkit::CliError;

pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The pause before each retry of a write whose outcome is unknown.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(500), Duration::from_secs(2)];
/// Problem codes that may be specific to one node, so that another node is worth trying.
const NODE_SPECIFIC_CODES: &[&str] = &["unavailable", "timed-out", "not-ready", "clock-skew"];
/// Problem codes that report a write's final result. They come from evaluating the write against
/// the key's current state in Paxos, so there is no need to retry.
const DEFINITIVE_CODES: &[&str] = &[
    "precondition-failed",
    "no-such-key",
    "out-of-range",
    "not-a-number",
    "not-json",
    "idempotency-key-reused",
];

type Attempt = Result<RestResponse, CliError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptOutcome {
    /// The request succeeded, or failed with one of the [`DEFINITIVE_CODES`].
    Definitive,
    /// The request had no effect, and another node would reject it, too.
    RejectedByAnyNode,
    /// The request had no effect, and another node may serve it.
    NotServedByThisNode,
    /// The request may or may not have taken effect.
    OutcomeUnknown,
}

impl AttemptOutcome {
    fn classify(attempt: &Attempt) -> Self {
        let response = match attempt {
            Ok(response) if response.status < 400 => return Self::Definitive,
            Ok(response) => response,
            Err(CliError::Unreachable(_)) => return Self::NotServedByThisNode,
            Err(CliError::Unanswered(_)) => return Self::OutcomeUnknown,
            Err(_) => return Self::RejectedByAnyNode,
        };

        match serde_json::from_slice::<ProblemBody>(&response.body) {
            Ok(ProblemBody { outcome: Some(outcome), .. })
                if outcome != WriteOutcome::NotApplied =>
            {
                Self::OutcomeUnknown
            }
            Ok(problem) if DEFINITIVE_CODES.contains(&problem.code.as_str()) => Self::Definitive,
            Ok(problem) if NODE_SPECIFIC_CODES.contains(&problem.code.as_str()) => {
                Self::NotServedByThisNode
            }
            // An error page from a proxy, which may already have forwarded the request.
            Err(_) if response.status >= 500 => Self::OutcomeUnknown,
            _ => Self::RejectedByAnyNode,
        }
    }
}

impl Client {
    /// Sends a request, retrying it where that is safe, and returns the buffered response.
    ///
    /// # Errors
    /// Fails with [`CliError::Unreachable`] if no node was reached, and [`CliError::Unanswered`] if
    /// there is no response. In the latter case, a write may have been applied.
    pub(crate) async fn send(
        &self,
        method: Method,
        host: &Host,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Attempt {
        let send_to = |address: String| {
            let method = method.clone();
            let headers = headers.clone();
            let body = Full::new(body.clone());
            async move {
                let call = Call { method: &method, host, address: &address, path };
                let exchange = self.exchange(&address, call.request(headers, body)?);
                let response = with_timeout(RESPONSE_TIMEOUT, host, exchange).await?;
                call.check_response(response.status, &response.headers)?;
                Ok(response)
            }
        };

        // Keep failing over to other nodes, unless a write may already have been applied.
        let mut address = self.choose_address(host).await?;
        let mut tried = Vec::new();
        let attempt = loop {
            let attempt = send_to(address.clone()).await;
            match AttemptOutcome::classify(&attempt) {
                AttemptOutcome::Definitive | AttemptOutcome::RejectedByAnyNode => return attempt,
                AttemptOutcome::OutcomeUnknown if !method.is_safe() => break attempt,
                AttemptOutcome::OutcomeUnknown | AttemptOutcome::NotServedByThisNode => {
                    tried.push(address.clone())
                }
            }

            // Stop failing over if the best available node is one that we have already tried,
            // because the problem is then likely to affect the whole cluster.
            match self.reselect_address(host).await {
                Some(next) if !tried.contains(&next) => address = next,
                _ => break attempt,
            }
        };

        if AttemptOutcome::classify(&attempt) == AttemptOutcome::OutcomeUnknown
            && headers.contains_key(IDEMPOTENCY_KEY)
        {
            for delay in RETRY_DELAYS {
                sleep(delay).await;
                let Some(next) = self.reselect_address(host).await else { continue };
                let retry = send_to(next).await;
                if AttemptOutcome::classify(&retry) == AttemptOutcome::Definitive {
                    return retry;
                }
            }
        }

        // Switch back to the node that responded, because only that node has the request's trace.
        host.set_current_address(attempt.is_ok().then_some(address));
        attempt
    }

    async fn reselect_address(&self, host: &Host) -> Option<String> {
        host.set_current_address(None);
        self.choose_address(host).await.ok()
    }
}
