//! Checks whether it is safe to stop a member, for example between the steps of a rolling restart.
//!
//! Every member is asked directly, because its gossiped state may predate its last restart.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::{NodeInfo, NodeState};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::service::{ServiceLevel, StopCost};
use a3_types::text::pluralize;
use a3_types::{Degradation, Member, NodeNum};
use futures_util::future::join_all;

use crate::Node;

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// What would happen if a member were stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StopView {
    /// Why the member should not be stopped now. Empty if it is safe.
    pub reasons: Vec<String>,
    pub cost: StopCost,
}

/// The current state of the members that replied.
struct MemberReports {
    status_reports: BTreeMap<NodeNum, NodeInfo>,
    health_view: ClusterHealthView,
}

impl MemberReports {
    fn describe_problem(&self, node: NodeNum) -> Option<String> {
        match self.status_reports.get(&node) {
            None => Some(format!("{node} is not responding")),
            Some(info) if info.state != NodeState::Serving => Some(format!("{node} is not ready")),
            Some(_) => Some(self.health_view.degradations(node).next()?.describe(node)),
        }
    }

    fn service_level(&self, node: NodeNum) -> ServiceLevel {
        let is_serving =
            self.status_reports.get(&node).is_some_and(|info| info.state == NodeState::Serving);
        if is_serving && !self.health_view.has_degradation(node, Degradation::UnreachableFromPeers)
        {
            ServiceLevel::for_node_unless_slow(node, &self.health_view)
        } else {
            ServiceLevel::Unavailable
        }
    }

    fn hints_owed_to(&self, node: NodeNum) -> u64 {
        let hints = self.status_reports.values().flat_map(|info| &info.hints);
        hints.filter(|(target, ..)| *target == node).map(|(_, count, _)| count).sum()
    }
}

impl Node {
    /// Returns what would happen if `stopping` were stopped now, or `None` if it is not a member.
    pub async fn assess_stopping(&self, stopping: NodeNum) -> Option<StopView> {
        let ring = self.parts.routing.ring()?;
        let topology = ring.topology();
        topology.member(stopping)?;

        let reports = self.collect_reports(&topology.members).await;
        let cost = StopCost::compute(&ring, stopping, |node| reports.service_level(node));
        let others = || topology.members.iter().map(|m| m.node).filter(|node| *node != stopping);

        let mut reasons = Vec::new();
        if !cost.is_acceptable() {
            reasons.extend(others().filter_map(|node| reports.describe_problem(node)));
            if cost.without_writes > 0 {
                let slots = pluralize(cost.without_writes, "slot");
                reasons.push(format!("{slots} would stop accepting writes"));
            }
            if cost.without_conditions > 0 {
                let slots = pluralize(cost.without_conditions, "slot");
                reasons.push(format!("{slots} would stop accepting conditional writes"));
            }
        }

        // A member that has just restarted should receive its hints before the next one stops.
        for node in
            others().filter(|node| reports.service_level(*node) >= ServiceLevel::ServesWrites)
        {
            let hints = reports.hints_owed_to(node);
            if hints > 0 {
                reasons.push(format!("{node} has yet to receive {}", pluralize(hints, "hint")));
            }
        }

        if topology.moving.is_some() {
            reasons.push("a topology change is moving slots".into());
        }
        Some(StopView { reasons, cost })
    }

    async fn collect_reports(&self, members: &[Member]) -> MemberReports {
        let replies =
            join_all(members.iter().map(|member| self.fetch_current_info(member.node))).await;
        let status_reports: BTreeMap<NodeNum, NodeInfo> =
            replies.into_iter().flatten().map(|info| (info.stamp.node, info)).collect();

        let health_reports = status_reports.iter().map(|(node, info)| (*node, info.health.clone()));
        let health_view = ClusterHealthView::from_reports(self.parts.me, health_reports.collect());
        MemberReports { status_reports, health_view }
    }

    async fn fetch_current_info(&self, node: NodeNum) -> Option<NodeInfo> {
        if node == self.parts.me {
            return Some(self.self_report.node_info(self.parts.directory.info(node)?.stamp));
        }
        self.parts.fetch_info(node, REPLY_TIMEOUT).await
    }
}
