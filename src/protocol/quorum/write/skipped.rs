//! Asking the home replicas that a write skipped, once another node has timed out.
//!
//! A replica that has just stalled may be working again, while a node that was just cut off still
//! looks healthy. The skipped replica is probably down, however, so the write does not count on it:
//! it remains failed until it replies. An error of the link is no reply, so a full link to a paused
//! node does not lead to a retry for overload.

use a3_types::NodeNum;
use smallvec::SmallVec;

use crate::quorum::{Reachability, ReachabilityFn};

/// The home replicas that did not get the write at the start of its round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SkippedReplicas {
    unasked: SmallVec<[NodeNum; 4]>,
    asked: SmallVec<[NodeNum; 4]>,
}

impl SkippedReplicas {
    pub(super) fn new(nodes: impl Iterator<Item = NodeNum>) -> Self {
        Self { unasked: nodes.collect(), asked: SmallVec::new() }
    }

    /// Returns the connected replicas that have not been asked yet, and marks them as asked.
    pub(super) fn ask(&mut self, reachability: ReachabilityFn<'_>) -> SmallVec<[NodeNum; 4]> {
        let is_connected = |node: &NodeNum| reachability(*node) != Reachability::Disconnected;
        let (connected, disconnected): (SmallVec<_>, _) =
            self.unasked.iter().copied().partition(is_connected);

        self.unasked = disconnected;
        self.asked.extend_from_slice(&connected);
        connected
    }

    /// Returns whether a reply from this node was still missing.
    pub(super) fn on_reply(&mut self, from: NodeNum) -> bool {
        let was_asked = self.asked.contains(&from);
        self.asked.retain(|node| *node != from);
        was_asked
    }
}
