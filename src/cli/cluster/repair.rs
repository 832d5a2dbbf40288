//! `a3 repair`: repairs copies that differ, or only counts the differences.

use std::time::Duration;

use a3_types::text::pluralize;
use a3_types::units::{format_duration, human_bytes};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::rest::repair::{OperationBody, RepairBody};
use crate::rest::states::OperationStatus;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{parse_duration_arg, with_wait_limit};
use crate::toolkit::client::{Client, Host, HostArgs, RestResponse, block_on};
use crate::toolkit::error::STATUS_ADVICE;
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output, from_json};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Repair the differences between a node and its peers.
///
/// This runs anti-entropy now instead of waiting for the next background round. The repair
/// continues after the command exits.
///
/// Unless you pass --dry-run or --chunks, every member then checks its rows for up to five seconds,
/// and restores those that are damaged or missing.
#[derive(Debug, Args)]
pub(in crate::cli) struct Repair {
    /// Count the differences without repairing them. Ignores writes from the last five seconds.
    #[arg(long)]
    dry_run: bool,
    /// Which of the 16 chunks to compare, such as 0,3 [default: all].
    #[arg(long, value_name = "CHUNKS", value_delimiter = ',',
        value_parser = clap::value_parser!(u8).range(0..16))]
    chunks: Vec<u8>,
    /// Wait for the repair to finish, with an optional time limit. Shows progress on a terminal.
    /// Exits with code 1 if the repair fails or is aborted.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true,
        value_parser = parse_duration_arg)]
    wait: Option<Option<Duration>>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Repair {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(async {
            let client = Client::new();
            let host = &self.target.host;
            let request = json!(RepairBody { dry_run: self.dry_run, chunks: self.chunks.clone() });
            let response = client.send_json(Method::POST, host, "/repair", Some(request)).await?;

            let document = if self.wait.is_some() {
                with_wait_limit(
                    self.wait,
                    "the repair",
                    poll_until_finished(&client, host, &response),
                )
                .await?
            } else {
                response.json()?
            };

            let operation: OperationBody = from_json(&document)?;
            if self.output.is_json() {
                output::print_json(&document)?;
            } else {
                output::print_escaped(&summary(&operation))?;
            }

            match operation.state {
                OperationStatus::Failed => Err(CliError::Failed(format!(
                    "the repair failed: {}{STATUS_ADVICE}",
                    operation.reason.unwrap_or_default()
                ))),
                OperationStatus::Aborted => Err(CliError::Failed("the repair was aborted".into())),
                _ => Ok(()),
            }
        })
    }
}

/// Shows the operation's progress until it stops running, and returns its final state.
async fn poll_until_finished(
    client: &Client,
    host: &Host,
    response: &RestResponse,
) -> Result<Value, CliError> {
    let mut document = response.json()?;
    let status_line = ProgressLine::status();
    loop {
        let operation: OperationBody = from_json(&document)?;
        if operation.state != OperationStatus::Running {
            return Ok(document);
        }

        status_line.show(&progress_line(&operation));
        tokio::time::sleep(POLL_INTERVAL).await;

        // Do not follow the `Location` header, which may or may not include a proxy's path prefix.
        let path = format!("/operations/{}", operation.id);
        document = client.get(host, &path).await?.error_for_status()?.json()?;
    }
}

/// Formats an operation's progress to fit on one terminal line.
fn progress_line(operation: &OperationBody) -> String {
    let OperationBody { kind, done, differing, .. } = operation;
    let total = operation.total.map_or_else(String::new, |total| format!(" of {total}"));
    format!(
        "{kind}: {done}{total} leaves compared{}, {differing} records differ",
        time_left(operation)
    )
}

fn time_left(operation: &OperationBody) -> String {
    let left = operation.eta_ms.map(|ms| Duration::from_secs(ms.div_ceil(1000)));
    left.map_or_else(String::new, |left| format!(", {} left", format_duration(left)))
}

/// Returns a one-line summary of an operation.
fn summary(operation: &OperationBody) -> String {
    let OperationBody { id, kind, state, dry_run, done, differing, sent, received, bytes, .. } =
        operation;
    let kind = if *dry_run { format!("{kind} (dry run)") } else { kind.clone() };
    let total = operation.total.map_or_else(String::new, |total| format!(" of {total}"));

    let mut line = format!(
        "{kind} {id} {state}: {done}{total} leaves compared, differences in {}",
        pluralize(differing, "record")
    );
    if !dry_run {
        line.push_str(&format!(", {sent} sent, {received} received"));
    }
    // The size of restored rows is unknown, because a scrub reports only their number.
    if *dry_run || *bytes > 0 || *differing == 0 {
        line.push_str(&format!(", {} moved", human_bytes(*bytes)));
    }

    if *state == OperationStatus::Running {
        line.push_str(&format!(", {:.0} leaves per second", operation.per_second));
        line.push_str(&time_left(operation));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(state: &str) -> OperationBody {
        OperationBody {
            id: "7".into(),
            kind: "repair".into(),
            state: state.into(),
            done: 5,
            differing: 3,
            sent: 2,
            received: 1,
            ..OperationBody::default()
        }
    }

    #[test]
    fn summary_shows_total_and_speed_only_if_known() {
        let running = operation("running");
        assert!(summary(&running).starts_with(
            "repair 7 running: 5 leaves compared, differences in 3 records, 2 sent, 1 received"
        ));

        let known =
            OperationBody { total: Some(9), per_second: 12.4, eta_ms: Some(1500), ..running };
        assert!(summary(&known).contains("5 of 9 leaves"));
        assert!(summary(&known).ends_with("12 leaves per second, 2s left"));

        let counted = OperationBody { dry_run: true, ..operation("done") };
        assert_eq!(
            summary(&counted),
            "repair (dry run) 7 done: 5 leaves compared, differences in 3 records, 0 B moved"
        );
    }
}
