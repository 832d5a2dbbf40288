//! Tracks which members have connected to this node since startup, because the node is not ready
//! until they can reach it. Once enough have connected (see [`reached`]), tracking stops and this
//! readiness check always passes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_protocol::peers::reached;
use a3_types::NodeNum;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::parts::NodeParts;

#[derive(Debug, Default)]
pub(crate) struct CallerTracker {
    has_enough_callers: AtomicBool,
    state: Mutex<WaitState>,
}

#[derive(Debug, Default)]
struct WaitState {
    callers: BTreeSet<NodeNum>,
    waiting_since: Option<Instant>,
}

impl CallerTracker {
    pub(crate) fn record(&self, node: NodeNum) {
        if !self.has_enough_callers.load(Ordering::Relaxed) {
            self.state.lock().callers.insert(node);
        }
    }

    /// Returns the members that have yet to connect. Call this only after the node has joined.
    pub(crate) fn missing_callers(&self, parts: &NodeParts) -> Vec<NodeNum> {
        if self.has_enough_callers.load(Ordering::Relaxed) {
            return Vec::new();
        }

        let topology = parts.routing.topology();
        let members = topology.iter().flat_map(|topology| &topology.members).map(|m| m.node);
        let reachable_peers: Vec<NodeNum> =
            members.filter(|node| *node != parts.me && parts.health.is_reachable(*node)).collect();

        let mut state = self.state.lock();
        let wait_time = state.waiting_since.get_or_insert_with(Instant::now).elapsed();
        let awaited = reached::missing_connections(&reachable_peers, &state.callers, wait_time);
        self.has_enough_callers.fetch_or(awaited.is_empty(), Ordering::Relaxed);
        awaited
    }
}
