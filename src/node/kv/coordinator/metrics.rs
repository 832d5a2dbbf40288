//! The coordinator's metrics. Handles are created once, so that requests do not look them up.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::metrics::{self, Counter, Histogram};
use a3_protocol::peers::latency;
use a3_types::Level;

use crate::kv::request::Outcome;

metrics::table! {
    pub(crate) OPERATION_SECONDS: Histogram = "a3_operation_duration_seconds",
        "Duration of client operations coordinated by this node, in seconds. Listings are \
         reported as operation `list` with consistency `quorum`.",
        operation: &ClientOperation::NAMES, consistency: &Level::NAMES;
    pub(crate) OPERATION_FAILURES: Counter = "a3_operation_failures_total",
        "Failed client operations coordinated by this node. Listings are reported as operation \
         `list` with consistency `quorum`.",
        operation: &ClientOperation::NAMES, consistency: &Level::NAMES;
    WRITE_FAILURES: Counter = "a3_write_failures_total",
        "Writes that returned an error, by whether they took effect anyway.",
        outcome: &["applied", "not_applied", "unknown"];
    RESTAMPS: Counter = "a3_write_restamps_total",
        "Writes that were given a new timestamp because another node reported a newer one.";
    NON_STRICT_WRITES: Counter = "a3_write_not_strict_total",
        "Writes acknowledged to the client without having been stored by a majority of the home \
         replicas.";
    READ_REPAIRS: Counter = "a3_read_repair_total",
        "Reads that triggered a read repair.";
    FALLBACK_REQUESTS: Counter = "a3_stand_ins_total",
        "Requests sent to a fallback in place of a home replica.";
}

/// The values of the `operation` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientOperation {
    Get,
    Put,
    Delete,
}

impl ClientOperation {
    const ALL: [ClientOperation; 3] =
        [ClientOperation::Get, ClientOperation::Put, ClientOperation::Delete];

    /// In the same order as [`Self::ALL`].
    const NAMES: [&'static str; 3] = ["get", "put", "delete"];

    fn as_str(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

#[derive(Debug)]
struct OperationMetrics {
    duration_seconds: Histogram,
    failures: Counter,
}

/// The coordinator's metrics, by operation and level.
#[derive(Debug)]
pub(super) struct Metrics {
    operations: Vec<OperationMetrics>,
    /// How many operations have fallen into each [`latency::bucket_index`]. The counts are never
    /// reset.
    latency_counts: [AtomicU64; latency::BUCKET_COUNT],
    outcomes: [Counter; 3],
    pub(super) restamps: Counter,
    pub(super) non_strict_writes: Counter,
    pub(super) read_repairs: Counter,
    pub(super) fallback_requests: Counter,
}

impl Metrics {
    pub(super) fn new() -> Self {
        let mut operations = Vec::new();
        for operation in ClientOperation::ALL {
            for level in Level::VARIANTS {
                let labels = [("operation", operation.as_str()), ("consistency", level.as_str())];
                operations.push(OperationMetrics {
                    duration_seconds: metrics::histogram(OPERATION_SECONDS, &labels),
                    failures: metrics::counter(OPERATION_FAILURES, &labels),
                });
            }
        }

        let outcome = |o: Outcome| metrics::counter(WRITE_FAILURES, &[("outcome", o.as_str())]);
        Self {
            operations,
            latency_counts: [const { AtomicU64::new(0) }; latency::BUCKET_COUNT],
            outcomes: [Outcome::Applied, Outcome::NotApplied, Outcome::Unknown].map(outcome),
            restamps: metrics::counter(RESTAMPS, &[]),
            non_strict_writes: metrics::counter(NON_STRICT_WRITES, &[]),
            read_repairs: metrics::counter(READ_REPAIRS, &[]),
            fallback_requests: metrics::counter(FALLBACK_REQUESTS, &[]),
        }
    }

    pub(super) fn record_operation(
        &self,
        operation: ClientOperation,
        level: Level,
        elapsed: Duration,
        failed: bool,
    ) {
        // `operations` has an entry for every operation and level, so the index is in bounds.
        let handles = &self.operations[operation as usize * Level::VARIANTS.len() + level as usize];
        handles.duration_seconds.record(elapsed.as_secs_f64());
        if failed {
            handles.failures.increment(1);
        }

        let bucket = latency::bucket_index(elapsed.as_micros() as u64);
        self.latency_counts[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of completed operations by latency bucket.
    pub(super) fn latency_counts(&self) -> Vec<u64> {
        self.latency_counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    pub(super) fn record_write_failure(&self, outcome: Outcome) {
        self.outcomes[outcome as usize].increment(1);
    }
}
