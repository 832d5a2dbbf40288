//! Operator-facing reports on the effects and progress of topology changes and recoveries.

use a3_protocol::topology::recovery::{Losses, MemberCondition};
use a3_protocol::topology::slot_moves::SlotMoves;
use a3_protocol::topology::spread::SlotDistribution;
use a3_types::{Epoch, Member, NodeNum, TopologyChange};

/// What a topology change would do if it were started.
#[derive(Clone, Debug)]
pub struct PlanView {
    /// The node that produced this plan.
    pub asked: NodeNum,
    /// The current epoch, to which the change would apply.
    pub epoch: Epoch,
    pub change: TopologyChange,
    /// The replication factor before and after.
    pub rf: (u8, u8),
    /// The slots that each member would gain and give up.
    pub transfer: SlotMoves,
    /// The distribution of the copies after the change.
    pub spread: SlotDistribution,
    /// The members that are down or not ready, and must return before the change can finish.
    pub waits_for: Vec<NodeNum>,
    /// The members with a full disk on which the change may have to store records.
    pub needs_space_on: Vec<NodeNum>,
    /// The members that are running but not ready, such as one that is rebuilding.
    pub not_ready: Vec<NodeNum>,
    /// How many bytes each member is expected to fetch, in the order of `transfer.parts`.
    pub bytes: Vec<u64>,
}

/// The pending topology change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeView {
    /// The epoch in which the change started. It also serves as the change's ID.
    pub since: Epoch,
    /// The current epoch.
    pub epoch: Epoch,
    pub change: TopologyChange,
    /// A human-readable description of the change.
    pub text: String,
    /// The number of slots that move.
    pub slots: u64,
    /// The progress of each participant. Empty in the response to starting or aborting the change.
    pub members: Vec<MemberProgress>,
    /// The members that the change waits for, and why.
    pub waiting_for: Vec<(NodeNum, String)>,
}

/// The progress of one member in a topology change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    pub node: NodeNum,
    /// How many slots the member has to catch up on, and how many of them are done.
    pub slots: u64,
    /// The number of slots that the member has fetched so far.
    pub done: u64,
    /// How many keys have been transferred so far, and their size including values.
    pub keys: u64,
    pub bytes: u64,
    /// Whether the member has a slot that it cannot fetch or store for now.
    pub is_stalled: bool,
    /// Why the member did not report its progress.
    pub error: Option<String>,
}

/// What a recovery would do if it were run now, and whether it is allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryView {
    /// The node that produced this report.
    pub asked: NodeNum,
    pub epoch: Epoch,
    /// Why a recovery would be refused, or `None` if it would not be.
    pub refused: Option<String>,
    pub members: Vec<MemberProbe>,
    pub losses: Losses,
}

/// The result of probing one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProbe {
    pub member: Member,
    /// Whether the member is intact, rebuilding or lost, or `None` if that is not known yet.
    pub condition: Option<MemberCondition>,
    /// Why the condition is unknown, or why the member is considered lost or rebuilding.
    pub reason: Option<String>,
}
