//! `a3 status`: an overview of the cluster.
//!
//! One node reports the state of the cluster. Then each member is queried for its own readiness,
//! uptime, clock and disk. If a member cannot be queried from here, the report of the first node is
//! used.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_types::text::counted;
use a3_types::units::about_bytes;
use clap::Args;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::health::{is_dev_fault, ready, summary};
use super::node_report::{self, BEHIND_PROXY, NodeReport};
use super::{ring, topology, zones};
use crate::cli::CliError;
use crate::cli::client::{Client, Host, HostArgs, block_on, fetch, within};
use crate::cli::output::{self, Output};
use crate::rest::cluster::{ClusterBody, HealthBody, MemberBody, TombstonesBody};
use crate::rest::repair::{ConvergenceBody, OperationsBody};
use crate::rest::states::{CopyStatus, GossipState, HealthStatus, OperationStatus, OwnState};
use crate::rest::topology::ChangeBody;

/// Timeout of each response. The node itself may have to query the others, for copies and
/// tombstones. These parts are missing if they take longer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Most pairs of members that are named because their copies differ.
const PAIRS_SHOWN: usize = 6;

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
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// All responses.
struct StatusReport {
    cluster: ClusterBody,
    health: HealthBody,
    is_dev_fault: bool,
    convergence: Option<ConvergenceBody>,
    tombstones: Option<TombstonesBody>,
    operations: Option<OperationsBody>,
    change: Option<ChangeBody>,
    /// The report of each member, in the order of the members.
    facts: Vec<NodeReport>,
}

impl StatusReport {
    /// Returns a line for each member for which `text` returns a text.
    fn of_each(&self, text: impl Fn(&NodeReport) -> Option<String>) -> Vec<String> {
        let members = self.cluster.members.iter().zip(&self.facts);
        members
            .filter_map(|(member, facts)| Some(format!("{}: {}", member.id, text(facts)?)))
            .collect()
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
        let (raw, report) = block_on(ask(&Client::new(), &self.asked.host))?;
        if self.output.is_json() {
            let members = report.cluster.members.iter().zip(&report.facts);
            let members: Vec<Value> =
                members.map(|(member, facts)| json!({ "id": member.id, "facts": facts })).collect();
            output::json(&json!({
                "cluster": raw.cluster, "health": raw.health, "convergence": raw.convergence,
                "tombstones": raw.tombstones, "operations": raw.operations, "change": raw.change, "members": members,
            }))?;
        } else {
            output::line(&render(&report, self.output.is_wide()))?;
        }
        let problems = failures(&report);
        if problems.is_empty() { Ok(()) } else { Err(CliError::Unavailable(problems.join("\n  "))) }
    }
}

async fn ask(client: &Client, host: &Host) -> Result<(RawStatus, StatusReport), CliError> {
    let fetch_value = async |path| within(TIMEOUT, host, fetch::<Value>(client, host, path)).await;
    let response = within(TIMEOUT, host, client.get(host, "/cluster")).await?;
    let cluster = match response.success() {
        // The readiness of a node without a cluster contains what it waits for.
        Err(error) if error.is_unavailable() => {
            ready(client, host, TIMEOUT).await?;
            return Err(error);
        }
        response => response?.json()?,
    };
    let health = fetch_value("/cluster/health").await?;
    let known: ClusterBody = read(Some(&cluster)).unwrap_or_default();
    let (convergence, tombstones, operations, change, facts) = tokio::join!(
        async { fetch_value("/cluster/convergence").await.ok() },
        async { fetch_value("/tombstones").await.ok() },
        async { fetch_value("/operations").await.ok() },
        // Returns 404 if no change is in progress.
        async { fetch_value("/cluster/change").await.ok() },
        join_all(known.members.iter().map(|m| node_report::of(client, host, &m.http_address)))
    );
    let known_health: HealthBody = read(Some(&health)).unwrap_or_default();
    let report = StatusReport {
        is_dev_fault: Box::pin(is_dev_fault(client, host, &known_health)).await,
        health: known_health,
        convergence: read(convergence.as_ref()),
        tombstones: read(tombstones.as_ref()),
        operations: read(operations.as_ref()),
        change: read(change.as_ref()),
        cluster: known,
        facts,
    };
    Ok((RawStatus { cluster, health, convergence, tombstones, operations, change }, report))
}

fn read<T: DeserializeOwned>(value: Option<&Value>) -> Option<T> {
    T::deserialize(value?).ok()
}

fn render(report: &StatusReport, is_wide: bool) -> String {
    let StatusReport { cluster, health, facts, .. } = report;
    let members = if is_wide { all_columns } else { members };
    let summary = match &failures(report)[..] {
        // A member knows of its own failure before the node that was asked.
        all @ [_, ..]
            if health.status == HealthStatus::Healthy && health.members_down.is_empty() =>
        {
            format!("degraded: {}", all.join("; "))
        }
        _ => summary(health, &zones::dead(&cluster.members), report.is_dev_fault),
    };
    let about = [about(cluster, is_wide), summary, copies(report), tombstones(report)].join("\n");
    let mut text = format!(
        "{about}{}{}{}{}{}\n\n{}",
        zones::line(&cluster.members),
        running(report),
        damaged(report),
        rejected_repairs(report),
        differing_rules(&cluster.members),
        members(&cluster.members, facts)
    );
    let waits = |f: &NodeReport| (f.ready == Some(false)).then(|| f.waits_for.join("; "));
    let warns = |f: &NodeReport| {
        (f.ready == Some(true) && !f.waits_for.is_empty()).then(|| f.waits_for.join("; "))
    };
    // Behind a proxy, only the wide table lacks values.
    let not_asked =
        |f: &NodeReport| f.not_asked.clone().filter(|why| is_wide || why != BEHIND_PROXY);
    for (title, lines) in [
        ("not ready", report.of_each(waits)),
        ("warnings", report.of_each(warns)),
        ("could not be queried", report.of_each(not_asked)),
    ] {
        if !lines.is_empty() {
            text.push_str(&format!("\n\n{title}:\n{}", lines.join("\n")));
        }
    }
    text
}

fn copies(report: &StatusReport) -> String {
    let Some(convergence) = &report.convergence else { return "copies: no response".into() };
    let mut differing: Vec<String> = convergence
        .pairs
        .iter()
        .filter(|pair| pair.status != CopyStatus::Equal)
        .map(|pair| format!("{} {}", pair.nodes.join("-"), pair.status))
        .collect();
    if differing.len() > PAIRS_SHOWN {
        let more = differing.split_off(PAIRS_SHOWN).len();
        differing.push(format!("and {}", counted(more, "more pair")));
    }
    match differing.is_empty() {
        true => format!("copies: {}", convergence.status),
        false => format!("copies: {} ({})", convergence.status, differing.join(", ")),
    }
}

fn tombstones(report: &StatusReport) -> String {
    let Some(TombstonesBody { tombstones, waiting_for, .. }) = &report.tombstones else {
        return "tombstones: no response".into();
    };
    let waiting: Vec<String> =
        waiting_for.iter().map(|w| format!("{} ({})", w.node, w.reason)).collect();
    match waiting.is_empty() {
        true => format!("tombstones: {tombstones}"),
        false => format!("tombstones: {tombstones}, waiting for {}", waiting.join(", ")),
    }
}

/// Formats the topology change in progress and the operations that run on this node, each in one
/// line.
fn running(report: &StatusReport) -> String {
    let change = report
        .change
        .as_ref()
        .map_or_else(String::new, |change| format!("\n{}", topology::summary(change)));
    let operations = report
        .operations
        .iter()
        .flat_map(|o| &o.operations)
        .filter(|o| o.state == OperationStatus::Running);
    let done = |total: Option<u64>| total.map_or_else(String::new, |total| format!(" of {total}"));
    let operations =
        operations.map(|o| format!("\n{} in progress: {}{} done", o.kind, o.done, done(o.total)));
    change + &operations.collect::<String>()
}

/// Formats a line for each member that has found damaged rows since its start.
fn damaged(report: &StatusReport) -> String {
    let damaged = report
        .cluster
        .members
        .iter()
        .zip(&report.facts)
        .filter_map(|(m, f)| Some((m, f.damaged_rows?)));
    let damaged = damaged.filter(|(_, rows)| *rows > 0.0);
    damaged
        .map(|(m, rows)| {
            format!("\n{} found {} since it started", m.id, counted(rows, "damaged row"))
        })
        .collect()
}

/// Formats a warning if members whose copies differ have rejected repairs of a full prefix.
fn rejected_repairs(report: &StatusReport) -> String {
    let pairs = report.convergence.iter().flat_map(|convergence| &convergence.pairs);
    let differing: Vec<_> = pairs
        .filter(|pair| pair.status == CopyStatus::Differs)
        .flat_map(|pair| &pair.nodes)
        .collect();

    let mut names = Vec::new();
    for (member, facts) in report.cluster.members.iter().zip(&report.facts) {
        let has_rejected = facts.rejected_repairs.is_some_and(|count| count > 0.0);
        if has_rejected && differing.contains(&&member.id) {
            names.push(member.id.to_string());
        }
    }
    if names.is_empty() {
        return String::new();
    }

    format!(
        "\nwarning: {} rejected repairs because of PREFIX_DISK_MAX; if the copies keep differing, \
         delete keys or add disk space",
        names.join(", ")
    )
}

/// Formats a warning if the members have different rules by prefix.
fn differing_rules(members: &[MemberBody]) -> String {
    let mut groups: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for (member, rules) in members.iter().filter_map(|m| Some((m, m.prefix_rules.as_ref()?))) {
        groups.entry(rules).or_default().push(member.id.to_string());
    }
    let mut groups: Vec<String> = groups.into_values().map(|names| names.join(", ")).collect();
    groups.sort();
    match groups.len() {
        0 | 1 => String::new(),
        _ => format!(
            "\nwarning: DEFAULT_TTL, PREFIX_BYTES_MAX or PREFIX_DISK_MAX differ: {}",
            groups.join(" / ")
        ),
    }
}

/// Returns the reasons for exit code 69.
fn failures(report: &StatusReport) -> Vec<String> {
    let of = |(member, facts): (&MemberBody, &NodeReport)| {
        let id = &member.id;
        match (&member.liveness, &member.state, facts.ready) {
            (GossipState::Down, ..) => Some(format!("{id} is down")),
            (_, _, Some(false)) => {
                Some(format!("{id} is not ready: {}", facts.waits_for.join(", ")))
            }
            (_, _, Some(true)) if member.reachable => None,
            _ if !member.reachable => {
                Some(format!("{id} is unreachable from {}", report.cluster.node))
            }
            (_, Some(OwnState::Serving), _) => None,
            (_, state, _) => Some(format!(
                "{id} is not ready: {}",
                state.as_ref().map_or("its state is unknown", OwnState::as_str)
            )),
        }
    };
    let dead_zones = zones::dead(&report.cluster.members);
    let members = report.cluster.members.iter().zip(&report.facts);
    let others =
        members.filter(|(m, _)| !m.zone.as_deref().is_some_and(|z| dead_zones.contains(&z)));
    let dead_zones = dead_zones.iter().map(|zone| format!("zone {zone} is down or unreachable"));
    let mut problems: Vec<String> = dead_zones.chain(others.filter_map(of)).collect();
    for degradation in &report.health.sick {
        if !problems.iter().any(|problem| problem.contains(&degradation.text)) {
            problems.push(degradation.text.clone());
        }
    }
    if report.health.slots_unavailable > 0 {
        problems
            .push(format!("{} cannot be served", counted(report.health.slots_unavailable, "slot")));
    }
    problems
}

fn about(cluster: &ClusterBody, is_wide: bool) -> String {
    let ClusterBody {
        node,
        cluster_id,
        epoch,
        rf,
        features,
        features_supported,
        features_max,
        members,
    } = cluster;
    let homes = members.iter().filter(|member| member.slots > 0).count();
    let copies = ring::copies(*rf, homes);
    let id = if is_wide {
        format!("cluster {cluster_id}, feature level {features}, ")
    } else {
        String::new()
    };
    let members = counted(members.len(), "member");
    let about = format!("{id}epoch {epoch}, {members}, {copies}, as seen by {node}");
    if let Some(max) = features_max.filter(|max| max <= features) {
        let held = if max == *features { "held by" } else { "already above" };
        return format!(
            "{about}\nfeature level {features}, {held} FEATURE_LEVEL_MAX={max} of {node}"
        );
    }
    if features >= features_supported {
        return about;
    }
    let next = features_max.unwrap_or(u32::MAX).min(*features_supported);
    format!(
        "{about}\nfeature level {features} until all members are upgraded, then {next} (unless one has FEATURE_LEVEL_MAX)"
    )
}

/// Formats the members with the columns that fit any terminal.
fn members(members: &[MemberBody], facts: &[NodeReport]) -> String {
    let row = |(m, f): (&MemberBody, &NodeReport)| {
        let not_ready = f.ready == Some(false) && m.state == Some(OwnState::Serving);
        let state = if not_ready { format!("{}, not ready", state(m)) } else { state(m) };
        vec![m.id.to_string(), state, keys(m, f), size(m, f), m.http_address.clone()]
    };
    let rows: Vec<_> = members.iter().zip(facts).map(row).collect();
    output::rows(&["NODE", "STATE", "KEYS", "SIZE", "REST"], &rows)
}

fn keys(member: &MemberBody, facts: &NodeReport) -> String {
    known(facts.keys.map(|n| n as u64).or(member.keys), |n| n.to_string())
}

fn size(member: &MemberBody, facts: &NodeReport) -> String {
    known(facts.bytes.map(|n| n as u64).or(member.bytes), about_bytes)
}

fn all_columns(members: &[MemberBody], facts: &[NodeReport]) -> String {
    let header = [
        "NODE",
        "STATE",
        "READY",
        "ZONE",
        "VERSION",
        "UP",
        "SLOTS",
        "KEYS",
        "SIZE",
        "HINTS WAITING",
        "OPS/S",
        "RTT",
        "CLOCK",
        "DISK",
        "FREE",
        "REST",
        "MESH",
    ];
    let row = |(m, f): (&MemberBody, &NodeReport)| {
        let bytes = |bytes: f64| about_bytes(bytes as u64);
        vec![
            m.id.to_string(),
            state(m),
            known(f.ready, |ready| if ready { "yes" } else { "no" }.to_owned()),
            m.zone.clone().unwrap_or_else(|| "-".into()),
            known(m.program.clone(), |version| version),
            known(f.up_seconds, age),
            m.slots.to_string(),
            keys(m, f),
            size(m, f),
            m.hints_owed.to_string(),
            known(m.requests_per_second, |n| n.to_string()),
            m.round_trip_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms}ms")),
            known(f.clock_skew_seconds, skew),
            known(f.disk_used_bytes, bytes),
            known(f.disk_free_bytes, bytes),
            m.http_address.clone(),
            m.mesh_address.clone(),
        ]
    };
    output::rows(&header, &members.iter().zip(facts).map(row).collect::<Vec<_>>())
}

fn known<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "?".to_owned(), show)
}

/// Formats a duration in its two greatest units.
fn age(seconds: f64) -> String {
    let s = seconds as u64;
    match s {
        0..60 => format!("{s}s"),
        60..3600 => format!("{}m{}s", s / 60, s % 60),
        3600..86_400 => format!("{}h{}m", s / 3600, s % 3600 / 60),
        _ => format!("{}d{}h", s / 86_400, s % 86_400 / 3600),
    }
}

/// Formats the difference to the other clocks. A positive number means that the clock is ahead.
fn skew(seconds: f64) -> String {
    if seconds.abs() < 1.0 {
        format!("{:+.0}ms", seconds * 1000.0)
    } else {
        format!("{seconds:+.1}s")
    }
}

/// Formats what gossip reports of a member, and the member's own state unless it is serving.
fn state(member: &MemberBody) -> String {
    let mut state = member.liveness.to_string();
    if let Some(own) = member
        .state
        .as_ref()
        .filter(|own| **own != OwnState::Serving && member.liveness == GossipState::Alive)
    {
        state = format!("{state}, {own}");
    }
    if !member.reachable && member.liveness == GossipState::Alive {
        state.push_str(", unreachable");
    }
    for cause in &member.sick {
        state = format!("{state}, {cause}");
    }
    state
}

#[cfg(test)]
mod tests;
