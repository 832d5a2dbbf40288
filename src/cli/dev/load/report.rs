//! The figures of the load, as the console and `a3 dev load` get them.
//!
//! Seconds and milliseconds count from the start of the load.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli::dev) struct LoadReport {
    pub(super) running: bool,
    pub(super) seconds: u64,
    /// The second with which each list of [`PerSecond`] begins.
    pub(super) first_second: u64,
    pub(super) marks: Vec<FaultMark>,
    pub(super) ways: Vec<CounterReport>,
}

/// A fault, or its end, in the words of its command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FaultMark {
    pub(super) second: u64,
    pub(super) text: String,
}

/// How the clients of one counter read and write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CountingWay {
    #[default]
    One,
    Quorum,
    Linearizable,
    /// Reads at quorum, and writes only if the counter still has the version that was read.
    Conditional,
}

impl CountingWay {
    pub(super) const ALL: [Self; 4] =
        [Self::One, Self::Quorum, Self::Linearizable, Self::Conditional];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::One => "one",
            Self::Quorum => "quorum",
            Self::Linearizable => "linearizable",
            Self::Conditional => "conditional",
        }
    }
}

/// The figures of one counter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CounterReport {
    pub(super) way: CountingWay,
    pub(super) key: String,
    /// The number in the newest version that a client has read or written.
    pub(super) counter: u64,
    /// The additions whose write succeeded.
    pub(super) acknowledged: u64,
    /// The writes whose condition was false. They are no refusals.
    pub(super) conflicts: u64,
    /// The reads and writes that ended with an error.
    pub(super) refused: u64,
    /// The refusals at each node that has some.
    pub(super) refused_at: Vec<(u16, u64)>,
    /// The refused writes that may have been applied.
    pub(super) unknown: u64,
    /// The reads that missed a write which was acknowledged before they began.
    pub(super) old: u64,
    /// The acknowledged additions that `counter` does not contain.
    pub(super) lost: u64,
    pub(super) last_refused: Vec<CountingOperation>,
    /// The write, and the read that missed it.
    pub(super) last_old: Vec<CountingOperation>,
    /// The reads and writes of the lost addition, and of the one in its place.
    pub(super) last_lost: Vec<CountingOperation>,
    pub(super) per_second: PerSecond,
}

/// The attempts that ended in each of the last whole seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PerSecond {
    /// Attempts to add whose read and write both had no error.
    pub(super) answered: Vec<u32>,
    pub(super) refused: Vec<u32>,
    pub(super) old: Vec<u32>,
}

/// A read or a write of the client at one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CountingOperation {
    pub(super) node: u16,
    pub(super) kind: CountingOperationKind,
    pub(super) value: Option<u64>,
    pub(super) version: Option<String>,
    pub(super) begin_ms: u64,
    pub(super) end_ms: u64,
    /// The operation in words.
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CountingOperationKind {
    Read,
    Write,
}
