//! `a3 dev -- COMMAND`: runs a command with a cluster of its own.
//!
//! This process only wraps the command. A second `a3 dev` runs the cluster in a separate process
//! group (see [`super::for_command`]). That way, Ctrl-C leaves the cluster running, and the second
//! process can clean up even if this one is killed.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{getpgid, getpgrp, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::for_command::{ClusterEnvVars, CommandEvent};
use super::process::{describe_exit, pid_of};
use crate::system::StopSignals;
use crate::toolkit::{CliError, output};

// The exit codes that a shell uses when it cannot run or cannot find a command.
const EXIT_NOT_RUNNABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
/// When a signal kills a command, a shell reports this value plus the signal number.
const EXIT_SIGNAL_BASE: i32 = 128;
/// How long after receiving a signal we wait to see whether the whole process group receives it.
const GROUP_SIGNAL_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs the command and returns its exit code. If the cluster fails to start, returns the exit code
/// of the cluster process instead.
pub(super) async fn run(program: &OsStr, arguments: &[OsString]) -> Result<ExitCode, CliError> {
    let cluster_error =
        |e| CliError::Failed(format!("cannot start a cluster for the command: {e}"));
    let mut signals = StopSignals::install().map_err(cluster_error)?;
    let mut cluster = start_cluster().map_err(cluster_error)?;
    let ready = tokio::select! {
        biased;
        signal = signals.next_signal() => Err(ExitStatus::from_raw(signal.as_raw())),
        variables = read_variables(&mut cluster) => Ok(variables),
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
            let result = run_command(command.args(arguments), &mut cluster, &mut signals).await;
            Some(result.map_or_else(|error| report_spawn_error(program, &error), exit_code))
        }
        // The cluster failed to start, and has already printed the reason.
        Ok(None) => None,
        Err(status) => Some(exit_code(status)),
    };

    // `wait` closes the child's stdin, which stops the cluster.
    let cluster_status = cluster.wait().await.map_err(cluster_error)?;
    Ok(code.unwrap_or_else(|| exit_code(cluster_status)))
}

/// Starts a second `a3 dev` with the same options as this process.
fn start_cluster() -> io::Result<Child> {
    let options = std::env::args_os().skip(1).take_while(|argument| argument != "--");
    let mut command = Command::new(crate::system::binary_path()?);
    command.args(options).arg("--for-command");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn()
}

/// Reads the environment variables that the cluster process prints once it is ready. Returns `None`
/// if the process exits without printing them.
async fn read_variables(cluster: &mut Child) -> Option<ClusterEnvVars> {
    let line = BufReader::new(cluster.stdout.take()?).lines().next_line().await.ok()??;
    serde_json::from_str(&line).ok()
}

/// Runs the command to completion and forwards signals to it. Tells the cluster process when the
/// command starts and exits.
async fn run_command(
    command: &mut Command,
    cluster: &mut Child,
    signals: &mut StopSignals,
) -> io::Result<ExitStatus> {
    let mut detector = spawn_signal_detector();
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
        let was_sent_to_group = was_killed_by_signal(detector).await;
        detector = spawn_signal_detector();

        // Forward the signal only if the command has not received it already, because many
        // programs skip their cleanup on a second signal.
        if let Some(pid) = pid_of(id)
            && (!was_sent_to_group || getpgid(Some(pid)) != Ok(getpgrp()))
        {
            let _ = kill_process(pid, signal);
        }
    };

    let name = command.as_std().get_program().display();
    let has_failed = !status.success() && !is_interrupted;
    let failure = has_failed.then(|| format!("{name} {}", describe_exit(status)));
    send(cluster, &CommandEvent::Ended { failure }).await;

    if let Some(mut detector) = detector {
        let _ = detector.wait().await;
    }
    Ok(status)
}

/// Starts an idle process that detects signals sent to our whole process group. It exits when its
/// stdin closes.
///
/// The command shares our group so that it can use the terminal. Ctrl-C and `timeout` signal the
/// whole group, whereas `kill` signals only this process. We can tell the two cases apart by
/// whether the idle process dies.
fn spawn_signal_detector() -> Option<Child> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "read line"]).env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
}

/// Stops the process that `spawn_signal_detector` started, and returns whether a signal had already
/// killed it.
async fn was_killed_by_signal(detector: Option<Child>) -> bool {
    let Some(mut detector) = detector else { return false };

    // Wait briefly, because the `timeout` utility signals its child first, and the whole process
    // group a moment later.
    let stdin = detector.stdin.take();
    let _ = timeout(GROUP_SIGNAL_TIMEOUT, detector.wait()).await;

    drop(stdin);
    detector.wait().await.is_ok_and(|status| status.signal().is_some())
}

async fn send(cluster: &mut Child, event: &CommandEvent) {
    if let Some(pipe) = &mut cluster.stdin
        && let Ok(line) = serde_json::to_string(event)
    {
        // Writing fails only if the cluster process has exited, and it reports its own errors.
        let _ = pipe.write_all(format!("{line}\n").as_bytes()).await;
    }
}

fn report_spawn_error(program: &OsStr, error: &io::Error) -> ExitCode {
    let (code, reason) = match error.kind() {
        io::ErrorKind::NotFound => (EXIT_NOT_FOUND, "command not found".to_owned()),
        _ => (EXIT_NOT_RUNNABLE, error.to_string()),
    };
    output::print_note(&format!("a3: cannot run {}: {reason}", program.display()));
    code.into()
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or(status.signal().map(|signal| EXIT_SIGNAL_BASE + signal));
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}
