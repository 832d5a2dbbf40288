//! `a3 change`: shows, follows or aborts the topology change in progress.
//!
//! The followed node may be the leaving member, which stops when the change ends. The command then
//! continues with other members.

use std::time::Duration;

use a3_types::text::counted;
use a3_types::units::{about_bytes, show_duration};
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::{Value, json};

use super::request::RequestedChange;
use crate::cli::CliError;
use crate::cli::arguments::{duration, wait_for};
use crate::cli::client::{Client, Host, HostArgs, block_on, fetch, within};
use crate::cli::output::terminal::progress;
use crate::cli::output::{self, Output, read};
use crate::rest::cluster::ClusterBody;
use crate::rest::topology::{ChangeBody, ChangeMemberBody};

const PATH: &str = "/cluster/change";
/// How often progress is requested.
const PROGRESS: Duration = Duration::from_secs(1);
/// Timeout of a progress report. The node itself queries the others for two seconds.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of rounds in a row without a response from any node.
const SILENT_MAX: u32 = 10;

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
        value_parser = duration, conflicts_with = "abort")]
    wait: Option<Option<Duration>>,
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Change {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(async {
            let (client, host) = (Client::new(), &self.asked.host);
            let method = if self.abort { Method::DELETE } else { Method::GET };
            let mut change = client
                .send(method, host, PATH, HeaderMap::new(), Bytes::new())
                .await?
                .success()?
                .json()?;
            if self.abort {
                change["ended"] = json!("taken back");
            } else if self.wait.is_some() {
                let ended = wait_until_ended(&client, host, &change, None);
                change = wait_for(self.wait, "the change", ended).await?;
            }
            show(&change, self.output)
        })
    }
}

/// Follows a change until it is over. Returns its last state and how it ended.
///
/// # Errors
/// [`CliError::Failed`] if the cluster then differs from `wanted`. [`CliError::Unavailable`] if no
/// node responds any more.
pub(super) async fn wait_until_ended(
    client: &Client,
    host: &Host,
    started: &Value,
    wanted: Option<&RequestedChange>,
) -> Result<Value, CliError> {
    let since = read::<ChangeBody>(started)?.since;
    let mut nodes = NodeCandidates { client, hosts: vec![host.clone()] };
    let (mut change, mut silent) = (started.clone(), 0);
    let mut followed = None;
    loop {
        progress(&progress_line(&read(&change)?));
        match nodes.query_any().await {
            Ok((Some(now), cluster)) if read::<ChangeBody>(&now)?.since == since => {
                followed = followed.or(RequestedChange::under_way(&read(&now)?, &cluster));
                (change, silent) = (now, 0);
            }
            // A node that does not know the beginning of the change does not know its end either.
            Ok((_, cluster)) if cluster.epoch <= since => silent = 0,
            Ok((_, cluster)) => {
                progress("");
                let wanted = wanted.or(followed.as_ref());
                let applied = wanted.is_none_or(|wanted| wanted.is_applied(&cluster));
                change["ended"] = json!(match wanted {
                    None => "over",
                    Some(_) if applied => "done",
                    Some(_) => "taken back",
                });
                change["epoch"] = json!(cluster.epoch);
                let text = read::<ChangeBody>(&change)?.text;
                return if applied {
                    Ok(change)
                } else {
                    Err(CliError::Failed(format!("{text}: the change was aborted")))
                };
            }
            Err(error) if silent >= SILENT_MAX => {
                progress("");
                return Err(error);
            }
            Err(_) => silent += 1,
        }
        tokio::time::sleep(PROGRESS).await;
    }
}

/// The nodes that can be queried. The one that responded last comes first.
struct NodeCandidates<'a> {
    client: &'a Client,
    hosts: Vec<Host>,
}

impl NodeCandidates<'_> {
    /// Returns the change in progress, if there is one, and the cluster. Both are from the first
    /// node that responds.
    async fn query_any(&mut self) -> Result<(Option<Value>, ClusterBody), CliError> {
        let mut error = CliError::Unavailable("no node is known".into());
        for (at, host) in self.hosts.clone().into_iter().enumerate() {
            match within(TIMEOUT, &host, self.query(&host)).await {
                Ok((change, cluster)) => {
                    self.hosts.swap(0, at);
                    let known =
                        cluster.members.iter().filter_map(|m| host.beside(&m.http_address).ok());
                    let new: Vec<Host> = known.filter(|host| !self.hosts.contains(host)).collect();
                    self.hosts.extend(new);
                    return Ok((change, cluster));
                }
                Err(why) => error = why,
            }
        }
        Err(error)
    }

    async fn query(&self, host: &Host) -> Result<(Option<Value>, ClusterBody), CliError> {
        let response = self.client.get(host, PATH).await?;
        let change = match response.status {
            404 => None,
            _ => Some(response.success()?.json()?),
        };
        // The cluster is fetched after the change, so it is at least as new.
        Ok((change, fetch(self.client, host, "/cluster").await?))
    }
}

/// Formats a change in progress in one line.
pub(in crate::cli) fn summary(change: &ChangeBody) -> String {
    let ChangeBody { text, since, slots, .. } = change;
    let moving = counted(slots, "slot");
    format!("{text}: in progress since epoch {since}, moving {moving}{}", advance(change))
}

/// Formats only the parts that change, so that the line fits a terminal.
fn progress_line(change: &ChangeBody) -> String {
    format!("{}{}", change.text, advance(change))
}

/// Formats how far a change is, with a comma before each part.
fn advance(change: &ChangeBody) -> String {
    let ChangeBody { done, total, not_heard, .. } = change;
    let mut line = String::new();
    if *total > 0 {
        line.push_str(&format!(", {done} of {total} transferred"));
    }
    if !not_heard.is_empty() {
        line.push_str(&format!(", no report from {}", not_heard.join(", ")));
    }
    if let Some(left) = change.eta_ms.filter(|left| *left > 0) {
        line.push_str(&format!(
            ", about {} left",
            show_duration(Duration::from_secs(left.div_ceil(1000)))
        ));
    }
    line
}

/// Prints a change. This program adds `ended` to the JSON when the change has ended.
pub(super) fn show(document: &Value, output: Output) -> Result<(), CliError> {
    output.show(document, |change| render(change, document["ended"].as_str()))
}

fn render(change: &ChangeBody, ended: Option<&str>) -> String {
    match ended {
        Some("taken back") => return format!("{}: aborted", change.text),
        Some(_) => return format!("{}: done, epoch {}", change.text, change.epoch),
        None => {}
    }
    let mut lines = vec![summary(change)];
    let waits = change
        .waiting_for
        .iter()
        .map(|waiting| format!("waits for {}: {}", waiting.node, waiting.reason));
    lines.extend(waits);
    if change.members.is_empty() {
        return lines.join("\n");
    }
    let mut table = output::table(&["NODE", "CAUGHT UP", "KEYS", "BYTES", "ERROR"]);
    for member in &change.members {
        let ChangeMemberBody { node, slots, done, keys, bytes, error } = member;
        let slots =
            if error.is_some() { "no report".to_owned() } else { format!("{done} of {slots}") };
        let error = error.as_deref().unwrap_or("-");
        table.add_row([
            node.to_string(),
            slots,
            keys.to_string(),
            about_bytes(*bytes),
            error.to_owned(),
        ]);
    }
    format!("{}\n\n{}", lines.join("\n"), output::rendered(&table))
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;
    use crate::rest::NodeName;

    #[test]
    fn change_output_shows_progress_and_delaying_members() {
        let response: ChangeBody = read(&json!({
            "text": "n4 joins", "since": 2, "epoch": 2, "slots": 128, "done": 60, "total": 128, "eta_ms": 1500,
            "waiting_for": [{"node": "n4", "reason": "it has caught up on 60 of 128 slots"}],
            "members": [{"node": "n4", "slots": 128, "done": 60, "keys": 9, "bytes": 12, "error": null}],
        }))
        .unwrap();
        let text = render(&response, None);
        let lines: Vec<&str> = text.lines().collect();
        let first = "n4 joins: in progress since epoch 2, moving 128 slots, 60 of 128 transferred, about 2s left";
        assert_eq!(lines[..2], [first, "waits for n4: it has caught up on 60 of 128 slots"]);
        assert_eq!(
            lines[4].split_whitespace().collect::<Vec<_>>()[..5],
            ["n4", "60", "of", "128", "9"]
        );
        let node = NodeName::from(NodeNum(5));
        let (not_heard, error) = (vec![node.clone()], Some("lost".into()));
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
