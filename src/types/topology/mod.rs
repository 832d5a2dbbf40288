//! The topology: the member list and the ring, numbered by epoch.
//!
//! The members agree on it by voting rather than by gossip, and every node stores it. It is encoded
//! as JSON both on disk and on the wire, because it is small, rarely sent, and operators may need
//! to read it.
//!
//! [`Topology::decode`], and thus every receiver, checks these invariants:
//! - Members are sorted by number, each once. Instances and writer numbers are unique.
//! - Every slot has 1 to `rf` distinct home replicas, all of them members. If there are `rf`
//!   members or more, it has exactly `rf`.
//! - During a topology change, the previous home replicas are also distinct members.

pub(crate) mod features;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::id::{ClusterId, Epoch, InstanceId, NodeNum, WriterId};
use super::key::Slot;
use super::limits::{
    ADDRESS_BYTES_MAX, MEMBERS_MAX, REPLICATION_FACTOR_MAX, WEIGHT_MAX, ZONE_BYTES_MAX,
};
use super::topology::features::FeatureLevel;
use super::version::{Ballot, Hlc, Version};

/// A node as the topology lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub writer: WriterId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    pub weight: u32,
    /// The node's mesh address when it joined, used until gossip reports the current one.
    pub mesh_address: String,
    pub http_address: String,
}

/// The members, and the home replicas of each slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    pub epoch: Epoch,
    pub cluster_id: ClusterId,
    /// The requested replication factor. A cluster with fewer members keeps fewer copies.
    pub rf: u8,
    pub members: Vec<Member>,
    /// The home replicas of each slot, in order of preference.
    pub ring: Vec<Vec<NodeNum>>,
    /// The next writer number to assign, which is greater than all earlier ones.
    pub next_writer: WriterId,
    /// The pending topology change. Until it completes, quorums also include the previous home
    /// replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<PendingChange>,
    /// The features that nodes may use. Every member supports them.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_default")]
    pub features: FeatureLevel,
    /// The most recent data loss for each affected slot, in chronological order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_losses: Vec<DataLoss>,
}

/// Slots that may have lost acknowledged writes. A conditional write derives its version from the
/// previous one, so without this record it could reuse the version of a lost write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// A version higher than that of any lost write. A conditional write derives its version from
    /// this one, unless the key has a newer version.
    pub base: Version,
    pub slots: BTreeSet<Slot>,
}

/// A topology change in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChange {
    /// The epoch in which the change started.
    pub since: Epoch,
    pub change: TopologyChange,
    /// The replication factor before the change.
    pub rf: u8,
    /// The home replicas of each slot before the change.
    pub ring: Vec<Vec<NodeNum>>,
}

/// The kind of a topology change, with the data needed to abort it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum TopologyChange {
    /// A new member is joining the cluster.
    Join { node: NodeNum },
    /// The member owns no slots, and is removed when the change completes.
    Leave { node: NodeNum },
    /// The member's weight changes.
    Weight { node: NodeNum, before: u32 },
    /// The member moves to another zone.
    Zone { node: NodeNum, before: Option<String> },
    /// The replication factor changes.
    ReplicationFactor,
}

impl fmt::Display for TopologyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopologyChange::Join { node } => write!(f, "{node} joins"),
            TopologyChange::Leave { node } => write!(f, "{node} leaves"),
            TopologyChange::Weight { node, .. } => write!(f, "{node} gets another weight"),
            TopologyChange::Zone { node, .. } => write!(f, "{node} gets another zone"),
            TopologyChange::ReplicationFactor => f.write_str("another replication factor"),
        }
    }
}

/// A member's vote on the next epoch: its promise and the topology that it accepted. See
/// `a3_protocol::topology::consensus`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The epoch to be decided.
    pub epoch: Epoch,
    /// The highest ballot that this member has promised. It rejects lower ones.
    pub promised: Ballot,
    pub accepted: Option<(Ballot, Topology)>,
}

impl Vote {
    /// Encodes the vote as JSON, for both the disk and the network.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// # Errors
    /// Fails if the JSON is malformed or contains an invalid topology.
    pub fn decode(bytes: &[u8]) -> Result<Self, TopologyError> {
        let vote: Vote = serde_json::from_slice(bytes)?;
        vote.accepted.iter().try_for_each(|(_, topology)| topology.check())?;
        Ok(vote)
    }
}

/// Why a topology is rejected. Nothing was stored.
#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    #[error("malformed topology: {0}")]
    Malformed(#[from] serde_json::Error),
    /// The topology was decoded, but violates an invariant.
    #[error("invalid topology: {0}")]
    Unsound(String),
}

impl Topology {
    pub fn member(&self, node: NodeNum) -> Option<&Member> {
        self.members.binary_search_by_key(&node, |m| m.node).ok().map(|i| &self.members[i])
    }

    pub fn home_replicas(&self, slot: Slot) -> &[NodeNum] {
        &self.ring[slot.index()]
    }

    /// Returns the slot's previous home replicas if the pending change replaces any of them.
    /// Requests then need a quorum of both sets.
    pub fn previous_replicas(&self, slot: Slot) -> Option<&[NodeNum]> {
        let before = &self.moving.as_ref()?.ring[slot.index()];
        let same = |a: &[NodeNum], b: &[NodeNum]| {
            a.len() == b.len() && a.iter().all(|node| b.contains(node))
        };
        (!same(before, self.home_replicas(slot))).then_some(before.as_slice())
    }

    /// Returns a human-readable description of the pending change.
    pub fn describe_pending_change(&self) -> Option<String> {
        let moving = self.moving.as_ref()?;
        Some(if self.is_recovery() {
            "copies are made again after a recovery".into()
        } else {
            moving.change.to_string()
        })
    }

    /// Whether the pending change is a recovery (`a3_protocol::topology::recovery`).
    pub fn is_recovery(&self) -> bool {
        self.moving
            .as_ref()
            .is_some_and(|m| m.change == TopologyChange::ReplicationFactor && m.rf == self.rf)
    }

    /// Returns the slots whose home replicas change.
    pub fn moving_slots(&self) -> impl Iterator<Item = Slot> + '_ {
        Slot::all().filter(|slot| self.previous_replicas(*slot).is_some())
    }

    /// Returns the member that the pending change removes.
    pub fn leaving_member(&self) -> Option<NodeNum> {
        match self.moving.as_ref()?.change {
            TopologyChange::Leave { node } => Some(node),
            _ => None,
        }
    }

    /// Returns the member that the pending change adds.
    pub fn joining_member(&self) -> Option<NodeNum> {
        match self.moving.as_ref()?.change {
            TopologyChange::Join { node } => Some(node),
            _ => None,
        }
    }

    /// Returns the member that is leaving or joining. It must never hold the only copy of any data,
    /// because completing or aborting the change removes it.
    pub fn joining_or_leaving_member(&self) -> Option<NodeNum> {
        self.leaving_member().or(self.joining_member())
    }

    /// Returns the members that vote on the next topology. A joining member is excluded, so that
    /// the others can still abort the join if that member fails.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        let joiner = self.joining_member();
        self.members.iter().filter(move |m| Some(m.node) != joiner)
    }

    /// Returns the members that may own slots: those that have a nonzero weight and are not
    /// leaving.
    pub fn slot_owners(&self) -> impl Iterator<Item = &Member> {
        let leaver = self.leaving_member();
        self.members.iter().filter(move |m| m.weight > 0 && Some(m.node) != leaver)
    }

    /// Returns the version that the slot's conditional writes must exceed after a data loss.
    pub fn base_version_after_loss(&self, slot: Slot) -> Version {
        let loss = self.data_losses.iter().find(|loss| loss.slots.contains(&slot));
        loss.map(|loss| loss.base).unwrap_or_default()
    }

    /// Records that these slots may have lost writes up to `now`. Does nothing until all members
    /// support such records.
    pub fn record_loss(&mut self, slots: BTreeSet<Slot>, now: Hlc) {
        if slots.is_empty() || self.features < FeatureLevel::DATA_LOSSES {
            return;
        }

        let hlc = self.data_losses.last().map_or(now, |last| now.max(last.base.hlc.next()));
        self.data_losses.retain_mut(|earlier| {
            earlier.slots.retain(|slot| !slots.contains(slot));
            !earlier.slots.is_empty()
        });

        // `next_writer` has not been assigned to any node yet, so no existing write can have this
        // version, even if the clock is wrong.
        self.data_losses.push(DataLoss { base: Version::plain(hlc, self.next_writer), slots });
    }

    pub fn encode(&self) -> Vec<u8> {
        // Serializing strings and numbers to memory cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// # Errors
    /// Fails if the JSON is malformed or violates an invariant of this type.
    pub fn decode(bytes: &[u8]) -> Result<Self, TopologyError> {
        let topology: Topology = serde_json::from_slice(bytes)?;
        topology.check()?;
        Ok(topology)
    }

    /// # Errors
    /// Fails with a description of the first violated invariant.
    pub fn check(&self) -> Result<(), TopologyError> {
        if self.members.is_empty() || self.members.len() > MEMBERS_MAX {
            let count = self.members.len();
            return invalid(format!("expected 1 to {MEMBERS_MAX} members, found {count}"));
        }
        if !self.members.is_sorted_by(|a, b| a.node < b.node) {
            return invalid("the member list is unsorted or contains a duplicate");
        }

        let rf = usize::from(self.rf);
        if rf == 0 || rf > REPLICATION_FACTOR_MAX {
            return invalid(format!(
                "replication factor {rf} is not between 1 and {REPLICATION_FACTOR_MAX}"
            ));
        }
        if self.features > FeatureLevel::SUPPORTED {
            let level = self.features;
            return invalid(format!("the cluster uses feature level {level}; upgrade this node"));
        }

        self.check_members()?;
        if self.data_losses.len() > Slot::COUNT {
            return invalid("the list of slots that lost data is longer than the ring");
        }

        let copies = rf.min(self.slot_owners().count().max(1));
        self.check_ring(&self.ring, copies..=copies)?;
        self.check_pending_change()
    }

    fn check_members(&self) -> Result<(), TopologyError> {
        let instances: BTreeSet<_> = self.members.iter().map(|member| member.instance).collect();
        let writers: BTreeSet<_> = self.members.iter().map(|member| member.writer).collect();
        if instances.len() != self.members.len() || writers.len() != self.members.len() {
            return invalid("two members share an instance or a writer number");
        }
        if writers.last().is_some_and(|writer| *writer >= self.next_writer) {
            return invalid("the next writer number is already in use");
        }

        for Member { node, mesh_address, http_address, zone, weight, .. } in &self.members {
            let exceeds_limit = mesh_address.len().max(http_address.len()) > ADDRESS_BYTES_MAX
                || zone.as_ref().is_some_and(|zone| zone.len() > ZONE_BYTES_MAX)
                || *weight > WEIGHT_MAX;
            if exceeds_limit {
                return invalid(format!("{node}: an address, zone or weight exceeds its limit"));
            }
        }
        Ok(())
    }

    fn check_pending_change(&self) -> Result<(), TopologyError> {
        let Some(change) = &self.moving else { return Ok(()) };

        let previous_rf = usize::from(change.rf);
        if change.since > self.epoch || previous_rf == 0 || previous_rf > REPLICATION_FACTOR_MAX {
            return invalid("the pending change has an invalid epoch or replication factor");
        }
        self.check_ring(&change.ring, 1..=previous_rf)
    }

    /// Checks that each slot is assigned to an allowed number of distinct members.
    fn check_ring(
        &self,
        ring: &[Vec<NodeNum>],
        copies: RangeInclusive<usize>,
    ) -> Result<(), TopologyError> {
        if ring.len() != Slot::COUNT {
            return invalid(format!(
                "the ring has {} slots instead of {}",
                ring.len(),
                Slot::COUNT
            ));
        }

        for (slot, homes) in ring.iter().enumerate() {
            let distinct: BTreeSet<_> = homes.iter().collect();
            let are_members = homes.iter().all(|node| self.member(*node).is_some());
            if !copies.contains(&homes.len()) || distinct.len() != homes.len() || !are_members {
                let (min, max) = copies.into_inner();
                return invalid(format!(
                    "slot {slot:02x} has the home replicas {homes:?}, \
                     but needs {min} to {max} distinct members"
                ));
            }
        }
        Ok(())
    }
}

fn invalid(reason: impl Into<String>) -> Result<(), TopologyError> {
    Err(TopologyError::Unsound(reason.into()))
}
