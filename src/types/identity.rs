//! The identity of this node, which lives as long as its data directory.

use serde::{Deserialize, Serialize};

use super::id::{ClusterId, InstanceId, NodeNum};
use super::key::Slot;

/// More starts than a node ever has between two marks.
const STARTS_PER_MARK: u64 = 1_000_000;

/// The identity of a data directory. It is a file beside the database, and stays if the database is
/// set aside. Once it names a cluster, this directory never bootstraps another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub node: NodeNum,
    pub instance: InstanceId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// Grows with each start of this instance. Gossip orders the starts by it.
    #[serde(default)]
    pub generation: u64,
    /// Last known mesh addresses of members. The node tries them if `SEEDS` do not help.
    #[serde(default)]
    pub known_addresses: Vec<String>,
    /// Earlier instances of this directory, whose databases were set aside, oldest first. None of
    /// them can be alive, because the current instance has locked the directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub succeeds: Vec<InstanceId>,
    /// The node has not fetched all its slots yet, and must not serve them.
    #[serde(default)]
    pub rebuilding: bool,
    /// The instance is new, and has not stored the cluster's revocations of access tokens yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_tokens: bool,
    /// The disk's mark at a start after which no member has compared it yet: see
    /// `a3_protocol::repair::rollback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_mark: Option<u64>,
    /// An earlier start found a loss. The node serves only once a member has compared that mark.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_member: bool,
    /// The disk went back in time, and the next start must handle this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
}

/// How the next start handles a disk that went back in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewal {
    /// The node found the loss while it served. The next start compares the disk with this mark,
    /// and waits until a member has done so, too.
    Compare { mark: u64 },
    /// The other members have what was lost. The next start deletes the node's promises.
    Forget {
        /// The node stays the same instance, and its marks continue above this one. `None`: it
        /// becomes a new instance.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keeps_instance_above: Option<u64>,
        /// Registers and purge floors of these slots stay, because no other node has them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        only_copies: Vec<Slot>,
    },
}

impl Identity {
    /// Whether other nodes have this node's records.
    pub fn has_peers(&self) -> bool {
        self.cluster.is_some() && !self.known_addresses.is_empty()
    }

    /// Returns a new instance under that number, without a cluster and not yet started.
    pub fn fresh(node: NodeNum, instance: InstanceId) -> Self {
        Self {
            node,
            instance,
            cluster: None,
            generation: 0,
            known_addresses: Vec::new(),
            succeeds: Vec::new(),
            rebuilding: false,
            lacks_tokens: false,
            unconfirmed_mark: None,
            awaits_member: false,
            renewal: None,
        }
    }

    /// Whether the node belongs to a cluster and has nothing to fetch from other members.
    pub fn is_whole_member(&self) -> bool {
        self.cluster.is_some() && !self.rebuilding && self.renewal.is_none()
    }

    /// Returns the same instance after its disk went back in time. It fetches its slots again.
    ///
    /// Gossip ignores a generation below one that it knows, and the lost starts are not known. So
    /// the generation follows from `mark`, which is above the marks of all earlier renewals.
    #[must_use]
    pub fn renewed_above(self, mark: u64) -> Self {
        Self {
            generation: self.generation.max(mark.saturating_mul(STARTS_PER_MARK)),
            renewal: None,
            unconfirmed_mark: None,
            awaits_member: false,
            rebuilding: true,
            ..self
        }
    }

    /// Returns a new instance of the same node, which fetches its slots from the other members.
    pub fn successor(&self, instance: InstanceId) -> Self {
        let succeeds = self.succeeds.iter().copied().chain([self.instance]).collect();
        Self {
            cluster: self.cluster,
            generation: 1,
            known_addresses: self.known_addresses.clone(),
            succeeds,
            rebuilding: true,
            ..Self::fresh(self.node, instance)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn member_that_renews_itself_is_not_whole() {
        let fresh = Identity::fresh(NodeNum(1), InstanceId(Uuid::from_u128(1)));
        let member = Identity { cluster: Some(ClusterId(Uuid::from_u128(9))), ..fresh.clone() };
        assert!(!fresh.is_whole_member() && member.is_whole_member());
        let started_again =
            Identity { renewal: Some(Renewal::Compare { mark: 5 }), ..member.clone() };
        assert!(
            !started_again.is_whole_member() && !member.successor(fresh.instance).is_whole_member()
        );
    }
}
