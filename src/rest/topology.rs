//! Documents for planning and tracking topology changes, and for recovering from a lost majority.

use super::NodeName;
use super::problem::FailedReplica;
use super::states::FoundState;

documents! {

/// The effects of a planned topology change. Nothing was changed.
#[schema(as = Plan)]
struct PlanBody {
    /// The node that was asked.
    node: NodeName,
    /// The epoch of the topology that the change would start from.
    epoch: u64,
    /// `join`, `leave`, `weight`, `zone` or `replication-factor`.
    #[schema(example = "leave")]
    change: String,
    /// A description of the change.
    #[schema(example = "n2 leaves")]
    text: String,
    /// The replication factor before the change.
    rf_before: u8,
    /// The replication factor after the change.
    rf: u8,
    /// The number of slots (out of 256) whose home replicas would change.
    slots: usize,
    /// The number of slot copies that members would have to transfer.
    copies: usize,
    /// The fewest slot copies that any ring with the same shares and the same spread over zones
    /// would have to transfer.
    copies_ideal: usize,
    /// An estimate of the bytes of keys and values in these copies.
    bytes_estimate: u64,
    /// Whether each member would have the number of slots that its weight requires, to within one
    /// slot.
    even: bool,
    /// The number of slots whose copies would be in fewer zones than possible.
    slots_in_fewer_zones: usize,
    members: Vec<PlanMemberBody>,
    /// Warnings about the ring after the change, and about members that would delay it.
    warnings: Vec<String>,
}

/// The effects of a planned topology change on one member.
#[schema(as = PlanMember)]
struct PlanMemberBody {
    node: NodeName,
    zone: Option<String>,
    weight: u32,
    /// The number of slots of the member before the change.
    slots_before: usize,
    /// The number of slots of the member after the change.
    slots: usize,
    /// The number of slots that the weight alone would give the member.
    slots_by_weight: usize,
    /// The number of slots that the member would gain and transfer.
    gained: usize,
    /// The number of slots that the member would give up.
    given_up: usize,
    /// An estimate of the bytes of keys and values that the member would transfer.
    bytes_estimate: u64,
}

/// The current topology change.
#[schema(as = Change)]
struct ChangeBody {
    /// The epoch in which the change started. It identifies the change.
    since: u64,
    /// The current epoch.
    epoch: u64,
    /// `join`, `leave`, `weight`, `zone` or `replication-factor`.
    #[schema(example = "leave")]
    change: String,
    /// The member that joins, leaves, or gets another weight or zone. Null if the replication
    /// factor changes.
    member: Option<NodeName>,
    /// A description of the change.
    #[schema(example = "n2 leaves")]
    text: String,
    /// The number of slots that move, of 256.
    slots: u64,
    /// The number of slots fetched so far, summed over all members except those in `not_heard`.
    done: u64,
    /// The total number of slots to fetch, summed over all members.
    total: u64,
    /// The average number of slots fetched per second since this node was first queried about the
    /// change. Null until there is progress.
    per_second: Option<f64>,
    /// The estimated remaining time in milliseconds. Null if it is unknown or if nothing is left to
    /// catch up on.
    eta_ms: Option<u64>,
    /// The members that have data to fetch. Empty if the change has just started or finished,
    /// because progress has not been collected.
    members: Vec<ChangeMemberBody>,
    /// The members that did not report their progress. Their `error` has the reason.
    not_heard: Vec<NodeName>,
    /// The members that the change waits for, with the reason.
    waiting_for: Vec<FailedReplica>,
}

/// The progress of one member in a topology change.
#[schema(as = ChangeMember)]
struct ChangeMemberBody {
    node: NodeName,
    /// The number of slots that the member has to catch up on.
    slots: u64,
    /// The number of slots that the member has caught up on.
    done: u64,
    /// The number of keys that the member has transferred.
    keys: u64,
    /// The size of the transferred keys and values, in bytes.
    bytes: u64,
    /// The reason why the member did not report its progress. Null if it did.
    error: Option<String>,
}

/// The effects of a recovery.
#[schema(as = Recovery)]
struct RecoveryBody {
    /// The node that was asked.
    node: NodeName,
    /// The current epoch.
    epoch: u64,
    /// The reason why no recovery is possible now. Null if it is possible.
    refused: Option<String>,
    members: Vec<RecoveryMemberBody>,
    slots: RecoverySlotsBody,
}

/// A member, as the node that you asked sees it.
#[schema(as = RecoveryMember)]
struct RecoveryMemberBody {
    node: NodeName,
    #[schema(value_type = String, format = "uuid")]
    instance: String,
    mesh_address: String,
    /// `whole`: it replies and has its slots. `rebuilding`: it replies and lacks some slots.
    /// `lost`: it has not replied for a minute. `unclear`: ask again in a minute.
    #[schema(example = "lost", value_type = String)]
    state: FoundState,
    /// The reason for the state. Null if the member is whole.
    reason: Option<String>,
}

/// The 256 slots, counted by the copies that are left.
#[schema(as = RecoverySlots)]
struct RecoverySlotsBody {
    /// Slots with all their copies.
    complete: usize,
    /// Slots that lost replicas but still have every write that reached a majority.
    safe: usize,
    /// Slots with so few copies left that acknowledged writes may be missing.
    at_risk: usize,
    /// Slots without a complete copy. Their keys are lost, except those that another member has
    /// already transferred.
    lost: usize,
}

/// The cluster after a recovery.
#[schema(as = Recovered)]
struct RecoveredBody {
    /// The new epoch.
    epoch: u64,
    /// The remaining members.
    members: Vec<NodeName>,
}

}
