//! Explains why a cluster cannot start after the same mishap has hit most of its databases.

use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_storage::{DatabaseProblem, can_restore_log, pending_problem, read_identity};
use a3_types::majority;

use super::plan::{DevNodePlan, node_data_dir};
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, with_timeout};
use crate::toolkit::output::shell::quoted_path;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

struct WaitingNode {
    number: u16,
    data_dir: PathBuf,
    problem: DatabaseProblem,
}

/// Checks that enough members are intact to rebuild the others.
///
/// # Errors
/// Fails with the problem of each node, and the ways out.
pub(super) async fn check_majority_intact(
    client: &Client,
    dir: &Path,
    nodes: &[DevNodePlan],
) -> Result<(), CliError> {
    let numbers: Vec<u16> = nodes.iter().map(|node| node.number).collect();
    if stranded_nodes(dir, &numbers).is_none() {
        return Ok(());
    }

    // Until a node responds, its directory may still describe an earlier start.
    for node in nodes {
        let host = node.http_host();
        if with_timeout(PROBE_TIMEOUT, &host, client.get(&host, "/readyz")).await.is_err() {
            return Ok(());
        }
    }

    match stranded_nodes(dir, &numbers) {
        Some(waiting) => Err(CliError::Failed(explain(dir, &numbers, &waiting))),
        None => Ok(()),
    }
}

/// Returns the nodes that are waiting for admission, if the others are too few to grant it.
fn stranded_nodes(dir: &Path, nodes: &[u16]) -> Option<Vec<WaitingNode>> {
    let mut waiting = Vec::new();
    for &number in nodes {
        let data_dir = node_data_dir(dir, number);
        if let Some(problem) = pending_problem(&data_dir) {
            waiting.push(WaitingNode { number, data_dir, problem });
        }
    }

    let identity = read_identity(&waiting.first()?.data_dir).ok()??;
    let member_count = nodes.len().max(identity.known_addresses.len() + 1);
    (member_count - waiting.len() < majority(member_count)).then_some(waiting)
}

fn explain(dir: &Path, nodes: &[u16], waiting: &[WaitingNode]) -> String {
    let mut lines =
        vec!["too few nodes have a usable database (a3.db) to rebuild the others".to_owned()];
    for WaitingNode { number, problem, .. } in waiting {
        lines.push(format!("  n{number}: {problem}"));
    }

    lines.push("No file was moved or deleted. Do one of these, and start again:".to_owned());
    lines.push("  - Undo the change, or put the original files back.".to_owned());
    let is_log_kept = |node: &&WaitingNode| {
        node.problem == DatabaseProblem::LogLost && can_restore_log(&node.data_dir)
    };
    let nodes_with_log: Vec<_> = waiting.iter().filter(is_log_kept).collect();
    if !nodes_with_log.is_empty() {
        lines.push("    If you deleted a3.db-wal and have not changed a3.db since:".to_owned());
    }
    for node in nodes_with_log {
        let log = quoted_path(&node.data_dir.join("a3.db-wal"));
        lines.push(format!("      cp {log}.link {log}"));
    }

    let incomplete: Vec<String> = waiting
        .iter()
        .filter(|node| node.problem.can_accept_loss())
        .map(|node| quoted_path(&node.data_dir))
        .collect();
    if !incomplete.is_empty() {
        lines.push("  - Continue with what the databases contain, and lose later writes:".into());
        lines.push(format!("      a3 recover --accept-loss {}", incomplete.join(" ")));
    }

    lines.push("  - Start over with a new --dir, and keep this one.".to_owned());
    let mut databases: Vec<PathBuf> =
        nodes.iter().map(|number| node_data_dir(dir, *number).join("a3.db")).collect();
    databases.retain(|database| has_content(database));
    if !databases.is_empty() {
        lines.push("    To copy the remaining keys into the new cluster once it is up:".to_owned());
    }
    for node in waiting.iter().filter(|node| node.problem == DatabaseProblem::LogOfOtherRun) {
        // The export would apply this log to a database that it does not belong to.
        let log = quoted_path(&node.data_dir.join("a3.db-wal"));
        lines.push(format!("      mv {log} {log}.other"));
    }
    for database in databases {
        lines.push(format!("      a3 export --backup {} | a3 import -", quoted_path(&database)));
    }

    lines.join("\n")
}

fn has_content(file: &Path) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.len() > 0)
}
