//! `a3 change`: shows, follows or aborts the topology change in progress.
//!
//! The node being polled may be the one that is leaving, and it shuts down when the change
//! finishes. The command therefore fails over to other members.

use std::time::Duration;

use a3_types::units::human_bytes;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::{Value, json};

use super::request::RequestedChange;
use crate::rest::cluster::ClusterBody;
use crate::rest::topology::{ChangeBody, ChangeMemberBody};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{parse_duration_arg, with_wait_limit};
use crate::toolkit::client::membership::check_cluster_id;
use crate::toolkit::client::{Client, Host, HostArgs, block_on, fetch, with_timeout};
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output, from_json};

const CHANGE_PATH: &str = "/cluster/change";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one poll. The node itself may spend two seconds querying its peers.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// The command gives up when more than this many consecutive polls fail on every node.
const FAILED_POLLS_MAX: u32 = 10;

/// Show or abort the topology change in progress.
///
/// Exits with code 3 if there is none.
#[derive(Debug, Args)]
pub(in crate::cli) struct Change {
    /// Abort the change. Its slots return to their previous home replicas.
    #[arg(long)]
    abort: bool,
    /// Wait for the change to finish, with an optional time limit.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true,
        value_parser = parse_duration_arg, conflicts_with = "abort")]
    wait: Option<Option<Duration>>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Change {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(async {
            let client = Client::new();
            let host = &self.target.host;
            let method = if self.abort { Method::DELETE } else { Method::GET };
            let response =
                client.send(method, host, CHANGE_PATH, HeaderMap::new(), Bytes::new()).await?;
            let mut change = response.error_for_status()?.json()?;

            if self.abort {
                change["ended"] = json!("taken back");
            } else if self.wait.is_some() {
                let completion = wait_until_finished(&client, host, &change, None);
                change = with_wait_limit(self.wait, "the change", completion).await?;
            }

            show(&change, self.output)
        })
    }
}

/// Polls a change until it finishes. Returns its last state, with the outcome added as `ended`.
///
/// # Errors
/// Fails with [`CliError::Failed`] if the change was aborted, and [`CliError::Unavailable`] if all
/// nodes stop responding.
pub(super) async fn wait_until_finished(
    client: &Client,
    host: &Host,
    started: &Value,
    requested: Option<&RequestedChange>,
) -> Result<Value, CliError> {
    let since = from_json::<ChangeBody>(started)?.since;
    let mut nodes = ChangePoller { client, hosts: vec![host.clone()], cluster_id: None };
    let mut change = started.clone();
    let mut inferred = None;
    let mut failed_polls = 0;
    let status_line = ProgressLine::status();

    loop {
        status_line.show(&progress_line(&from_json(&change)?));
        match nodes.fetch_change_from_any().await {
            Ok((Some(current), cluster)) if from_json::<ChangeBody>(&current)?.since == since => {
                inferred = inferred
                    .or(RequestedChange::infer_from_change(&from_json(&current)?, &cluster));
                change = current;
                failed_polls = 0;
            }
            // This node is lagging behind, so it cannot tell us whether the change has finished.
            Ok((_, cluster)) if cluster.epoch <= since => failed_polls = 0,
            Ok((_, cluster)) => {
                return add_outcome(change, requested.or(inferred.as_ref()), &cluster);
            }
            Err(error) if failed_polls >= FAILED_POLLS_MAX => return Err(error),
            Err(_) => failed_polls += 1,
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records the outcome in the JSON of a finished topology change. Fails if the requested change has
/// not taken effect, since that means it was aborted.
fn add_outcome(
    mut change: Value,
    requested: Option<&RequestedChange>,
    cluster: &ClusterBody,
) -> Result<Value, CliError> {
    if requested.is_some_and(|requested| !requested.is_applied(cluster)) {
        let text = from_json::<ChangeBody>(&change)?.text;
        return Err(CliError::Failed(format!("{text}: the change was aborted")));
    }

    // If we do not know which change was requested, we cannot tell whether it succeeded, so report
    // it as "over" rather than "done".
    change["ended"] = json!(if requested.is_some() { "done" } else { "over" });
    change["epoch"] = json!(cluster.epoch);
    Ok(change)
}

/// The nodes that can be polled, starting with the one that responded most recently.
struct ChangePoller<'a> {
    client: &'a Client,
    hosts: Vec<Host>,
    /// The cluster of the first node that responded.
    cluster_id: Option<String>,
}

impl ChangePoller<'_> {
    /// Fetches the change in progress, if any, and the cluster state from the first node that
    /// responds.
    async fn fetch_change_from_any(&mut self) -> Result<(Option<Value>, ClusterBody), CliError> {
        let mut last_error = CliError::Unavailable("there are no nodes to query".into());
        for (index, host) in self.hosts.clone().into_iter().enumerate() {
            match with_timeout(POLL_TIMEOUT, &host, self.fetch_change_from(&host)).await {
                Ok((change, cluster)) => {
                    self.hosts.swap(0, index);
                    self.add_members(&host, &cluster);
                    return Ok((change, cluster));
                }
                Err(error) => last_error = error,
            }
        }

        Err(last_error)
    }

    /// Remembers the members that `source` reported, so that polling can fail over to them.
    fn add_members(&mut self, source: &Host, cluster: &ClusterBody) {
        let members =
            cluster.members.iter().filter_map(|m| source.for_member(&m.http_address).ok());
        let new_hosts: Vec<Host> = members.filter(|host| !self.hosts.contains(host)).collect();
        self.hosts.extend(new_hosts);
    }

    async fn fetch_change_from(
        &mut self,
        host: &Host,
    ) -> Result<(Option<Value>, ClusterBody), CliError> {
        let response = self.client.get(host, CHANGE_PATH).await?;
        let change = match response.status {
            404 => None,
            _ => Some(response.error_for_status()?.json()?),
        };

        // The order of the two requests matters. If the first one shows that the change has
        // finished, the cluster state fetched after it is sure to include the outcome.
        let cluster: ClusterBody = fetch(self.client, host, "/cluster").await?;

        let expected = self.cluster_id.get_or_insert_with(|| cluster.cluster_id.clone());
        check_cluster_id(host, &cluster.cluster_id, expected)?;
        Ok((change, cluster))
    }
}

/// Returns a one-line summary of a change in progress.
pub(in crate::cli) fn summary(change: &ChangeBody) -> String {
    let ChangeBody { text, since, .. } = change;
    format!("{text}: in progress since epoch {since}, {}", change.describe_progress())
}

/// A shorter version of [`summary`] that fits on a terminal's progress line.
fn progress_line(change: &ChangeBody) -> String {
    let line = format!("{}{}", change.text, change.progress_details());

    // The reasons are too long for one line, and are of interest only if no end is in sight.
    match change.waiting_for.first() {
        Some(first) if change.eta_ms.is_none() => {
            format!("{line}, waiting for {} (see a3 change)", first.node)
        }
        _ => line,
    }
}

/// Prints a topology change. If the change has finished, the CLI has stored the outcome in the
/// document's `ended` field.
pub(super) fn show(document: &Value, output: Output) -> Result<(), CliError> {
    output.show(document, |change| render(change, document["ended"].as_str()))
}

fn render(change: &ChangeBody, outcome: Option<&str>) -> String {
    match outcome {
        Some("taken back") => return format!("{}: aborted", change.text),
        Some(_) => return format!("{}: done, epoch {}", change.text, change.epoch),
        None => {}
    }

    let mut lines = vec![summary(change)];
    for waiting in &change.waiting_for {
        lines.push(format!("waits for {}: {}", waiting.node, waiting.reason));
    }
    if change.members.is_empty() {
        return lines.join("\n");
    }

    let mut table = output::new_table(&["NODE", "CAUGHT UP", "KEYS", "BYTES", "ERROR"]);
    for member in &change.members {
        let ChangeMemberBody { node, slots, done, keys, bytes, error } = member;
        let slots =
            if error.is_some() { "no report".to_owned() } else { format!("{done} of {slots}") };
        let error = error.as_deref().unwrap_or("-");
        table.add_row([
            node.to_string(),
            slots,
            keys.to_string(),
            human_bytes(*bytes),
            error.to_owned(),
        ]);
    }

    format!("{}\n\n{}", lines.join("\n"), output::render_table(&table))
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;
    use crate::rest::NodeName;

    #[test]
    fn change_output_shows_progress_and_delaying_members() {
        let response: ChangeBody = from_json(&json!({
            "text": "n4 joins", "since": 2, "epoch": 2, "slots": 128,
            "done": 60, "total": 128, "eta_ms": 1500,
            "waiting_for": [{"node": "n4", "reason": "it has caught up on 60 of 128 slots"}],
            "members": [
                {"node": "n4", "slots": 128, "done": 60, "keys": 9, "bytes": 12, "error": null},
            ],
        }))
        .unwrap();

        let text = render(&response, None);
        let lines: Vec<&str> = text.lines().collect();
        let first = "n4 joins: in progress since epoch 2, moving 128 slots, 60 of 128 transferred, \
                     about 2s left";
        assert_eq!(lines[..2], [first, "waits for n4: it has caught up on 60 of 128 slots"]);
        assert_eq!(
            lines[4].split_whitespace().collect::<Vec<_>>()[..5],
            ["n4", "60", "of", "128", "9"]
        );

        let node = NodeName::from(NodeNum(5));
        let not_heard = vec![node.clone()];
        let error = Some("lost".into());
        let lost = ChangeMemberBody { node, slots: 9, error, ..ChangeMemberBody::default() };
        let response = ChangeBody { eta_ms: Some(0), not_heard, members: vec![lost], ..response };

        let text = render(&response, None);
        assert!(
            text.starts_with(&first.replace(", about 2s left", ", no report from n5\n")),
            "{text}"
        );
        let row = text.lines().last().unwrap().split_whitespace().collect::<Vec<_>>();
        assert_eq!(row, ["n5", "no", "report", "0", "0", "B", "lost"]);

        assert_eq!(
            render(&ChangeBody { epoch: 3, ..response }, Some("done")),
            "n4 joins: done, epoch 3"
        );
    }
}
