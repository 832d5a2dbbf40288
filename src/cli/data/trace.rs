//! `--trace`: fetches the steps of a request from its coordinator.
//!
//! Invariant: a missing trace changes neither the result of the request nor the exit code.

use std::time::Duration;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::diagram::diagram;
use crate::cli::CliError;
use crate::cli::client::{Client, Host, RestResponse, block_on, fetch};
use crate::cli::output::{self, read};

/// How long to wait for the steps that follow the response.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct TraceArgs {
    /// Also show which nodes were contacted and which replies counted. With `-o json`, these steps
    /// are in the `trace` field.
    #[arg(long)]
    trace: bool,
}

impl TraceArgs {
    /// Adds the parameter that asks for a trace.
    pub(super) fn parameters(self, other: Option<String>) -> Option<String> {
        let all: Vec<_> =
            other.into_iter().chain(self.trace.then(|| "trace=true".into())).collect();
        (!all.is_empty()).then(|| all.join("&"))
    }

    /// Returns the trace of a response, if the command asked for one.
    pub(super) fn of<'a>(
        self,
        host: &'a Host,
        response: &RestResponse,
    ) -> Option<PendingTrace<'a>> {
        self.trace.then(|| {
            let id = response.header("x-request-id").unwrap_or_default();
            let path = format!("/traces/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
            PendingTrace { host, path }
        })
    }
}

/// A trace that is still on its node.
pub(super) struct PendingTrace<'a> {
    host: &'a Host,
    path: String,
}

impl PendingTrace<'_> {
    /// Returns the time diagram, or the reason why there is none.
    pub(super) fn diagram(&self) -> String {
        match self.fetch().and_then(|trace| read(&trace)) {
            Ok(trace) => diagram(&trace),
            Err(error) => format!("the node returned no trace: {error}"),
        }
    }

    /// Prints the document of a request with the member `trace`, which is null if there is none.
    /// For a failed request it prints that member alone, and returns the error.
    pub(super) fn print_json(&self, result: Result<Value, CliError>) -> Result<(), CliError> {
        let mut document =
            result.as_ref().ok().and_then(Value::as_object).cloned().unwrap_or_default();
        document.insert("trace".to_owned(), json!(self.fetch().ok()));
        output::json(&document)?;
        result.map(drop)
    }

    /// Returns the trace once it is complete, or as it is at the timeout.
    fn fetch(&self) -> Result<Value, CliError> {
        block_on(async {
            let (client, deadline) = (Client::new(), Instant::now() + COMPLETE_TIMEOUT);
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
