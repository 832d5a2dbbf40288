//! The identity of this node, which lives as long as its data directory.

use serde::{Deserialize, Serialize};

use super::id::{ClusterId, InstanceId, NodeNum};
use super::key::Slot;
use super::warning::BackupNote;

/// An upper bound on how many times a node can restart without advancing its disk mark.
const RESTARTS_PER_DISK_MARK_MAX: u64 = 1_000_000;

/// The identity of a data directory. It is stored in a separate file, so it survives if the
/// database is set aside. Once `cluster` is set, the node never bootstraps another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub node: NodeNum,
    pub instance: InstanceId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// Increases each time this instance starts, so that gossip can tell which run is the latest.
    #[serde(default)]
    pub generation: u64,
    /// The members' last known mesh addresses, which the node tries if no seed responds.
    #[serde(default)]
    pub known_addresses: Vec<String>,
    /// The earlier instances that used this data directory, oldest first. None of them can still be
    /// running, because the current instance holds the directory's lock.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub succeeds: Vec<InstanceId>,
    /// The node has not fetched all its slots yet, and must not serve them.
    #[serde(default)]
    pub rebuilding: bool,
    /// The instance is new and has not yet stored the cluster's token revocations.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_tokens: bool,
    /// The disk mark found at startup. It is kept here until another member confirms that the disk
    /// was not rolled back. See `a3_protocol::repair::rollback`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_mark: Option<u64>,
    /// Whether the node must wait for another member to check `unconfirmed_mark` before it serves
    /// requests. Set if an earlier run found that the disk had lost data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_member: bool,
    /// Set if the disk was rolled back, which the next startup must handle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
    /// The latest backup of the cluster that this node has heard of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<BackupNote>,
}

/// How the next startup recovers from a disk that was rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Renewal {
    /// The rollback was detected while the node was serving. At the next startup, the node must
    /// compare `mark`, its disk mark, with the one that another member remembers.
    Compare { mark: u64 },
    /// Discard the node's Paxos promises at the next startup, and recover the lost data from the
    /// other members.
    Forget {
        /// If set, the node keeps its instance ID, and its future disk marks must exceed this
        /// value. Otherwise, it becomes a new instance.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keeps_instance_above: Option<u64>,
        /// Slots whose registers and purge floors are kept, because no other node has a copy.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        only_copies: Vec<Slot>,
    },
}

impl Identity {
    /// Whether the node belongs to a cluster with other members.
    pub fn has_peers(&self) -> bool {
        self.cluster.is_some() && !self.known_addresses.is_empty()
    }

    /// Creates the identity of an instance that has never started or joined a cluster.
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
            last_backup: None,
        }
    }

    /// Whether the node belongs to a cluster and has nothing to fetch from other members.
    pub fn is_intact_member(&self) -> bool {
        self.cluster.is_some() && !self.rebuilding && self.renewal.is_none()
    }

    /// Returns the identity with which this instance refetches its slots after a disk rollback.
    ///
    /// The rollback may have lowered the stored generation, and peers ignore gossip with a
    /// generation below one that they have seen. The new generation is therefore derived from the
    /// disk mark `mark`, which is higher than in any earlier recovery.
    #[must_use]
    pub fn after_rollback(self, mark: u64) -> Self {
        Self {
            generation: self.generation.max(mark.saturating_mul(RESTARTS_PER_DISK_MARK_MAX)),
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
    fn member_is_not_intact_during_its_renewal() {
        let fresh = Identity::fresh(NodeNum(1), InstanceId(Uuid::from_u128(1)));
        let member = Identity { cluster: Some(ClusterId(Uuid::from_u128(9))), ..fresh.clone() };
        assert!(!fresh.is_intact_member());
        assert!(member.is_intact_member());

        let started_again =
            Identity { renewal: Some(Renewal::Compare { mark: 5 }), ..member.clone() };
        assert!(!started_again.is_intact_member());
        assert!(!member.successor(fresh.instance).is_intact_member());
    }
}
