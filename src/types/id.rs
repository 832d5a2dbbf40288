//! The identifiers of clusters, nodes, instances, operations and topologies.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The number that an operator assigns to a node. Unlike the [`InstanceId`], it stays the same when
/// the node's disk is replaced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeNum(pub u16);

impl fmt::Display for NodeNum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Debug for NodeNum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub Uuid);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = uuid::Error;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                Uuid::parse_str(text).map(Self)
            }
        }
    };
}

uuid_id! {
    /// A cluster's ID, generated at bootstrap. It seeds the key hash, so two clusters place the
    /// same key differently.
    ClusterId
}

impl ClusterId {
    /// Creates the ID of a cluster bootstrapped at `at_ms`: a version 8 UUID whose last four bytes
    /// are the Unix time in seconds.
    pub fn generate(random: Uuid, at_ms: u64) -> Self {
        let second = u32::try_from(at_ms / 1000).unwrap_or(u32::MAX);
        let mut bytes = random.into_bytes();
        bytes[12..].copy_from_slice(&second.to_be_bytes());
        Self(uuid::Builder::from_custom_bytes(bytes).into_uuid())
    }

    /// Returns when the cluster was bootstrapped, in Unix seconds. Returns 0 for the fully random
    /// IDs of older releases.
    pub fn created_at_s(self) -> u32 {
        let [.., a, b, c, d] = self.0.into_bytes();
        if self.0.get_version_num() == 8 { u32::from_be_bytes([a, b, c, d]) } else { 0 }
    }

    /// Returns the first 32 bits of the ID, which are enough to tell clusters apart.
    pub fn digest(self) -> u32 {
        let [a, b, c, d, ..] = self.0.into_bytes();
        u32::from_be_bytes([a, b, c, d])
    }
}

uuid_id! {
    /// Identifies one incarnation of a data directory. A node whose directory was wiped keeps its
    /// number but becomes a new instance, and thus a different replica.
    InstanceId
}

uuid_id! {
    /// The unique, random ID of a write that goes through Paxos.
    OpId
}

/// A number that the topology assigns to an instance and never reuses. It breaks ties between equal
/// timestamps from different instances.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct WriterId(pub u32);

/// The version number of the topology, which increases with every change.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch of a new cluster.
    pub const FIRST: Epoch = Epoch(1);
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_contains_its_bootstrap_time() {
        let random = Uuid::from_u128(0x1234_5678_9abc_4def_8123_4567_89ab_cdef);
        let id = ClusterId::generate(random, 1_700_000_000_999);
        assert_eq!((id.created_at_s(), ClusterId(random).created_at_s()), (1_700_000_000, 0));
        assert_eq!(
            id.digest(),
            ClusterId(random).digest(),
            "the digest ignores the bootstrap time"
        );
    }
}
