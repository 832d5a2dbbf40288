//! What this node reports about itself: its [`NodeInfo`] to peers, and its state to clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::{InfoVersion, NodeInfo, NodeState};
use a3_protocol::peers::latency::LatencyWindow;
use a3_types::{Warning, WarningCause, Warnings};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::last_backup;
use crate::access::AccessTokens;
use crate::kv::coordinator::Coordinator;
use crate::parts::NodeParts;

/// A node that has run for this long no longer warns about its crashes.
const STABLE_AFTER: Duration = Duration::from_secs(600);

/// Tracks the node's lifecycle state, request rate and latency.
pub(crate) struct SelfReport {
    parts: NodeParts,
    coordinator: Arc<Coordinator>,
    access: Arc<AccessTokens>,
    started_at: Instant,
    state: AtomicU8,
    /// Set when the node has been asked to stop, and is waiting out its drain time.
    drain_started: AtomicBool,
    requests_per_second: AtomicU64,
    /// The number of requests when the rate was last computed.
    last_request_count: AtomicU64,
    latency: Mutex<RecentLatency>,
}

/// The latency of operations in the last ten seconds.
#[derive(Debug, Default)]
struct RecentLatency {
    window: LatencyWindow,
    p99_us: Option<u64>,
}

impl SelfReport {
    pub(crate) fn new(
        parts: &NodeParts,
        coordinator: &Arc<Coordinator>,
        access: &Arc<AccessTokens>,
    ) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            coordinator: Arc::clone(coordinator),
            access: Arc::clone(access),
            started_at: Instant::now(),
            state: AtomicU8::new(NodeState::Starting as u8),
            drain_started: AtomicBool::new(false),
            requests_per_second: AtomicU64::new(0),
            last_request_count: AtomicU64::new(0),
            latency: Mutex::default(),
        })
    }

    /// Returns the node's state, which is always `Failed` if the store no longer accepts writes.
    pub(crate) fn state(&self) -> NodeState {
        if !self.parts.store.totals().writable {
            return NodeState::Failed;
        }

        match self.state.load(Ordering::Relaxed) {
            s if s == NodeState::Serving as u8 => NodeState::Serving,
            s if s == NodeState::Draining as u8 => NodeState::Draining,
            _ => NodeState::Starting,
        }
    }

    /// Whether the node has finished starting up. This remains true while it shuts down.
    pub(crate) fn has_joined(&self) -> bool {
        self.state.load(Ordering::Relaxed) != NodeState::Starting as u8
    }

    /// Whether the node is shutting down, for whatever reason.
    pub(super) fn is_stopping(&self) -> bool {
        self.state.load(Ordering::Relaxed) == NodeState::Draining as u8
    }

    pub(crate) fn start_drain(&self) {
        self.drain_started.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_draining(&self) -> bool {
        let NodeParts { options, routing, me, .. } = &self.parts;
        let is_leaving =
            || routing.topology().is_some_and(|topology| topology.leaving_member() == Some(*me));
        !options.drain_time.is_zero()
            && (self.drain_started.load(Ordering::Relaxed) || is_leaving())
    }

    pub(crate) fn set_state(&self, state: NodeState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }

    /// Updates the request rate and the latency every second, until the node shuts down.
    pub(crate) async fn sample_rates(self: Arc<Self>) {
        let mut tick = interval(Duration::from_secs(1));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tick.tick().await;
            let requests = self.coordinator.request_count();
            let before = self.last_request_count.swap(requests, Ordering::Relaxed);
            self.requests_per_second.store(requests - before, Ordering::Relaxed);

            let mut latency = self.latency.lock();
            latency.p99_us = latency.window.update(self.coordinator.latency_counts());
        }
    }

    /// Returns the warnings that only this node can know about.
    pub(super) fn warnings(&self) -> Warnings {
        let mut causes = self.parts.warnings.causes();
        causes.extend(&self.parts.options.startup_warnings);
        if self.started_at.elapsed() >= STABLE_AFTER {
            causes.remove(&WarningCause::Crashes);
        }

        causes.into_iter().map(Warning::from).chain(self.access.warnings()).collect()
    }

    /// Builds the status report that gossip spreads, labeled with the version `stamp`.
    pub(crate) fn node_info(&self, stamp: InfoVersion) -> NodeInfo {
        let totals = self.parts.store.totals();
        let hints = self.parts.store.hint_totals();

        NodeInfo {
            stamp,
            mesh_address: self.parts.options.mesh_address.clone(),
            http_address: self.parts.options.http_address.clone(),
            zone: self.parts.options.zone.clone(),
            weight: self.parts.options.weight,
            state: self.state(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            features: self.parts.options.features_offered(),
            epoch: self.parts.routing.epoch(),
            keys: totals.keys,
            bytes: totals.bytes,
            hints: hints
                .into_iter()
                .map(|(target, hints)| (target, hints.count, hints.bytes))
                .collect(),
            requests_per_second: self.requests_per_second.load(Ordering::Relaxed),
            p99_us: self.latency.lock().p99_us,
            health: self.parts.health.view().own_report(),
            prefix_rules: Some(self.parts.options.prefix_rules),
            warnings: self.warnings(),
            last_backup: last_backup::latest_note(&self.parts),
        }
    }
}
