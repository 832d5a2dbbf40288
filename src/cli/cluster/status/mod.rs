//! `a3 status`: an overview of the cluster.
//!
//! One node reports the state of the cluster. Then each member is queried for its own readiness,
//! uptime, clock and disk. If a member cannot be queried from here, the first node's view of it is
//! used instead.

mod member_table;

use std::time::Duration;

use a3_types::text::{escape_line, pluralize};
use clap::Args;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::health::{is_dev_fault, summary};
use super::node_report::{self, BEHIND_PROXY_REASON, NodeReport};
use super::{outdated, topology, zones};
use crate::rest::cluster::{ClusterBody, HealthBody, MemberBody, TombstonesBody, WarningBody};
use crate::rest::repair::{ConvergenceBody, OperationsBody};
use crate::rest::states::{CopyStatus, GossipState, HealthStatus, OperationStatus, OwnState};
use crate::rest::topology::ChangeBody;
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, Host, HostArgs, block_on, check_ready, fetch, with_timeout};
use crate::toolkit::output::{self, Output};

/// The timeout for each request. The node may have to query its peers to report on replica
/// convergence and tombstones. If that times out, the status is printed without that information.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of out-of-sync member pairs to list.
const LISTED_PAIRS_MAX: usize = 6;

/// Show the health of the cluster and its members.
///
/// Exits with code 69 if a member is down, unreachable, not ready or degraded.
///
/// STATE shows each member as seen from --host. `?` marks an unknown value.
///
/// With -o wide, each member also reports its readiness (READY), uptime (UP), clock skew (CLOCK),
/// database size (DISK) and free disk space (FREE). RTT is the round-trip time from --host.
#[derive(Debug, Args)]
pub(in crate::cli) struct Status {
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// Everything that `a3 status` has learned about the cluster.
struct StatusReport {
    cluster: ClusterBody,
    health: HealthBody,
    is_dev_fault: bool,
    convergence: Option<ConvergenceBody>,
    tombstones: Option<TombstonesBody>,
    operations: Option<OperationsBody>,
    topology_change: Option<ChangeBody>,
    /// Each member's own report, in the same order as `cluster.members`.
    node_reports: Vec<NodeReport>,
}

impl StatusReport {
    /// Pairs each member with its own report.
    fn members_with_reports(&self) -> impl Iterator<Item = (&MemberBody, &NodeReport)> {
        self.cluster.members.iter().zip(&self.node_reports)
    }
}

/// The original responses, for the JSON output.
struct RawStatus {
    cluster: Value,
    health: Value,
    convergence: Option<Value>,
    tombstones: Option<Value>,
    operations: Option<Value>,
    change: Option<Value>,
}

impl Status {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let (raw, report) = block_on(fetch_status(&Client::new(), &self.target.host))?;

        if self.output.is_json() {
            let members: Vec<Value> = report
                .members_with_reports()
                .map(|(member, node)| json!({ "id": member.id, "facts": node }))
                .collect();
            output::print_json(&json!({
                "cluster": raw.cluster,
                "health": raw.health,
                "convergence": raw.convergence,
                "tombstones": raw.tombstones,
                "operations": raw.operations,
                "change": raw.change,
                "members": members,
            }))?;
        } else {
            output::print_escaped(&render(&report, self.output.is_wide()))?;
        }

        let problems = failures(&report);
        if problems.is_empty() { Ok(()) } else { Err(CliError::Unavailable(problems.join("\n  "))) }
    }
}

async fn fetch_status(client: &Client, host: &Host) -> Result<(RawStatus, StatusReport), CliError> {
    let fetch_value =
        async |path| with_timeout(QUERY_TIMEOUT, host, fetch::<Value>(client, host, path)).await;

    let response = with_timeout(QUERY_TIMEOUT, host, client.get(host, "/cluster")).await?;
    let cluster = match response.error_for_status() {
        // A node that has not joined a cluster explains why in its readiness check.
        Err(error) if error.is_unavailable() => {
            check_ready(client, host, QUERY_TIMEOUT).await?;
            return Err(error);
        }
        response => response?.json()?,
    };
    let health = fetch_value("/cluster/health").await?;
    let cluster_body: ClusterBody = try_parse(Some(&cluster)).unwrap_or_default();

    let (convergence, tombstones, operations, change, node_reports) = tokio::join!(
        async { fetch_value("/cluster/convergence").await.ok() },
        async { fetch_value("/tombstones").await.ok() },
        async { fetch_value("/operations").await.ok() },
        // This endpoint returns 404 if no topology change is in progress.
        async { fetch_value("/cluster/change").await.ok() },
        join_all(cluster_body.members.iter().map(|m| node_report::query_member(
            client,
            host,
            &cluster_body.cluster_id,
            &m.http_address
        )))
    );

    let health_body: HealthBody = try_parse(Some(&health)).unwrap_or_default();
    let report = StatusReport {
        is_dev_fault: Box::pin(is_dev_fault(client, host, &health_body)).await,
        health: health_body,
        convergence: try_parse(convergence.as_ref()),
        tombstones: try_parse(tombstones.as_ref()),
        operations: try_parse(operations.as_ref()),
        topology_change: try_parse(change.as_ref()),
        cluster: cluster_body,
        node_reports,
    };
    Ok((RawStatus { cluster, health, convergence, tombstones, operations, change }, report))
}

fn try_parse<T: DeserializeOwned>(value: Option<&Value>) -> Option<T> {
    T::deserialize(value?).ok()
}

fn render(report: &StatusReport, is_wide: bool) -> String {
    let members = &report.cluster.members;

    let mut lines = vec![
        cluster_line(&report.cluster, is_wide),
        health_summary(report),
        copies_line(report),
        tombstones_line(report),
    ];
    lines.extend(zones::summary(members));
    lines.extend(progress_lines(report));
    lines.extend(damage_lines(report));
    lines.extend(rejected_repairs_warning(report));
    lines.extend(report.health.warnings.iter().map(warning_line));

    let table = member_table::render(members, &report.node_reports, is_wide);
    let mut sections = vec![lines.join("\n"), table];
    sections.extend(member_notes(report, is_wide));
    sections.join("\n\n")
}

fn health_summary(report: &StatusReport) -> String {
    let health = &report.health;
    let outdated = outdated::describe_members(&report.cluster);
    if !outdated.is_empty() {
        return outdated.join("\n");
    }
    let failures = failures(report);

    // A member can notice its own failure before the node that we asked hears about it.
    let looks_healthy = health.status == HealthStatus::Healthy && health.members_down.is_empty();
    if looks_healthy && !failures.is_empty() {
        return format!("degraded: {}", failures.join("; "));
    }

    summary(health, &zones::dead_zones(&report.cluster.members), report.is_dev_fault)
}

/// Formats the sections below the table, which explain what is wrong with individual members.
fn member_notes(report: &StatusReport, is_wide: bool) -> Vec<String> {
    let mut not_ready = Vec::new();
    let mut warnings = Vec::new();
    let mut not_queried = Vec::new();

    for (member, node) in report.members_with_reports() {
        let failed_checks = format!("{}: {}", member.id, node.failing_checks.join("; "));
        match node.ready {
            Some(false) => not_ready.push(failed_checks),
            Some(true) if !node.failing_checks.is_empty() => warnings.push(failed_checks),
            _ => {}
        }

        // Members behind a proxy are never queried. Mention this only with `-o wide`, because the
        // default columns can be filled in without querying the members.
        if let Some(reason) = &node.query_error
            && (is_wide || reason != BEHIND_PROXY_REASON)
        {
            not_queried.push(format!("{}: {reason}", member.id));
        }
    }

    [("not ready", not_ready), ("warnings", warnings), ("could not be queried", not_queried)]
        .into_iter()
        .filter(|(_, lines)| !lines.is_empty())
        .map(|(title, lines)| format!("{title}:\n{}", lines.join("\n")))
        .collect()
}

fn copies_line(report: &StatusReport) -> String {
    let Some(convergence) = &report.convergence else { return "copies: no response".into() };

    let mut differing: Vec<String> = convergence
        .pairs
        .iter()
        .filter(|pair| pair.status != CopyStatus::Equal)
        .map(|pair| format!("{} {}", pair.nodes.join("-"), pair.status))
        .collect();
    if differing.len() > LISTED_PAIRS_MAX {
        let more = differing.split_off(LISTED_PAIRS_MAX).len();
        differing.push(format!("and {}", pluralize(more, "more pair")));
    }

    if differing.is_empty() {
        format!("copies: {}", convergence.status)
    } else {
        format!("copies: {} ({})", convergence.status, differing.join(", "))
    }
}

fn tombstones_line(report: &StatusReport) -> String {
    let Some(TombstonesBody { tombstones, waiting_for, .. }) = &report.tombstones else {
        return "tombstones: no response".into();
    };

    let waiting: Vec<String> =
        waiting_for.iter().map(|w| format!("{} ({})", w.node, w.reason)).collect();
    if waiting.is_empty() {
        format!("tombstones: {tombstones}")
    } else {
        format!("tombstones: {tombstones}, waiting for {}", waiting.join(", "))
    }
}

/// Returns a line for the current topology change, and for each operation running on the node.
fn progress_lines(report: &StatusReport) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(report.topology_change.as_ref().map(topology::summary));

    for operation in report.operations.iter().flat_map(|body| &body.operations) {
        if operation.state == OperationStatus::Running {
            let total = operation.total.map_or_else(String::new, |total| format!(" of {total}"));
            lines.push(format!("{} in progress: {}{total} done", operation.kind, operation.done));
        }
    }
    lines
}

/// Returns a line for each member that has found damaged rows since it started.
fn damage_lines(report: &StatusReport) -> Vec<String> {
    let mut lines = Vec::new();
    for (member, node) in report.members_with_reports() {
        if let Some(rows) = node.damaged_rows.filter(|rows| *rows > 0.0) {
            let rows = pluralize(rows, "damaged row");
            lines.push(format!("{} found {rows} since it started", member.id));
        }
    }
    lines
}

/// Warns about out-of-sync members that have rejected repairs because a prefix hit its disk limit.
fn rejected_repairs_warning(report: &StatusReport) -> Option<String> {
    let pairs = report.convergence.iter().flat_map(|convergence| &convergence.pairs);
    let differing: Vec<_> = pairs
        .filter(|pair| pair.status == CopyStatus::Differs)
        .flat_map(|pair| &pair.nodes)
        .collect();

    let mut names = Vec::new();
    for (member, node) in report.members_with_reports() {
        let has_rejected = node.rejected_repairs.is_some_and(|count| count > 0.0);
        if has_rejected && differing.contains(&&member.id) {
            names.push(member.id.to_string());
        }
    }
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "warning: {} rejected repairs because of PREFIX_DISK_MAX; if the copies do not converge, \
         delete keys or add disk space",
        names.join(", ")
    ))
}

fn warning_line(WarningBody { text, runbook, .. }: &WarningBody) -> String {
    // The name of a token may contain a line break.
    format!("warning: {}; see {runbook}", escape_line(text))
}

/// Lists the problems that make the command exit with code 69.
fn failures(report: &StatusReport) -> Vec<String> {
    // The other problems of such a cluster follow from this one.
    let outdated = outdated::describe_members(&report.cluster);
    if !outdated.is_empty() {
        return outdated;
    }

    // If a whole zone is down, report the zone rather than each of its members.
    let dead_zones = zones::dead_zones(&report.cluster.members);
    let mut problems: Vec<String> =
        dead_zones.iter().map(|zone| format!("zone {zone} is down or unreachable")).collect();
    for (member, node) in report.members_with_reports() {
        let is_in_dead_zone = member.zone.as_deref().is_some_and(|zone| dead_zones.contains(&zone));
        if !is_in_dead_zone {
            problems.extend(member_failure(member, node, &report.cluster));
        }
    }

    for degradation in &report.health.sick {
        if !problems.iter().any(|problem| problem.contains(&degradation.text)) {
            problems.push(degradation.text.clone());
        }
    }

    let unavailable = report.health.slots_unavailable;
    if unavailable > 0 {
        problems.push(format!("{} cannot be served at quorum", pluralize(unavailable, "slot")));
    }
    problems
}

/// Describes what is wrong with a member, if anything.
fn member_failure(member: &MemberBody, node: &NodeReport, cluster: &ClusterBody) -> Option<String> {
    let id = &member.id;
    if member.liveness == GossipState::Down {
        return Some(format!("{id} is down"));
    }
    if node.ready == Some(false) {
        return Some(format!("{id} is not ready: {}", node.failing_checks.join(", ")));
    }
    if !member.reachable {
        return Some(format!("{id} is unreachable from {}", cluster.node));
    }

    // If the member could not be queried, rely on the state that it last gossiped.
    if node.ready == Some(true) || member.state == Some(OwnState::Serving) {
        return None;
    }
    let state = member.state.as_ref().map_or("its state is unknown", OwnState::as_str);
    Some(format!("{id} is not ready: {state}"))
}

fn cluster_line(cluster: &ClusterBody, is_wide: bool) -> String {
    let ClusterBody { node, cluster_id, epoch, rf, features, members, .. } = cluster;
    let members_with_slots = members.iter().filter(|member| member.slots > 0).count();
    let copies = output::describe_replication(*rf, members_with_slots);
    let members = pluralize(members.len(), "member");

    let mut line = format!("epoch {epoch}, {members}, {copies}, as seen by {node}");
    if is_wide {
        line = format!("cluster {cluster_id}, feature level {features}, {line}");
    }

    match feature_level_note(cluster) {
        Some(note) => format!("{line}\n{note}"),
        None => line,
    }
}

/// Explains what is keeping the cluster at its current feature level, if anything.
fn feature_level_note(cluster: &ClusterBody) -> Option<String> {
    let ClusterBody { node, features, features_supported, features_max, .. } = cluster;

    if let Some(max) = features_max.filter(|max| max <= features) {
        let relation = if max == *features { "capped by" } else { "already above" };
        return Some(format!(
            "feature level {features}, {relation} FEATURE_LEVEL_MAX={max} on {node}"
        ));
    }
    if features >= features_supported {
        return None;
    }

    let next = features_max.unwrap_or(u32::MAX).min(*features_supported);
    Some(format!(
        "feature level {features} until all members are upgraded, then {next} (unless capped by \
         FEATURE_LEVEL_MAX)"
    ))
}

#[cfg(test)]
mod tests;
