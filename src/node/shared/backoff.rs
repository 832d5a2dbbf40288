//! Exponential backoff.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) initial_delay: Duration,
    pub(crate) max_delay: Duration,
}

impl Backoff {
    /// Returns the delay before the next retry, given the number of retries so far.
    pub(crate) fn delay(self, retries: u32) -> Duration {
        self.initial_delay.saturating_mul(2_u32.saturating_pow(retries)).min(self.max_delay)
    }
}

#[test]
fn delay_doubles_up_to_the_limit() {
    let backoff =
        Backoff { initial_delay: Duration::from_millis(4), max_delay: Duration::from_millis(20) };
    let delays = [0, 1, 2, 3, u32::MAX].map(|retries| backoff.delay(retries).as_millis());
    assert_eq!(delays, [4, 8, 16, 20, 20]);
}
