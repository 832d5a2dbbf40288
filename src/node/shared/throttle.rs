//! Slows down repair and slot transfers while clients are served. Otherwise they run at full speed.
//!
//! A *step* is one exchanged list, or one window of written records. If either node served clients
//! during a step, the task then pauses for half as long as the step took. Steps take longer on busy
//! nodes, and so do the pauses. Background writes also have low priority in the store
//! (`CallKind::Background`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// A step takes this many times as long as the pause after it.
const WORK_FACTOR: u32 = 2;
/// The longest pause.
const REST_MAX: Duration = Duration::from_millis(500);

pub(crate) struct BackgroundThrottle<'a> {
    served: &'a ClientRequestCount,
    /// The number of served requests at the end of the previous step.
    served_before: u64,
    began: Instant,
    /// Whether the peer serves clients, as it reported with its last list.
    pub(crate) peer_serves: bool,
}

impl<'a> BackgroundThrottle<'a> {
    pub(crate) fn of(served: &'a ClientRequestCount) -> Self {
        Self { served, served_before: served.total(), began: Instant::now(), peer_serves: false }
    }

    /// Starts a step. Earlier time does not count towards its pause.
    pub(crate) fn begin(&mut self) {
        self.began = Instant::now();
    }

    /// Ends a step, and pauses before the next one.
    pub(crate) async fn rest(&mut self) {
        let served = self.served.total();
        if self.peer_serves || served != self.served_before {
            sleep((self.began.elapsed() / WORK_FACTOR).min(REST_MAX)).await;
        }
        // Requests during the pause count for the next step, so even few clients slow it down.
        self.served_before = served;
        self.begin();
    }
}

/// The number of client requests that this replica served since its start, whichever node
/// coordinated them. While it grows, repair slows down.
#[derive(Debug, Default)]
pub struct ClientRequestCount(AtomicU64);

impl ClientRequestCount {
    pub(crate) fn add(&self, requests: u64) {
        self.0.fetch_add(requests, Ordering::Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn rest(pace: &mut BackgroundThrottle<'_>, work_ms: u64) -> u128 {
        sleep(Duration::from_millis(work_ms)).await;
        let began = Instant::now();
        pace.rest().await;
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_pauses_for_half_a_step_while_clients_are_served() {
        let served = ClientRequestCount::default();
        let mut pace = BackgroundThrottle::of(&served);
        assert_eq!(rest(&mut pace, 20).await, 0);
        served.add(1);
        assert_eq!(rest(&mut pace, 20).await, 10);
        assert_eq!(rest(&mut pace, 20).await, 0);
        pace.peer_serves = true;
        assert_eq!(rest(&mut pace, 30).await, 15);
        assert_eq!(rest(&mut pace, 5_000).await, REST_MAX.as_millis());
    }
}
