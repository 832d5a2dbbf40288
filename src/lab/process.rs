//! A node's process, and the pipe that feeds the cluster state to its stdin.
//!
//! Invariant: nothing here blocks on the pipe, because a paused node does not read from it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use bytes::{Buf as _, Bytes};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::logs::tail;
use crate::config::is_loopback;
use crate::toolkit::dev_control::state::leave_marker_path;
use crate::toolkit::{CliError, output};

/// The number of log lines that are shown when a node fails.
const TAIL_LINES: usize = 20;
/// Settings that nodes must not inherit from the environment, because they would conflict with the
/// cluster's configuration.
const EXCLUDED_SETTINGS: &[&str] = &[
    "BIND_ADDR",
    "HTTP_BIND_ADDR",
    "ADVERTISE_ADDR",
    "CLUSTER_CA",
    "MESH_INSECURE",
    "HTTP_OPEN",
    "HTTP_INSECURE",
    "TLS_CERT",
    "TLS_KEY",
    "GOSSIP_PORT",
    "ZONE",
    "SEEDS",
    "REJOIN",
    "CLUSTER_SIZE",
];

/// Warns a user who expects the nodes to be reachable from the network. They never are, because
/// anyone who can reach them can inject faults.
pub(super) fn warn_if_bind_address_ignored() {
    let is_public = |name: &&str| {
        std::env::var(name).is_ok_and(|address| !address.is_empty() && !is_loopback(&address))
    };
    let Some(name) = ["HTTP_BIND_ADDR", "BIND_ADDR"].into_iter().find(is_public) else { return };

    output::print_note(&format!(
        "a3: warning: {name} has no effect, because a3 dev listens only on 127.0.0.1. Forward its \
         ports with ssh -L or your editor, or start the container with --network host. To serve \
         other machines, use a3 serve"
    ));
}

fn set_environment(command: &mut Command, node_count: usize) {
    for name in EXCLUDED_SETTINGS {
        command.env_remove(name);
    }

    if std::env::var_os("LOG_FORMAT").is_none() {
        // These logs are read by people rather than by a log collector.
        command.env("LOG_FORMAT", "text");
    }
    if std::env::var_os("MEMORY_BYTES_MAX").is_none() {
        command.env(
            "MEMORY_BYTES_MAX",
            crate::server::memory::budget_per_node(node_count).to_string(),
        );
    }
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        command.env("TOKIO_WORKER_THREADS", worker_threads(node_count).to_string());
    }
}

/// Returns the number of worker threads per node. The nodes share the machine's cores, so each one
/// gets an equal part of them.
fn worker_threads(node_count: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.div_ceil(node_count.max(1))
}

/// A node's process, which may have exited since it was last checked.
pub(super) struct DevProcess {
    pub(super) child: Child,
    pub(super) pid: u32,
    /// The pipe to the node's stdin. Closing the pipe stops the node.
    pub(super) pipe: StatePipe,
    /// Whether the process was asked to stop.
    pub(super) stopping: bool,
    pub(super) paused: bool,
}

impl DevProcess {
    /// Starts a node of the cluster in `dir`. The node waits until the first line arrives on stdin.
    pub(super) fn start(
        binary: &Path,
        arguments: &[OsString],
        log: &Path,
        dir: &Path,
        node_count: usize,
        events: OwnedFd,
    ) -> io::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        let mut command = Command::new(binary);
        command.args(arguments).args(["--parent-pipe", "--dev-dir"]).arg(dir);
        set_environment(&mut command, node_count);
        command.stdin(Stdio::piped()).stdout(events).stderr(log);

        let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
        let Some((pid, stdin)) = child.id().zip(child.stdin.take()) else {
            return Err(io::Error::other("the process exited immediately"));
        };
        let pipe = StatePipe::new(stdin.into_owned_fd()?)?;
        Ok(Self { child, pid, pipe, stopping: false, paused: false })
    }

    /// Asks the process to stop, or kills it.
    pub(super) fn stop(&mut self, kill: bool) {
        self.stopping = true;
        self.signal(if kill { Signal::KILL } else { Signal::TERM });
        // A paused process cannot handle SIGTERM.
        self.resume();
    }

    pub(super) fn pause(&mut self) {
        self.paused = true;
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT unconditionally, in case the user paused the process by hand.
    pub(super) fn resume(&mut self) {
        self.paused = false;
        self.signal(Signal::CONT);
    }

    /// Returns whether the process exited because its node has left the cluster in `dir`, and
    /// removes the file that says so.
    pub(super) fn take_leave_marker(&self, dir: &Path) -> bool {
        std::fs::remove_file(leave_marker_path(dir, self.pid)).is_ok()
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = pid_of(self.pid) {
            // The process may already have exited.
            let _ = kill_process(pid, signal);
        }
    }
}

/// A non-blocking pipe that sends state updates to a node, one per line. If the node falls behind,
/// intermediate updates are dropped and only the latest is sent.
pub(super) struct StatePipe {
    file: File,
    /// The rest of the line that is being written.
    unsent_bytes: Bytes,
    /// The latest line, which is waiting for the current one to be written.
    next: Option<Bytes>,
}

impl StatePipe {
    fn new(pipe: OwnedFd) -> io::Result<Self> {
        fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        Ok(Self { file: pipe.into(), unsent_bytes: Bytes::new(), next: None })
    }

    pub(super) fn send(&mut self, line: Bytes) {
        self.next = Some(line);
        self.flush();
    }

    /// Writes as much as the pipe accepts without blocking.
    pub(super) fn flush(&mut self) {
        loop {
            if self.unsent_bytes.is_empty() {
                let Some(next) = self.next.take() else { return };
                self.unsent_bytes = next;
            }

            match self.file.write(&self.unsent_bytes) {
                Ok(written @ 1..) => self.unsent_bytes.advance(written),
                // The pipe is full, or the node has exited.
                _ => return,
            }
        }
    }
}

/// Describes how a process exited.
pub(super) fn describe_exit(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}

/// Builds an error that shows `message` followed by the tail of a node's log.
pub(super) fn error_with_log(message: &str, log: &Path) -> CliError {
    let tail = tail(log, TAIL_LINES).join("\n  ");
    with_thread_limit_advice(format!("{message}\n  {tail}\n  (last lines of {})", log.display()))
}

/// Builds the error for a node that did not start. The system reports a thread limit only as
/// "Resource temporarily unavailable", and any part of a node may be the one that hits it.
pub(super) fn with_thread_limit_advice(mut message: String) -> CliError {
    if message.contains(&Errno::AGAIN.to_string()) {
        message.push_str(
            "\n  You have probably reached your limit on processes and threads. Raise it \
             (ulimit -u, or a container's --pids-limit), set TOKIO_WORKER_THREADS=1, or use fewer \
             nodes",
        );
    }
    CliError::Failed(message)
}

pub(super) fn pid_of(id: u32) -> Option<Pid> {
    i32::try_from(id).ok().and_then(Pid::from_raw)
}

/// Whether typing `a3` in another terminal would run this binary.
pub(super) fn is_on_path(binary: &Path) -> bool {
    is_installed(binary, &std::env::var_os("PATH").unwrap_or_default())
}

fn is_installed(binary: &Path, path: &OsStr) -> bool {
    let mut dirs = std::env::split_paths(path).filter(|dir| !is_temporary_path_entry(dir));
    let found = dirs.find_map(|dir| dir.join("a3").canonicalize().ok());
    found.is_some() && found == binary.canonicalize().ok()
}

/// Whether `dir` is on the `PATH` only because of `uvx`, `npx` or an active virtual environment.
fn is_temporary_path_entry(dir: &Path) -> bool {
    dir.is_relative()
        || dir.ends_with("node_modules/.bin")
        || ["pyvenv.cfg", "conda-meta"].iter().any(|marker| dir.with_file_name(marker).exists())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn binary_in_a_virtual_environment_counts_as_installed_only_if_linked_from_outside() {
        let home = tempfile::tempdir().unwrap();
        let bin = home.path().join("bin");
        let binary = bin.join("a3");
        std::fs::create_dir(&bin).unwrap();
        File::create(&binary).unwrap();
        let path = std::env::join_paths([bin.as_path(), home.path()]).unwrap();
        assert!(is_installed(&binary, &path));

        File::create(home.path().join("pyvenv.cfg")).unwrap();
        assert!(!is_installed(&binary, &path));

        std::os::unix::fs::symlink(&binary, home.path().join("a3")).unwrap();
        assert!(is_installed(&binary, &path));
    }

    #[test]
    fn full_pipe_never_blocks_and_delivers_whole_lines_up_to_the_latest() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut pipe = StatePipe::new(writer.into()).unwrap();
        let line = |digit: u8| [vec![digit; 700_000], vec![b'\n']].concat();
        for digit in b'1'..=b'9' {
            pipe.send(line(digit).into());
        }

        let mut received = Vec::new();
        let mut buffer = vec![0; 1 << 16];
        while !received.ends_with(b"9\n") {
            let length = reader.read(&mut buffer).unwrap();
            received.extend(&buffer[..length]);
            pipe.flush();
        }

        let lines: Vec<&[u8]> = received.split_inclusive(|byte| *byte == b'\n').collect();
        assert!(lines.len() < 9);
        assert!(lines.iter().all(|bytes| *bytes == line(bytes[0])));
    }

    #[test]
    fn thread_limit_is_named_only_if_it_may_be_the_cause() {
        let message = |errno| with_thread_limit_advice(io::Error::from(errno).to_string());

        assert!(message(Errno::AGAIN).to_string().contains("ulimit -u"));
        assert!(!message(Errno::NOSPC).to_string().contains("ulimit -u"));
    }
}
