//! The requests that clients send to a coordinator, and their results. A result never claims more
//! than the replicas have confirmed.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, RecordSummary, Refusal};
use a3_protocol::topology::ring::Placement;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{
    Condition, Content, IdempotencyId, Key, Level, NodeNum, Record, ReplyError, UpdateError,
    Version,
};
pub use a3_types::{Edit, NewContent, Ttl};
use bytes::Bytes;

use crate::shared::deadline::Deadline;

/// A client's read.
#[derive(Clone, Debug)]
pub struct Get {
    pub key: Key,
    pub level: Level,
    pub deadline: Deadline,
    pub purpose: ReadPurpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPurpose {
    Value,
    /// Every home replica is asked for its version, to show the copies side by side.
    CompareCopies,
    /// The client wants a byte range of the value, and will probably request more ranges soon.
    Range,
    /// The client reads a large value separately, so the read may end with
    /// [`FailureKind::ValueOmitted`] as soon as any replica has one.
    ValueUnlessLarge,
}

#[derive(Clone, Debug)]
pub struct ReadResult {
    /// The newest record among the counted replies. It is a tombstone if the key was deleted or its
    /// value has expired.
    pub record: Option<Record>,
    /// Whether the record is a value that has not expired.
    pub live: bool,
    /// Whether the read relied only on home replicas, and could repair them. If not, and the
    /// record's write has failed or is still running, the next read may miss it.
    pub strict: bool,
    /// The home replicas of the key.
    pub replicas: Vec<NodeNum>,
    /// Each replying node with its version of the key, or `None` if it has none.
    pub copies: Vec<(NodeNum, Option<RecordSummary>)>,
    /// The highest version that may have been purged. If no record was found, the key may once have
    /// had a tombstone at or below this version.
    pub purged_up_to: Version,
}

impl ReadResult {
    /// Returns the value's bytes, or an empty slice if there is no value.
    pub fn value(&self) -> &[u8] {
        match self.record.as_ref().map(|record| &record.content) {
            Some(Content::Value { bytes, .. }) => bytes,
            _ => &[],
        }
    }
}

/// A client's write.
#[derive(Clone, Debug)]
pub struct Put {
    pub key: Key,
    pub content: NewContent,
    pub level: Level,
    pub deadline: Deadline,
    /// For a retry, the cluster's time when the first attempt that may have been applied was sent.
    pub first_attempt_ms: Option<u64>,
}

/// A client's write that goes through the key's register: it has a condition, has an
/// `Idempotency-Key`, or edits the current value. It is linearizable.
#[derive(Clone, Debug)]
pub struct ConditionalPut {
    pub key: Key,
    pub condition: Condition,
    pub edit: Edit,
    pub idempotency: Option<IdempotencyId>,
    pub deadline: Deadline,
}

/// A client's write of either kind.
#[derive(Clone, Debug)]
pub enum Write {
    Plain(Put),
    Conditional(ConditionalPut),
}

/// The result of a successful write, according to the replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub version: Version,
    pub level: Level,
    pub replicas: Vec<NodeNum>,
    /// Home replicas that have the write on disk.
    pub acked: Vec<NodeNum>,
    /// Pairs of a home replica and the node that keeps a hint for it.
    pub hinted: Vec<(NodeNum, NodeNum)>,
    /// Whether a majority of the home replicas stored the write. For a write that was retried with
    /// a newer timestamp, this is true only if a majority also replied to the first attempt.
    pub strict: bool,
    /// Whether the key was new, meaning that no replica reported an existing live value.
    pub created: bool,
    /// When the written value expires, in wall-clock milliseconds. `None` if it does not expire, or
    /// if the receipt is replayed from an earlier request with the same `Idempotency-Key`.
    pub expires_at_ms: Option<u64>,
    /// The value that resulted from an addition or a merge. See [`Edit::value_to_report`].
    pub value: Option<Bytes>,
}

/// Whether a failed write was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A majority of the home replicas has the write on disk, but the consistency level required
    /// more acknowledgements.
    Applied,
    /// Nothing was sent, or every replica rejected the write.
    NotApplied,
    Unknown,
}

impl Outcome {
    pub fn as_str(self) -> &'static str {
        match self {
            Outcome::Applied => "applied",
            Outcome::NotApplied => "not_applied",
            Outcome::Unknown => "unknown",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailureKind {
    #[error("not enough replicas can be reached")]
    Unavailable,
    #[error("not enough replicas answered in time")]
    TimedOut,
    /// This node's clock is wrong, so it refuses to coordinate writes.
    #[error("this node's clock is {by_ms} ms off the median of its peers' clocks")]
    ClockSkew { by_ms: i64 },
    /// The node has no topology or has not joined yet. A write also fails this way if the node is
    /// not a member or could not reserve timestamps on disk.
    #[error("the node is not ready")]
    NotReady,
    #[error("the replicas' disks are full")]
    DiskFull,
    /// The write's condition was false. [`Failure::failed_condition`] describes the key's state.
    #[error("the condition is false")]
    ConditionFailed,
    /// The deadline passed while this write was queued behind other conditional writes, or kept
    /// being preempted by them.
    #[error(
        "timed out due to contention with other conditional writes to this key; read the key and \
         try again"
    )]
    Conflict,
    /// The create has to wait in the line at this proposer: see [`crate::Node::wait_for_turn`].
    #[error("the wait has ended before this request's turn; send it again with its ticket")]
    NoTurn { proposer: NodeNum },
    /// The write is a retry, and a conditional write may build on one of its earlier attempts.
    #[error(
        "a conditional write may build on an earlier attempt of this write, and the retry would \
         undo it; read the key to decide whether to write it again"
    )]
    Overtaken,
    #[error("the Idempotency-Key was used for another request on this key")]
    IdempotencyKeyReused,
    /// The update cannot be applied to the current value, which expires at `expires_at_ms`.
    #[error("{error}")]
    Unfit { error: UpdateError, expires_at_ms: Option<u64> },
    /// The counter of conditional writes in the key's version has reached its maximum.
    #[error(
        "the key has had too many conditional writes since its last unconditional write; PUT the \
         key once without a condition"
    )]
    VersionsExhausted,
    /// See [`ReadPurpose::ValueUnlessLarge`]. This says nothing about the key's current state.
    #[error("the batch has omitted this value; read it with GET")]
    ValueOmitted,
}

impl FailureKind {
    /// Whether this is the normal result of an operation that was executed, rather than a sign of
    /// trouble in the cluster.
    pub(crate) fn is_normal_result(self) -> bool {
        matches!(
            self,
            FailureKind::ConditionFailed
                | FailureKind::Unfit { .. }
                | FailureKind::IdempotencyKeyReused
                | FailureKind::Overtaken
                | FailureKind::ValueOmitted
        )
    }
}

/// A failed operation: how many replies were required, which nodes replied, and why the others did
/// not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub kind: FailureKind,
    /// Whether the write took effect despite the failure. `None` for reads.
    pub outcome: Option<Outcome>,
    pub level: Level,
    /// The number of replies required. While a slot is moving, it has two write sets, and this is
    /// the larger of their quorums.
    pub required: usize,
    /// The replicas of the key. `None` if the operation failed before they were looked up.
    pub placement: Option<Arc<Placement>>,
    /// The nodes that replied successfully.
    pub acked: Vec<NodeNum>,
    /// The nodes that did not count toward the quorum, and why.
    pub failed: Vec<(NodeNum, ReplyError)>,
    /// How long too many nodes have been down for the operation to succeed, according to gossip.
    pub down_for: Option<Duration>,
    /// The key's state. Set only if `kind` is [`FailureKind::ConditionFailed`].
    pub failed_condition: Option<Box<FailedCondition>>,
}

/// A failed plain write.
#[derive(Debug)]
pub(crate) struct FailedPut {
    pub(crate) failure: Failure,
    /// The new record, if it may have reached a replica. An import sends it again, so that its
    /// retry has the same version.
    pub(crate) maybe_stored: Option<Box<Record>>,
}

impl From<Failure> for FailedPut {
    fn from(failure: Failure) -> Self {
        Self { failure, maybe_stored: None }
    }
}

/// The state of a key at the time when a write's condition failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedCondition {
    /// `None` if there was no value.
    pub version: Option<Version>,
    /// The live record, if there is one. It is omitted if the result is replayed for an
    /// `Idempotency-Key`, or if the value is large and another node was the proposer.
    pub record: Option<Record>,
}

impl Failure {
    /// Whether the operation failed because a replica was overloaded, and had no effect. A
    /// saturated connection counts as overload only if the value is large, because retrying small
    /// requests would just add to the load.
    pub(crate) fn is_overloaded(&self, sent_bytes: usize) -> bool {
        let signals_overload = |(_, error): &(_, ReplyError)| match error {
            ReplyError::Peer(PeerError::Overloaded) => sent_bytes > SMALL_VALUE_BYTES_MAX,
            error => *error == ReplyError::Refused(Refusal::Overloaded),
        };
        self.kind == FailureKind::Unavailable
            && matches!(self.outcome, None | Some(Outcome::NotApplied))
            && self.failed.iter().any(signals_overload)
    }

    /// Creates the failure for an operation that has not sent any requests.
    pub(crate) fn unsent(kind: FailureKind, level: Level) -> Self {
        Self {
            kind,
            outcome: None,
            level,
            required: 0,
            placement: None,
            acked: Vec::new(),
            failed: Vec::new(),
            failed_condition: None,
            down_for: None,
        }
    }

    /// Sets the outcome to `not_applied`. Use this only if it is certain that no replica stored the
    /// write.
    pub(crate) fn not_applied(self) -> Self {
        Self { outcome: Some(Outcome::NotApplied), ..self }
    }

    /// Creates the failure for an operation that received too few replies.
    pub(crate) fn with_replies(
        kind: FailureKind,
        level: Level,
        placement: &Placement,
        acked: Vec<NodeNum>,
        failed: Vec<(NodeNum, ReplyError)>,
    ) -> Self {
        let required = placement.replies_needed(level);
        let placement = Some(Arc::new(placement.clone()));
        Self { required, placement, acked, failed, ..Self::unsent(kind, level) }
    }
}
