//! JSON bodies for planning and tracking topology changes, and for recovering from a lost majority.

use std::time::Duration;

use a3_types::text::pluralize;
use a3_types::units::format_duration;

use super::NodeName;
use super::problem::FailedReplica;
use super::states::FoundState;

documents! {

/// A preview of a topology change that has not been applied.
#[schema(as = Plan)]
struct PlanBody {
    /// The node that served this request.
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
    /// The fewest slot copies that any plan would have to transfer to reach the same balance across
    /// members and zones.
    copies_ideal: usize,
    /// The estimated size of the keys and values to transfer, in bytes.
    bytes_estimate: u64,
    /// Whether every member's slot count would be proportional to its weight, to within one slot.
    even: bool,
    /// The number of slots whose replicas would span fewer zones than they could.
    slots_in_fewer_zones: usize,
    members: Vec<PlanMemberBody>,
    /// Warnings about the resulting ring, and about members that would delay the change.
    warnings: Vec<String>,
}

/// The effects of a planned topology change on one member.
#[schema(as = PlanMember)]
struct PlanMemberBody {
    node: NodeName,
    zone: Option<String>,
    weight: u32,
    /// The member's slot count before the change.
    slots_before: usize,
    /// The member's slot count after the change.
    slots: usize,
    /// The number of slots that the member would hold based on its weight alone.
    slots_by_weight: usize,
    /// The number of new slots that the member would have to fetch.
    gained: usize,
    /// The number of slots that the member would give up.
    given_up: usize,
    /// The estimated size of the keys and values that the member would fetch, in bytes.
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
    /// The member that is joining, leaving, or changing its weight or zone. Null for a replication
    /// factor change.
    member: Option<NodeName>,
    /// A description of the change.
    #[schema(example = "n2 leaves")]
    text: String,
    /// The progress in words.
    #[schema(example = "moving 128 slots, 60 of 128 transferred, about 2s left")]
    progress: String,
    /// The number of slots (out of 256) being moved.
    slots: u64,
    /// The number of slots fetched so far, summed over all members except those in `not_heard`.
    done: u64,
    /// The total number of slots to fetch, summed over all members.
    total: u64,
    /// The average number of slots fetched per second since this node was first queried about the
    /// change. Null until there is progress.
    per_second: Option<f64>,
    /// The estimated remaining time in milliseconds. Null if it is unknown or if nothing is left to
    /// fetch.
    eta_ms: Option<u64>,
    /// The progress of each member that has data to fetch. Empty if the change has only just
    /// started or finished, in which case the members were not asked for their progress.
    members: Vec<ChangeMemberBody>,
    /// The members that did not report their progress. See each member's `error` field for the
    /// reason.
    not_heard: Vec<NodeName>,
    /// The members that are holding up the change, and why.
    waiting_for: Vec<FailedReplica>,
}

/// The progress of one member in a topology change.
#[schema(as = ChangeMember)]
struct ChangeMemberBody {
    node: NodeName,
    /// The number of slots that the member has to fetch.
    slots: u64,
    /// The number of slots that the member has fetched so far.
    done: u64,
    /// The number of keys that the member has transferred.
    keys: u64,
    /// The size of the transferred keys and values, in bytes.
    bytes: u64,
    /// Why the member did not report its progress. Null if it did.
    error: Option<String>,
}

/// A preview of what a recovery would do.
#[schema(as = Recovery)]
struct RecoveryBody {
    /// The node that served this request.
    node: NodeName,
    /// The current epoch.
    epoch: u64,
    /// Why a recovery is not currently possible, or null if it is.
    refused: Option<String>,
    members: Vec<RecoveryMemberBody>,
    slots: RecoverySlotsBody,
}

/// A member, as seen by the responding node.
#[schema(as = RecoveryMember)]
struct RecoveryMemberBody {
    node: NodeName,
    #[schema(value_type = String, format = "uuid")]
    instance: String,
    mesh_address: String,
    /// One of `whole` (responding, with all of its slots), `rebuilding` (responding, but missing
    /// some slots), `lost` (unresponsive for a minute) or `unclear` (check again in a minute).
    #[schema(example = "lost", value_type = String)]
    state: FoundState,
    /// Why the member is in this state. Null if the state is `whole`.
    reason: Option<String>,
}

/// A breakdown of the 256 slots by how many of their copies survive.
#[schema(as = RecoverySlots)]
struct RecoverySlotsBody {
    /// Slots that have not lost any copies.
    complete: usize,
    /// Slots that lost replicas but still have every write that reached a majority.
    safe: usize,
    /// Slots with so few copies left that acknowledged writes may be missing.
    at_risk: usize,
    /// Slots without a complete copy. Their keys are lost, except for any that a surviving member
    /// had already fetched.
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

impl ChangeBody {
    /// Returns the text of `progress`. The CLI calls this too, because it may ask an older node.
    pub(crate) fn describe_progress(&self) -> String {
        format!("moving {}{}", pluralize(self.slots, "slot"), self.progress_details())
    }

    /// Formats the progress as clauses to append to a line, each starting with a comma.
    pub(crate) fn progress_details(&self) -> String {
        let ChangeBody { done, total, not_heard, .. } = self;

        let mut line = String::new();
        if *total > 0 {
            line.push_str(&format!(", {done} of {total} transferred"));
        }
        if !not_heard.is_empty() {
            line.push_str(&format!(", no report from {}", not_heard.join(", ")));
        }
        if let Some(eta_ms) = self.eta_ms.filter(|ms| *ms > 0) {
            let remaining = format_duration(Duration::from_secs(eta_ms.div_ceil(1000)));
            line.push_str(&format!(", about {remaining} left"));
        }
        line
    }
}
