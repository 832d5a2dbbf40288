//! The process of one node, and the pipe on its stdin.
//!
//! Invariant: nothing here waits for the pipe, because a paused node does not read.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use bytes::{Buf as _, Bytes};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::super::CliError;
use super::logs::tail;

/// The number of log lines that are shown when a node fails.
const TAIL_LINES: usize = 20;
/// Settings that would contradict the plan. The nodes inherit all others from the environment.
const NOT_INHERITED: &[&str] = &[
    "BIND_ADDR",
    "HTTP_BIND_ADDR",
    "ADVERTISE_ADDR",
    "CLUSTER_CA",
    "MESH_INSECURE",
    "HTTP_INSECURE",
    "TLS_CERT",
    "TLS_KEY",
    "GOSSIP_PORT",
    "ZONE",
    "SEEDS",
    "REJOIN",
    "CLUSTER_SIZE",
];

/// Divides the machine's cores among the nodes. More threads would only compete for them.
fn worker_threads(nodes: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.div_ceil(nodes.max(1))
}

/// The process of a node. It may have ended since the last check.
pub(super) struct DevProcess {
    pub(super) child: Child,
    pub(super) pid: u32,
    /// Also keeps the node alive: the node stops when this pipe closes.
    pub(super) pipe: StatePipe,
    /// Whether the process was asked to stop.
    pub(super) stopping: bool,
    pub(super) paused: bool,
}

impl DevProcess {
    /// Starts a node of the cluster in `dir`. The node waits for the first line on its pipe.
    pub(super) fn start(
        program: &Path,
        arguments: &[OsString],
        log: &Path,
        dir: &Path,
        nodes: usize,
        events: OwnedFd,
    ) -> io::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        let mut command = Command::new(program);
        command.args(arguments).args(["--parent-pipe", "--dev-dir"]).arg(dir);
        for name in NOT_INHERITED {
            command.env_remove(name);
        }
        if std::env::var_os("LOG_FORMAT").is_none() {
            // People read these logs.
            command.env("LOG_FORMAT", "text");
        }
        if std::env::var_os("MEMORY_BYTES_MAX").is_none() {
            command.env("MEMORY_BYTES_MAX", crate::server::memory::shared_by(nodes).to_string());
        }
        if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
            command.env("TOKIO_WORKER_THREADS", worker_threads(nodes).to_string());
        }

        command.stdin(Stdio::piped()).stdout(events).stderr(log);
        let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
        let (Some(pid), Some(stdin)) = (child.id(), child.stdin.take()) else {
            return Err(io::Error::other("it exited at once"));
        };
        let pipe = StatePipe::new(stdin.into_owned_fd()?)?;
        Ok(Self { child, pid, pipe, stopping: false, paused: false })
    }

    /// Asks the process to stop, or kills it.
    pub(super) fn stop(&mut self, kill: bool) {
        self.stopping = true;
        self.signal(if kill { Signal::KILL } else { Signal::TERM });
        // A paused process handles no SIGTERM.
        self.resume();
    }

    pub(super) fn pause(&mut self) {
        self.paused = true;
        self.signal(Signal::STOP);
    }

    /// Also resumes a process that was paused by hand.
    pub(super) fn resume(&mut self) {
        self.paused = false;
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        // The process may have ended meanwhile.
        let _ = pid_of(self.pid).map(|pid| kill_process(pid, signal));
    }
}

/// A pipe for lines, each of which replaces all earlier ones.
pub(super) struct StatePipe {
    file: File,
    /// The rest of the line that is being written.
    rest: Bytes,
    /// The newest line, if it has not begun.
    next: Option<Bytes>,
}

impl StatePipe {
    fn new(pipe: OwnedFd) -> io::Result<Self> {
        fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        Ok(Self { file: pipe.into(), rest: Bytes::new(), next: None })
    }

    pub(super) fn send(&mut self, line: Bytes) {
        self.next = Some(line);
        self.flush();
    }

    /// Writes as much as the pipe takes now.
    pub(super) fn flush(&mut self) {
        loop {
            if self.rest.is_empty() {
                let Some(next) = self.next.take() else { return };
                self.rest = next;
            }
            match self.file.write(&self.rest) {
                Ok(written @ 1..) => self.rest.advance(written),
                // The pipe is full, or the node has ended.
                _ => return,
            }
        }
    }
}

/// Describes how a process ended.
pub(super) fn exit_text(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}

/// Returns an error with the end of the node's log.
pub(super) fn failed(what: &str, log: &Path) -> CliError {
    let tail = tail(log, TAIL_LINES).join("\n  ");
    CliError::Failed(format!("{what}\n  {tail}\n  (the end of {})", log.display()))
}

pub(super) fn pid_of(id: u32) -> Option<Pid> {
    i32::try_from(id).ok().and_then(Pid::from_raw)
}

/// Whether the shell of another terminal runs this program for the word `a3`.
pub(super) fn is_a3(program: &Path) -> bool {
    is_installed(program, &std::env::var_os("PATH").unwrap_or_default())
}

fn is_installed(program: &Path, path: &OsStr) -> bool {
    let mut folders = std::env::split_paths(path).filter(|dir| !is_of_one_terminal(dir));
    let found = folders.find_map(|dir| dir.join("a3").canonicalize().ok());
    found.is_some() && found == program.canonicalize().ok()
}

/// Whether this folder is in `PATH` only through `uvx`, `npx` or an activated environment.
fn is_of_one_terminal(dir: &Path) -> bool {
    dir.is_relative()
        || dir.ends_with("node_modules/.bin")
        || ["pyvenv.cfg", "conda-meta"].iter().any(|mark| dir.with_file_name(mark).exists())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn program_of_a_virtual_environment_is_installed_only_with_a_link_outside() {
        let home = tempfile::tempdir().unwrap();
        let (bin, program) = (home.path().join("bin"), home.path().join("bin/a3"));
        std::fs::create_dir(&bin).unwrap();
        File::create(&program).unwrap();
        let path = std::env::join_paths([bin.as_path(), home.path()]).unwrap();
        assert!(is_installed(&program, &path));
        File::create(home.path().join("pyvenv.cfg")).unwrap();
        assert!(!is_installed(&program, &path));
        std::os::unix::fs::symlink(&program, home.path().join("a3")).unwrap();
        assert!(is_installed(&program, &path));
    }

    #[test]
    fn full_pipe_never_blocks_and_later_gets_whole_lines_and_the_newest() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut pipe = StatePipe::new(writer.into()).unwrap();
        let line = |digit: u8| [vec![digit; 700_000], vec![b'\n']].concat();
        (b'1'..=b'9').for_each(|digit| pipe.send(line(digit).into()));
        let (mut read, mut piece) = (Vec::new(), vec![0; 1 << 16]);
        while !read.ends_with(b"9\n") {
            let length = reader.read(&mut piece).unwrap();
            read.extend(&piece[..length]);
            pipe.flush();
        }
        let lines: Vec<&[u8]> = read.split_inclusive(|byte| *byte == b'\n').collect();
        assert!(lines.len() < 9 && lines.iter().all(|read| *read == line(read[0])));
    }
}
