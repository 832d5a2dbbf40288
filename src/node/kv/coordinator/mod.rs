//! The coordinator: sends a client's read or write to its replicas and reports what happened.
//!
//! `read` and `write` drive the state machines of `protocol::quorum`. They send what the state
//! machine requests, wait for replies, and report timeouts to it. A write continues after its
//! client got the result, until every replica replied or the deadline passed (`late_replies`).
//!
//! Invariants:
//! - A write is acknowledged only with replies that the state machine counted.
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
mod recent_values;
mod steps;
mod write;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use a3_ports::{CallKind, ReplicaCall, ReplicaRequest, ReplyTo};
use a3_protocol::quorum::Reachability;
use a3_types::{Epoch, NodeNum};
use tokio::time::Instant;

use crate::kv::backpressure::Backpressure;
use crate::parts::NodeParts;
use crate::trace;

pub(crate) use broadcast::Broadcast;
pub use import::LeftOut;
pub(crate) use import::{ActiveImport, ImportOutcome};
use late_replies::LateReplies;
use metrics::Metrics;
use recent_values::RecentValues;

pub struct Coordinator {
    parts: NodeParts,
    late_replies: Arc<LateReplies>,
    metrics: Metrics,
    recent_values: RecentValues,
    pub(crate) backpressure: Backpressure,
    requests: AtomicU64,
}

impl Coordinator {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            late_replies: Arc::new(LateReplies::new(parts)),
            metrics: Metrics::new(),
            recent_values: RecentValues::new(parts.options.memory.range_bytes),
            backpressure: Backpressure::new(),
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

    /// Returns the reachability of nodes, for a state machine.
    pub(crate) fn asking(&self) -> impl Fn(NodeNum) -> Reachability + '_ {
        |node| self.parts.health.reachability(node)
    }

    fn send(
        &self,
        kind: CallKind,
        to: NodeNum,
        epoch: Epoch,
        deadline: Instant,
        request: ReplicaRequest,
        reply_to: ReplyTo,
    ) {
        let deadline = Some(deadline);
        let trace = trace::current();
        self.parts.peers.send(to, ReplicaCall { epoch, request, deadline, kind, trace }, reply_to);
    }
}
