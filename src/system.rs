//! The real implementations of the ports [`Clock`], [`Entropy`] and [`Spawn`], and other services
//! of the operating system: stop signals, the open-file limit and systemd notifications.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use a3_ports::{Clock, Entropy, Spawn};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use rustix::process::{self, Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Disables transparent huge pages for this process. An idle node would only partly fill them,
/// wasting 13 MiB.
pub(crate) fn disable_huge_pages() {
    // Old kernels may not support this, in which case the node just uses more memory.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// The wall clock of the machine.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "`SystemClock` has to read the real system time")]
    fn wall_ms(&self) -> u64 {
        // If the clock is set to before 1970, return 0. The clock-skew check then keeps the node
        // from coordinating writes.
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
    }
}

/// A random number generator seeded by the operating system.
#[derive(Debug)]
pub struct SystemEntropy(Mutex<StdRng>);

impl Default for SystemEntropy {
    fn default() -> Self {
        Self(Mutex::new(StdRng::from_os_rng()))
    }
}

impl SystemEntropy {
    /// Returns a deterministic generator for tests.
    pub fn seeded(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

impl Entropy for SystemEntropy {
    fn u64(&self) -> u64 {
        self.0.lock().next_u64()
    }
}

/// A group of tokio tasks that are canceled together when the node stops.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    stop_signal: CancellationToken,
}

impl Tasks {
    /// Cancels every task at its next await point and waits for all of them to exit.
    pub async fn stop(&self) {
        self.stop_signal.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

impl Spawn for Tasks {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop_signal.clone();
        self.tracker.spawn(async move {
            stop.run_until_cancelled(task).await;
        });
    }
}

/// Signals that arrive within this interval count as one stop request. A process can receive the
/// same signal twice, because `timeout(1)` and terminals send it to both the process and its group.
const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(300);

/// Listens for SIGTERM, SIGINT (Ctrl-C) and SIGHUP (the terminal was closed). SIGHUP stays ignored
/// if the process was started with `nohup` or a similar tool.
#[derive(Debug)]
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Option<Signal>,
    last_signal_at: Option<Instant>,
}

impl StopSignals {
    /// Installs the handlers. From then on, these signals no longer terminate the process.
    ///
    /// # Errors
    /// Fails if the system rejects a handler.
    pub(crate) fn install() -> io::Result<Self> {
        let hang_up = SignalKind::hangup();
        let ignores_hang_up = match std::fs::read_to_string("/proc/self/status") {
            Ok(status) => is_ignored(&status, hang_up),
            // Only Linux has this file. Elsewhere, assume `nohup` if stdout is not a terminal. If
            // that guess is wrong, SIGHUP kills the process, which is no worse than a crash.
            Err(_) => !io::stdout().is_terminal(),
        };

        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: if ignores_hang_up { None } else { Some(signal(hang_up)?) },
            last_signal_at: None,
        })
    }

    /// Waits for the next stop request.
    pub(crate) async fn next(&mut self) {
        self.next_signal().await;
    }

    /// Waits for the next stop request and returns its signal.
    pub(crate) async fn next_signal(&mut self) -> process::Signal {
        loop {
            let hang_up = async {
                match &mut self.hang_up {
                    Some(signal) => drop(signal.recv().await),
                    None => std::future::pending().await,
                }
            };
            let signal = tokio::select! {
                biased;
                _ = self.terminate.recv() => process::Signal::TERM,
                _ = self.interrupt.recv() => process::Signal::INT,
                () = hang_up => process::Signal::HUP,
            };

            let now = Instant::now();
            let previous = self.last_signal_at.replace(now);
            if previous.is_none_or(|previous| now - previous >= DEBOUNCE_INTERVAL) {
                return signal;
            }
        }
    }
}

/// Whether a process ignores a signal, according to its `/proc/self/status`. Returns false if the
/// status cannot be parsed.
fn is_ignored(status: &str, signal: SignalKind) -> bool {
    let mask = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal.as_raw_value() - 1) & 1 == 1)
}

/// The highest open-file limit that macOS accepts (`OPEN_MAX`), even if it reports a higher one.
const OPEN_FILES_MAX_MACOS: u64 = 10_240;

/// Raises the open-file limit, which includes sockets, as far as the system allows and returns it.
/// Shells start programs with a low default: 1024 on Linux and 256 on macOS.
pub fn raise_open_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let count = |limit: Option<u64>| limit.unwrap_or(u64::MAX);

    for candidate in [limit.maximum, Some(OPEN_FILES_MAX_MACOS)] {
        let new_limit = Rlimit { current: candidate, maximum: limit.maximum };
        let is_higher = count(candidate) > count(limit.current);
        if is_higher && setrlimit(Resource::Nofile, new_limit).is_ok() {
            return count(candidate);
        }
    }
    count(limit.current)
}

/// Returns the host name of this machine.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Sends lines such as `READY=1` to systemd (`sd_notify(3)`). Does nothing if `NOTIFY_SOCKET` is
/// not set.
///
/// # Errors
/// Fails if the socket cannot be reached.
pub(crate) fn notify_service_manager(lines: &str) -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |socket| send_notification(&socket, lines))
}

/// Sends `lines` to a Unix socket, given as a path or as an abstract name that starts with `@`.
fn send_notification(socket: &OsStr, lines: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => abstract_address(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(lines.as_bytes(), &address).map(drop)
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt as _;
    SocketAddr::from_abstract_name(name)
}

/// Always fails, because abstract sockets exist only on Linux.
#[cfg(not(target_os = "linux"))]
fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the path of this binary. If it was started as `ld-linux.so a3`, the kernel reports the
/// path of the dynamic loader, so we use `argv[0]` instead.
///
/// # Errors
/// Fails if the path cannot be determined.
pub fn binary_path() -> io::Result<std::path::PathBuf> {
    let executable = std::env::current_exe()?;
    let name = executable.file_name().unwrap_or_default().to_string_lossy();
    match std::env::args_os().next() {
        Some(path) if name.starts_with("ld-") && name.contains(".so") => std::path::absolute(path),
        _ => Ok(executable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_process_status() {
        let ignored = |status: &str| {
            [SignalKind::hangup(), SignalKind::interrupt()].map(|signal| is_ignored(status, signal))
        };

        assert_eq!(
            ignored("SigBlk:\tffffffffffffffff\nSigIgn:\t0000000000001001\nSigCgt:\t0\n"),
            [true, false]
        );
        assert_eq!(ignored("SigIgn:\t0000000000001002\n"), [false, true]);
        assert_eq!((ignored(""), ignored("SigIgn:\tx\n")), ([false; 2], [false; 2]));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn service_manager_is_notified_on_both_kinds_of_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("@a3-test-{}", std::process::id());
        let abstract_socket = abstract_address(&name.as_bytes()[1..]).unwrap();

        for (socket, address) in [
            (UnixDatagram::bind(&path).unwrap(), path.as_os_str()),
            (UnixDatagram::bind_addr(&abstract_socket).unwrap(), OsStr::new(&name)),
        ] {
            send_notification(address, "READY=1\nSTATUS=serves").unwrap();
            let mut buffer = [0; 64];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1\nSTATUS=serves");
        }

        assert!(send_notification(OsStr::new("/nowhere/at/all"), "READY=1").is_err());
    }
}
