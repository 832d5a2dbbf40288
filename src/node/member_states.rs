//! Determines which members are serving requests. Being reachable is not enough: a member that is
//! rebuilding its data answers gossip and probes, but refuses every read and write.
//!
//! Gossip reports the state of each member, but lags by a few seconds. If gossip says that a member
//! is not serving, callers therefore ask the member directly, in case it has just become ready.

use std::time::Duration;

use a3_ports::{NodeInfo, NodeState, PeerReply, PeerRequest};
use a3_types::{Member, NodeNum};
use futures_util::future::join_all;

use crate::parts::NodeParts;

/// The members that are not serving requests.
#[derive(Default)]
pub(crate) struct MemberStates {
    pub down: Vec<NodeNum>,
    /// The members that are up, but report that they are starting, stopping or have failed.
    pub not_ready: Vec<NodeNum>,
}

impl NodeParts {
    /// Returns the state that this instance of the member last reported.
    pub(crate) fn reported_state(&self, member: &Member) -> Option<NodeState> {
        let info = self.directory.info(member.node)?;
        (info.stamp.instance == member.instance).then_some(info.state)
    }

    /// Finds the members that are not serving requests, based on their last reports.
    pub(crate) fn member_states(
        &self,
        members: &[Member],
        is_down: impl Fn(NodeNum) -> bool,
    ) -> MemberStates {
        let mut states = MemberStates::default();
        for member in members {
            if is_down(member.node) {
                states.down.push(member.node);
            } else if self.reported_state(member).is_some_and(|state| state != NodeState::Serving) {
                states.not_ready.push(member.node);
            }
        }
        states
    }

    /// Asks `members` for their current state and records it. Returns those that replied.
    pub(crate) async fn refresh_states(
        &self,
        members: Vec<&Member>,
        timeout: Duration,
    ) -> Vec<NodeNum> {
        let requests = members.into_iter().map(|member| async move {
            let info = self.fetch_info(member.node, timeout).await?;
            if info.stamp.instance != member.instance {
                return None;
            }
            self.directory.update_info(info);
            Some(member.node)
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Fetches a peer's current status report.
    pub(crate) async fn fetch_info(&self, node: NodeNum, timeout: Duration) -> Option<NodeInfo> {
        let request = PeerRequest::NodeInfo { digest: self.directory.digest() };
        match self.call_member(node, request, timeout).await.ok()? {
            PeerReply::NodeInfo { infos, .. } => infos.into_iter().find(|i| i.stamp.node == node),
            _ => None,
        }
    }
}
