//! Handles the requests that other nodes send to discover or bootstrap the cluster.

use std::sync::Arc;

use a3_ports::{Announcement, Header, PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::bootstrap::{self, JoinMode};
use a3_types::Topology;

use super::{Bootstrap, BootstrapState};

impl Bootstrap {
    /// Handles a bootstrap request. This works even before the node has a topology.
    ///
    /// # Errors
    /// Returns `Refused` if the request is rejected, in which case nothing was stored, or
    /// `Protocol` if it is not a bootstrap request.
    pub(crate) async fn handle_request(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> Result<PeerReply, PeerError> {
        let topology = self.parts.routing.topology();
        match request {
            PeerRequest::Topology => Ok(PeerReply::Topology { topology }),
            PeerRequest::Announce(announcement) => {
                self.handle_announcement(from, announcement, topology)
            }
            PeerRequest::Found { topology: proposal } => self.handle_proposal(from, proposal).await,
            PeerRequest::Founded { topology: committed } => {
                self.handle_commit(from, committed).await
            }
            _ => Err(PeerError::Protocol("expected a bootstrap request".into())),
        }
    }

    fn handle_announcement(
        &self,
        from: Header,
        announcement: Announcement,
        topology: Option<Arc<Topology>>,
    ) -> Result<PeerReply, PeerError> {
        if (from.node, from.instance) != (announcement.node, announcement.instance) {
            return Err(PeerError::Protocol(
                "the announcement describes a node other than its sender".into(),
            ));
        }
        if topology.is_none()
            && let Some(cluster) = self.parts.store.identity().cluster
        {
            return Err(PeerError::Refused(format!(
                "it belongs to cluster {cluster} and is still waiting to receive the topology"
            )));
        }

        let BootstrapState { discovery, join_mode, target_cluster, .. } = &mut *self.state.lock();
        if topology.is_none() {
            if let Some(cluster) = target_cluster {
                return Err(PeerError::Refused(format!("it is trying to join cluster {cluster}")));
            }
            if *join_mode == JoinMode::JoinOnly {
                return Ok(PeerReply::Announced { topology, heard: Vec::new() });
            }

            let now = self.started_at.elapsed();
            discovery.expire_silent_peers(now);
            let knew_enough = discovery.knows_enough_nodes();
            discovery.on_announcement(announcement, now);
            if !knew_enough && discovery.knows_enough_nodes() {
                self.last_founder_arrived.notify_one();
            }
        }
        Ok(PeerReply::Announced { topology, heard: discovery.announcements_for_reply(from.node) })
    }

    async fn handle_proposal(
        &self,
        from: Header,
        proposal: Arc<Topology>,
    ) -> Result<PeerReply, PeerError> {
        let _guard = self.decision_lock.lock().await;
        if let Some(reply) = self.early_reply(&proposal) {
            return reply;
        }

        let accepted = {
            let state = self.state.lock();
            let knows_cluster = state.target_cluster.is_some()
                || state.discovery.existing_cluster_addresses().next().is_some();
            if knows_cluster || state.join_mode == JoinMode::JoinOnly {
                return Err(PeerError::Refused("it is waiting to join an existing cluster".into()));
            }
            state.accepted_proposal.clone()
        };
        bootstrap::check_may_accept(
            &self.own_announcement,
            (from.node, from.instance),
            &proposal,
            accepted.as_deref(),
        )
        .map_err(PeerError::Refused)?;

        if accepted.as_ref() != Some(&proposal) {
            self.parts
                .store
                .save_bootstrap_proposal(proposal.clone())
                .await
                .map_err(refusal_error)?;
            self.state.lock().accepted_proposal = Some(proposal);
        }
        Ok(PeerReply::Done)
    }

    async fn handle_commit(
        &self,
        from: Header,
        committed: Arc<Topology>,
    ) -> Result<PeerReply, PeerError> {
        let accepted = {
            let _guard = self.decision_lock.lock().await;
            if let Some(reply) = self.early_reply(&committed) {
                return reply;
            }
            self.state.lock().accepted_proposal.clone()
        };

        let sender = (from.node, from.instance);
        if !bootstrap::may_commit(&self.own_announcement, sender, &committed, accepted.as_deref()) {
            return Err(PeerError::Refused(
                "cannot commit a bootstrap proposal that this node has not accepted".into(),
            ));
        }

        self.commit(committed).await.map_err(refusal_error)?;
        Ok(PeerReply::Done)
    }

    /// Returns the reply to a proposal or commit if this node is in no position to consider it,
    /// because it is still loading or already belongs to a cluster.
    fn early_reply(&self, topology: &Topology) -> Option<Result<PeerReply, PeerError>> {
        let refuse = |reason: String| Some(Err(PeerError::Refused(reason)));
        if !self.state.lock().proposal_loaded && self.parts.routing.ring().is_none() {
            return refuse("it is starting".to_owned());
        }

        match (self.parts.routing.ring(), self.parts.store.identity().cluster) {
            (Some(ring), _) if ring.topology().cluster_id == topology.cluster_id => {
                Some(Ok(PeerReply::Done))
            }
            (Some(ring), _) => {
                refuse(format!("it is a member of cluster {}", ring.topology().cluster_id))
            }
            (None, Some(cluster)) => refuse(format!("it belongs to cluster {cluster}")),
            (None, None) => None,
        }
    }
}

fn refusal_error(error: impl std::fmt::Display) -> PeerError {
    PeerError::Refused(error.to_string())
}
