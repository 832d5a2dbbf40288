//! Metrics for listings. Each page counts as one operation at `quorum`.

use std::time::Duration;

use a3_ports::metrics::{self, Counter, Histogram};

use crate::kv::coordinator::metrics::{OPERATION_FAILURES, OPERATION_SECONDS};

#[derive(Debug)]
pub(super) struct Metrics {
    duration_seconds: Histogram,
    failures: Counter,
}

impl Metrics {
    pub(super) fn new() -> Self {
        let labels = [("operation", "list"), ("consistency", "quorum")];
        Self {
            duration_seconds: metrics::histogram(OPERATION_SECONDS, &labels),
            failures: metrics::counter(OPERATION_FAILURES, &labels),
        }
    }

    pub(super) fn record_page(&self, elapsed: Duration, failed: bool) {
        self.duration_seconds.record(elapsed.as_secs_f64());
        if failed {
            self.failures.increment(1);
        }
    }
}
