//! The figures of the load, as the console and `a3 dev load` get them.
//!
//! Seconds and milliseconds count from the start of the load.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadReport {
    pub(in crate::cli) running: bool,
    pub(in crate::cli) seconds: u64,
    /// The second with which each list of [`PerSecond`] begins.
    pub(in crate::cli) first_second: u64,
    pub(in crate::cli) marks: Vec<FaultMark>,
    /// The time between two additions of a client.
    #[serde(default)]
    pub(in crate::cli) interval_ms: u64,
    #[serde(default)]
    pub(in crate::cli) timeout_ms: u64,
    /// Empty for a moment, until the keys and the pace are chosen.
    pub(in crate::cli) ways: Vec<CounterReport>,
}

/// A fault, or its end, in the words of its command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct FaultMark {
    pub(in crate::cli) second: u64,
    pub(in crate::cli) text: String,
}

/// How the clients of one counter read and write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::cli) enum CountingWay {
    #[default]
    One,
    Quorum,
    Linearizable,
    /// Reads at quorum, and writes only if the counter still has the version that was read.
    Conditional,
    /// Reads nothing, and lets the store add.
    Add,
}

impl CountingWay {
    pub(in crate::cli) const ALL: [Self; 5] =
        [Self::One, Self::Quorum, Self::Linearizable, Self::Conditional, Self::Add];

    pub(in crate::cli) fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Quorum => "quorum",
            Self::Linearizable => "linearizable",
            Self::Conditional => "conditional",
            Self::Add => "add",
        }
    }
}

/// The figures of one counter, or the sums of all counters of a way.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(in crate::cli) struct CounterReport {
    pub(in crate::cli) way: CountingWay,
    /// The first of `keys`. It is the only one if each node has a copy of every key.
    pub(in crate::cli) key: String,
    #[serde(default)]
    pub(in crate::cli) keys: Vec<String>,
    /// The number in the newest version that a client has read or written.
    pub(in crate::cli) counter: u64,
    /// The additions whose write succeeded.
    pub(in crate::cli) acknowledged: u64,
    /// The writes whose condition was false. They are no refusals.
    pub(in crate::cli) conflicts: u64,
    /// The reads and writes that ended with an error.
    pub(in crate::cli) refused: u64,
    /// The refusals at each node that has some.
    pub(in crate::cli) refused_at: Vec<(u16, u64)>,
    /// The refused writes that may have been applied.
    pub(in crate::cli) unknown: u64,
    /// The reads that missed a write which was acknowledged before they began.
    pub(in crate::cli) old: u64,
    /// The acknowledged additions that `counter` does not contain.
    pub(in crate::cli) lost: u64,
    /// The mean duration of the recent attempts to add that had no error, if there were any.
    pub(in crate::cli) latency_ms: Option<f64>,
    pub(in crate::cli) last_refused: Vec<CountingOperation>,
    /// The write, and the read that missed it.
    pub(in crate::cli) last_old: Vec<CountingOperation>,
    /// The reads and writes of the lost addition, and of the one in its place.
    pub(in crate::cli) last_lost: Vec<CountingOperation>,
    pub(in crate::cli) per_second: PerSecond,
}

impl CounterReport {
    /// Adds the figures of another counter, and keeps the later of each two cases.
    pub(in crate::cli) fn plus(self, other: Self) -> Self {
        let end = |case: &[CountingOperation]| case.iter().map(|one| one.end_ms).max();
        let later = |a: Vec<_>, b: Vec<_>| if end(&a) < end(&b) { b } else { a };
        let sums = |a: Vec<u32>, b: Vec<u32>| a.iter().zip(b).map(|(a, b)| a + b).collect();
        let mut refused_at = BTreeMap::from_iter(self.refused_at);
        for (node, count) in other.refused_at {
            *refused_at.entry(node).or_default() += count;
        }
        Self {
            way: self.way,
            key: self.key,
            keys: [self.keys, other.keys].concat(),
            counter: self.counter + other.counter,
            acknowledged: self.acknowledged + other.acknowledged,
            conflicts: self.conflicts + other.conflicts,
            refused: self.refused + other.refused,
            unknown: self.unknown + other.unknown,
            old: self.old + other.old,
            lost: self.lost + other.lost,
            // It is measured for a whole way.
            latency_ms: None,
            refused_at: refused_at.into_iter().collect(),
            last_refused: later(self.last_refused, other.last_refused),
            last_old: later(self.last_old, other.last_old),
            last_lost: later(self.last_lost, other.last_lost),
            per_second: PerSecond {
                answered: sums(self.per_second.answered, other.per_second.answered),
                refused: sums(self.per_second.refused, other.per_second.refused),
                old: sums(self.per_second.old, other.per_second.old),
            },
        }
    }
}

/// The attempts that ended in each of the last whole seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct PerSecond {
    /// Attempts to add whose read and write both had no error.
    pub(in crate::cli) answered: Vec<u32>,
    pub(in crate::cli) refused: Vec<u32>,
    pub(in crate::cli) old: Vec<u32>,
}

/// A read or a write of the client at one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli) struct CountingOperation {
    pub(in crate::cli) node: u16,
    pub(in crate::cli) kind: CountingOperationKind,
    pub(in crate::cli) value: Option<u64>,
    pub(in crate::cli) version: Option<String>,
    pub(in crate::cli) begin_ms: u64,
    pub(in crate::cli) end_ms: u64,
    /// The operation in words.
    pub(in crate::cli) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(in crate::cli) enum CountingOperationKind {
    Read,
    Write,
}
