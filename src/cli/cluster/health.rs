//! `a3 health`: checks whether the cluster, or one node, can serve requests. Suitable as a
//! container's health check.

use std::time::Duration;

use a3_types::{Degradation, NodeNum};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::outdated;
use crate::rest::cluster::{HealthBody, OkToStopBody};
use crate::rest::states::HealthStatus;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{NodeArg, parse_duration_arg};
use crate::toolkit::client::{Client, Host, HostArgs, block_on, with_timeout};
use crate::toolkit::output::{self, Output, from_json};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A node that takes longer than this to respond fails the check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Check whether the cluster can serve every key.
///
/// Exits with code 69 if not.
#[derive(Debug, Args)]
pub(in crate::cli) struct Health {
    /// Check only whether this node is ready for clients.
    #[arg(long)]
    ready: bool,
    /// Check whether this member can be safely stopped, for example for a restart.
    #[arg(long, value_name = "NODE", conflicts_with = "ready")]
    ok_to_stop: Option<NodeArg>,
    /// Retry until the check succeeds, with an optional time limit such as 30s.
    #[arg(long, value_name = "TIME", num_args = 0..=1, value_parser = parse_duration_arg)]
    wait: Option<Option<Duration>>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Health {
    pub(in crate::cli) fn run(mut self) -> Result<(), CliError> {
        if self.ready {
            self.target.host = self.target.host.without_dev_failover();
        }
        block_on(self.check_until_deadline())
    }

    /// Retries the check for as long as `--wait` allows. Without that flag, checks only once.
    async fn check_until_deadline(&self) -> Result<(), CliError> {
        let client = Client::new();
        let limit = self.wait.unwrap_or(Some(Duration::ZERO));
        let deadline = limit.map(|limit| Instant::now() + limit);

        loop {
            let Err(error) = self.check_once(&client).await else { return Ok(()) };
            let remaining =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if !error.is_unavailable() || remaining == Some(Duration::ZERO) {
                return Err(error);
            }

            // Never sleep past the deadline. The command can still finish late, because a check
            // that has started is allowed to run until it times out.
            sleep(remaining.unwrap_or(RETRY_INTERVAL).min(RETRY_INTERVAL)).await;
        }
    }

    /// Runs the check once, and prints the result if it passes.
    async fn check_once(&self, client: &Client) -> Result<(), CliError> {
        let path = match &self.ok_to_stop {
            Some(node) => format!("/cluster/members/{node}/ok-to-stop"),
            None if self.ready => "/readyz?verbose".to_owned(),
            None => "/cluster/health".to_owned(),
        };
        let host = &self.target.host;
        let response =
            with_timeout(CHECK_TIMEOUT, host, client.get(host, &path)).await?.error_for_status()?;
        let value = response.json()?;

        let line = if self.ready {
            "ready".to_owned()
        } else if self.ok_to_stop.is_some() {
            render_ok_to_stop(&from_json(&value)?)
        } else {
            let health: HealthBody = from_json(&value)?;
            let text = match describe_outdated(client, host, &health).await {
                Some(outdated) => format!("{}: {outdated}", health.status),
                None => summary(&health, &[], is_dev_fault(client, host, &health).await),
            };
            if health.status == HealthStatus::Unavailable {
                return Err(CliError::Unavailable(text));
            }
            text
        };

        if self.output.is_json() {
            output::print_json(&value)
        } else {
            output::print_escaped(&line)
        }
    }
}

fn render_ok_to_stop(OkToStopBody { node, slots_without_conditions }: &OkToStopBody) -> String {
    match slots_without_conditions {
        0 => format!("{node} may stop"),
        slots => format!(
            "{node} may stop. Conditional writes will then fail in {slots} two-replica slots"
        ),
    }
}

/// Names the upgrade step if members look down because their release is outdated.
async fn describe_outdated(client: &Client, host: &Host, health: &HealthBody) -> Option<String> {
    if health.members_down.is_empty() {
        return None;
    }

    let response = with_timeout(CHECK_TIMEOUT, host, client.get(host, "/cluster")).await.ok()?;
    let cluster = from_json(&response.error_for_status().ok()?.json().ok()?).ok()?;
    let lines = outdated::describe_members(&cluster);
    (!lines.is_empty()).then(|| lines.join("\n  "))
}

/// Returns true if members are down and the cluster is run by `a3 dev`, in which case the cause is
/// probably an injected fault. Only `a3 dev` nodes serve the `/dev` endpoint.
pub(super) async fn is_dev_fault(client: &Client, host: &Host, health: &HealthBody) -> bool {
    if health.members_down.is_empty() {
        return false;
    }

    let response = with_timeout(CHECK_TIMEOUT, host, client.get(host, "/dev")).await;
    response.is_ok_and(|response| response.status == 200)
}

/// Summarizes the cluster's health. If nodes are down or degraded, adds what still works and what
/// to do about it.
pub(super) fn summary(health: &HealthBody, dead_zones: &[&str], is_dev_fault: bool) -> String {
    let status = &health.status;
    let hints = match health.hints_pending {
        0 => String::new(),
        1 => "; 1 hint to deliver".to_owned(),
        hints => format!("; {hints} hints to deliver"),
    };
    if health.members_down.is_empty() && *status == HealthStatus::Healthy {
        return format!("healthy: every key has all its replicas{hints}");
    }

    let mut lines =
        vec![format!("{status}: {}{hints}", describe_causes(health, dead_zones).join("; "))];
    lines.extend(availability_lines(health));
    lines.extend(advice_lines(health, dead_zones, is_dev_fault));
    lines.join("\n  ")
}

/// Lists which kinds of requests still work and which ones fail.
fn availability_lines(health: &HealthBody) -> Vec<String> {
    let HealthBody { slots_total, slots_unavailable, .. } = health;
    let without_writes = health.slots_without_writes;
    let served = slots_total.saturating_sub(without_writes);
    let read_only = without_writes.saturating_sub(*slots_unavailable);

    let mut lines = Vec::new();
    if without_writes == 0 && health.slots_without_conditions == 0 {
        lines.push(
            "works: plain reads and writes of all keys, and also conditional writes and locks"
                .to_owned(),
        );
    } else if without_writes == 0 {
        lines.push("works: plain reads and writes of all keys".to_owned());
    } else if served > 0 {
        lines.push(format!("works: plain reads and writes in {served} of {slots_total} slots"));
    }

    let is_slow =
        health.sick.iter().any(|degradation| degradation.cause == Degradation::Slow.as_str());
    let fails = if is_slow { "late or fails" } else { "fails" };
    if read_only > 0 {
        lines.push(format!("{fails}: writes in {read_only} of {slots_total} slots"));
    }
    if *slots_unavailable > 0 {
        lines.push(format!(
            "fails: reads and writes in {slots_unavailable} of {slots_total} slots at quorum"
        ));
    }

    let no_majority = health.slots_without_conditions;
    if no_majority > 0 {
        lines.push(format!(
            "{fails}: conditional and linearizable requests in {no_majority} of {slots_total} slots"
        ));
    }

    if *slots_unavailable > 0 {
        lines.push(
            "fails: listings and exports at quorum; a3 ls --partial lists the other slots"
                .to_owned(),
        );
    }
    if health.slots_uncovered > 0 {
        lines.push("fails: prefix watches, and backups of the cluster".to_owned());
    } else if *slots_unavailable > 0 {
        lines.push("fails: backups of the cluster".to_owned());
    }

    if *slots_unavailable > 0 {
        lines.push(format!(
            "with --consistency one (REST: ?consistency=one): {}",
            describe_level_one(health)
        ));
    }
    lines
}

/// Says which requests still work at `one`.
fn describe_level_one(health: &HealthBody) -> String {
    let total = health.slots_total;
    match health.slots_without_replicas {
        0 => "all keys can be read, written and listed; reads may be stale".to_owned(),
        slots => format!(
            "all keys can be written, and {} of {total} slots can be read; reads may be stale",
            total.saturating_sub(slots)
        ),
    }
}

/// Lists what the operator should do to make the cluster healthy again.
fn advice_lines(health: &HealthBody, dead_zones: &[&str], is_dev_fault: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for degradation in &health.sick {
        lines.push(format!("to do: {}", degradation.advice));
    }
    for zone in dead_zones {
        lines.push(format!("to do: check the power and network in zone {zone}"));
    }
    for node in &health.members_not_ready {
        lines.push(format!("to do: wait for {node}; a3 status shows why it is not ready"));
    }
    if health.members_not_ready.len() > 1 {
        lines.push("to do: if they wait for each other's slots, run a3 recover instead".to_owned());
    }

    if is_dev_fault {
        lines.push("to do: clear all faults with a3 dev heal".to_owned());
    }
    if !is_dev_fault || health.if_lost.as_deref() == Some("recover") {
        lines.extend(advice_for_down_members(health));
    }

    lines
}

/// Lists the reasons why the cluster is not healthy.
fn describe_causes(health: &HealthBody, dead_zones: &[&str]) -> Vec<String> {
    let mut causes: Vec<String> =
        dead_zones.iter().map(|zone| format!("all of zone {zone} is down")).collect();
    match &health.members_down[..] {
        [] => {}
        [one] => causes.push(format!("{one} is down or unreachable")),
        many => causes.push(format!("{} are down or unreachable", many.join(", "))),
    }
    causes.extend(health.members_not_ready.iter().map(|node| format!("{node} is not ready")));
    causes.extend(health.sick.iter().map(|degradation| degradation.text.clone()));

    if causes.is_empty() {
        causes.push("replicas are unreachable".to_owned());
    }
    causes
}

/// Returns advice on what to do about the members that are down.
fn advice_for_down_members(health: &HealthBody) -> Option<String> {
    // Without --host, the command would contact n1.
    let is_first_down = health.members_down.contains(&NodeNum(1).into());
    let recover = if is_first_down { "a3 recover --host SURVIVOR" } else { "a3 recover" };

    let if_lost = match (&health.members_down[..], health.if_lost.as_deref()) {
        ([], _) => return None,
        ([_], Some("recover")) => format!("If its disk is lost: {recover}"),
        ([node], Some("replace")) => format!("If its disk is lost: a3 replace {node}"),
        ([node], _) => {
            format!(
                "If its disk is lost: a3 replace {node}. To continue without it: a3 leave {node}"
            )
        }
        (_, Some("replace")) => {
            "If their disks are lost: run a3 replace for each of them".to_owned()
        }
        _ => format!("If their disks are lost: {recover}"),
    };

    Some(format!("to do: start {} again. {if_lost}", health.members_down.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(status: &str, at_quorum: usize, unavailable: usize, down: &[u16]) -> HealthBody {
        HealthBody {
            status: status.into(),
            slots_total: 256,
            slots_at_quorum: at_quorum,
            slots_unavailable: unavailable,
            slots_without_writes: unavailable,
            slots_without_conditions: 256 - at_quorum,
            members_down: down.iter().map(|node| NodeNum(*node).into()).collect(),
            ..HealthBody::default()
        }
    }

    #[test]
    fn healthy_cluster_takes_one_line() {
        let healthy = health("healthy", 256, 0, &[]);
        assert_eq!(summary(&healthy, &[], false), "healthy: every key has all its replicas");
        let hints = HealthBody { hints_pending: 7, ..healthy };
        assert!(summary(&hints, &[], false).ends_with("; 7 hints to deliver"));
    }

    #[test]
    fn summary_says_what_works_at_one() {
        let text = |slots| {
            let outage = health("unavailable", 179, 77, &[4, 5]);
            summary(&HealthBody { slots_without_replicas: slots, ..outage }, &[], false)
        };

        assert!(text(0).contains("fails: reads and writes in 77 of 256 slots at quorum"));
        assert!(text(0).contains("=one): all keys can be read, written and listed"));
        assert!(text(26).contains("=one): all keys can be written, and 230 of 256 slots can be"));
    }

    #[test]
    fn summary_says_what_works_what_fails_and_what_to_do() {
        let text = summary(&health("degraded", 86, 0, &[2]), &[], false);
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        assert_eq!(lines[0], "degraded: n2 is down or unreachable");
        assert_eq!(lines[1], "works: plain reads and writes of all keys");
        assert_eq!(lines[2], "fails: conditional and linearizable requests in 170 of 256 slots");
        assert!(lines[3].starts_with("to do: start n2 again"), "{text}");

        let text = summary(&health("unavailable", 0, 86, &[2, 3]), &[], false);
        assert!(text.starts_with("unavailable: n2, n3 are down or unreachable\n"), "{text}");
        for part in
            ["in 170 of 256 slots", "?consistency=one", "reads and writes in 86 of 256 slots"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(text.contains("start n2, n3 again"), "{text}");
        assert!(text.ends_with("a3 recover"), "{text}");

        let text = summary(&health("degraded", 256, 0, &[2, 3]), &["b"], false);
        assert!(text.starts_with("degraded: all of zone b is down; n2, n3 are down"), "{text}");
        assert!(text.contains("and also conditional writes and locks"), "{text}");

        let text = summary(&health("unavailable", 0, 86, &[1, 2]), &[], false);
        assert!(text.ends_with("a3 recover --host SURVIVOR"), "{text}");

        let nothing = summary(&health("unavailable", 0, 256, &[2, 3]), &[], false);
        assert!(!nothing.contains("works: "), "{nothing}");
    }
}
