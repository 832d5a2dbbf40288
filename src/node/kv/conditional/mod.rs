//! Conditional writes, and other operations on a key's register. This is the driver of the proposer
//! in `protocol::register`.
//!
//! A node forwards a request to the first live home replica of the key that is well and near.
//! There, operations on one key are decided together (`queue`), so proposers rarely compete.
//! Correctness does not depend on this: any node may propose, and two proposers preempt each
//! other until one backs off (`propose`).
//!
//! Invariants:
//! - A forwarded request without a reply has an *unknown* outcome, and is not forwarded again.
//!   Only one with an `Idempotency-Key` goes to a second proposer, like a retry of its client.
//! - A rejected request was not executed. It goes to the next home replica, so that all nodes still
//!   choose the same proposer.
//! - The result is the verdict of the state machine. Every verdict except *unknown* is definite.

mod forward;
pub(crate) mod metrics;
mod propose;
mod queue;
mod read;
mod sequence;
mod steps;
mod unused_ballots;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::{PeerError, PeerReply};
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{
    Condition, Degradation, Edit, Features, Hlc, Level, OpId, Proposal, ReplyError, Verdict,
};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::coordinator::Coordinator;
use super::request::{ConditionalPut, FailedCondition, Failure, FailureKind, Outcome, Receipt};
use crate::parts::NodeParts;
use crate::trace;
use metrics::Metrics;
use queue::ProposalQueue;
use unused_ballots::UnusedBallots;

/// Batches that one proposer decides concurrently. Each may have the values of all promises in
/// memory.
const PROPOSALS_MAX: usize = 512;

pub struct ConditionalWrites {
    parts: NodeParts,
    coordinator: Arc<Coordinator>,
    queue: ProposalQueue,
    unused_ballots: UnusedBallots,
    /// A permit for each batch that is being decided.
    permits: Semaphore,
    /// This node is stopping and leaves proposals to the other nodes.
    retired: AtomicBool,
    metrics: Metrics,
}

impl ConditionalWrites {
    pub fn new(parts: &NodeParts, coordinator: &Arc<Coordinator>) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            coordinator: Arc::clone(coordinator),
            queue: ProposalQueue::default(),
            unused_ballots: UnusedBallots::new(parts.options.memory.cache_bytes / 8),
            permits: Semaphore::new(PROPOSALS_MAX),
            retired: AtomicBool::new(false),
            metrics: Metrics::new(),
        })
    }

    /// Stops proposing on this node. Operations go to another home replica, as two proposers would
    /// only preempt each other. If no other home replica can propose, this node still does.
    pub fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    /// Writes if the condition is true, and once for each `Idempotency-Key`.
    ///
    /// # Errors
    /// The outcome of [`FailureKind::TimedOut`] is unknown. After all others, nothing was written.
    pub async fn put(self: &Arc<Self>, put: ConditionalPut) -> Result<Receipt, Failure> {
        let deletes = put.edit.deletes();
        let began = self.coordinator.begin();
        let backpressure = &self.coordinator.backpressure;
        let mut permit = None;
        let result = loop {
            let result = Box::pin(self.submit(put.clone())).await;
            let is_overloaded = result.as_ref().is_err_and(|f| f.is_overloaded(put.edit.size()));
            if !(is_overloaded && backpressure.wait(&mut permit, put.deadline).await) {
                break result;
            }
        };
        self.coordinator.record_write(deletes, Level::Linearizable, began, &result);
        result
    }

    async fn submit(self: &Arc<Self>, put: ConditionalPut) -> Result<Receipt, Failure> {
        let deadline = put.deadline;
        let (verdict, placement) = self.verdict(self.proposal_of(put), deadline).await?;
        self.metrics.verdict(&verdict);
        steps::verdict(&verdict);
        receipt_of(verdict, placement)
    }

    fn proposal_of(&self, put: ConditionalPut) -> Proposal {
        let ConditionalPut { key, condition, edit, idempotency, .. } = put;
        Proposal { key, condition, edit, op: OpId(self.parts.entropy.uuid()), idempotency }
    }

    /// Returns the ring, if its members understand the proposal. Older ones would misread an
    /// update.
    fn ring_for(&self, proposal: &Proposal) -> Result<Arc<Ring>, Failure> {
        let ring = self.parts.ring_for(Level::Linearizable).map_err(Failure::not_applied)?;
        let is_update = matches!(proposal.edit, Edit::Update { .. });
        if is_update && ring.topology().features < Features::UPDATES {
            return Err(
                Failure::unsent(FailureKind::NotUpgraded, Level::Linearizable).not_applied()
            );
        }
        Ok(ring)
    }

    /// Rejects a proposal that has waited for this node while it was paused. Another proposer may
    /// have applied it since, and that result is not kept for good.
    pub(crate) fn check_recent(&self, sent: Hlc) -> Result<(), PeerError> {
        let age = Duration::from_millis(self.parts.clock.present_ms().saturating_sub(sent.ms()));
        let is_recent = age <= self.parts.options.results_kept / 2;
        is_recent.then_some(()).ok_or_else(|| PeerError::Refused("the proposal is too old".into()))
    }

    /// Proposes an operation that another node forwarded.
    ///
    /// # Errors
    /// This node accepts no proposals now. Nothing was written.
    pub async fn answer(
        self: &Arc<Self>,
        proposal: Proposal,
        followers: Vec<Proposal>,
        timeout: Duration,
    ) -> Result<PeerReply, PeerError> {
        if self.retired.load(Ordering::Relaxed) {
            return Err(PeerError::Refused("the node is stopping".into()));
        }
        if self.parts.health.is_frozen() {
            return Err(PeerError::Refused(Degradation::DiskFrozen.describe(self.parts.me)));
        }
        if !followers.is_empty() {
            return Box::pin(self.answer_sequence(proposal, followers, Instant::now() + timeout))
                .await;
        }
        let is_read = proposal.condition == Condition::never();
        let verdict = self.propose(proposal, Instant::now() + timeout).await;
        let verdict = verdict.map_err(|failure| PeerError::Refused(failure.kind.to_string()))?;
        let verdict = if is_read { verdict } else { without_large_value(verdict) };
        let steps = trace::recorder().map(|recorder| recorder.recording().read().steps);
        Ok(PeerReply::Proposed {
            verdict: Box::new(verdict),
            steps: steps.unwrap_or_default(),
            followers: Vec::new(),
        })
    }
}

/// Leaves a large value out of a verdict for another node. Few clients want it, and the reply to
/// each loser of a race would be a copy of it.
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

fn receipt_of(verdict: Verdict, placement: Arc<Placement>) -> Result<Receipt, Failure> {
    let failure = |kind| Err(Failure::unsent(kind, Level::Linearizable).not_applied());
    let failed_condition = |failed_condition| {
        let failed = Failure::unsent(FailureKind::ConditionFailed, Level::Linearizable);
        Err(Failure { failed_condition: Some(Box::new(failed_condition)), ..failed }.not_applied())
    };
    let level = Level::Linearizable;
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
        Verdict::KeyReused => failure(FailureKind::KeyReused),
        Verdict::Conflict => failure(FailureKind::Conflict),
        Verdict::Exhausted => failure(FailureKind::Exhausted),
        Verdict::Unavailable { required, acked, failed } => {
            let reasons = failed.iter().map(|(_, why)| why);
            let mut reasons = reasons.filter(|why| **why != ReplyError::NoReply).peekable();
            let disks_full = reasons.peek().is_some() && reasons.all(ReplyError::lacks_space);
            let kind = if disks_full { FailureKind::DiskFull } else { FailureKind::Unavailable };
            let placement = Some(placement);
            let before = Failure::unsent(kind, level);
            Err(Failure { required, placement, acked, failed, ..before }.not_applied())
        }
        Verdict::Unknown { required, acked, failed } => {
            let outcome = Some(Outcome::Unknown);
            Err(Failure {
                outcome,
                required,
                placement: Some(placement),
                acked,
                failed,
                ..Failure::unsent(FailureKind::TimedOut, level)
            })
        }
    }
}
