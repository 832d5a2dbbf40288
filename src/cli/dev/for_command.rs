//! The cluster's side of `a3 dev -- COMMAND`. Once it is ready, it prints [`ClusterVariables`] for
//! [`super::wrapper`]. It then reads each [`CommandEvent`] from stdin. Both are lines of JSON.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep};

use super::chaos::how_to_repeat;
use super::cluster::{DevCluster, POLL_INTERVAL};
use super::logs::LogReader;
use super::process::pid_of;
use super::running::RunningCluster;
use super::welcome::DevPlace;
use crate::cli::client::credentials;
use crate::cli::dev_control::socket::DIR_VARIABLE;
use crate::cli::{CliError, output};

/// How long a command may take to stop after its `a3 dev` was killed.
const ORPHAN_STOP: Duration = Duration::from_secs(2);
/// The number of each node's log lines in the report of a failure.
const REPORT_LINES: usize = 8;

/// Variables for the command. Those without a value are removed: they describe another cluster.
pub(super) type ClusterVariables = Vec<(String, Option<OsString>)>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CommandEvent {
    /// The command runs with this process id.
    Started(u32),
    Ended {
        failure: Option<String>,
    },
}

/// Lets the command begin.
pub(super) fn announce(cluster: &DevCluster, place: &DevPlace<'_>) -> Result<(), CliError> {
    let urls = cluster.nodes().map(|(node, _)| credentials::url(&node.http().to_string()));
    let files = place.security.as_ref();
    let read = |file| std::fs::read_to_string(file).map_err(|e| CliError::of_file(file, e));
    let variables: [(&str, Option<OsString>); 5] = [
        ("A3_HOST", Some(urls.collect::<Result<Vec<_>, _>>()?.join(",").into())),
        (DIR_VARIABLE, Some(place.dir.into())),
        ("A3_TOKEN", files.map(|files| read(files.token.as_path())).transpose()?.map(Into::into)),
        ("A3_CA_FILE", files.map(|files| files.certificate.clone().into())),
        ("CLUSTER_CA", files.map(|files| files.ca.clone().into())),
    ];
    output::verbatim(&json!(variables).to_string())
}

/// Waits until the other end of the pipe on stdin is closed, even by `kill -9`, and the parent's
/// command has ended. Returns how the command has failed, if it has.
pub(super) async fn parent_gone() -> Result<Option<String>, CliError> {
    let cannot = |e| CliError::Failed(format!("cannot read the pipe on stdin: {e}"));
    let stdin = io::stdin().as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd);
    let (mut lines, mut command) = (BufReader::new(stdin.map_err(cannot)?).lines(), None);
    while let Some(line) = lines.next_line().await.map_err(cannot)? {
        match serde_json::from_str(&line) {
            Ok(CommandEvent::Started(id)) => command = pid_of(id),
            Ok(CommandEvent::Ended { failure }) => return Ok(failure),
            Err(_) => {}
        }
    }
    if let Some(orphan) = command {
        stop(orphan).await;
    }
    Ok(None)
}

/// Sends SIGTERM first, so that the command can stop its own children.
async fn stop(command: Pid) {
    let deadline = Instant::now() + ORPHAN_STOP;
    // These calls fail only if the process has already ended.
    let _ = kill_process(command, Signal::TERM);
    while test_kill_process(command).is_ok() {
        if Instant::now() >= deadline {
            let _ = kill_process(command, Signal::KILL);
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what the cluster went through. The faults come last, so that they stay on the screen.
pub(super) fn report(failure: &str, running: &RunningCluster, seed: Option<u64>) -> String {
    let logs = LogReader::default().read(&running.cluster.rows(), REPORT_LINES);
    let mut lines = vec!["a3: the last lines of the nodes:".to_owned()];
    lines.extend(logs.iter().map(|line| format!("  {line}")));
    lines.push(match running.history.is_empty() {
        true => format!("a3: {failure}; there were no faults"),
        false => format!("a3: {failure}; the faults, in order (UTC):"),
    });
    lines.extend(running.history.iter().map(|fault| format!("  {fault}")));
    lines.extend(seed.map(how_to_repeat));
    lines.join("\n")
}
