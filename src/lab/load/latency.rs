//! A moving average of the latency of one increment strategy.

use std::collections::VecDeque;
use std::time::Duration;

/// The averaging window, which is short so that the mean reacts quickly to a fault.
const WINDOW_SECONDS: u64 = 10;

/// The latencies of recent attempts, each paired with the second in which the attempt finished.
#[derive(Debug, Default)]
pub(super) struct AttemptLatency(VecDeque<(u64, Duration)>);

impl AttemptLatency {
    pub(super) fn record(&mut self, second: u64, duration: Duration) {
        while self
            .0
            .pop_front_if(|(finished_at, _)| *finished_at + WINDOW_SECONDS < second)
            .is_some()
        {}
        self.0.push_back((second, duration));
    }

    /// Returns the mean latency over the window that ends just before `second`.
    pub(super) fn mean_ms(&self, second: u64) -> Option<f64> {
        let window = second.saturating_sub(WINDOW_SECONDS)..second;
        let recent = self.0.iter().filter(|(finished_at, _)| window.contains(finished_at));
        let total: Duration = recent.clone().map(|(_, duration)| *duration).sum();
        let mean = total.checked_div(recent.count() as u32)?;
        Some(mean.as_micros() as f64 / 1000.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_forgets_attempts_outside_the_window() {
        let mut latency = AttemptLatency::default();
        latency.record(0, Duration::from_millis(1));
        latency.record(5, Duration::from_millis(4));

        assert_eq!([6, 11, 16].map(|second| latency.mean_ms(second)), [Some(2.5), Some(4.0), None]);
    }
}
