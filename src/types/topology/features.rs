//! Feature levels, which enable a protocol feature only once every member supports it.
//!
//! A cluster is upgraded node by node, so a new release must not send anything that an old one
//! would misread. The topology therefore records a feature level, and nodes use only the features
//! of that level. It rises automatically once every member supports a higher one, and never falls.
//!
//! Add a level here for any protocol change that older nodes cannot safely ignore.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A feature level, which includes all lower ones. Releases up to 0.2.0 support only level 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The results of requests with an `Idempotency-Key` are kept for a fixed time.
    pub const TIMED_RESULT_RETENTION: Self = Self(1);
    /// Members exchange reports that let them detect a rolled-back disk or a missed purge.
    pub const DISK_REPORTS: Self = Self(1);
    /// The topology lists the slots that may have lost writes.
    pub const DATA_LOSSES: Self = Self(1);
    /// Tombstones can be purged even while the hybrid logical clock is ahead of the wall clock.
    /// This is unsafe with older nodes, because they give imported tombstones a wall-clock
    /// timestamp, which could fall below the purge floor.
    pub const PURGE_WITH_CLOCK_AHEAD: Self = Self(1);
    /// Atomic updates such as increments and merges are supported. A result stored under an
    /// idempotency key may include a counter's value.
    pub const ATOMIC_UPDATES: Self = Self(1);
    /// The highest level that this release supports.
    pub const SUPPORTED: Self = Self::TIMED_RESULT_RETENTION;

    /// Returns this level, or the limit if that is lower.
    #[must_use]
    pub fn at_most(self, limit: Option<Self>) -> Self {
        limit.map_or(self, |limit| self.min(limit))
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
