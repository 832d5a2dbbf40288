//! Converts the node's views of planned and running topology changes into REST documents.

use a3_node::topology::views::{ChangeView, MemberProgress, PlanView};
use a3_types::{Degradation, TopologyChange};

use super::estimate::ProgressEstimate;
use crate::rest::NodeName;
use crate::rest::problem::FailedReplica;
use crate::rest::topology::{ChangeBody, ChangeMemberBody, PlanBody, PlanMemberBody};

/// Returns the name that the API uses for this kind of change.
pub(in crate::http) fn change_kind(change: &TopologyChange) -> &'static str {
    match change {
        TopologyChange::Join { .. } => "join",
        TopologyChange::Leave { .. } => "leave",
        TopologyChange::Weight { .. } => "weight",
        TopologyChange::Zone { .. } => "zone",
        TopologyChange::ReplicationFactor => "replication-factor",
    }
}

fn affected_member(change: &TopologyChange) -> Option<NodeName> {
    match *change {
        TopologyChange::Join { node }
        | TopologyChange::Leave { node }
        | TopologyChange::Weight { node, .. }
        | TopologyChange::Zone { node, .. } => Some(node.into()),
        TopologyChange::ReplicationFactor => None,
    }
}

impl From<PlanView> for PlanBody {
    fn from(view: PlanView) -> Self {
        let delay_warnings = view.waits_for.iter().map(|node| {
            if view.not_ready.contains(node) {
                format!("the change will not finish until {node} is ready")
            } else {
                format!("{node} is down: the change will not finish until you start it again")
            }
        });

        let space_warnings = view.needs_space_on.iter().map(|node| {
            let problem = Degradation::DiskFull.describe(*node);
            let remedy = Degradation::DiskFull.advice(*node);
            format!(
                "{problem}, and the change will wait until it can store records there: {remedy}"
            )
        });
        let delay_warnings = delay_warnings.chain(space_warnings);

        let parts = view.transfer.parts.iter().zip(&view.bytes);
        // `parts` and `shares` list the same members in the same order, because even a leaving
        // member stays in the planned topology until the change is complete.
        let members = parts.zip(&view.spread.shares).map(|((part, bytes), share)| PlanMemberBody {
            node: part.node.into(),
            zone: share.zone.clone(),
            weight: share.weight,
            slots_before: part.before,
            slots: part.after,
            slots_by_weight: share.by_weight,
            gained: part.gained.len(),
            given_up: part.given_up.len(),
            bytes_estimate: *bytes,
        });

        Self {
            node: view.asked.into(),
            epoch: view.epoch.0,
            change: change_kind(&view.change).to_owned(),
            text: view.change.to_string(),
            rf_before: view.rf.0,
            rf: view.rf.1,
            slots: view.transfer.slots,
            copies: view.transfer.copies,
            copies_ideal: view.transfer.ideal,
            bytes_estimate: view.bytes.iter().sum(),
            even: view.spread.even,
            slots_in_fewer_zones: view.spread.narrow,
            members: members.collect(),
            warnings: view.spread.warnings.into_iter().chain(delay_warnings).collect(),
        }
    }
}

impl From<MemberProgress> for ChangeMemberBody {
    fn from(view: MemberProgress) -> Self {
        let MemberProgress { node, slots, done, keys, bytes, error, .. } = view;
        Self { node: node.into(), slots, done, keys, bytes, error }
    }
}

impl ChangeBody {
    pub(super) fn from_view(view: ChangeView, estimate: Option<ProgressEstimate>) -> Self {
        let change = Self {
            since: view.since.0,
            epoch: view.epoch.0,
            change: change_kind(&view.change).to_owned(),
            member: affected_member(&view.change),
            text: view.text,
            progress: String::new(),
            slots: view.slots,
            done: view.members.iter().map(|m| m.done).sum(),
            total: view.members.iter().map(|m| m.slots).sum(),
            per_second: estimate.as_ref().map(|estimate| estimate.slots_per_second),
            eta_ms: estimate
                .and_then(|estimate| estimate.remaining_time)
                .map(|remaining| remaining.as_millis() as u64),
            not_heard: view
                .members
                .iter()
                .filter(|m| m.error.is_some())
                .map(|m| m.node.into())
                .collect(),
            members: view.members.into_iter().map(ChangeMemberBody::from).collect(),
            waiting_for: view.waiting_for.iter().map(FailedReplica::from).collect(),
        };
        Self { progress: change.describe_progress(), ..change }
    }
}
