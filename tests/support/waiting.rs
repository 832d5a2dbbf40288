//! Polling and port allocation, shared by the integration tests.

use std::net::TcpStream;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Long enough that only a real hang exceeds it, even on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// The size of the port range that [`free_ports`] finds.
pub(crate) const PORTS: u16 = 16;

/// Calls `attempt` until it returns `Some`, and panics on timeout.
pub(crate) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let started_at = Instant::now();
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");

        // The nodes may share this thread, so the attempts must leave them most of its time.
        sleep((started_at.elapsed() * 3).clamp(Duration::from_millis(20), Duration::from_secs(1)))
            .await;
    }
}

/// The blocking form of [`eventually`]. On timeout, it reports the last attempt's error.
#[expect(clippy::disallowed_methods, reason = "these tests have no runtime")]
pub(crate) fn eventually_ok<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match attempt() {
            Ok(found) => return found,
            Err(reason) => assert!(Instant::now() < deadline, "{what}: {reason}"),
        }
        std::thread::sleep(Duration::from_millis(300));
    }
}

/// Returns the first of [`PORTS`] consecutive free ports. They lie below both the ports that the
/// system checks use and the ephemeral range.
pub(crate) fn free_ports() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = 10_000 + (std::process::id() % 400) as u16 * PORTS;
    let candidates = std::iter::repeat_with(|| start + NEXT.fetch_add(PORTS, Ordering::Relaxed));
    candidates.take(300).find(|port| are_free(*port)).unwrap()
}

/// Probes the ports by connecting. Binding would be racy, because a process spawned by another
/// thread briefly inherits the socket.
pub(crate) fn are_free(first: u16) -> bool {
    (first..first + PORTS).all(|port| TcpStream::connect(("127.0.0.1", port)).is_err())
}
