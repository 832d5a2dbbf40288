//! Views of a node and its cluster for people: plain values, most of them from memory.

mod cluster;
pub(crate) mod majority;
pub mod repair;
pub mod self_report;
pub mod stop;

use std::sync::Arc;

use a3_ports::{HintTotals, NodeInfo};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::topology::spread::Spread;
use a3_types::{
    ClusterId, Degradation, Epoch, Features, InstanceId, Key, NodeNum, Slot, Token, Topology,
};

use super::shared::directory::Liveness;

/// One member as this node sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub liveness: Liveness,
    /// Whether the coordinator here would send it a request now.
    pub reachable: bool,
    /// The round trip from here, unless it is this node or does not reply.
    pub round_trip_ms: Option<u32>,
    pub sicknesses: Vec<Degradation>,
    /// The number of slots of which it is a home replica.
    pub slots: usize,
    /// The current address, or that of the topology.
    pub mesh_address: String,
    pub http_address: String,
    pub zone: Option<String>,
    pub weight: u32,
    /// Its newest report about itself.
    pub info: Option<NodeInfo>,
    /// Hints that any node has for it, as far as the nodes have reported them.
    pub hints_owed: u64,
}

/// The cluster as this node sees it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub asked: NodeNum,
    pub cluster_id: ClusterId,
    pub epoch: Epoch,
    pub rf: u8,
    pub features: Features,
    pub features_supported: Features,
    pub features_max: Option<Features>,
    pub members: Vec<MemberView>,
}

/// Whether the cluster can serve reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterHealth {
    /// Every home replica of every slot is reachable and ready, and no member is degraded.
    Healthy,
    /// Every slot can be read and written at quorum, if necessary with fallbacks.
    Degraded,
    /// Some slot cannot be read or written at quorum, even with fallbacks.
    Unavailable,
}

#[derive(Clone, Debug)]
pub struct HealthView {
    pub health: ClusterHealth,
    /// Slots with all home replicas reachable.
    pub slots_full: usize,
    /// Slots with a majority of home replicas reachable, including those with all of them.
    pub slots_at_quorum: usize,
    /// Slots that cannot be served at quorum, even with fallbacks.
    pub slots_unavailable: usize,
    pub slots_total: usize,
    pub members_down: Vec<NodeNum>,
    /// Members that reply but serve no requests. The slot counts treat them as unreachable.
    pub members_not_ready: Vec<NodeNum>,
    /// Hints on all nodes, as far as the nodes have reported them.
    pub hints_pending: u64,
    /// Slots that serve no plain writes of values, because members are down or degraded.
    pub slots_without_writes: usize,
    pub slots_without_conditions: usize,
    /// Slots whose reachable replicas may lack a strict write, so that watches and backups fail.
    pub slots_uncovered: usize,
    /// Whether only a recovery helps if the members that are down never return.
    pub needs_recovery: bool,
    /// Whether the other members are enough for all copies if those that are down leave.
    pub can_shrink: bool,
    pub picture: Arc<ClusterHealthView>,
}

/// The replicas of a key.
#[derive(Clone, Debug)]
pub struct PlacementView {
    pub key: Key,
    pub token: Token,
    pub slot: Slot,
    pub home_replicas: Vec<NodeNum>,
    pub fallbacks: Vec<NodeNum>,
    /// The nodes of both lists that would get a request now.
    pub reachable: Vec<NodeNum>,
}

/// One condition of readiness.
#[derive(Clone, Debug)]
pub struct Check {
    pub name: &'static str,
    pub ok: bool,
    /// Names what is missing, or gives other information about the condition.
    pub detail: String,
}

/// Whether the node serves clients, and what it waits for.
#[derive(Clone, Debug)]
pub struct Readiness {
    pub ready: bool,
    pub checks: Vec<Check>,
}

/// The hints on this node, by target.
#[derive(Clone, Debug)]
pub struct HintsView {
    pub asked: NodeNum,
    pub targets: Vec<(NodeNum, HintTotals)>,
}

/// The ring, slot by slot.
#[derive(Clone, Debug)]
pub struct RingView {
    pub topology: Arc<Topology>,
}

impl RingView {
    /// Judges the distribution of the copies.
    pub fn spread(&self) -> Spread {
        Spread::of(&self.topology)
    }
}

#[derive(Clone, Debug, Default)]
pub struct RepairRequest {
    /// Only count the differences.
    pub dry_run: bool,
    /// The chunks to repair, 0 to 15. Empty: all.
    pub chunks: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct TombstonesView {
    pub asked: NodeNum,
    pub members: Vec<MemberTombstones>,
    /// The members that block the purge of tombstones, and why; in order.
    pub waiting_for: Vec<(NodeNum, String)>,
}

/// The tombstones of one member. All `None` if it did not answer.
#[derive(Clone, Debug)]
pub struct MemberTombstones {
    pub node: NodeNum,
    pub tombstones: Option<u64>,
    pub oldest_ms: Option<u64>,
    pub purged: Option<u64>,
    pub raised_ms: Option<u64>,
}
