//! Feature levels, which enable a protocol feature only once every member supports it.
//!
//! A cluster is upgraded node by node, so a new release must not send anything that an old one
//! would misread. The topology therefore records a feature level, and nodes use only the features
//! of that level. It rises automatically once every member supports a higher one, and never falls.
//!
//! Add a level here for any protocol change that older nodes cannot safely ignore.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A feature level, which includes all lower ones. Data of releases up to 0.2.0 is at level 0.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The topology lists the slots that may have lost writes.
    pub(crate) const DATA_LOSSES: Self = Self(1);
    /// Replicas can scan their keys in descending order.
    pub const REVERSE_SCANS: Self = Self(2);
    /// The highest level that this release supports.
    pub const SUPPORTED: Self = Self::REVERSE_SCANS;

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
