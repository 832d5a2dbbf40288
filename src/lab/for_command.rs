//! The process that runs the cluster for `a3 dev -- COMMAND`. Once the nodes are ready, it prints
//! [`ClusterEnvVars`] for [`super::wrapper`], and then reads [`CommandEvent`]s from stdin. Each
//! message is one line of JSON.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use a3_storage::read_identity;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep};

use super::chaos::replay_hint;
use super::cluster::{DevCluster, POLL_INTERVAL};
use super::logs::LogReader;
use super::process::pid_of;
use super::running::RunningCluster;
use super::welcome::DevWorkspace;
use crate::toolkit::client::credentials;
use crate::toolkit::client::test_clusters::TEST_CLUSTER_ID_VARIABLE;
use crate::toolkit::dev_control::socket::DEV_DIR_ENV_VAR;
use crate::toolkit::{CliError, output};

/// How long an orphaned command may take to stop after its wrapper process was killed.
const ORPHAN_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How many log lines per node a failure report includes.
const REPORT_LOG_LINES: usize = 8;

/// Environment variables for the command. A variable with the value `None` is unset, because an
/// inherited value would refer to another cluster.
pub(super) type ClusterEnvVars = Vec<(String, Option<OsString>)>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CommandEvent {
    /// The command has started with this PID.
    Started(u32),
    Ended {
        failure: Option<String>,
    },
}

/// Prints the cluster's environment variables, which tells the wrapper to start the command.
pub(super) fn print_cluster_variables(
    cluster: &DevCluster,
    workspace: &DevWorkspace<'_>,
) -> Result<(), CliError> {
    let urls = cluster
        .running_nodes()
        .map(|(node, _)| credentials::base_url(&node.http_host().to_string()));
    let hosts = urls.collect::<Result<Vec<_>, _>>()?.join(",");
    let files = workspace.security.as_ref();
    let read = |file| std::fs::read_to_string(file).map_err(|e| CliError::for_path(file, e));
    let token = files.map(|files| read(files.token.as_path())).transpose()?;
    let cluster_id =
        cluster.running_nodes().find_map(|(node, _)| read_identity(&node.data_dir).ok()??.cluster);

    let variables: [(&str, Option<OsString>); 6] = [
        ("A3_HOST", Some(hosts.into())),
        (TEST_CLUSTER_ID_VARIABLE, cluster_id.map(|id| id.to_string().into())),
        (DEV_DIR_ENV_VAR, Some(workspace.dir.into())),
        ("A3_TOKEN", token.map(Into::into)),
        ("A3_CA_FILE", files.map(|files| files.certificate.clone().into())),
        ("CLUSTER_CA", files.map(|files| files.ca.clone().into())),
    ];
    output::print_verbatim(&json!(variables).to_string())
}

/// Waits until the parent process reports that the wrapped command has exited, or until stdin
/// closes because the parent itself is gone. If the command failed, returns a description of the
/// failure.
pub(super) async fn wait_for_parent() -> Result<Option<String>, CliError> {
    let read_error = |e| CliError::Failed(format!("cannot read the pipe on stdin: {e}"));
    let stdin = io::stdin().as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd);
    let mut lines = BufReader::new(stdin.map_err(read_error)?).lines();

    let mut command = None;
    while let Some(line) = lines.next_line().await.map_err(read_error)? {
        match serde_json::from_str(&line) {
            Ok(CommandEvent::Started(id)) => command = pid_of(id),
            Ok(CommandEvent::Ended { failure }) => return Ok(failure),
            Err(_) => {}
        }
    }

    if let Some(orphan) = command {
        stop_orphaned_command(orphan).await;
    }
    Ok(None)
}

/// Stops an orphaned command. SIGTERM comes first, so that the command can stop its own children.
async fn stop_orphaned_command(command: Pid) {
    let deadline = Instant::now() + ORPHAN_STOP_TIMEOUT;
    // These calls fail only if the process has already exited.
    let _ = kill_process(command, Signal::TERM);

    while test_kill_process(command).is_ok() {
        if Instant::now() >= deadline {
            let _ = kill_process(command, Signal::KILL);
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Reports the logs and faults of a failed run. The faults come last, so that they stay on screen.
pub(super) fn failure_report(failure: &str, running: &RunningCluster, seed: Option<u64>) -> String {
    let logs = LogReader::default().read(&running.cluster.node_rows(), REPORT_LOG_LINES);
    let mut lines = vec!["a3: the last lines of the nodes' logs:".to_owned()];
    lines.extend(logs.iter().map(|line| format!("  {line}")));

    if running.history.is_empty() {
        lines.push(format!("a3: {failure}; no faults were injected"));
    } else {
        lines.push(format!("a3: {failure}; fault history (times in UTC):"));
    }
    lines.extend(running.history.iter().map(|fault| format!("  {fault}")));
    lines.extend(seed.map(replay_hint));
    lines.join("\n")
}
