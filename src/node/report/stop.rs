//! Whether a member may be stopped now. A script asks this between the restarts of two nodes.
//!
//! Every member is asked for its state, because what gossip has brought may be from before its
//! restart.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::{NodeInfo, NodeState};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::service::{Ability, StopCost};
use a3_types::text::counted;
use a3_types::{Degradation, NodeNum};
use futures_util::future::join_all;

use crate::Node;

const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The effect that the stop of a member would have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StopView {
    /// Why the member should not stop now. Empty if it may.
    pub reasons: Vec<String>,
    pub cost: StopCost,
}

impl Node {
    /// Returns what the stop of a member would do now. `None` if it is no member.
    pub async fn stop_check(&self, stopping: NodeNum) -> Option<StopView> {
        let ring = self.parts.routing.ring()?;
        let topology = ring.topology();
        topology.member(stopping)?;
        let asked = topology.members.iter().map(|member| self.present_info(member.node));
        let infos: BTreeMap<NodeNum, NodeInfo> =
            join_all(asked).await.into_iter().flatten().map(|i| (i.stamp.node, i)).collect();
        let reports = infos.iter().map(|(node, info)| (*node, info.health.clone()));
        let health_view = ClusterHealthView::of(self.parts.me, reports.collect());
        let trouble = |node: NodeNum| match infos.get(&node) {
            None => Some(format!("{node} does not reply")),
            Some(info) if info.state != NodeState::Serving => Some(format!("{node} is not ready")),
            Some(_) => {
                health_view.degradations(node).next().map(|degradation| degradation.describe(node))
            }
        };
        let ability = |node| {
            let serves = infos.get(&node).is_some_and(|info| info.state == NodeState::Serving);
            match serves && !health_view.has(node, Degradation::Unreached) {
                true => Ability::in_time(node, &health_view),
                false => Ability::Nothing,
            }
        };
        let cost = StopCost::of(&ring, stopping, ability);
        let others = || topology.members.iter().map(|m| m.node).filter(|node| *node != stopping);
        let mut reasons = Vec::new();
        if !cost.is_acceptable() {
            reasons.extend(others().filter_map(trouble));
            let lost = [(cost.without_writes, "writes"), (cost.without_conditions, "conditions")];
            reasons.extend(
                lost.into_iter().filter(|(slots, _)| *slots > 0).map(|(slots, what)| {
                    format!("{} would serve no {what}", counted(slots, "slot"))
                }),
            );
        }
        for node in others().filter(|node| ability(*node) >= Ability::Writes) {
            let hints = infos.values().flat_map(|info| &info.hints).filter(|hints| hints.0 == node);
            let owed: u64 = hints.map(|(_, count, _)| count).sum();
            if owed > 0 {
                reasons.push(format!("{node} still waits for {}", counted(owed, "hint")));
            }
        }
        if topology.moving.is_some() {
            reasons.push("a topology change is moving slots".into());
        }
        Some(StopView { reasons, cost })
    }

    async fn present_info(&self, node: NodeNum) -> Option<NodeInfo> {
        if node == self.parts.me {
            return Some(self.self_report.info(self.parts.directory.info(node)?.stamp));
        }
        self.parts.fetch_info(node, ANSWER_WITHIN).await
    }
}
