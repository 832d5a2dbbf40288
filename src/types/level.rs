//! The consistency level: how many replicas a request needs.

use std::fmt;
use std::str::FromStr;

/// The consistency of one request (`?consistency=`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Level {
    /// One replica.
    One,
    /// A majority of the key's group: its home replicas, plus one fixed fallback if their number is
    /// even.
    #[default]
    Quorum,
    /// Every home replica. Fallbacks cannot stand in for them.
    All,
    /// Like `quorum`, but without fallbacks. The request is also ordered after every write that was
    /// acknowledged before it began.
    Linearizable,
}

impl Level {
    pub const VARIANTS: [Level; 4] = [Level::One, Level::Quorum, Level::All, Level::Linearizable];
    /// The names of the levels, in the same order as [`Self::VARIANTS`].
    pub const NAMES: [&'static str; 4] = ["one", "quorum", "all", "linearizable"];

    pub fn as_str(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// Returns how many replies this level needs, given the number of home replicas.
    pub fn replies_needed(self, replicas: usize) -> usize {
        match self {
            Level::One => 1.min(replicas),
            Level::Quorum | Level::Linearizable => majority(replicas),
            Level::All => replicas,
        }
    }

    /// Whether a conditional write can honor this level. Paxos always waits for a majority, which
    /// rules out `one` and `all`.
    pub fn supports_conditional_writes(self) -> bool {
        match self {
            Level::One | Level::All => false,
            Level::Quorum | Level::Linearizable => true,
        }
    }
}

/// Returns the smallest number that is more than half of `total`.
pub fn majority(total: usize) -> usize {
    total / 2 + 1
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be one, quorum, all or linearizable")]
pub struct LevelParseError;

impl FromStr for Level {
    type Err = LevelParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::VARIANTS.into_iter().find(|l| l.as_str() == text).ok_or(LevelParseError)
    }
}
