//! What a node measures about itself and its peers. `a3_protocol::peers::health_view` interprets
//! these measurements.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::NodeNum;

/// Why a node that is alive cannot do all of its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Degradation {
    DiskFrozen,
    DiskFull,
    /// The node can reach its peers, but they cannot reach it.
    UnreachableFromPeers,
    /// The node replies slowly, which only its peers can detect.
    Slow,
    HintsFull,
    LowOnFileDescriptors,
}

impl Degradation {
    pub const ALL: [Self; 6] = [
        Self::DiskFrozen,
        Self::DiskFull,
        Self::UnreachableFromPeers,
        Self::Slow,
        Self::HintsFull,
        Self::LowOnFileDescriptors,
    ];

    /// Returns the machine-readable name used in the REST API and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::DiskFrozen => "disk-frozen",
            Self::DiskFull => "disk-full",
            Self::UnreachableFromPeers => "unreached",
            Self::Slow => "slow",
            Self::HintsFull => "hints-full",
            Self::LowOnFileDescriptors => "few-descriptors",
        }
    }

    /// Returns a human-readable description.
    pub fn describe(self, node: NodeNum) -> String {
        match self {
            Self::DiskFrozen => format!("the disk of {node} does not finish its writes"),
            Self::DiskFull => format!("the disk of {node} is full"),
            Self::UnreachableFromPeers => format!("the other nodes cannot reach {node}"),
            Self::Slow => format!("{node} is slow"),
            Self::HintsFull => format!("{node} has no space for more hints"),
            Self::LowOnFileDescriptors => format!("{node} is running out of open files"),
        }
    }

    /// Returns advice on how an operator can fix the problem.
    pub fn advice(self, node: NodeNum) -> String {
        match self {
            Self::DiskFrozen => {
                format!("check the disk on {node}. The node will resume automatically")
            }
            Self::DiskFull => format!("delete keys, or give {node} a larger disk"),
            Self::UnreachableFromPeers => {
                format!("check the firewall, ADVERTISE_ADDR and GRPC_PORT on {node}")
            }
            Self::Slow => format!(
                "check the network and the load on {node}. If it is simply far away, give it a \
                 ZONE of its own: a3 zone {node} NAME"
            ),
            Self::HintsFull => {
                format!("start the nodes that are down, or raise HINT_BYTES_MAX on {node}")
            }
            Self::LowOnFileDescriptors => format!("raise the open-file limit on {node}"),
        }
    }
}

/// A disk fault that `a3 dev` can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskFault {
    /// The disk appears full, except for the store's reserved space.
    Full,
    /// Commits hang.
    Frozen,
}

/// Health indicators of a node's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageHealth {
    /// Whether the store rejects values for lack of space.
    pub is_full: bool,
    /// Whether hint storage is full. Set when a hint is rejected, and cleared once enough space is
    /// free.
    pub has_full_hints: bool,
    /// Whether the process is running out of file descriptors.
    pub has_few_descriptors: bool,
    /// How much longer the current commit has taken than expected for its size.
    pub commit_delay: Duration,
}

/// The health report that a node sends to its peers. It is empty if the node is healthy and all
/// round trips are short.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// The problems that the node has detected in itself.
    pub sicknesses: Vec<Degradation>,
    /// The peers with a significant round-trip time, sorted by node number.
    pub distances: Vec<PeerRoundTrip>,
}

/// The round-trip time to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerRoundTrip {
    pub node: NodeNum,
    pub ms: u32,
    /// Whether the round trip takes much longer than expected.
    pub is_slow: bool,
}

impl PeerRoundTrip {
    /// Whether one round-trip time exceeds another by more than load and jitter can explain.
    pub fn is_clearly_longer(ms: u32, than_ms: u32) -> bool {
        u64::from(ms) > u64::from(than_ms) * 3 / 2 + 20
    }
}

impl HealthReport {
    pub fn round_trip_to(&self, node: NodeNum) -> PeerRoundTrip {
        let found = self.distances.iter().find(|distance| distance.node == node);
        found.copied().unwrap_or(PeerRoundTrip { node, ms: 0, is_slow: false })
    }

    /// Whether the reports differ enough to change other nodes' decisions.
    pub fn differs_significantly(&self, other: &Self) -> bool {
        let is_worse = |a: &Self, b: &Self| {
            a.distances.iter().any(|now| {
                let then = b.round_trip_to(now.node);
                now.is_slow != then.is_slow || PeerRoundTrip::is_clearly_longer(now.ms, then.ms)
            })
        };
        self.sicknesses != other.sicknesses || is_worse(self, other) || is_worse(other, self)
    }
}
