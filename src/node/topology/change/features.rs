//! Raises the cluster's level of features once every member supports a higher one.
//!
//! The vote is valid only for the epoch whose instances were asked. A later instance is admitted
//! only if it has the level (`TopologyConsensus::answer_replace`).

use a3_ports::{PeerReply, PeerRequest, log};
use a3_protocol::topology::consensus::with_features;
use a3_types::{Features, Member, Topology};

use super::{ChangeDriver, WITHIN};

impl ChangeDriver {
    pub(super) async fn raise_features(&self, topology: &Topology) {
        let mut features = self.parts.options.features_offered();
        for member in topology.members.iter().filter(|member| member.node != self.parts.me) {
            if features > topology.features {
                features = features.min(self.features_of(member).await.unwrap_or_default());
            }
        }
        let Some(next) = with_features(topology, features) else { return };
        let step = |now: &Topology| if now == topology { Ok(next.clone()) } else { Err(()) };
        if let Ok(Some(_)) = self.consensus.decide(step).await {
            log::info!(%features, "all members are upgraded, and use their new features");
        }
    }

    /// Asks the member itself, because its info may have come through an older program.
    async fn features_of(&self, member: &Member) -> Option<Features> {
        let request = PeerRequest::NodeInfo { digest: self.parts.directory.digest() };
        let reply = self.parts.ask(member.node, request, WITHIN).await.ok()?;
        let PeerReply::NodeInfo { infos, .. } = reply else { return None };
        infos.iter().find(|info| info.stamp.instance == member.instance).map(|info| info.features)
    }
}
