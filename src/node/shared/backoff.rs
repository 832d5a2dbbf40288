//! Pauses that double with each attempt.

use std::time::Duration;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) first: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    /// Returns the pause that follows so many earlier ones.
    pub(crate) fn after(self, pauses: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(pauses)).min(self.max)
    }
}

#[test]
fn pauses_double_up_to_the_limit() {
    let backoff = Backoff { first: Duration::from_millis(4), max: Duration::from_millis(20) };
    let pauses = [0, 1, 2, 3, u32::MAX].map(|pauses| backoff.after(pauses).as_millis());
    assert_eq!(pauses, [4, 8, 16, 20, 20]);
}
