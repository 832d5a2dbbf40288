//! The cluster and its members: state, health, ring, hints, tombstones and events.

use a3_types::{NodeInfo, NodeNum, NodeState};

use super::NodeName;
use super::problem::CheckBody;
use super::records::CopyBody;
use super::repair::OperationBody;
use super::states::{GossipState, HealthStatus, OwnState};

documents! {

/// The responding node's view of the cluster.
#[schema(as = Cluster)]
struct ClusterBody {
    /// The node that served this request.
    node: NodeName,
    #[schema(format = "uuid")]
    cluster_id: String,
    /// The epoch of the current topology.
    epoch: u64,
    /// The configured replication factor. A cluster with fewer members than this stores fewer
    /// copies.
    rf: u8,
    /// The feature level of the cluster. It increases automatically once all members are upgraded.
    features: u32,
    /// The highest feature level that this node's binary supports.
    features_supported: u32,
    /// This node's `FEATURE_LEVEL_MAX` setting, if it is set.
    features_max: Option<u32>,
    members: Vec<MemberBody>,
}

/// A member. Some fields are null until the member has reported them.
#[schema(as = Member)]
struct MemberBody {
    id: NodeName,
    #[schema(format = "uuid")]
    instance: String,
    /// The state of the member according to gossip: `alive`, `suspect` or `down`.
    #[schema(example = "alive", value_type = String)]
    liveness: GossipState,
    /// Whether the responding node currently considers the member reachable.
    reachable: bool,
    /// The round-trip time from the responding node, in milliseconds. Null for the responding node
    /// itself and for unresponsive members.
    round_trip_ms: Option<u32>,
    /// The reasons why the member is degraded, as in `/cluster/health`.
    sick: Vec<String>,
    /// The number of slots (out of 256) for which the member is a home replica.
    slots: usize,
    /// The address that other nodes connect to, as `host:port`.
    #[schema(example = "127.0.0.1:50051")]
    mesh_address: String,
    /// The address of the REST API, as `host:port`.
    #[schema(example = "127.0.0.1:8001")]
    http_address: String,
    zone: Option<String>,
    weight: u32,
    /// The number of hints waiting for this member, summed over all reporting nodes.
    hints_owed: u64,
    /// `starting`, `serving`, `draining` or `failed`.
    #[schema(value_type = Option<String>)]
    state: Option<OwnState>,
    /// The version of a3 that the member runs.
    program: Option<String>,
    /// The epoch of the topology that the member uses.
    epoch: Option<u64>,
    /// The number of live keys stored on the member.
    keys: Option<u64>,
    /// The total size of the member's keys and values, in bytes.
    bytes: Option<u64>,
    /// The number of client operations started in the last full second.
    requests_per_second: Option<u64>,
    /// The p99 latency of client operations over the last ten seconds, in milliseconds. It may be
    /// overestimated by up to 12.5%. Null if there were no operations.
    latency_p99_ms: Option<f64>,
    /// The hints that the member stores for others.
    hints_kept: Option<Vec<HintsKeptBody>>,
    /// A hash of the member's per-prefix rules, such as DEFAULT_TTL. It should be the same on all
    /// members.
    prefix_rules: Option<String>,
}

/// The hints that a node stores for another node.
#[schema(as = HintsKept)]
struct HintsKeptBody {
    /// The node that the hints are for.
    node: NodeName,
    count: u64,
    bytes: u64,
}

/// Whether all keys can be read and written.
#[schema(as = Health)]
struct HealthBody {
    /// `healthy`: every home replica of every slot is reachable, and no member is listed in `sick`.
    /// `degraded`: every slot can be read and written at quorum, if necessary with its fallback.
    /// `unavailable`: at least one slot lacks a quorum.
    #[schema(example = "healthy", value_type = String)]
    status: HealthStatus,
    /// The number of slots whose home replicas are all reachable.
    slots_full: usize,
    /// The number of slots for which at least a majority of the home replicas are reachable.
    slots_at_quorum: usize,
    /// The number of slots whose group has too few reachable nodes for a quorum.
    slots_unavailable: usize,
    /// The number of slots without a reachable home replica. All others can be read and listed with
    /// `consistency=one`.
    slots_without_replicas: usize,
    slots_total: usize,
    members_down: Vec<NodeName>,
    /// The members that are reachable but serve no requests, for example during a rebuild. `status`
    /// and the slot counts treat them as unreachable. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    members_not_ready: Vec<NodeName>,
    /// The number of undelivered hints, summed over all reporting nodes.
    hints_pending: u64,
    /// The number of slots that cannot store values within the timeout because members are down or
    /// degraded.
    slots_without_writes: usize,
    /// The number of slots that cannot accept conditional writes because members are down or
    /// degraded.
    slots_without_conditions: usize,
    /// The number of slots whose reachable replicas may be missing a write that a majority
    /// acknowledged. Prefix watches fail unless this is 0.
    slots_uncovered: usize,
    /// The `a3` command to run if the members that are down have lost their disks: `leave`,
    /// `replace` or `recover`. Whenever `leave` is suggested, `replace` works too.
    #[serde(default, skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    if_lost: Option<String>,
    /// The members that are reachable but degraded.
    sick: Vec<DegradationBody>,
    /// Problems that stop an application or weaken a promise, but do not affect `status`. Warnings
    /// about access tokens require the `admin` permission. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<WarningBody>,
}

/// A problem that needs an operator's attention.
#[schema(as = Warning)]
struct WarningBody {
    /// The cause, as in the metrics `a3_node_warning` and `a3_token_warning`.
    #[schema(example = "crashes")]
    cause: String,
    /// The members that raise the warning.
    nodes: Vec<NodeName>,
    /// A human-readable description.
    text: String,
    /// The page of the manual that explains what to do.
    #[schema(example = "docs/runbooks/node-down.md")]
    runbook: String,
}

/// One reason why a member is degraded.
#[schema(as = Sickness)]
struct DegradationBody {
    node: NodeName,
    /// `disk-frozen`, `disk-full`, `unreached`, `slow`, `hints-full` or `few-descriptors`.
    #[schema(example = "disk-full")]
    cause: String,
    /// A human-readable description of the cause.
    text: String,
    /// The recommended action for the operator.
    advice: String,
}

/// Confirms that a member can be stopped safely.
#[schema(as = OkToStop)]
struct OkToStopBody {
    node: NodeName,
    /// The number of slots that have only two replicas, and therefore cannot accept conditional
    /// writes while the member is stopped.
    slots_without_conditions: usize,
}

/// The ring: the home replicas of each slot, and the slots of each member.
#[schema(as = Ring)]
struct RingBody {
    #[schema(format = "uuid")]
    cluster_id: String,
    epoch: u64,
    rf: u8,
    /// The 256 slots in order.
    slots: Vec<SlotBody>,
    members: Vec<ShareBody>,
    /// Whether every member's slot count is proportional to its weight, to within one slot.
    even: bool,
    /// The number of slots whose replicas span fewer zones than they could.
    slots_in_fewer_zones: usize,
    /// Warnings about the ring.
    warnings: Vec<String>,
    /// The current topology change, or null if there is none. Until it completes, quorums also
    /// involve the previous replicas.
    moving: Option<RingChangeBody>,
}

/// One of the 256 equal parts of the keyspace.
#[schema(as = Slot)]
struct SlotBody {
    /// The slot number in hexadecimal. It is the first byte of the hash of every key in the slot.
    #[schema(example = "0c", pattern = "^[0-9a-f]{2}$")]
    slot: String,
    /// The home replicas, in order of preference. For a moving slot, these are the new replicas.
    replicas: Vec<NodeName>,
    /// The previous replicas, if the slot is moving.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    before: Option<Vec<NodeName>>,
}

/// A member's share of the data stored in the cluster.
#[schema(as = Share)]
struct ShareBody {
    node: NodeName,
    zone: Option<String>,
    weight: u32,
    /// The number of slots (out of 256) for which the member is a home replica.
    slots: usize,
    /// The fraction of all slot replicas that the member holds, between 0 and 1.
    share: f64,
    /// The number of slots that the member would hold based on its weight alone.
    slots_by_weight: usize,
}

/// A summary of the topology change in progress.
#[schema(as = Moving)]
struct RingChangeBody {
    /// The epoch in which the change started.
    since: u64,
    /// `join`, `leave`, `weight`, `zone` or `replication-factor`.
    #[schema(example = "leave")]
    change: String,
    /// A description of the change.
    #[schema(example = "n2 leaves")]
    text: String,
    /// The replication factor before the change.
    rf_before: u8,
    /// The number of slots being moved.
    slots: usize,
}

/// The slot and the replicas of a key.
#[schema(as = Placement)]
struct PlacementBody {
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    key: String,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key_base64: Option<String>,
    /// The hash of the key, in hexadecimal.
    #[schema(example = "0c9a55d1f00b41aa")]
    token: String,
    /// The slot of the key, which is the first byte of the token.
    #[schema(example = "0c")]
    slot: String,
    home_replicas: Vec<NodeName>,
    /// The fallbacks for unreachable home replicas, in order.
    fallbacks: Vec<NodeName>,
    /// The fallback that counts toward a quorum, which only an even number of home replicas has.
    /// During a topology change, the old one may be followed by a new one.
    #[serde(default)]
    group_fallbacks: Vec<NodeName>,
    /// The home replicas and fallbacks that are reachable now.
    reachable: Vec<NodeName>,
    /// With `copies=true`, the copy on each home replica that replied.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    copies: Option<Vec<CopyBody>>,
    /// With `copies=true`, the home replicas whose copy is damaged, if any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    damaged: Vec<NodeName>,
}

/// The hints that the node stores for others.
#[schema(as = Hints)]
struct HintsBody {
    /// The node that served this request.
    node: NodeName,
    /// The total number of undelivered hints.
    pending: u64,
    targets: Vec<HintTargetBody>,
}

/// The hints for one node.
#[schema(as = HintTarget)]
struct HintTargetBody {
    node: NodeName,
    count: u64,
    bytes: u64,
    /// The time when the oldest hint was stored, in milliseconds since 1970. Null if there is none.
    oldest_ms: Option<u64>,
    /// The number of hints that have expired before delivery since the node started.
    dropped: u64,
}

/// Tombstone counts for all members.
#[schema(as = Tombstones)]
struct TombstonesBody {
    /// The node that served this request.
    node: NodeName,
    /// The total number of tombstones on the members that replied. Each replica's copy is counted
    /// separately.
    tombstones: u64,
    /// The members that are blocking the purge. If the list is empty, the tombstones are simply not
    /// old enough yet.
    waiting_for: Vec<PurgeBlockerBody>,
    members: Vec<MemberTombstonesBody>,
}

/// A member that is blocking the tombstone purge.
#[schema(as = TombstonesWaiting)]
struct PurgeBlockerBody {
    node: NodeName,
    /// Why the member is blocking the purge.
    #[schema(example = "unreachable")]
    reason: String,
}

/// Tombstone statistics for one member.
#[schema(as = MemberTombstones)]
struct MemberTombstonesBody {
    node: NodeName,
    /// The number of tombstones on the member. Null if it did not reply.
    tombstones: Option<u64>,
    /// The write time of the oldest tombstone that this member is responsible for purging, in
    /// milliseconds since 1970. The member refreshes this value every ten minutes, or every
    /// `GC_GRACE` / 8 if that is shorter. Null if there are no tombstones, the value has not been
    /// computed yet, or the member did not reply.
    oldest_ms: Option<u64>,
    /// The number of tombstones purged since the member started.
    purged: Option<u64>,
    /// When the member last raised a slot's purge floor, in milliseconds since 1970. Null if it has
    /// not done so since startup.
    floor_raised_ms: Option<u64>,
}

/// The node's recent events.
#[schema(as = Events)]
struct EventsBody {
    /// The node that served this request. Other nodes may have seen other events.
    node: NodeName,
    /// The events, oldest first.
    events: Vec<EventBody>,
}

/// A cluster event.
#[schema(as = Event)]
struct EventBody {
    /// The event's sequence number, which restarts at 1 when the node restarts.
    number: u64,
    /// When the event occurred according to the responding node's clock, in milliseconds since
    /// 1970.
    at_ms: u64,
    /// The node that the event is about.
    node: NodeName,
    /// `membership`, `topology`, `repair`, `hints` or `damage`.
    #[schema(example = "membership")]
    kind: String,
    /// A description of the event. It forms a sentence when appended to `node`, as in `n2 is down`.
    #[schema(example = "is down")]
    text: String,
}

/// A message in the cluster's Server-Sent Events stream.
struct LiveEvent {
    /// `cluster` or `event`.
    event: String,
    /// A snapshot or an event, as JSON.
    data: String,
}

/// A snapshot of this node's state and its view of the cluster.
struct SnapshotBody {
    /// The node that created the snapshot.
    node: NodeName,
    /// `starting`, `serving`, `draining` or `failed`.
    #[schema(value_type = String)]
    state: OwnState,
    /// Whether the node is no longer a member of its cluster. If so, it is about to stop.
    left: bool,
    /// The wall clock of this node, in milliseconds since 1970.
    at_ms: u64,
    /// Whether the node is ready for clients. See `checks` for the individual readiness checks.
    ready: bool,
    checks: Vec<CheckBody>,
    /// The cluster as this node sees it. Null until the node belongs to one.
    cluster: Option<ClusterBody>,
    health: Option<HealthBody>,
    hints: HintsBody,
    /// This node's recent operations, newest first.
    operations: Vec<OperationBody>,
}

}

impl MemberBody {
    /// Fills in the fields that the member reports about itself.
    #[must_use]
    pub(crate) fn with_info(self, info: &NodeInfo) -> Self {
        let hints_kept = |(node, count, bytes): &(NodeNum, u64, u64)| HintsKeptBody {
            node: (*node).into(),
            count: *count,
            bytes: *bytes,
        };

        Self {
            state: Some(info.state.into()),
            program: Some(info.program.clone()),
            epoch: Some(info.epoch.0),
            prefix_rules: info.prefix_rules.map(|hash| format!("{hash:016x}")),
            keys: Some(info.keys),
            bytes: Some(info.bytes),
            requests_per_second: Some(info.requests_per_second),
            latency_p99_ms: info.p99_us.map(|us| us as f64 / 1000.0),
            hints_kept: Some(info.hints.iter().map(hints_kept).collect()),
            ..self
        }
    }
}

impl From<NodeState> for OwnState {
    fn from(state: NodeState) -> Self {
        match state {
            NodeState::Starting => Self::Starting,
            NodeState::Serving => Self::Serving,
            NodeState::Draining => Self::Draining,
            NodeState::Failed => Self::Failed,
        }
    }
}
