//! The workload statistics that the console and `a3 dev load` display.
//!
//! All timestamps are relative to the start of the workload. Field names are part of the JSON
//! output, where a "way" is an [`IncrementStrategy`] and "old" counts stale reads.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadReport {
    pub(crate) running: bool,
    pub(crate) seconds: u64,
    /// The second at which each series in [`OutcomesPerSecond`] starts.
    pub(crate) first_second: u64,
    #[serde(rename = "marks")]
    pub(crate) fault_marks: Vec<FaultMark>,
    /// The time between a client's increments.
    pub(crate) interval_ms: u64,
    pub(crate) timeout_ms: u64,
    /// One report per strategy. Empty until the workload has chosen its keys and request rate.
    #[serde(rename = "ways")]
    pub(crate) strategies: Vec<CounterReport>,
}

/// The moment a fault was injected or healed, labeled with the corresponding command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FaultMark {
    pub(crate) second: u64,
    pub(crate) text: String,
}

/// How clients increment a counter. The first three strategies read and then write, both at the
/// consistency level of the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum IncrementStrategy {
    #[default]
    One,
    Quorum,
    Linearizable,
    /// Reads at quorum, and writes only if the counter still has the version that was read.
    Conditional,
    /// Uses the store's atomic increment, without reading first.
    Add,
}

impl IncrementStrategy {
    pub(crate) const ALL: [Self; 5] =
        [Self::One, Self::Quorum, Self::Linearizable, Self::Conditional, Self::Add];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Quorum => "quorum",
            Self::Linearizable => "linearizable",
            Self::Conditional => "conditional",
            Self::Add => "add",
        }
    }
}

/// The statistics for one counter, or the totals for all counters that use one strategy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CounterReport {
    #[serde(rename = "way")]
    pub(crate) strategy: IncrementStrategy,
    /// The first entry of `keys`. It is the only entry if every node stores all the data.
    pub(crate) key: String,
    pub(crate) keys: Vec<String>,
    /// The counter's value in the newest version that a client has read or written.
    pub(crate) counter: u64,
    /// The number of increments whose write succeeded.
    #[serde(rename = "acknowledged")]
    pub(crate) acknowledged_increments: u64,
    /// The number of writes whose condition failed. They are not included in `failed_requests`.
    pub(crate) conflicts: u64,
    /// The number of reads and writes that returned an error.
    #[serde(rename = "refused")]
    pub(crate) failed_requests: u64,
    /// `failed_requests` broken down by node. Nodes without errors are omitted.
    #[serde(rename = "refused_at")]
    pub(crate) failures_by_node: Vec<(u16, u64)>,
    /// The number of failed writes that may have been applied anyway.
    #[serde(rename = "unknown")]
    pub(crate) unknown_outcomes: u64,
    /// The number of stale reads, which missed a write that was acknowledged before they began.
    #[serde(rename = "old")]
    pub(crate) stale_reads: u64,
    /// The number of acknowledged increments that are missing from `counter`.
    #[serde(rename = "lost")]
    pub(crate) lost_increments: u64,
    /// The mean latency of recent increments that completed without an error.
    pub(crate) latency_ms: Option<f64>,
    #[serde(rename = "last_refused")]
    pub(crate) last_failure: Vec<CounterOperation>,
    /// The most recent stale read, preceded by the write that it missed.
    #[serde(rename = "last_old")]
    pub(crate) last_stale_read: Vec<CounterOperation>,
    /// The reads and writes of the most recent lost increment and of the one that overwrote it.
    #[serde(rename = "last_lost")]
    pub(crate) last_lost_update: Vec<CounterOperation>,
    pub(crate) per_second: OutcomesPerSecond,
}

impl CounterReport {
    /// Adds another counter's statistics, keeping the most recent example of each anomaly.
    pub(crate) fn merge(self, other: Self) -> Self {
        let mut refused_at = BTreeMap::from_iter(self.failures_by_node);
        for (node, count) in other.failures_by_node {
            *refused_at.entry(node).or_default() += count;
        }

        Self {
            strategy: self.strategy,
            key: self.key,
            keys: [self.keys, other.keys].concat(),
            counter: self.counter + other.counter,
            acknowledged_increments: self.acknowledged_increments + other.acknowledged_increments,
            conflicts: self.conflicts + other.conflicts,
            failed_requests: self.failed_requests + other.failed_requests,
            unknown_outcomes: self.unknown_outcomes + other.unknown_outcomes,
            stale_reads: self.stale_reads + other.stale_reads,
            lost_increments: self.lost_increments + other.lost_increments,
            // Latency is measured per strategy rather than per counter.
            latency_ms: None,
            failures_by_node: refused_at.into_iter().collect(),
            last_failure: more_recent(self.last_failure, other.last_failure),
            last_stale_read: more_recent(self.last_stale_read, other.last_stale_read),
            last_lost_update: more_recent(self.last_lost_update, other.last_lost_update),
            per_second: self.per_second.merge(&other.per_second),
        }
    }
}

/// Returns whichever group of operations finished later.
fn more_recent(a: Vec<CounterOperation>, b: Vec<CounterOperation>) -> Vec<CounterOperation> {
    let end_ms = |group: &[CounterOperation]| group.iter().map(|operation| operation.end_ms).max();
    if end_ms(&a) < end_ms(&b) { b } else { a }
}

/// Time series of recent outcomes, with one entry for each completed second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutcomesPerSecond {
    /// Increments whose read and write both completed without an error.
    #[serde(rename = "answered")]
    pub(crate) completed_increments: Vec<u32>,
    #[serde(rename = "refused")]
    pub(crate) failed_requests: Vec<u32>,
    #[serde(rename = "old")]
    pub(crate) stale_reads: Vec<u32>,
}

impl OutcomesPerSecond {
    fn merge(&self, other: &Self) -> Self {
        let sums = |a: &[u32], b: &[u32]| a.iter().zip(b).map(|(a, b)| a + b).collect();
        Self {
            completed_increments: sums(&self.completed_increments, &other.completed_increments),
            failed_requests: sums(&self.failed_requests, &other.failed_requests),
            stale_reads: sums(&self.stale_reads, &other.stale_reads),
        }
    }
}

/// A read or write that a workload client sent to its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CounterOperation {
    pub(crate) node: u16,
    pub(crate) kind: CounterOperationKind,
    pub(crate) value: Option<u64>,
    pub(crate) version: Option<String>,
    pub(crate) begin_ms: u64,
    pub(crate) end_ms: u64,
    /// A human-readable description, such as `n1 reads 3`.
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CounterOperationKind {
    Read,
    Write,
}
