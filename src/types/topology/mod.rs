//! The topology: the member list and the ring, numbered by epoch.
//!
//! The members vote on it, gossip does not carry it, and every node stores it. Its only encoding,
//! on disk and between nodes, is JSON: it is small and rarely sent, and people may have to read it.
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

use super::id::{ClusterId, Epoch, InstanceId, NodeNum, Writer};
use super::key::Slot;
use super::limits::{
    ADDRESS_BYTES_MAX, MEMBERS_MAX, REPLICATION_FACTOR_MAX, WEIGHT_MAX, ZONE_BYTES_MAX,
};
use super::topology::features::Features;
use super::version::{Ballot, Hlc, Version};

/// A node as the topology lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub writer: Writer,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    pub weight: u32,
    /// The mesh address when the node joined: a first guess. Gossip reports the current one.
    pub mesh_address: String,
    pub http_address: String,
}

/// The members, and the home replicas of each slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    pub epoch: Epoch,
    pub cluster_id: ClusterId,
    /// The requested number of copies of each key. Fewer members keep fewer.
    pub rf: u8,
    pub members: Vec<Member>,
    /// For each slot, in order, its home replicas. The first one is asked first.
    pub ring: Vec<Vec<NodeNum>>,
    /// The next writer number to give. It is above all that were given.
    pub next_writer: Writer,
    /// The pending topology change. Until it ends, previous home replicas count, too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<PendingChange>,
    /// The features that nodes may use. Every member supports them.
    #[serde(default, skip_serializing_if = "Features::is_default")]
    pub features: Features,
    /// The last loss of each slot that has had one, the latest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_losses: Vec<DataLoss>,
}

/// Slots that may have lost acknowledged writes. A conditional write takes its version from the one
/// before, so it would otherwise repeat a lost one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// A version above all lost ones. Conditional writes build on it if the key has nothing newer.
    pub base: Version,
    pub slots: BTreeSet<Slot>,
}

/// A topology change that has started and not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChange {
    /// The epoch in which the change started.
    pub since: Epoch,
    pub change: TopologyChange,
    /// The replication factor before the change.
    pub rf: u8,
    /// For each slot, in order, its home replicas before the change.
    pub ring: Vec<Vec<NodeNum>>,
}

/// The kind of a topology change, with the data that aborting it needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum TopologyChange {
    /// The member is new.
    Join { node: NodeNum },
    /// The member owns no slots, and is removed when the change completes.
    Leave { node: NodeNum },
    /// The member gets another weight.
    Weight { node: NodeNum, before: u32 },
    /// The member gets another zone.
    Zone { node: NodeNum, before: Option<String> },
    /// The cluster gets another number of copies of each key.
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

/// A member's vote on the epoch after its own: its promise, and the topology that it accepted
/// (`a3_protocol::topology::consensus`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The epoch to be decided.
    pub epoch: Epoch,
    /// Lower ballots are rejected.
    pub promised: Ballot,
    pub accepted: Option<(Ballot, Topology)>,
}

impl Vote {
    /// Returns the only encoding, on disk and between nodes: JSON, like the topology in it.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// # Errors
    /// If the bytes are not JSON of this form, or contain an invalid topology.
    pub fn decode(bytes: &[u8]) -> Result<Self, TopologyError> {
        let vote: Vote = serde_json::from_slice(bytes)?;
        vote.accepted.iter().try_for_each(|(_, topology)| topology.check())?;
        Ok(vote)
    }
}

/// Why a topology is rejected. Nothing was stored.
#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    #[error("not a topology: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("not a sound topology: {0}")]
    Unsound(String),
}

impl Topology {
    pub fn member(&self, node: NodeNum) -> Option<&Member> {
        self.members.binary_search_by_key(&node, |m| m.node).ok().map(|i| &self.members[i])
    }

    pub fn home_replicas(&self, slot: Slot) -> &[NodeNum] {
        &self.ring[slot.index()]
    }

    /// Returns the slot's home replicas before the pending change, if they were others. They count
    /// beside the current ones.
    pub fn previous_replicas(&self, slot: Slot) -> Option<&[NodeNum]> {
        let before = &self.moving.as_ref()?.ring[slot.index()];
        let same = |a: &[NodeNum], b: &[NodeNum]| {
            a.len() == b.len() && a.iter().all(|node| b.contains(node))
        };
        (!same(before, self.home_replicas(slot))).then_some(before.as_slice())
    }

    /// Returns a text about the pending change, for people.
    pub fn change_text(&self) -> Option<String> {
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

    /// Returns the member that is removed if the pending change completes, or if it is aborted. It
    /// must not have the only copy of any data then.
    pub fn transient_member(&self) -> Option<NodeNum> {
        self.leaving_member().or(self.joining_member())
    }

    /// Returns the members that vote on the next epoch: all except a joining one. Its loss must not
    /// keep the others from aborting the change.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        let joiner = self.joining_member();
        self.members.iter().filter(move |m| Some(m.node) != joiner)
    }

    /// Returns the members that may own slots: those with weight, except a leaving one.
    pub fn slot_owners(&self) -> impl Iterator<Item = &Member> {
        let leaver = self.leaving_member();
        self.members.iter().filter(move |m| m.weight > 0 && Some(m.node) != leaver)
    }

    /// Returns the version above which the conditional writes of a slot continue.
    pub fn base_after_loss(&self, slot: Slot) -> Version {
        let loss = self.data_losses.iter().find(|loss| loss.slots.contains(&slot));
        loss.map(|loss| loss.base).unwrap_or_default()
    }

    /// Records that these slots may have lost writes up to `now`, if all members can read that.
    pub fn record_loss(&mut self, slots: BTreeSet<Slot>, now: Hlc) {
        if slots.is_empty() || self.features < Features::DATA_LOSSES {
            return;
        }
        let hlc = self.data_losses.last().map_or(now, |last| now.max(last.base.hlc.next()));
        self.data_losses.retain_mut(|earlier| {
            earlier.slots.retain(|slot| !slots.contains(slot));
            !earlier.slots.is_empty()
        });
        // No write has this writer number yet, so the version is new even if the clock is wrong.
        self.data_losses.push(DataLoss { base: Version::plain(hlc, self.next_writer), slots });
    }

    pub fn encode(&self) -> Vec<u8> {
        // Strings, numbers and string keys: serialisation to memory cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// # Errors
    /// If the bytes are not JSON of this form, or break an invariant of this type.
    pub fn decode(bytes: &[u8]) -> Result<Self, TopologyError> {
        let topology: Topology = serde_json::from_slice(bytes)?;
        topology.check()?;
        Ok(topology)
    }

    /// # Errors
    /// If an invariant of this type is broken. The text names it.
    pub fn check(&self) -> Result<(), TopologyError> {
        let unsound = |what: String| Err(TopologyError::Unsound(what));
        if self.members.is_empty() || self.members.len() > MEMBERS_MAX {
            return unsound(format!("{} members, 1 to {MEMBERS_MAX} allowed", self.members.len()));
        }
        if !self.members.is_sorted_by(|a, b| a.node < b.node) {
            return unsound("members are not in order, or one is listed twice".into());
        }
        let rf = usize::from(self.rf);
        if rf == 0 || rf > REPLICATION_FACTOR_MAX {
            return unsound(format!(
                "replication factor {rf}, 1 to {REPLICATION_FACTOR_MAX} allowed"
            ));
        }
        if self.features > Features::SUPPORTED {
            let level = self.features;
            return unsound(format!(
                "the cluster uses features of level {level}; upgrade this node"
            ));
        }
        let instances: BTreeSet<_> = self.members.iter().map(|m| m.instance).collect();
        let writers: BTreeSet<_> = self.members.iter().map(|m| m.writer).collect();
        if instances.len() != self.members.len() || writers.len() != self.members.len() {
            return unsound("two members share an instance or a writer number".into());
        }
        if writers.last().is_some_and(|w| *w >= self.next_writer) {
            return unsound("the next writer number was given already".into());
        }
        for m in &self.members {
            let long = m.mesh_address.len().max(m.http_address.len()) > ADDRESS_BYTES_MAX
                || m.zone.as_ref().is_some_and(|z| z.len() > ZONE_BYTES_MAX);
            if long || m.weight > WEIGHT_MAX {
                return unsound(format!(
                    "{}: an address, zone or weight is over its limit",
                    m.node
                ));
            }
        }
        if self.data_losses.len() > Slot::COUNT {
            return unsound("more losses than slots".into());
        }
        let copies = rf.min(self.slot_owners().count().max(1));
        self.check_ring(&self.ring, copies..=copies)?;
        if let Some(moving) = &self.moving {
            if moving.since > self.epoch
                || moving.rf == 0
                || usize::from(moving.rf) > REPLICATION_FACTOR_MAX
            {
                return unsound("what was before the change is not possible".into());
            }
            self.check_ring(&moving.ring, 1..=usize::from(moving.rf))?;
        }
        Ok(())
    }

    /// Checks that each slot has this many distinct members.
    fn check_ring(
        &self,
        ring: &[Vec<NodeNum>],
        copies: RangeInclusive<usize>,
    ) -> Result<(), TopologyError> {
        if ring.len() != Slot::COUNT {
            return Err(TopologyError::Unsound(format!(
                "{} slots instead of {}",
                ring.len(),
                Slot::COUNT
            )));
        }
        for (slot, homes) in ring.iter().enumerate() {
            let distinct: BTreeSet<_> = homes.iter().collect();
            let known = homes.iter().all(|n| self.member(*n).is_some());
            if !copies.contains(&homes.len()) || distinct.len() != homes.len() || !known {
                let wanted = format!("{} to {} members", copies.start(), copies.end());
                return Err(TopologyError::Unsound(format!(
                    "slot {slot:02x} has the home replicas {homes:?}, {wanted} wanted"
                )));
            }
        }
        Ok(())
    }
}
