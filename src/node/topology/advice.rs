//! Tells an operator how to get past a full disk that delays a topology change.

use a3_types::{Degradation, NodeNum, Topology};

use crate::parts::NodeParts;

/// Names the full disk of `node`, and what to do about it.
pub(super) fn for_full_disk(topology: &Topology, node: NodeNum) -> String {
    let problem = Degradation::DiskFull.describe(node);
    let remedy = Degradation::DiskFull.advice(node);

    // Deleting small values frees no space until a purge, which in turn waits for the change.
    let way_out = if topology.is_recovery() { "" } else { ", or run a3 change --abort" };
    format!("{problem}: {remedy}{way_out}")
}

/// Completes the reason why `node` is delaying the change, if the node has a full disk.
pub(super) fn mention_full_disk(
    parts: &NodeParts,
    topology: &Topology,
    node: NodeNum,
    reason: String,
) -> String {
    if parts.health.has_full_disk(node) {
        format!("{reason}; {}", for_full_disk(topology, node))
    } else {
        reason
    }
}
