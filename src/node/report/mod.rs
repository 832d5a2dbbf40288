//! Status reports about a node and its cluster, for operators. Most are built from in-memory state.

mod cluster;
mod damage;
pub(crate) mod last_backup;
pub(crate) mod majority;
mod readiness;
pub mod repair;
pub(crate) mod self_report;
pub(crate) mod stop;
mod warnings;

use std::sync::Arc;

use a3_ports::{HintTotals, NodeInfo};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::topology::spread::SlotDistribution;
use a3_types::{
    ClusterId, Degradation, Epoch, FeatureLevel, InstanceId, Key, NodeNum, Slot, Token, Topology,
};

use super::shared::directory::Liveness;

/// One member as this node sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub liveness: Liveness,
    /// Whether this node's coordinator would currently send requests to the member.
    pub reachable: bool,
    /// The round-trip time from this node. `None` for this node itself or an unresponsive member.
    pub round_trip_ms: Option<u32>,
    /// The ways in which the member is degraded, such as a full disk.
    pub sicknesses: Vec<Degradation>,
    /// The number of slots for which the member is a home replica.
    pub slots: usize,
    /// The address that the member last reported, falling back to the one in the topology.
    pub mesh_address: String,
    pub http_address: String,
    pub zone: Option<String>,
    pub weight: u32,
    /// The latest status report that we have from the member.
    pub info: Option<NodeInfo>,
    /// How many hints are waiting for this member, according to the nodes' latest reports.
    pub hints_owed: u64,
}

/// The cluster as this node sees it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// The node that produced this report.
    pub asked: NodeNum,
    pub cluster_id: ClusterId,
    pub epoch: Epoch,
    pub rf: u8,
    /// The feature level that the cluster currently uses.
    pub features: FeatureLevel,
    /// The highest feature level that this node supports.
    pub features_supported: FeatureLevel,
    /// The limit on the feature level that is configured on this node, if any.
    pub features_max: Option<FeatureLevel>,
    pub members: Vec<MemberView>,
}

/// Whether the cluster can serve reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterHealth {
    /// Every home replica of every slot is reachable and ready, and no member is degraded.
    Healthy,
    /// Every slot can be read and written at quorum, if necessary with its group's fallback.
    Degraded,
    /// Some slot cannot be read or written at quorum.
    Unavailable,
}

#[derive(Clone, Debug)]
pub struct HealthView {
    pub health: ClusterHealth,
    /// Slots with all home replicas reachable.
    pub slots_full: usize,
    /// Slots with a majority of home replicas reachable, including those with all of them.
    pub slots_at_quorum: usize,
    /// Slots that have no quorum in their group.
    pub slots_unavailable: usize,
    /// Slots that cannot even be read at `one`, because no home replica is reachable.
    pub slots_without_replicas: usize,
    pub slots_total: usize,
    pub members_down: Vec<NodeNum>,
    /// Members that reply but serve no requests. The slot counts treat them as unreachable.
    pub members_not_ready: Vec<NodeNum>,
    /// The total number of undelivered hints, according to the nodes' latest reports.
    pub hints_pending: u64,
    /// Slots that cannot accept unconditional writes, because members are down or degraded.
    pub slots_without_writes: usize,
    /// Slots that cannot accept conditional writes.
    pub slots_without_conditions: usize,
    /// The number of slots with so few reachable replicas that a read could miss a write
    /// acknowledged by a majority. Prefix watches fail for these slots.
    pub slots_uncovered: usize,
    /// Whether the cluster would need `a3 recover` if the members that are down never came back.
    pub needs_recovery: bool,
    /// Whether enough members would remain to satisfy the replication factor if those that are down
    /// were removed.
    pub can_shrink: bool,
    /// The members' combined health reports, which show who is degraded.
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
    /// The fallbacks that count toward a quorum: at most one for each of the slot's groups.
    pub group_fallbacks: Vec<NodeNum>,
    /// The home replicas and fallbacks that are currently reachable.
    pub reachable: Vec<NodeNum>,
}

/// The result of one readiness check.
#[derive(Clone, Debug)]
pub struct Check {
    pub name: &'static str,
    pub ok: bool,
    /// A human-readable explanation of the result.
    pub detail: String,
}

/// Whether the node is ready to serve clients, and if not, why.
#[derive(Clone, Debug)]
pub struct Readiness {
    pub ready: bool,
    pub checks: Vec<Check>,
}

/// The hints on this node, by target.
#[derive(Clone, Debug)]
pub struct HintsView {
    /// The node that holds these hints.
    pub asked: NodeNum,
    pub targets: Vec<(NodeNum, HintTotals)>,
}

/// The assignment of slots to their home replicas.
#[derive(Clone, Debug)]
pub struct RingView {
    pub topology: Arc<Topology>,
}

impl RingView {
    /// Evaluates how well the replicas are spread across members and zones.
    pub fn slot_distribution(&self) -> SlotDistribution {
        SlotDistribution::from_topology(&self.topology)
    }
}

#[derive(Clone, Debug, Default)]
pub struct RepairRequest {
    /// Whether to count the differences without repairing them.
    pub dry_run: bool,
    /// The chunks to repair (0 to 15), or empty for all of them.
    pub chunks: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct TombstonesView {
    /// The node that produced this report.
    pub asked: NodeNum,
    pub members: Vec<MemberTombstones>,
    /// The members that are blocking the purge, with the reasons, sorted by node number.
    pub waiting_for: Vec<(NodeNum, String)>,
}

/// One member's tombstone statistics, which are all `None` if it did not reply.
#[derive(Clone, Debug)]
pub struct MemberTombstones {
    pub node: NodeNum,
    pub tombstones: Option<u64>,
    /// When the oldest tombstone seen by the last purge was written, in Unix milliseconds.
    pub oldest_ms: Option<u64>,
    /// How many tombstones the member has purged since it started.
    pub purged: Option<u64>,
    /// When the member last raised a purge floor, in Unix milliseconds.
    pub raised_ms: Option<u64>,
}
