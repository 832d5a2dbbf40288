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

/// Keeps the system from giving huge pages to this process. An idle node would fill them only in
/// part, and need 13 MiB more.
pub fn disable_huge_pages() {
    // An old kernel may not know this. Then the node needs more memory.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// The wall clock of the machine.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this file owns the wall clock")]
    fn wall_ms(&self) -> u64 {
        // A clock before 1970 reads as 1970. The clock-skew check then keeps the node from
        // coordinating writes.
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
    }
}

/// A random number generator with a seed from the operating system.
#[derive(Debug)]
pub struct SystemEntropy(Mutex<StdRng>);

impl Default for SystemEntropy {
    fn default() -> Self {
        Self(Mutex::new(StdRng::from_os_rng()))
    }
}

impl SystemEntropy {
    /// Returns a generator with the same numbers in each run, for tests.
    pub fn seeded(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

impl Entropy for SystemEntropy {
    fn u64(&self) -> u64 {
        self.0.lock().next_u64()
    }
}

/// Tasks on the tokio runtime, which end when the node stops.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    /// Cancels every task at its next await and waits until all have ended.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

impl Spawn for Tasks {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tracker.spawn(async move {
            stop.run_until_cancelled(task).await;
        });
    }
}

/// Signals within this time count as one request. `timeout` and a closing terminal signal a process
/// and then its group, so the process receives two signals.
const SAME_REQUEST: Duration = Duration::from_millis(300);

/// Listens for SIGTERM, Ctrl-C and the end of the terminal (SIGHUP). SIGHUP stays ignored if the
/// process was started with `nohup` or the like.
#[derive(Debug)]
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Option<Signal>,
    last: Option<Instant>,
}

impl StopSignals {
    /// Installs the handlers. From then on, these signals do not end the process by themselves.
    ///
    /// # Errors
    /// If the system rejects a handler.
    pub fn install() -> io::Result<Self> {
        let hang_up = SignalKind::hangup();
        let keeps_running = match std::fs::read_to_string("/proc/self/status") {
            Ok(status) => is_ignored(&status, hang_up),
            // Only Linux has this file. Elsewhere, `nohup` shows in the output, which is no
            // terminal. Without a handler the signal stays ignored, or ends the process like a
            // crash.
            Err(_) => !io::stdout().is_terminal(),
        };
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: if keeps_running { None } else { Some(signal(hang_up)?) },
            last: None,
        })
    }

    /// Waits for the next stop request.
    pub async fn next(&mut self) {
        self.next_signal().await;
    }

    /// Does the same, and returns the signal.
    pub async fn next_signal(&mut self) -> process::Signal {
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
            if self.last.replace(now).is_none_or(|last| now - last >= SAME_REQUEST) {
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

/// The limit of open files that macOS accepts, although it reports a higher maximum (`OPEN_MAX`).
const OPEN_FILES_MAX_MACOS: u64 = 10_240;

/// Raises the limit of open files, connections included, to the maximum that the system allows, and
/// returns it. Shells start programs with an old default: 1024 on Linux, and 256 on macOS.
pub fn open_files_max() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let count = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    let raised = [limit.maximum, Some(OPEN_FILES_MAX_MACOS)].into_iter().find(|max| {
        count(*max) > count(limit.current)
            && setrlimit(Resource::Nofile, Rlimit { current: *max, maximum: limit.maximum }).is_ok()
    });
    count(raised.unwrap_or(limit.current))
}

/// Returns the host name of this machine.
pub fn machine_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Sends lines such as `READY=1` to systemd (`sd_notify(3)`). Does nothing if `NOTIFY_SOCKET` is
/// not set.
///
/// # Errors
/// If the socket cannot be reached.
pub fn tell_manager(lines: &str) -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |socket| tell(&socket, lines))
}

/// Sends the lines to a socket. Its address is a path, or an abstract name, which begins with `@`.
fn tell(socket: &OsStr, lines: &str) -> io::Result<()> {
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

/// Other systems have neither abstract sockets nor systemd.
#[cfg(not(target_os = "linux"))]
fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the path of this binary. If it was started as `ld-linux.so a3`, the kernel reports the
/// loader instead, which passes our path as the first argument.
///
/// # Errors
/// The system does not know the path.
pub fn own_binary() -> io::Result<std::path::PathBuf> {
    let reported = std::env::current_exe()?;
    let name = reported.file_name().unwrap_or_default().to_string_lossy();
    match std::env::args_os().next() {
        Some(path) if name.starts_with("ld-") && name.contains(".so") => std::path::absolute(path),
        _ => Ok(reported),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_process_status() {
        let of = |status: &str| {
            [SignalKind::hangup(), SignalKind::interrupt()].map(|signal| is_ignored(status, signal))
        };
        assert_eq!(
            of("SigBlk:\tffffffffffffffff\nSigIgn:\t0000000000001001\nSigCgt:\t0\n"),
            [true, false]
        );
        assert_eq!(of("SigIgn:\t0000000000001002\n"), [false, true]);
        assert_eq!((of(""), of("SigIgn:\tx\n")), ([false; 2], [false; 2]));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn service_manager_is_notified_on_both_kinds_of_socket() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let name = format!("@a3-test-{}", std::process::id());
        let abstract_socket = abstract_address(&name.as_bytes()[1..]).unwrap();
        for (socket, at) in [
            (UnixDatagram::bind(&path).unwrap(), path.as_os_str()),
            (UnixDatagram::bind_addr(&abstract_socket).unwrap(), OsStr::new(&name)),
        ] {
            tell(at, "READY=1\nSTATUS=serves").unwrap();
            let mut got = [0; 64];
            let length = socket.recv(&mut got).unwrap();
            assert_eq!(&got[..length], b"READY=1\nSTATUS=serves");
        }
        assert!(tell(OsStr::new("/nowhere/at/all"), "READY=1").is_err());
    }
}
