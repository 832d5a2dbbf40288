//! The members that have connected to this node since its start. [`reached`] decides when they are
//! enough. From then on nothing is recorded, and the node stays ready.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use a3_protocol::peers::reached;
use a3_types::NodeNum;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::parts::NodeParts;

#[derive(Debug, Default)]
pub(crate) struct Callers {
    are_enough: AtomicBool,
    /// The callers, and since when the node waits for more.
    state: Mutex<(BTreeSet<NodeNum>, Option<Instant>)>,
}

impl Callers {
    pub(crate) fn note(&self, node: NodeNum) {
        if !self.are_enough.load(Ordering::Relaxed) {
            self.state.lock().0.insert(node);
        }
    }

    /// Returns the members that the node still waits for. It must have joined its cluster.
    pub(crate) fn awaited(&self, parts: &NodeParts) -> Vec<NodeNum> {
        if self.are_enough.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let topology = parts.routing.topology();
        let members = topology.iter().flat_map(|topology| &topology.members).map(|m| m.node);
        let living: Vec<NodeNum> =
            members.filter(|node| *node != parts.me && parts.health.is_reachable(*node)).collect();
        let (callers, since) = &mut *self.state.lock();
        let awaited =
            reached::awaited(&living, callers, since.get_or_insert_with(Instant::now).elapsed());
        self.are_enough.fetch_or(awaited.is_empty(), Ordering::Relaxed);
        awaited
    }
}
