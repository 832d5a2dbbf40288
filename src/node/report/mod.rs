//! Views of a node and its cluster for people: plain values, collected from memory.

mod cluster;
pub(crate) mod debug_log;
pub mod event_log;
pub mod operations;
pub mod repair;
pub mod self_report;
pub mod stop;

use std::sync::Arc;

use a3_ports::{HintTotals, NodeInfo};
use a3_protocol::peers::picture::HealthPicture;
use a3_protocol::topology::recovery::{Losses, MemberCondition};
use a3_protocol::topology::slot_moves::SlotMoves;
use a3_protocol::topology::spread::Spread;
use a3_types::{
    ClusterId, Epoch, Features, InstanceId, Key, Member, NodeNum, PairConvergence, Sickness, Slot,
    Token, Topology, TopologyChange,
};

/// The state of a member, as gossip reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    Alive,
    Suspect,
    Down,
}

impl Liveness {
    pub fn as_str(self) -> &'static str {
        match self {
            Liveness::Alive => "alive",
            Liveness::Suspect => "suspect",
            Liveness::Down => "down",
        }
    }
}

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
    pub sicknesses: Vec<Sickness>,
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
    pub members: Vec<MemberView>,
}

/// Whether the cluster can serve reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterHealth {
    /// Every home replica of every slot is reachable, and no member is sick.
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
    /// Hints on all nodes, as far as the nodes have reported them.
    pub hints_pending: u64,
    /// Slots that serve no plain writes of values, because members are down or sick.
    pub slots_without_writes: usize,
    pub slots_without_conditions: usize,
    pub picture: Arc<HealthPicture>,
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

/// The subject of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// A member joined, left, moved, hung or answered again.
    Membership,
    /// Another topology was activated.
    Topology,
    /// Copies were compared and repaired, or could not be.
    Repair,
    /// Hints were delivered or dropped.
    Hints,
    /// Data on a disk is damaged.
    Damage,
}

impl EventKind {
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::Membership => "membership",
            EventKind::Topology => "topology",
            EventKind::Repair => "repair",
            EventKind::Hints => "hints",
            EventKind::Damage => "damage",
        }
    }
}

/// An event in the cluster, as the reporting node saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Numbered from 1 since the start of the reporting node.
    pub number: u64,
    /// The wall clock of the reporting node.
    pub at_ms: u64,
    /// The node that the event is about.
    pub node: NodeNum,
    pub kind: EventKind,
    /// Continues after the name of `node`: "is down".
    pub text: String,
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

/// The effect of a topology change that has not started.
#[derive(Clone, Debug)]
pub struct PlanView {
    pub asked: NodeNum,
    /// The current epoch, to which the change would apply.
    pub epoch: Epoch,
    pub change: TopologyChange,
    /// The replication factor before and after.
    pub rf: (u8, u8),
    pub transfer: SlotMoves,
    /// The distribution of the copies after the change.
    pub spread: Spread,
    /// The estimated transfer of each member, in bytes, in the order of `transfer.parts`.
    pub bytes: Vec<u64>,
}

/// The pending topology change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeView {
    /// The epoch in which it started, which identifies the change.
    pub since: Epoch,
    /// The current epoch.
    pub epoch: Epoch,
    pub change: TopologyChange,
    /// The change, as text for people.
    pub text: String,
    /// The number of slots that move.
    pub slots: u64,
    /// The progress of the members that take part. Empty right after the start or the abort.
    pub members: Vec<MemberProgress>,
    /// The members that the change waits for, and why.
    pub waiting_for: Vec<(NodeNum, String)>,
}

/// The effect of a recovery now, and whether it is possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryView {
    /// The node that was asked.
    pub asked: NodeNum,
    pub epoch: Epoch,
    /// Why it is not possible now. `None` if it is.
    pub refused: Option<String>,
    pub members: Vec<FoundMember>,
    pub losses: Losses,
}

/// A member's state, as the asked node found it just now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundMember {
    pub member: Member,
    /// `None` if it is not known yet.
    pub condition: Option<MemberCondition>,
    /// Why the state is unknown, or the member is not whole.
    pub reason: Option<String>,
}

/// The progress of one member in a topology change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    pub node: NodeNum,
    /// The slots to catch up on, and those that are complete.
    pub slots: u64,
    pub done: u64,
    /// Transferred so far: keys, and the bytes of keys and contents.
    pub keys: u64,
    pub bytes: u64,
    /// Why the member did not report its progress.
    pub error: Option<String>,
}

/// Whether the copies on each pair of members are in sync.
#[derive(Clone, Debug)]
pub struct ConvergenceView {
    pub asked: NodeNum,
    /// Pairs that share slots, ordered by number. `Err`: why neither of the two could compare.
    pub pairs: Vec<(NodeNum, NodeNum, Result<PairConvergence, String>)>,
    /// Slots that are moving to other members, and are not compared meanwhile.
    pub moving: usize,
    /// When each member last completed a scrub, in Unix milliseconds. `None`: not since its start,
    /// or the member did not answer.
    pub scrubs: Vec<(NodeNum, Option<u64>)>,
}

/// The settings of a repair.
#[derive(Clone, Debug, Default)]
pub struct RepairRequest {
    /// Only count the differences.
    pub dry_run: bool,
    /// The chunks to repair, 0 to 15. Empty: all.
    pub chunks: Vec<u8>,
}

/// The state of a long-running operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationState {
    Running,
    Done,
    Failed(String),
    Aborted,
}

/// A long-running operation of this node. Kept in memory only: a restart forgets it. Anti-entropy
/// continues a repair that was interrupted.
#[derive(Clone, Debug, PartialEq)]
pub struct OperationView {
    pub id: uuid::Uuid,
    /// The kind of operation: `repair`.
    pub kind: &'static str,
    pub state: OperationState,
    pub started_ms: u64,
    /// Unix milliseconds. `None` while the operation runs.
    pub ended_ms: Option<u64>,
    pub dry_run: bool,
    /// Leaves compared so far, and in total. The total is an estimate while some peers were not
    /// compared yet.
    pub done: u64,
    pub total: Option<u64>,
    /// Records that differ, records sent to peers, and records received from them.
    pub differing: u64,
    pub sent: u64,
    pub received: u64,
    /// Bytes of those records and of the compared lists, in both directions. In a dry run, the
    /// records are an estimate.
    pub bytes: u64,
    /// Leaves compared per second since the start.
    pub per_second: f64,
    /// The remaining time at that rate, in milliseconds. `None` if unknown.
    pub eta_ms: Option<u64>,
}

/// The tombstones of the cluster.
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
