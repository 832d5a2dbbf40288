//! `--trace`: fetches the steps of a request from its coordinator.
//!
//! Invariant: a missing trace changes neither the result of the request nor the exit code.

use std::time::Duration;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::diagram::render_diagram;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, RestResponse, block_on, fetch};
use crate::toolkit::output::{self, from_json};

/// How long to wait for steps that happen after the response, such as a slow replica's reply.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct TraceArgs {
    /// Also show which nodes were contacted and which replies counted. With `-o json`, these steps
    /// are in the `trace` field.
    #[arg(long)]
    trace: bool,
}

impl TraceArgs {
    /// Appends `trace=true` to a query string if `--trace` is set.
    pub(super) fn extend_query(self, query: Option<String>) -> Option<String> {
        match query {
            Some(query) if self.trace => Some(format!("{query}&trace=true")),
            None if self.trace => Some("trace=true".to_owned()),
            query => query,
        }
    }

    /// Returns a handle for fetching the request's trace, if `--trace` is set.
    pub(super) fn pending_trace<'a>(
        self,
        host: &'a Host,
        response: &RestResponse,
    ) -> Option<PendingTrace<'a>> {
        if !self.trace {
            return None;
        }

        let id = response.header("x-request-id").unwrap_or_default();
        let path = format!("/traces/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
        Some(PendingTrace { host, path })
    }
}

/// A trace that has not been fetched from its node yet.
pub(super) struct PendingTrace<'a> {
    host: &'a Host,
    path: String,
}

impl PendingTrace<'_> {
    /// Fetches the trace and draws it. If that fails, returns an explanation instead.
    pub(super) fn diagram(&self) -> String {
        match self.fetch().and_then(|trace| from_json(&trace)) {
            Ok(trace) => render_diagram(&trace),
            Err(error) => format!("the node returned no trace: {error}"),
        }
    }

    /// Prints the JSON response with an added `trace` field, which is null if the trace is
    /// unavailable. If the request failed, prints only that field and returns the error.
    pub(super) fn print_json(&self, result: Result<Value, CliError>) -> Result<(), CliError> {
        let mut document =
            result.as_ref().ok().and_then(Value::as_object).cloned().unwrap_or_default();
        document.insert("trace".to_owned(), json!(self.fetch().ok()));

        output::print_json(&document)?;
        result.map(drop)
    }

    /// Polls the trace until it is complete. On timeout, returns the steps recorded so far.
    fn fetch(&self) -> Result<Value, CliError> {
        block_on(async {
            let client = Client::new();
            let deadline = Instant::now() + COMPLETION_TIMEOUT;

            loop {
                let trace: Value = fetch(&client, self.host, &self.path).await?;
                if trace["complete"] != false || Instant::now() >= deadline {
                    return Ok(trace);
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }
}
