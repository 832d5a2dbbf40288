//! Conditional writes, and other operations on a key's register. This is the driver of the proposer
//! in `protocol::register`.
//!
//! A node forwards each request to the key's first home replica that is healthy and nearby. That
//! replica decides the key's operations in batches (`queue`), so proposers rarely compete.
//! Correctness does not depend on this: any node may propose, and two proposers preempt each
//! other until one backs off (`propose`).
//!
//! The proposer gives up shortly before the deadline, so that the client learns the outcome before
//! timing out. A forwarded request carries its patience, because it is the proposer that must judge
//! whether the replicas are silent. Proposals older than five minutes are rejected, so that they
//! cannot outlive their results. They have their own limit on the batched stream, because they
//! could otherwise block the prepares that they are waiting for.
//!
//! After a slow batch, the proposer answers retries from memory (`retry_cache`). A preempted round
//! does not wait for a replica that has timed out
//! (`protocol::register::proposer::timed_out_replicas`).
//!
//! Invariants:
//! - If a forwarded request receives no reply, its outcome is *unknown*. It is sent to a second
//!   proposer only if it has an `Idempotency-Key`, which makes that as safe as a client retry.
//! - If a proposer rejects a forwarded request, the request was not executed. It is then sent to
//!   the next home replica, so that all nodes still choose the same proposer.
//! - The result is the verdict of the state machine. Every verdict except *unknown* is definite.

mod age;
mod forward;
mod lines;
pub(crate) mod metrics;
mod propose;
mod queue;
mod read;
mod retry_cache;
mod sequence;
mod steps;
mod unused_ballots;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_ports::{PeerError, PeerReply};
use a3_protocol::topology::ring::Placement;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Degradation, Level, OpId, Proposal, ReplyError, Verdict};
use tokio::sync::Semaphore;

use super::coordinator::Coordinator;
use super::request::{ConditionalPut, FailedCondition, Failure, FailureKind, Outcome, Receipt};
use crate::parts::NodeParts;
use crate::trace;
use age::Timing;
use lines::Lines;
pub(crate) use lines::Visit;
use metrics::Metrics;
use queue::ProposalQueue;
use unused_ballots::UnusedBallots;

/// How many batches a proposer decides concurrently. This bounds memory use, because each replica's
/// Paxos promise may contain a copy of the key's value.
const CONCURRENT_BATCHES: usize = 512;

pub(crate) struct ConditionalWrites {
    parts: NodeParts,
    coordinator: Arc<Coordinator>,
    queue: ProposalQueue,
    pub(crate) lines: Lines,
    unused_ballots: UnusedBallots,
    /// A permit for each batch that is being decided.
    batch_permits: Semaphore,
    /// Set when this node is stopping, so that it leaves proposals to other nodes.
    is_stopping: AtomicBool,
    metrics: Metrics,
}

impl ConditionalWrites {
    pub(crate) fn new(parts: &NodeParts, coordinator: &Arc<Coordinator>) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            coordinator: Arc::clone(coordinator),
            queue: ProposalQueue::default(),
            lines: Lines::new(parts),
            unused_ballots: UnusedBallots::new(parts.options.memory.cache_bytes / 8),
            batch_permits: Semaphore::new(CONCURRENT_BATCHES),
            is_stopping: AtomicBool::new(false),
            metrics: Metrics::new(),
        })
    }

    /// Makes this node forward its operations to another home replica during shutdown, so that it
    /// does not compete with the proposer that takes over. It still proposes if no other home
    /// replica can.
    pub(crate) fn stop_proposing(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Applies a write if its condition holds, and at most once per `Idempotency-Key`.
    pub(crate) async fn put_if(self: &Arc<Self>, put: ConditionalPut) -> Result<Receipt, Failure> {
        let is_delete = put.edit.is_delete();
        let started_at = self.coordinator.begin_operation();

        let backpressure = &self.coordinator.backpressure;
        let mut permit = None;
        let result = loop {
            let result = Box::pin(self.submit(put.clone())).await;
            let is_overloaded = result.as_ref().is_err_and(|f| f.is_overloaded(put.edit.size()));
            if !is_overloaded || !backpressure.wait_to_retry(&mut permit, put.deadline.at).await {
                break result;
            }
        };

        // A create that has to wait is sent again, and counts then.
        if !matches!(result, Err(Failure { kind: FailureKind::NoTurn { .. }, .. })) {
            self.coordinator.record_write(
                is_delete,
                Level::Linearizable,
                started_at,
                result.as_ref(),
            );
        }
        result
    }

    async fn submit(self: &Arc<Self>, put: ConditionalPut) -> Result<Receipt, Failure> {
        let deadline = put.deadline;
        let (verdict, placement) =
            self.route_proposal(self.new_proposal(put), None, deadline).await?;
        self.metrics.record_verdict(&verdict);
        steps::record_verdict(&verdict);
        client_result(verdict, placement)
    }

    fn new_proposal(&self, put: ConditionalPut) -> Proposal {
        let ConditionalPut { key, condition, edit, idempotency, .. } = put;
        Proposal { key, condition, edit, op: OpId(self.parts.entropy.uuid()), idempotency }
    }

    /// Proposes an operation that another node forwarded.
    ///
    /// # Errors
    /// Fails if this node is not accepting proposals. Nothing was written.
    pub(crate) async fn serve_proposal(
        self: &Arc<Self>,
        proposal: Proposal,
        followers: Vec<Proposal>,
        mut timing: Timing,
    ) -> Result<PeerReply, PeerError> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(PeerError::Refused("the node is stopping".into()));
        }
        if self.parts.health.is_own_disk_frozen() {
            return Err(PeerError::Refused(Degradation::DiskFrozen.describe(self.parts.me)));
        }

        if !followers.is_empty() {
            return Box::pin(self.serve_sequence(proposal, followers, timing)).await;
        }

        let is_read = proposal.is_read();
        if is_read {
            // A read undoes nothing, however late it is.
            timing.deadline.client_leaves_at = None;
        }
        let verdict = self.propose(proposal, timing).await;
        let verdict = verdict.map_err(|failure| PeerError::Refused(failure.kind.to_string()))?;
        let verdict = if is_read { verdict } else { without_large_value(verdict) };

        let steps = trace::current_recorder().map(|recorder| recorder.recording().read().steps);
        Ok(PeerReply::Proposed {
            verdict: Box::new(verdict),
            steps: steps.unwrap_or_default(),
            followers: Vec::new(),
        })
    }
}

/// Strips a large value from a verdict that is sent to another node. Few clients need the value,
/// and a copy would otherwise be sent for every write whose condition failed.
fn without_large_value(verdict: Verdict) -> Verdict {
    match verdict {
        Verdict::ConditionFailed { current: Some(record) }
            if record.content_bytes() > SMALL_VALUE_BYTES_MAX =>
        {
            Verdict::FailedBefore { version: Some(record.version) }
        }
        verdict => verdict,
    }
}

/// Converts the proposer's verdict into the result that the client sees.
fn client_result(verdict: Verdict, placement: Arc<Placement>) -> Result<Receipt, Failure> {
    let level = Level::Linearizable;
    let failure = |kind| Err(Failure::unsent(kind, level).not_applied());
    let failed_condition = |state| {
        let base = Failure::unsent(FailureKind::ConditionFailed, level).not_applied();
        Err(Failure { failed_condition: Some(Box::new(state)), ..base })
    };

    match verdict {
        Verdict::Applied { version, created, expires_at_ms, value, acked } => Ok(Receipt {
            version,
            level,
            replicas: placement.home_replicas().to_vec(),
            acked,
            hinted: Vec::new(),
            strict: true,
            created,
            expires_at_ms,
            value,
        }),
        Verdict::ConditionFailed { current } => {
            let current = current.filter(|record| !record.is_tombstone());
            failed_condition(FailedCondition {
                version: current.as_ref().map(|r| r.version),
                record: current,
            })
        }
        Verdict::FailedBefore { version } => {
            failed_condition(FailedCondition { version, record: None })
        }
        Verdict::Unfit { error, expires_at_ms } => {
            failure(FailureKind::Unfit { error, expires_at_ms })
        }
        Verdict::IdempotencyKeyReused => failure(FailureKind::IdempotencyKeyReused),
        Verdict::Conflict => failure(FailureKind::Conflict),
        Verdict::MustWait { proposer } => failure(FailureKind::NoTurn { proposer }),
        Verdict::VersionsExhausted => failure(FailureKind::VersionsExhausted),
        Verdict::Unavailable { required, acked, failed } => {
            let reasons = failed.iter().map(|(_, reason)| reason);
            let mut reasons = reasons.filter(|reason| **reason != ReplyError::NoReply).peekable();
            let disks_full = reasons.peek().is_some() && reasons.all(ReplyError::lacks_space);
            let kind = if disks_full { FailureKind::DiskFull } else { FailureKind::Unavailable };

            let placement = Some(placement);
            let base = Failure::unsent(kind, level);
            Err(Failure { required, placement, acked, failed, ..base }.not_applied())
        }
        Verdict::Unknown { required, acked, failed } => Err(Failure {
            outcome: Some(Outcome::Unknown),
            required,
            placement: Some(placement),
            acked,
            failed,
            ..Failure::unsent(FailureKind::TimedOut, level)
        }),
    }
}
