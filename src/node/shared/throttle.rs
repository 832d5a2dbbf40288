//! Slows down repair and slot transfers while there is client traffic.
//!
//! Background tasks work in *steps*, such as exchanging one list of keys with a peer or writing one
//! batch of records. If either node served clients during a step, the task then pauses for half as
//! long as the step took. Steps take longer on busy nodes, and so do the pauses. Background writes
//! also have low priority in the store (`CallKind::Background`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The ratio of a step's duration to the pause that follows it.
const WORK_TO_PAUSE_RATIO: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_millis(500);

pub(crate) struct BackgroundThrottle<'a> {
    client_requests: &'a ClientRequestCount,
    /// The number of served requests at the end of the previous step.
    previous_count: u64,
    started_at: Instant,
    /// Whether the peer reported client traffic in its last reply.
    pub(crate) peer_has_clients: bool,
}

impl<'a> BackgroundThrottle<'a> {
    pub(crate) fn new(served: &'a ClientRequestCount) -> Self {
        Self {
            client_requests: served,
            previous_count: served.total(),
            started_at: Instant::now(),
            peer_has_clients: false,
        }
    }

    /// Starts timing a step. Time spent before this call does not lengthen the next pause.
    pub(crate) fn start_step(&mut self) {
        self.started_at = Instant::now();
    }

    /// Finishes a step, and pauses if there was client traffic during it.
    pub(crate) async fn finish_step(&mut self) {
        let served = self.client_requests.total();
        if self.peer_has_clients || served != self.previous_count {
            sleep((self.started_at.elapsed() / WORK_TO_PAUSE_RATIO).min(PAUSE_MAX)).await;
        }

        // Requests during the pause count toward the next step, so that even light traffic is
        // noticed.
        self.previous_count = served;
        self.start_step();
    }
}

/// Counts the client requests that this replica has served, regardless of their coordinator.
/// Background work slows down while the count is rising.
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

    async fn rest(throttle: &mut BackgroundThrottle<'_>, work_ms: u64) -> u128 {
        sleep(Duration::from_millis(work_ms)).await;
        let started_at = Instant::now();
        throttle.finish_step().await;
        started_at.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_pauses_for_half_a_step_while_clients_are_served() {
        let served = ClientRequestCount::default();
        let mut throttle = BackgroundThrottle::new(&served);
        assert_eq!(rest(&mut throttle, 20).await, 0);

        served.add(1);
        assert_eq!(rest(&mut throttle, 20).await, 10);
        assert_eq!(rest(&mut throttle, 20).await, 0);

        throttle.peer_has_clients = true;
        assert_eq!(rest(&mut throttle, 30).await, 15);
        assert_eq!(rest(&mut throttle, 5_000).await, PAUSE_MAX.as_millis());
    }
}
