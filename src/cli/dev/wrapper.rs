//! `a3 dev -- COMMAND`: runs a command with a cluster of its own.
//!
//! This process only wraps the command. A second `a3 dev` runs the cluster, in another process
//! group: see [`super::for_command`]. Ctrl-C thus leaves the cluster running, and the second process
//! cleans up even if this one is killed.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{getpgid, getpgrp, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::for_command::{ClusterVariables, CommandEvent};
use super::process::{exit_text, pid_of};
use crate::cli::{CliError, output};
use crate::system::StopSignals;

/// The exit codes of a shell for a command that it cannot run, or cannot find.
const EXIT_NOT_RUNNABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
/// A shell adds this to the number of the signal that has killed a command.
const EXIT_SIGNAL_BASE: i32 = 128;
/// How much later than this process its group may get the same signal.
const WITNESS_WAIT: Duration = Duration::from_millis(100);

/// Returns the exit code of the command, or that of the cluster if it does not start.
pub(super) async fn run(program: &OsStr, arguments: &[OsString]) -> Result<ExitCode, CliError> {
    let cannot = |e| CliError::Failed(format!("cannot run a cluster for the command: {e}"));
    let mut signals = StopSignals::install().map_err(cannot)?;
    let mut cluster = start_cluster().map_err(cannot)?;
    let ready = tokio::select! {
        biased;
        signal = signals.next_signal() => Err(ExitStatus::from_raw(signal.as_raw())),
        variables = variables_of(&mut cluster) => Ok(variables),
    };
    let code = match ready {
        Ok(Some(variables)) => {
            let mut command = Command::new(program);
            for (name, value) in variables {
                match value {
                    Some(value) => command.env(name, value),
                    None => command.env_remove(name),
                };
            }
            let ran = run_command(command.args(arguments), &mut cluster, &mut signals).await;
            Some(ran.map_or_else(|error| not_started(program, &error), exit_code))
        }
        // The cluster has printed its error.
        Ok(None) => None,
        Err(interrupted) => Some(exit_code(interrupted)),
    };
    // Waiting closes the pipe, which stops the cluster.
    let stopped = cluster.wait().await.map_err(cannot)?;
    Ok(code.unwrap_or_else(|| exit_code(stopped)))
}

/// Starts `a3 dev` with the options of this process.
fn start_cluster() -> io::Result<Child> {
    let options = std::env::args_os().skip(1).take_while(|argument| argument != "--");
    let mut command = Command::new(crate::system::own_binary()?);
    command.args(options).arg("--for-command");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn()
}

/// Waits until the cluster is ready. Its further lines on stdout are discarded.
async fn variables_of(cluster: &mut Child) -> Option<ClusterVariables> {
    let line = BufReader::new(cluster.stdout.take()?).lines().next_line().await.ok()??;
    serde_json::from_str(&line).ok()
}

async fn run_command(
    command: &mut Command,
    cluster: &mut Child,
    signals: &mut StopSignals,
) -> io::Result<ExitStatus> {
    let mut group = witness();
    let mut child = command.spawn()?;
    let id = child.id().unwrap_or_default();
    send(cluster, &CommandEvent::Started(id)).await;
    let mut is_interrupted = false;
    let status = loop {
        let signal = tokio::select! {
            biased;
            signal = signals.next_signal() => signal,
            status = child.wait() => break status?,
        };
        is_interrupted = true;
        let is_for_group = has_died(group).await;
        group = witness();
        // Many programs skip their cleanup at a second signal.
        let lacks_it = |pid: &_| !is_for_group || getpgid(Some(*pid)) != Ok(getpgrp());
        let _ = pid_of(id).filter(lacks_it).map(|pid| kill_process(pid, signal));
    };
    let name = command.as_std().get_program().display();
    let failure =
        (!status.success() && !is_interrupted).then(|| format!("{name} {}", exit_text(status)));
    send(cluster, &CommandEvent::Ended { failure }).await;
    if let Some(mut witness) = group {
        let _ = witness.wait().await;
    }
    Ok(status)
}

/// Starts an idle process in this process group, which ends when its stdin closes.
///
/// The command is in this group, too, so that it can use the terminal. Ctrl-C and `timeout` signal
/// the whole group, and `kill` only this process. The death of the witness shows the difference.
fn witness() -> Option<Child> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "read line"]).env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
}

/// Ends a witness, and returns whether a signal has killed it before.
async fn has_died(witness: Option<Child>) -> bool {
    let Some(mut witness) = witness else { return false };
    // `timeout` signals its child first, and the group a moment later.
    let stdin = witness.stdin.take();
    let _ = timeout(WITNESS_WAIT, witness.wait()).await;
    drop(stdin);
    witness.wait().await.is_ok_and(|status| status.signal().is_some())
}

async fn send(cluster: &mut Child, event: &CommandEvent) {
    if let (Some(pipe), Ok(line)) = (&mut cluster.stdin, serde_json::to_string(event)) {
        // A cluster that has failed has printed its error.
        let _ = pipe.write_all(format!("{line}\n").as_bytes()).await;
    }
}

fn not_started(program: &OsStr, error: &io::Error) -> ExitCode {
    let (code, why) = match error.kind() {
        io::ErrorKind::NotFound => (EXIT_NOT_FOUND, "command not found".to_owned()),
        _ => (EXIT_NOT_RUNNABLE, error.to_string()),
    };
    output::note(&format!("a3: cannot run {}: {why}", program.display()));
    code.into()
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| EXIT_SIGNAL_BASE + signal));
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}
