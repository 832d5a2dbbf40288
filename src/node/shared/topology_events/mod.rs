//! Describes each new topology in the event log: which change started, finished or was aborted.
//!
//! The events follow from comparing two topologies, so every member logs them, and not only the one
//! that proposed the change. A member that missed some epochs logs their combined effect.

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use a3_protocol::topology::{change, consensus, recovery};
use a3_types::{Epoch, NodeNum, Topology, TopologyChange};

use crate::shared::event_log::{EventKind, EventLog};

/// Writes the events of each topology that this node activates.
pub(crate) struct TopologyEvents {
    pub me: NodeNum,
    pub log: Arc<EventLog>,
}

impl fmt::Debug for TopologyEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopologyEvents").finish_non_exhaustive()
    }
}

impl TopologyEvents {
    /// Logs the step from `old` to `new`. There is no `old` when the node starts.
    pub(super) fn record(&self, old: Option<&Topology>, new: &Topology) {
        if let Some(old) = old {
            self.add(self.me, format!("switched to epoch {}", new.epoch));
            self.record_replacements(old, new);
            self.record_membership(old, new);
            if change_id(old) != change_id(new) {
                self.record_end(old, new);
            }
        }

        if old.and_then(change_id) != change_id(new) {
            self.record_start(new);
        }
    }

    fn record_start(&self, new: &Topology) {
        let Some(pending) = &new.moving else { return };
        let (node, activity) = self.describe(new, &pending.change);
        self.add(node, format!("started {activity} in epoch {}", pending.since));
    }

    /// Logs how the change that was pending in `old` has ended.
    fn record_end(&self, old: &Topology, new: &Topology) {
        let Some(pending) = &old.moving else { return };
        let (node, activity) = self.describe(old, &pending.change);
        let epoch = new.epoch;

        if has_taken_effect(&pending.change, old, &without_pending_change(new)) {
            self.add(node, format!("finished {activity} in epoch {epoch}"));
        } else {
            self.add(node, format!("stopped {activity} in epoch {epoch}: the change was aborted"));
        }
    }

    /// Logs the members that were added or removed. A joining node does not count until its join
    /// has finished, because the join may still be aborted.
    fn record_membership(&self, old: &Topology, new: &Topology) {
        let is_member =
            |topology: &Topology, node| topology.voters().any(|member| member.node == node);

        for member in new.voters().filter(|member| !is_member(old, member.node)) {
            self.log.record(member.node, EventKind::Membership, "became a member");
        }

        let departure = if recovery::happened_between(old.epoch, new.epoch) {
            "was removed from the cluster by a recovery"
        } else {
            "has left the cluster"
        };
        for member in old.voters().filter(|member| !is_member(new, member.node)) {
            self.log.record(member.node, EventKind::Membership, departure);
        }
    }

    fn record_replacements(&self, old: &Topology, new: &Topology) {
        let epoch = new.epoch;
        for node in consensus::replaced_members(old, new) {
            if node != self.me
                && let Some(member) = new.member(node)
            {
                let instance = member.instance;
                tracing::info!(%epoch, %instance, "{node} was replaced by a new instance");
                let text = format!("was replaced by a new instance in epoch {epoch}: {instance}");
                self.add(node, text);
            }
        }
    }

    /// Returns the node that a pending change is about, and what that node does. A change that
    /// concerns all members is about this node.
    fn describe(&self, during: &Topology, change: &TopologyChange) -> (NodeNum, String) {
        match *change {
            TopologyChange::Join { node } => (node, "joining".into()),
            TopologyChange::Leave { node } => (node, "leaving".into()),
            TopologyChange::Weight { node, before } => {
                let weight = weight_of(during, node).unwrap_or(before);
                (node, format!("changing its weight from {before} to {weight}"))
            }
            TopologyChange::Zone { node, .. } => match zone_of(during, node) {
                Some(zone) => (node, format!("moving to zone {zone}")),
                None => (node, "moving out of its zone".into()),
            },
            TopologyChange::ReplicationFactor if during.is_recovery() => {
                (self.me, "restoring copies after a recovery".into())
            }
            TopologyChange::ReplicationFactor => {
                (self.me, format!("changing the replication factor to {}", during.rf))
            }
        }
    }

    fn add(&self, node: NodeNum, text: String) {
        self.log.record(node, EventKind::Topology, text);
    }
}

/// Returns the epoch in which the pending change started, which identifies that change.
pub(crate) fn change_id(topology: &Topology) -> Option<Epoch> {
    topology.moving.as_ref().map(|moving| moving.since)
}

/// Undoes the pending change, so that it is not mistaken for the outcome of the previous one.
fn without_pending_change(topology: &Topology) -> Topology {
    change::abort(topology).unwrap_or_else(|| topology.clone())
}

/// Whether the change that was pending in `during` is part of the topology `after`.
fn has_taken_effect(change: &TopologyChange, during: &Topology, after: &Topology) -> bool {
    match *change {
        TopologyChange::Join { node } => after.member(node).is_some(),
        TopologyChange::Leave { node } => after.member(node).is_none(),
        TopologyChange::Weight { node, .. } => weight_of(after, node) == weight_of(during, node),
        TopologyChange::Zone { node, .. } => zone_of(after, node) == zone_of(during, node),
        TopologyChange::ReplicationFactor => after.rf == during.rf,
    }
}

fn weight_of(topology: &Topology, node: NodeNum) -> Option<u32> {
    topology.member(node).map(|member| member.weight)
}

fn zone_of(topology: &Topology, node: NodeNum) -> Option<&str> {
    topology.member(node)?.zone.as_deref()
}
