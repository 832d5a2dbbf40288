//! `a3 hints`: shows the writes that nodes keep for unreachable home replicas.

use std::time::Duration;

use a3_types::units::human_bytes;
use clap::Args;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::rest::cluster::{ClusterBody, HintsBody, HintsKeptBody, MemberBody};
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output};

/// How long a member has to report its hints before its gossiped counts are shown instead.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Show the writes being held for unreachable replicas.
///
/// A hint is delivered as soon as its home replica is back.
#[derive(Debug, Args)]
pub(in crate::cli) struct Hints {
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Hints {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let cluster = block_on(fetch_with_current_hints(&self.target.host))?;
        if self.output.is_json() {
            output::print_json(&to_json(&cluster))
        } else {
            output::print_escaped(&render(&cluster))
        }
    }
}

/// Fetches the members, and asks each one for its hints, because gossip lags by a few seconds.
async fn fetch_with_current_hints(host: &Host) -> Result<ClusterBody, CliError> {
    let client = Client::new();
    let mut cluster: ClusterBody = fetch(&client, host, "/cluster").await?;
    if host.is_proxy() {
        return Ok(cluster);
    }

    let peers = cluster.members.iter_mut().filter(|m| m.reachable && m.id != cluster.node);
    let updates = peers.map(|member| async {
        let query = query_hints(&client, host, &cluster.cluster_id, member);
        if let Ok(Some(hints)) = timeout(MEMBER_TIMEOUT, query).await {
            member.hints_kept = Some(hints);
        }
    });
    join_all(updates).await;
    Ok(cluster)
}

/// Returns the hints on a member, or `None` if its address does not lead to it from here.
async fn query_hints(
    client: &Client,
    source: &Host,
    cluster_id: &str,
    member: &MemberBody,
) -> Option<Vec<HintsKeptBody>> {
    let host = source.for_member(&member.http_address).ok()?;
    client.check_membership(&host, cluster_id).await.ok()?;
    let report: HintsBody = fetch(client, &host, "/hints").await.ok()?;
    if report.node != member.id {
        return None;
    }

    let hints = report.targets.into_iter().map(|target| HintsKeptBody {
        node: target.node,
        count: target.count,
        bytes: target.bytes,
    });
    Some(hints.collect())
}

/// Builds the JSON output, in which `unknown` lists the members that have not reported their hints.
fn to_json(cluster: &ClusterBody) -> Value {
    let hints = pending_hints(cluster).map(|(holder, HintsKeptBody { node, count, bytes })| {
        json!({ "on": holder, "for": node, "count": count, "bytes": bytes })
    });
    json!({ "hints": hints.collect::<Vec<_>>(), "unknown": members_without_report(cluster) })
}

/// Returns the pending hints as `(holder, hints)`, with one entry per holder and target replica.
fn pending_hints(cluster: &ClusterBody) -> impl Iterator<Item = (String, &HintsKeptBody)> {
    cluster.members.iter().flat_map(|member| {
        let kept = member.hints_kept.iter().flatten().filter(|hints| hints.count > 0);
        kept.map(move |hints| (member.id.to_string(), hints))
    })
}

fn members_without_report(cluster: &ClusterBody) -> Vec<String> {
    // An unreachable member may have stored more hints since its last report.
    let silent = cluster.members.iter().filter(|m| m.hints_kept.is_none() || !m.reachable);
    silent.map(|member| member.id.to_string()).collect()
}

fn render(cluster: &ClusterBody) -> String {
    let rows: Vec<Vec<String>> = pending_hints(cluster)
        .map(|(holder, hints)| {
            vec![holder, hints.node.to_string(), hints.count.to_string(), human_bytes(hints.bytes)]
        })
        .collect();
    let unknown = members_without_report(cluster);

    let mut text = if !rows.is_empty() {
        output::render_rows(&["ON", "FOR", "HINTS", "SIZE"], &rows) + "\n"
    } else if unknown.is_empty() {
        "no hints: every write has reached its replicas".to_owned()
    } else {
        "no hints are known".to_owned()
    };

    for (holder, hints) in pending_hints(cluster) {
        text.push_str(&format!("\n{holder} keeps {} for {}", hints.count, hints.node));
    }
    if !unknown.is_empty() {
        text.push_str(&format!("\n\nno report from {}", unknown.join(", ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_of_all_members_are_shown() {
        let cluster = |kept: Value| -> ClusterBody {
            let members = json!([
                {"id": "n1", "reachable": true, "hints_kept": kept},
                {"id": "n2", "hints_kept": null},
            ]);
            serde_json::from_value(json!({ "members": members })).unwrap()
        };

        let with_hints =
            cluster(json!([{"node": "n2", "count": 3, "bytes": 2048}, {"node": "n3"}]));
        let hint = json!({"on": "n1", "for": "n2", "count": 3, "bytes": 2048});
        assert_eq!(to_json(&with_hints), json!({"hints": [hint], "unknown": ["n2"]}));

        let text = render(&with_hints);
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["n1", "n2", "3", "2.0", "KiB"]);
        assert!(text.contains("\n\nn1 keeps 3 for n2\n"), "{text}");

        assert!(render(&cluster(json!([]))).ends_with("known\n\nno report from n2"));
    }
}
