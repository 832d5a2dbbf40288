//! The metrics of listings. Each page is an operation at `quorum`.

use std::time::Duration;

use a3_ports::metrics::{self, Counter, Histogram};

use crate::kv::coordinator::metrics::{OPERATION_FAILURES, OPERATION_SECONDS};

#[derive(Debug)]
pub(super) struct Metrics {
    seconds: Histogram,
    failures: Counter,
}

impl Metrics {
    pub(super) fn new() -> Self {
        let labels = [("operation", "list"), ("consistency", "quorum")];
        Self {
            seconds: metrics::histogram(OPERATION_SECONDS, &labels),
            failures: metrics::counter(OPERATION_FAILURES, &labels),
        }
    }

    pub(super) fn done(&self, took: Duration, failed: bool) {
        self.seconds.record(took.as_secs_f64());
        if failed {
            self.failures.increment(1);
        }
    }
}
