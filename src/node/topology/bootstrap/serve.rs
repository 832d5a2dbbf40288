//! Replies to other nodes about the cluster and its bootstrap, also before there is a topology.

use std::sync::Arc;

use a3_ports::{Announcement, Header, PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::bootstrap::{self, JoinMode};
use a3_types::Topology;

use super::{Bootstrap, BootstrapState};

impl Bootstrap {
    /// Answers requests about the cluster and its bootstrap, also before there is a topology.
    ///
    /// # Errors
    /// `Refused` with the reason; nothing was stored. `Protocol` for any other request.
    pub async fn answer(&self, from: Header, request: PeerRequest) -> Result<PeerReply, PeerError> {
        let topology = self.parts.routing.topology();
        match request {
            PeerRequest::Topology => Ok(PeerReply::Topology { topology }),
            PeerRequest::Announce(other) => self.answer_announce(from, other, topology),
            PeerRequest::Found { topology: proposal } => self.answer_found(from, proposal).await,
            PeerRequest::Founded { topology: committed } => {
                self.answer_founded(from, committed).await
            }
            _ => Err(PeerError::Protocol("the request is not part of a bootstrap".into())),
        }
    }

    fn answer_announce(
        &self,
        from: Header,
        other: Announcement,
        topology: Option<Arc<Topology>>,
    ) -> Result<PeerReply, PeerError> {
        if (from.node, from.instance) != (other.node, other.instance) {
            return Err(PeerError::Protocol(
                "the announcement is on behalf of another node than its sender".into(),
            ));
        }
        if topology.is_none()
            && let Some(cluster) = self.parts.store.identity().cluster
        {
            return Err(PeerError::Refused(format!(
                "it belongs to cluster {cluster} and looks for its topology"
            )));
        }
        let BootstrapState { gathering, mode, joins, .. } = &mut *self.state.lock();
        if topology.is_none() {
            if let Some(cluster) = joins {
                return Err(PeerError::Refused(format!("it asks to join cluster {cluster}")));
            }
            if *mode == JoinMode::Later {
                return Ok(PeerReply::Announced { topology, heard: Vec::new() });
            }
            let now = self.started.elapsed();
            gathering.expire(now);
            gathering.announced(other, now);
        }
        Ok(PeerReply::Announced { topology, heard: gathering.reply_to(from.node) })
    }

    async fn answer_found(
        &self,
        from: Header,
        proposal: Arc<Topology>,
    ) -> Result<PeerReply, PeerError> {
        let _deciding = self.deciding.lock().await;
        if let Some(reply) = self.final_reply(&proposal) {
            return reply;
        }
        let accepted = {
            let state = self.state.lock();
            let knows_cluster = state.joins.is_some() || state.gathering.members().next().is_some();
            if knows_cluster || state.mode == JoinMode::Later {
                return Err(PeerError::Refused("it waits to join an existing cluster".into()));
            }
            state.accepted.clone()
        };
        bootstrap::may_accept(&self.me, (from.node, from.instance), &proposal, accepted.as_deref())
            .map_err(PeerError::Refused)?;
        if accepted.as_ref() != Some(&proposal) {
            self.parts.store.save_proposal(proposal.clone()).await.map_err(refused)?;
            self.state.lock().accepted = Some(proposal);
        }
        Ok(PeerReply::Done)
    }

    async fn answer_founded(
        &self,
        from: Header,
        committed: Arc<Topology>,
    ) -> Result<PeerReply, PeerError> {
        let accepted = {
            let _deciding = self.deciding.lock().await;
            if let Some(reply) = self.final_reply(&committed) {
                return reply;
            }
            self.state.lock().accepted.clone()
        };
        if !bootstrap::may_commit(
            &self.me,
            (from.node, from.instance),
            &committed,
            accepted.as_deref(),
        ) {
            return Err(PeerError::Refused(
                "this node did not accept the proposal before its commit".into(),
            ));
        }
        self.commit(committed).await.map_err(refused)?;
        Ok(PeerReply::Done)
    }

    /// Returns the reply to a proposal or commit if nothing is left to decide.
    fn final_reply(&self, topology: &Topology) -> Option<Result<PeerReply, PeerError>> {
        let refuse = |why: String| Some(Err(PeerError::Refused(why)));
        if !self.state.lock().loaded && self.parts.routing.ring().is_none() {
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

fn refused(error: impl std::fmt::Display) -> PeerError {
    PeerError::Refused(error.to_string())
}
