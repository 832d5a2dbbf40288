//! Topology changes and recoveries for people: their effects and their progress.

use a3_protocol::topology::recovery::{Losses, MemberCondition};
use a3_protocol::topology::slot_moves::SlotMoves;
use a3_protocol::topology::spread::Spread;
use a3_types::{Epoch, Member, NodeNum, TopologyChange};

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
    /// The members that are down or not ready, and must return before the change can finish.
    pub waits_for: Vec<NodeNum>,
    /// The members that are running but not ready, such as one that is rebuilding.
    pub not_ready: Vec<NodeNum>,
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
