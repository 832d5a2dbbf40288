//! Raises the cluster's feature level once every member supports a higher one.
//!
//! The new level is proposed only if the topology has not changed since we queried the members. An
//! instance that joins later is admitted only if it supports that level
//! (`TopologyConsensus::handle_join_request`).

use a3_ports::{PeerReply, PeerRequest};
use a3_protocol::topology::consensus::with_features;
use a3_types::{FeatureLevel, Member, Topology};

use super::{CALL_TIMEOUT, ChangeDriver};

impl ChangeDriver {
    pub(super) async fn raise_feature_level(&self, topology: &Topology) {
        let mut features = self.parts.options.features_offered();
        for member in topology.members.iter().filter(|member| member.node != self.parts.me) {
            if features > topology.features {
                features = features.min(self.fetch_features(member).await.unwrap_or_default());
            }
        }

        let Some(next) = with_features(topology, features) else { return };
        let step =
            |current: &Topology| if current == topology { Ok(next.clone()) } else { Err(()) };
        if let Ok(Some(_)) = self.consensus.decide(step).await {
            tracing::info!(%features, "all members are upgraded; the new features are now enabled");
        }
    }

    /// Asks a member for its feature level. The gossiped one may be from before a restart.
    async fn fetch_features(&self, member: &Member) -> Option<FeatureLevel> {
        let request = PeerRequest::NodeInfo { digest: self.parts.directory.digest() };
        let reply = self.parts.call_member(member.node, request, CALL_TIMEOUT).await.ok()?;
        let PeerReply::NodeInfo { infos, .. } = reply else { return None };
        infos.iter().find(|info| info.stamp.instance == member.instance).map(|info| info.features)
    }
}
