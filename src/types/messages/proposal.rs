//! The conditional write that is sent to a proposer, and the verdict that comes back.

use bytes::Bytes;

use super::register::IdempotencyId;
use super::replica::ReplyError;
use crate::condition::{Condition, EntityTags};
use crate::id::{NodeNum, OpId};
use crate::key::Key;
use crate::record::Record;
use crate::version::{Hlc, Version};
use crate::write::update::UpdateError;
use crate::write::{Edit, NewContent};

/// A write that must be agreed on through Paxos.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    pub key: Key,
    pub condition: Condition,
    /// The change to make if the condition is met.
    pub edit: Edit,
    /// A random ID that is unique to this operation.
    pub op: OpId,
    pub idempotency: Option<IdempotencyId>,
}

impl Proposal {
    /// Returns a Paxos read. It is a delete whose condition always fails, so its verdict is
    /// [`Verdict::ConditionFailed`] with the current record.
    pub fn read(key: Key, op: OpId) -> Self {
        let edit = Edit::Write(NewContent::Tombstone);
        Self { key, condition: Condition::never(), edit, op, idempotency: None }
    }

    /// Whether this can only report the current record. That includes a client's write whose
    /// `If-Match` names no valid version.
    pub fn is_read(&self) -> bool {
        self.condition == Condition::never()
    }

    /// Returns a proposal that completes the key's unfinished write, and writes nothing new. Its
    /// proposer waits for its own replica's promise, which may be the only one that has that write.
    pub fn settlement(key: Key, op: OpId) -> Self {
        Self { condition: settlement_condition(), ..Self::read(key, op) }
    }

    pub fn is_settlement(&self) -> bool {
        self.condition == settlement_condition()
    }

    /// Whether the condition holds for the live record. Changing a TTL also requires an existing
    /// value.
    pub fn applies_to(&self, live: Option<&Record>) -> bool {
        let needs_value = matches!(self.edit, Edit::Touch { .. });
        self.condition.is_met_by(live) && (live.is_some() || !needs_value)
    }
}

/// Returns a condition that always fails, but that a proposer can tell from that of a read.
fn settlement_condition() -> Condition {
    Condition { if_none_match: Some(EntityTags::Any), ..Condition::never() }
}

/// How long a proposer may take, and how much longer it may wait for replicas that are alive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposalTimeout {
    pub timeout_ms: u32,
    pub patience_ms: u32,
    /// How long the client still waits at most, if known.
    pub client_wait_ms: Option<u32>,
    /// When these times began. A follower has none.
    pub sent: Option<SendTime>,
}

/// The readings of a node's two clocks when it sent something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendTime {
    pub hlc: Hlc,
    pub wall_ms: u64,
}

/// The result of a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The write is on a majority of home replicas in every write set.
    Applied {
        version: Version,
        /// Whether there was no live value before.
        created: bool,
        /// When the written value expires, in Unix milliseconds. Omitted when replying to a retry.
        expires_at_ms: Option<u64>,
        /// The computed value (see [`Edit::value_to_report`]). The reply to a retried request
        /// includes it only for increments.
        value: Option<Bytes>,
        /// Home replicas that have the write on disk.
        acked: Vec<NodeNum>,
    },
    /// The condition is false for the current record, which may be a value, a tombstone (including
    /// that of an expired value) or absent. Nothing was written, and nothing will be.
    ConditionFailed { current: Option<Record> },
    /// The condition failed when this `Idempotency-Key` was first used. `version` is the record's
    /// version at that time, or `None` if there was no record. Nothing was written. This verdict
    /// also replaces `ConditionFailed` when the record is too large to send to another node.
    FailedBefore { version: Option<Version> },
    /// The update cannot be applied to the current value. Nothing was written, and nothing will be.
    /// `expires_at_ms` is the current value's expiry time, and is omitted when answering a retry.
    Unfit { error: UpdateError, expires_at_ms: Option<u64> },
    /// The `Idempotency-Key` belongs to another request. Nothing was written.
    IdempotencyKeyReused,
    /// Other proposals preempted this one until its timeout. Nothing was or will be written.
    Conflict,
    /// The create has to wait in the line at this proposer. Nothing was written or recorded.
    MustWait { proposer: NodeNum },
    /// The key has reached the highest possible version. Nothing was written.
    VersionsExhausted,
    /// No majority of home replicas could be reached. Nothing was written.
    Unavailable { required: usize, acked: Vec<NodeNum>, failed: Vec<(NodeNum, ReplyError)> },
    /// The write was proposed, but its result is unknown: it may have been written.
    Unknown { required: usize, acked: Vec<NodeNum>, failed: Vec<(NodeNum, ReplyError)> },
}
