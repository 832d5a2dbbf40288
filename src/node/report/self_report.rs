//! This node's report about itself: to peers as [`NodeInfo`], to clients as its state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use a3_ports::{InfoVersion, NodeInfo, NodeState};
use a3_protocol::peers::latency::LatencyWindow;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};

use crate::kv::coordinator::Coordinator;
use crate::parts::NodeParts;

/// The fixed facts about this node, and the sources of those that change.
pub struct SelfReport {
    parts: NodeParts,
    coordinator: Arc<Coordinator>,
    state: AtomicU8,
    /// Whether the node stops after its drain time.
    drains: AtomicBool,
    requests_per_second: AtomicU64,
    /// The number of requests when the rate was last computed.
    requests_before: AtomicU64,
    latency: Mutex<RecentLatency>,
}

/// The latency of operations in the last ten seconds.
#[derive(Debug, Default)]
struct RecentLatency {
    window: LatencyWindow,
    p99_us: Option<u64>,
}

impl SelfReport {
    pub(crate) fn new(parts: &NodeParts, coordinator: &Arc<Coordinator>) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            coordinator: Arc::clone(coordinator),
            state: AtomicU8::new(NodeState::Starting as u8),
            drains: AtomicBool::new(false),
            requests_per_second: AtomicU64::new(0),
            requests_before: AtomicU64::new(0),
            latency: Mutex::default(),
        })
    }

    /// Returns the node's state. A store that accepts no more writes takes precedence.
    pub fn state(&self) -> NodeState {
        if !self.parts.store.totals().writable {
            return NodeState::Failed;
        }
        match self.state.load(Ordering::Relaxed) {
            s if s == NodeState::Serving as u8 => NodeState::Serving,
            s if s == NodeState::Draining as u8 => NodeState::Draining,
            _ => NodeState::Starting,
        }
    }

    /// Whether the node is past its start: it serves, or is stopping.
    pub(crate) fn has_joined(&self) -> bool {
        self.state.load(Ordering::Relaxed) != NodeState::Starting as u8
    }

    /// Whether the node has started to stop, for whatever reason.
    pub(super) fn is_stopping(&self) -> bool {
        self.state.load(Ordering::Relaxed) == NodeState::Draining as u8
    }

    pub(crate) fn start_drain(&self) {
        self.drains.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_draining(&self) -> bool {
        let NodeParts { options, routing, me, .. } = &self.parts;
        let leaves = || routing.topology().is_some_and(|now| now.leaving_member() == Some(*me));
        !options.drain_time.is_zero() && (self.drains.load(Ordering::Relaxed) || leaves())
    }

    pub(crate) fn set_state(&self, state: NodeState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }

    /// Updates the request rate and the latency every second. Runs for the node's life.
    pub(crate) async fn sample_rates(self: Arc<Self>) {
        let mut second = interval(Duration::from_secs(1));
        second.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            second.tick().await;
            let requests = self.coordinator.requests();
            let before = self.requests_before.swap(requests, Ordering::Relaxed);
            self.requests_per_second.store(requests - before, Ordering::Relaxed);
            let mut latency = self.latency.lock();
            latency.p99_us = latency.window.update(self.coordinator.took());
        }
    }

    /// Returns the info for peers, with that version.
    pub fn info(&self, stamp: InfoVersion) -> NodeInfo {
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
            hints: hints.into_iter().map(|(n, t)| (n, t.count, t.bytes)).collect(),
            requests_per_second: self.requests_per_second.load(Ordering::Relaxed),
            p99_us: self.latency.lock().p99_us,
            health: self.parts.health.view().own_report(),
            prefix_rules: Some(self.parts.options.prefix_rules),
        }
    }
}
