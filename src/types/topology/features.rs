//! The switch for features of the mesh that need every member.
//!
//! A cluster is upgraded node by node, so a new program must not send what an old one misreads. The
//! topology therefore has a level of features. Nodes use a feature only if the topology has its
//! level. The level rises by itself once every member supports a higher one, and never falls.
//!
//! A change of the mesh that older nodes cannot ignore adds a level here.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A level of features. It includes all lower ones. Releases up to 0.2.0 have the default.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Features(pub u32);

impl Features {
    /// The results of requests with an `Idempotency-Key` are kept by time.
    pub const RESULTS_BY_TIME: Self = Self(1);
    /// Members exchange marks and floors, and none stores a floor that it has missed.
    pub const DISK_REPORTS: Self = Self(1);
    /// The topology lists the slots that may have lost writes.
    pub const DATA_LOSSES: Self = Self(1);
    /// Tombstones are purged while the hybrid clock is ahead. Older nodes import tombstones with
    /// the time of their wall clocks, which such a purge floor covers.
    pub const PURGE_WHILE_AHEAD: Self = Self(1);
    /// Proposals may be updates, and results may have numbers.
    pub const UPDATES: Self = Self(1);
    /// The level of this program.
    pub const SUPPORTED: Self = Self::RESULTS_BY_TIME;

    /// Returns this level, or the limit if that is lower.
    #[must_use]
    pub fn at_most(self, limit: Option<Self>) -> Self {
        limit.map_or(self, |limit| self.min(limit))
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
