//! Waiting for a state, and free ports, for all tests of the program.
#![allow(dead_code, reason = "each test uses a part")]

use std::net::TcpStream;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// A timeout that is longer than any state takes, even on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);
/// The number of ports that [`free_ports`] returns.
pub(crate) const PORTS: u16 = 16;

/// Calls `attempt` until it returns a result.
pub(crate) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let until = Instant::now() + PATIENCE;
    loop {
        let began = Instant::now();
        if let Some(answer) = attempt().await {
            return answer;
        }
        assert!(Instant::now() < until, "{what}: not in time");
        // The nodes may share this thread, so the attempts must leave them most of its time.
        sleep((began.elapsed() * 3).clamp(Duration::from_millis(20), Duration::from_secs(1))).await;
    }
}

/// Like [`eventually`], for an attempt that runs a program, and says why it has failed.
#[expect(clippy::disallowed_methods, reason = "these tests have no runtime")]
pub(crate) fn eventually_ok<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let until = Instant::now() + PATIENCE;
    loop {
        match attempt() {
            Ok(found) => return found,
            Err(why) => assert!(Instant::now() < until, "{what}: {why}"),
        }
        std::thread::sleep(Duration::from_millis(300));
    }
}

/// Returns the first of [`PORTS`] free ports. They are below those of the system checks, and below
/// the range that the system uses for outgoing connections.
pub(crate) fn free_ports() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = 10_000 + (std::process::id() % 400) as u16 * PORTS;
    let candidates = std::iter::repeat_with(|| start + NEXT.fetch_add(PORTS, Ordering::Relaxed));
    candidates.take(300).find(|port| are_free(*port)).unwrap()
}

/// Binding would be a race: a process that another thread starts keeps the socket for a moment.
pub(crate) fn are_free(first: u16) -> bool {
    (first..first + PORTS).all(|port| TcpStream::connect(("127.0.0.1", port)).is_err())
}
