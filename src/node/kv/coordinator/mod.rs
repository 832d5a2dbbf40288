//! The coordinator: sends a client's read or write to its replicas and reports what happened.
//!
//! `read` and `write` drive the state machines of `protocol::quorum`. They send what the state
//! machine requests, wait for replies, and report timeouts to it. A write continues after the
//! client has its result, until every replica has replied or the deadline passes (`late_replies`).
//!
//! Invariants:
//! - Only replies that the state machine has counted can make a write succeed.
//! - Every failed write reports its outcome.
//! - A request runs on the caller's task, and all of its replies share one allocation.

mod active_write;
mod broadcast;
mod clock_check;
mod fast_clock;
mod import;
mod in_flight;
mod late_replies;
pub(crate) mod metrics;
mod prior_versions;
mod probe;
mod read;
mod recent_values;
mod retry;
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
use crate::kv::wave;
use crate::parts::NodeParts;
use crate::shared::deadline::Deadline;
use crate::trace;

pub(crate) use broadcast::Broadcast;
pub use import::SkipReason;
pub(crate) use import::{ActiveImport, ImportOutcome};
pub(crate) use in_flight::RequestEvent;
use late_replies::LateReplyTracker;
use metrics::Metrics;
use recent_values::RecentValues;

pub struct Coordinator {
    parts: NodeParts,
    late_replies: Arc<LateReplyTracker>,
    metrics: Metrics,
    recent_values: RecentValues,
    pub(crate) backpressure: Backpressure,
    request_count: AtomicU64,
}

impl Coordinator {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            late_replies: Arc::new(LateReplyTracker::new(parts)),
            metrics: Metrics::new(),
            recent_values: RecentValues::new(parts.options.memory.range_bytes),
            backpressure: Backpressure::new(),
            request_count: AtomicU64::new(0),
        })
    }

    /// Starts the background tasks that collect late replies and probe peers.
    pub fn start(self: &Arc<Self>) {
        let spawn = &self.parts.spawn;
        spawn.spawn(Box::pin(Arc::clone(&self.late_replies).run()));
        spawn.spawn(Box::pin(Arc::clone(self).probe_peers()));
    }

    /// Counts a new client operation and returns its start time.
    pub(crate) fn begin_operation(&self) -> Instant {
        self.request_count.fetch_add(1, Ordering::Relaxed);
        Instant::now()
    }

    /// Returns how many client operations this node has begun since it started.
    pub fn request_count(&self) -> u64 {
        self.request_count.load(Ordering::Relaxed)
    }

    /// Returns the latency histogram of all client operations since the node started, using the
    /// buckets of [`a3_protocol::peers::latency`].
    pub(crate) fn latency_counts(&self) -> Vec<u64> {
        self.metrics.latency_counts()
    }

    /// Returns the callback through which a state machine looks up whether a node is reachable.
    pub(crate) fn reachability(&self) -> impl Fn(NodeNum) -> Reachability + '_ {
        |node| self.parts.health.reachability(node)
    }

    fn send(
        &self,
        kind: CallKind,
        to: NodeNum,
        epoch: Epoch,
        deadline: Deadline,
        request: ReplicaRequest,
        reply_to: ReplyTo,
    ) {
        let deadline = Some(deadline.end());
        let trace = trace::current_trace();
        let call = ReplicaCall { epoch, request, deadline, kind, trace };
        wave::send(&*self.parts.peers, to, call, reply_to);
    }
}
