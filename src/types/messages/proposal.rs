//! A conditional write on its way to its proposer, and the verdict on its way back.

use bytes::Bytes;

use super::register::IdempotencyId;
use super::replica::ReplyError;
use crate::condition::Condition;
use crate::id::{NodeNum, OpId};
use crate::key::Key;
use crate::record::Record;
use crate::version::Version;
use crate::write::Edit;
use crate::write::update::UpdateError;

/// A write that the key's register decides.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    pub key: Key,
    pub condition: Condition,
    /// The change to make if the condition is met.
    pub edit: Edit,
    /// A random id of this operation alone.
    pub op: OpId,
    pub idempotency: Option<IdempotencyId>,
}

impl Proposal {
    /// Whether the condition is true for this live record, and the edit has the value that it
    /// needs.
    pub fn applies_to(&self, live: Option<&Record>) -> bool {
        let needs_value = matches!(self.edit, Edit::Touch { .. });
        self.condition.is_met_by(live) && (live.is_some() || !needs_value)
    }
}

/// The result of a proposal.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The write is on a majority of home replicas in every write set.
    Applied {
        version: Version,
        /// Whether there was no live value before.
        created: bool,
        /// When the written value expires, in wall milliseconds. Absent for a repeated operation.
        expires_at_ms: Option<u64>,
        /// See [`Edit::value_to_report`]. Of a repeated operation, only a sum is known.
        value: Option<Bytes>,
        /// Home replicas that have the write on disk.
        acked: Vec<NodeNum>,
    },
    /// The current record does not meet the condition. It is a live value, a tombstone (also that
    /// of an expired value), or absent. Nothing was written, and nothing will be.
    ConditionFailed { current: Option<Record> },
    /// The first request with this `Idempotency-Key` did not meet its condition. `version` is the
    /// one that it found, or `None` if there was no record. Nothing was written.
    /// Another node also gets this for a false condition whose record is large.
    FailedBefore { version: Option<Version> },
    /// The update does not fit the current value. Nothing was written, and nothing will be.
    /// `expires_at_ms` is that of the current value, and absent for a repeated operation.
    Unfit { error: UpdateError, expires_at_ms: Option<u64> },
    /// The `Idempotency-Key` belongs to another request. Nothing was written.
    KeyReused,
    /// Other proposals preempted this one until its timeout. Nothing was or will be written.
    Conflict,
    /// There is no version above that of the key. Nothing was written.
    Exhausted,
    /// No majority of home replicas could be reached. Nothing was written.
    Unavailable { required: usize, acked: Vec<NodeNum>, failed: Vec<(NodeNum, ReplyError)> },
    /// The write was proposed, but its result is unknown: it may have been written.
    Unknown { required: usize, acked: Vec<NodeNum>, failed: Vec<(NodeNum, ReplyError)> },
}
