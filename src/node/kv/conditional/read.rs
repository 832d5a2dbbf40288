//! Linearizable reads, and other queries of a key's register. A read only needs the register when
//! it finds an expired value.
//!
//! A minority of the replicas may have accepted a conditional write that builds on the expired
//! value. If the read reported the expiry without consulting the register, another proposer could
//! later complete that write and undo the expiry. The read therefore proposes the expiry tombstone
//! like a write, and returns it once a majority has accepted it.

use std::sync::Arc;

use a3_types::{Key, Level, NodeNum, OpId, Proposal, Verdict};
use tokio::time::Instant;

use super::ConditionalWrites;
use crate::kv::request::{Failure, FailureKind, Get, ReadResult};

impl ConditionalWrites {
    /// Reads a key at `linearizable`.
    pub(crate) async fn get(self: &Arc<Self>, get: Get) -> Result<ReadResult, Failure> {
        let level = get.level;
        let started_at = self.coordinator.begin_operation();
        let result = self.read(get).await;
        self.coordinator.record_read(level, started_at, &result);
        result
    }

    async fn read(self: &Arc<Self>, get: Get) -> Result<ReadResult, Failure> {
        let key = get.key.clone();
        let deadline = get.deadline;
        let found = self.coordinator.read(get).await?;
        if !found.record.as_ref().is_some_and(|record| record.version.is_expiry()) {
            return Ok(found);
        }

        let proposal = Proposal::read(key, OpId(self.parts.entropy.uuid()));
        let (verdict, placement) = Box::pin(self.route_proposal(proposal, None, deadline))
            .await
            .map_err(|failure| Failure { outcome: None, ..failure })?;

        let failure = |kind| Failure {
            placement: Some(placement),
            ..Failure::unsent(kind, Level::Linearizable)
        };
        match verdict {
            Verdict::ConditionFailed { current } => {
                let live = current.as_ref().is_some_and(|record| !record.is_tombstone());
                Ok(ReadResult { record: current, live, ..found })
            }
            Verdict::Unavailable { required, acked, failed } => {
                Err(Failure { required, acked, failed, ..failure(FailureKind::Unavailable) })
            }
            Verdict::Unknown { required, acked, failed } => {
                Err(Failure { required, acked, failed, ..failure(FailureKind::TimedOut) })
            }
            // The read timed out, either in the proposer's queue or while competing with other
            // proposers.
            _ => {
                let required = Level::Linearizable.replies_needed(found.replicas.len());
                Err(Failure { required, ..failure(FailureKind::TimedOut) })
            }
        }
    }

    /// Asks `proposer` to complete any unfinished write in the key's register, by repeating the
    /// accept phase and storing the record. The caller has to inspect the replicas to see whether
    /// this succeeded.
    pub(crate) async fn settle(self: &Arc<Self>, proposer: NodeNum, key: Key, deadline: Instant) {
        let proposal = Proposal::settlement(key, OpId(self.parts.entropy.uuid()));
        if proposer == self.parts.me {
            let _ = self.propose(proposal, self.local_timing(deadline.into())).await;
        } else {
            self.forward(proposer, &proposal, deadline.into(), false).await;
        }
    }
}
