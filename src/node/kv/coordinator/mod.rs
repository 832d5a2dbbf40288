//! The coordinator: sends a client's read or write to its replicas and reports what happened.
//!
//! `read` and `write` drive the folds of `protocol/quorum`. They send what the fold requests, wait
//! for replies, and report timeouts to it. A write continues after its client got the result, until
//! every replica replied or the deadline passed (`late_replies`).
//!
//! Invariants:
//! - A write is acknowledged only with replies that the fold counted.
//! - Every failed write reports its outcome.
//! - A request needs no task of its own, and its replies share one allocation.

mod active_write;
mod broadcast;
mod clock_check;
mod import;
mod in_flight;
mod late_replies;
pub(crate) mod metrics;
mod prior_versions;
mod probe;
mod read;
mod steps;
mod write;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::{Refusal, ReplicaCall, ReplicaRequest, ReplyTo, log};
use a3_protocol::quorum::Reachability;
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::{Epoch, Level, NodeNum, ReplyError, Topology};
use tokio::time::{Instant, timeout_at};

use crate::kv::request::{Failure, FailureKind, Outcome};
use crate::parts::NodeParts;
use crate::trace;

pub(crate) use broadcast::Broadcast;
pub(crate) use import::{ActiveImport, ImportOutcome};
use late_replies::LateReplies;
use metrics::Metrics;

/// The coordinator of a node, with the parts of the node that it uses.
#[derive(Debug)]
pub struct Coordinator {
    parts: NodeParts,
    late_replies: Arc<LateReplies>,
    metrics: Metrics,
    requests: AtomicU64,
}

impl Coordinator {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            late_replies: Arc::new(LateReplies::new(parts)),
            metrics: Metrics::new(),
            requests: AtomicU64::new(0),
        })
    }

    /// Starts the background tasks: late replies and probes of peers.
    pub fn start(self: &Arc<Self>) {
        let spawn = &self.parts.spawn;
        spawn.spawn(Box::pin(Arc::clone(&self.late_replies).run()));
        spawn.spawn(Box::pin(Arc::clone(self).probe_peers()));
    }

    /// Counts a client's operation, and returns its start.
    pub(crate) fn begin(&self) -> Instant {
        self.requests.fetch_add(1, Ordering::Relaxed);
        Instant::now()
    }

    /// Returns the number of client operations started since the node's start.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Returns the number of client operations completed since the node's start, by the buckets of
    /// [`a3_protocol::peers::latency`].
    pub(crate) fn took(&self) -> Vec<u64> {
        self.metrics.latency_counts()
    }

    pub(crate) fn ring(&self, level: Level) -> Result<Arc<Ring>, Failure> {
        self.parts.routing.ring().ok_or_else(|| Failure::unsent(FailureKind::NotReady, level))
    }

    /// Activates a newer topology that a replica reported, and returns its ring. The node may have
    /// to drop slots first. If the deadline passes meanwhile, that work continues later.
    pub(crate) async fn adopt(
        &self,
        topology: Arc<Topology>,
        level: Level,
        deadline: Instant,
    ) -> Result<Arc<Ring>, Failure> {
        match timeout_at(deadline, self.parts.adopt(topology)).await {
            Ok(Ok(())) => self.ring(level),
            Ok(Err(error)) => {
                log::warn!(%error, "cannot adopt a newer topology");
                Err(Failure::unsent(FailureKind::NotReady, level))
            }
            Err(_) => Err(Failure::unsent(FailureKind::TimedOut, level)),
        }
    }

    /// Returns the reachability of nodes, for a fold.
    pub(crate) fn asking(&self) -> impl Fn(NodeNum) -> Reachability + '_ {
        |node| self.parts.health.reachability(node)
    }

    fn send(
        &self,
        to: NodeNum,
        epoch: Epoch,
        deadline: Instant,
        request: ReplicaRequest,
        reply_to: ReplyTo,
    ) {
        let (deadline, trace) = (Some(deadline), trace::current());
        self.parts.peers.send(
            to,
            ReplicaCall { epoch, request, deadline, is_background: false, trace },
            reply_to,
        );
    }
}

impl Failure {
    /// Whether a replica has rejected the operation because it has too much in progress.
    pub fn is_crowded(&self) -> bool {
        self.failed.iter().any(|(_, error)| *error == ReplyError::Refused(Refusal::Overloaded))
    }

    /// Returns a failure of an operation that had sent nothing yet.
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
        }
    }

    /// Returns the failure of a write that no replica can have stored.
    pub(crate) fn not_applied(self) -> Self {
        Self { outcome: Some(Outcome::NotApplied), ..self }
    }

    /// Returns the failure of an operation with too few replies.
    fn with_replies(
        kind: FailureKind,
        level: Level,
        placement: &Placement,
        acked: Vec<NodeNum>,
        failed: Vec<(NodeNum, ReplyError)>,
    ) -> Self {
        let (required, placement) = (placement.needed(level), Some(Arc::new(placement.clone())));
        Self { required, placement, acked, failed, ..Self::unsent(kind, level) }
    }
}
