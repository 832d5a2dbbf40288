//! Adapts requests to the distance between nodes. On a local network, none of this has any effect.

use std::time::Duration;

use a3_types::{Key, NodeNum};
use smallvec::SmallVec;

use crate::Node;

impl Node {
    /// Returns the extra time that Paxos needs because a key's replicas are far apart. The best
    /// replica proposes, so one slow node among three adds nothing.
    pub fn paxos_allowance(&self, key: &Key) -> Duration {
        let (reachable, replica_count) = self.reachable_replicas(key);
        let view = self.parts.health.view();

        let allowance = |node: &NodeNum| view.distance_allowance(*node, &reachable, replica_count);
        reachable.iter().map(allowance).min().unwrap_or_default()
    }

    /// Returns the extra time that this node needs to send a large value to a key's replicas.
    pub fn large_value_allowance(&self, key: &Key) -> Duration {
        let (reachable, replica_count) = self.reachable_replicas(key);
        self.parts.health.view().distance_allowance(self.parts.me, &reachable, replica_count)
    }

    /// Returns a key's reachable home replicas, and how many home replicas it has in all.
    fn reachable_replicas(&self, key: &Key) -> (SmallVec<[NodeNum; 4]>, usize) {
        let Some(ring) = self.parts.routing.ring() else { return Default::default() };
        let replicas = ring.placement(ring.token(key).slot()).home_replicas();

        let is_reachable = |node: &NodeNum| self.parts.health.is_reachable(*node);
        (replicas.iter().copied().filter(is_reachable).collect(), replicas.len())
    }
}
