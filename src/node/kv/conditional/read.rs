//! Linearizable reads, and other queries of a key's register. Most reads need no register. A read
//! that finds an expired value does.
//!
//! A minority may have accepted a conditional write that builds on this value. If the read returned
//! the expiry tombstone from the rows alone, another proposer could complete that write and undo
//! the expiry. The read therefore proposes the tombstone like a write, and returns it once a
//! majority has accepted it.

use std::sync::Arc;

use a3_types::{Condition, Edit, Key, Level, NewContent, NodeNum, OpId, Proposal, Verdict};
use tokio::time::Instant;

use super::ConditionalWrites;
use crate::kv::request::{Failure, FailureKind, Get, ReadResult};

impl ConditionalWrites {
    /// Reads a key at `linearizable`.
    ///
    /// # Errors
    /// Too few home replicas replied, or the register could not decide an expiry in time.
    pub async fn get(self: &Arc<Self>, get: Get) -> Result<ReadResult, Failure> {
        let level = get.level;
        let began = self.coordinator.begin();
        let result = self.read(get).await;
        self.coordinator.record_read(level, began, &result);
        result
    }

    async fn read(self: &Arc<Self>, get: Get) -> Result<ReadResult, Failure> {
        let key = get.key.clone();
        let deadline = get.deadline;
        let found = self.coordinator.read(get).await?;
        if !found.record.as_ref().is_some_and(|record| record.version.is_expiry()) {
            return Ok(found);
        }
        let proposal = self.question(key);
        let (verdict, placement) = Box::pin(self.verdict(proposal, deadline))
            .await
            .map_err(|f| Failure { outcome: None, ..f })?;
        let failed = |kind, required, acked, failed| {
            let placement = Some(placement);
            let before = Failure::unsent(kind, Level::Linearizable);
            Err(Failure { required, placement, acked, failed, ..before })
        };
        match verdict {
            Verdict::ConditionFailed { current } => {
                let live = current.as_ref().is_some_and(|record| !record.is_tombstone());
                Ok(ReadResult { record: current, live, ..found })
            }
            Verdict::Unavailable { required, acked, failed: why } => {
                failed(FailureKind::Unavailable, required, acked, why)
            }
            Verdict::Unknown { required, acked, failed: why } => {
                failed(FailureKind::TimedOut, required, acked, why)
            }
            // The operation waited behind others, or was preempted by them, until the deadline.
            _ => failed(
                FailureKind::TimedOut,
                Level::Linearizable.required(found.replicas.len()),
                Vec::new(),
                Vec::new(),
            ),
        }
    }

    /// Makes one home replica find the current record of a key. A value that the register may have
    /// chosen is accepted again and written. There is no result: the replicas show whether it
    /// succeeded.
    pub(crate) async fn settle(self: &Arc<Self>, at: NodeNum, key: Key, deadline: Instant) {
        let proposal = Proposal { condition: Condition::settling(), ..self.question(key) };
        if at == self.parts.me {
            let _ = self.propose(proposal, deadline).await;
        } else {
            self.forward(at, &proposal, deadline, false).await;
        }
    }

    /// Returns a proposal whose condition is never true. Its verdict has the current record.
    fn question(&self, key: Key) -> Proposal {
        let condition = Condition::never();
        let edit = Edit::Write(NewContent::Tombstone);
        Proposal { key, condition, edit, op: OpId(self.parts.entropy.uuid()), idempotency: None }
    }
}
