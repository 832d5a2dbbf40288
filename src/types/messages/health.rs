//! A node's measurements of itself and of its peers. `a3_protocol::peers::health_view` judges it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::NodeNum;

/// Why a node that is alive cannot do all of its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Degradation {
    DiskFrozen,
    DiskFull,
    /// The node reaches the others, and they do not reach it.
    Unreached,
    /// Only the other nodes can see this.
    Slow,
    HintsFull,
    FewDescriptors,
}

impl Degradation {
    pub const ALL: [Self; 6] = [
        Self::DiskFrozen,
        Self::DiskFull,
        Self::Unreached,
        Self::Slow,
        Self::HintsFull,
        Self::FewDescriptors,
    ];

    /// Returns the name for programs, in REST and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::DiskFrozen => "disk-frozen",
            Self::DiskFull => "disk-full",
            Self::Unreached => "unreached",
            Self::Slow => "slow",
            Self::HintsFull => "hints-full",
            Self::FewDescriptors => "few-descriptors",
        }
    }

    /// Returns the cause for people.
    pub fn describe(self, node: NodeNum) -> String {
        match self {
            Self::DiskFrozen => format!("the disk of {node} does not finish its writes"),
            Self::DiskFull => format!("the disk of {node} is full"),
            Self::Unreached => format!("the others cannot reach {node}"),
            Self::Slow => format!("{node} is slow"),
            Self::HintsFull => format!("{node} has no room for more hints"),
            Self::FewDescriptors => format!("{node} is running out of open files"),
        }
    }

    /// Returns what an operator can do.
    pub fn advice(self, node: NodeNum) -> String {
        match self {
            Self::DiskFrozen => format!("check the disk of {node}. The node goes on by itself"),
            Self::DiskFull => format!("delete keys, or give {node} a larger disk"),
            Self::Unreached => {
                format!("check the firewall of {node}, its ADVERTISE_ADDR and its GRPC_PORT")
            }
            Self::Slow => format!("check the network and the load of {node}"),
            Self::HintsFull => {
                format!("start the nodes that are down, or raise HINT_BYTES_MAX of {node}")
            }
            Self::FewDescriptors => format!("raise the limit of open files of {node}"),
        }
    }
}

/// A fault that `a3 dev` gives the disk of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskFault {
    /// Only the reserve is left.
    Full,
    /// No commit ends.
    Frozen,
}

/// The measurements of a node's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vitals {
    /// Whether the store rejects values for lack of space.
    pub is_full: bool,
    /// Whether it has rejected a hint, and few were delivered since.
    pub has_full_hints: bool,
    pub has_few_descriptors: bool,
    /// How long the running commit has taken, beyond the time that its size explains.
    pub commit_delay: Duration,
}

/// The report of a node to the others. It is empty if all is well and near.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    pub sicknesses: Vec<Degradation>,
    /// The peers that are not near, in order.
    pub distances: Vec<PeerDistance>,
}

/// The round trip to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerDistance {
    pub node: NodeNum,
    pub ms: u32,
    /// Whether it is much longer than it should be.
    pub is_slow: bool,
}

impl PeerDistance {
    /// Whether a round trip is longer than another one by more than load and chance explain.
    pub fn is_clearly_longer(ms: u32, than_ms: u32) -> bool {
        u64::from(ms) > u64::from(than_ms) * 3 / 2 + 20
    }
}

impl HealthReport {
    pub fn distance(&self, node: NodeNum) -> PeerDistance {
        let found = self.distances.iter().find(|distance| distance.node == node);
        found.copied().unwrap_or(PeerDistance { node, ms: 0, is_slow: false })
    }

    /// Whether other nodes would decide differently by the two reports.
    pub fn differs_much(&self, other: &Self) -> bool {
        let is_worse = |a: &Self, b: &Self| {
            a.distances.iter().any(|now| {
                let then = b.distance(now.node);
                now.is_slow != then.is_slow || PeerDistance::is_clearly_longer(now.ms, then.ms)
            })
        };
        self.sicknesses != other.sicknesses || is_worse(self, other) || is_worse(other, self)
    }
}
