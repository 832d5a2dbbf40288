//! The start of a node with an empty directory: it looks for an existing cluster, and for the nodes
//! with which to bootstrap one.

use std::sync::Arc;

use a3_ports::{Header, PeerError, PeerReply, PeerRequest, log};
use a3_protocol::topology::bootstrap::{BootstrapConflict, JoinMode};
use a3_types::Topology;
use futures_util::future::join_all;

use super::{Bootstrap, BootstrapError, BootstrapState, WITHIN};

impl Bootstrap {
    /// Announces the node, collects replies and proposes, until a topology exists.
    pub(super) async fn discover(&self, mode: JoinMode) -> Result<(), BootstrapError> {
        let mut logged = String::new();
        while self.parts.routing.ring().is_none() {
            if let Some((topology, address)) = self.ask_everywhere(mode).await? {
                return self.adopt_topology(topology, &address, mode).await;
            }
            let now = self.started.elapsed();
            let alone_after = self.state.lock().gathering.alone_after(&self.parts.options.seeds);
            if mode == JoinMode::Any && alone_after.is_some_and(|after| now >= after) {
                let accepted = self.state.lock().accepted.clone();
                return self.bootstrap_single(accepted).await;
            }
            let ready = self.state.lock().gathering.ready(now);
            self.state.lock().unaccepted = None;
            if let Some(founders) = ready {
                self.propose(&founders).await?;
            }
            let waiting = self.waiting();
            if waiting != logged && !waiting.is_empty() {
                log::info!("{} {waiting}", self.me.node);
                logged = waiting;
            }
            self.pause().await;
        }
        Ok(())
    }

    /// Asks all addresses once. Returns the topology of this node's cluster and its source, if a
    /// node has it.
    async fn ask_everywhere(
        &self,
        mode: JoinMode,
    ) -> Result<Option<(Arc<Topology>, String)>, BootstrapConflict> {
        self.state.lock().gathering.expire(self.started.elapsed());
        let (trusted, addresses) = (self.trusted_addresses(), self.addresses());
        self.state.lock().gathering.keep_failures_at(&addresses);
        let ask = |address: String| async move {
            let request = match mode {
                JoinMode::Later => PeerRequest::Topology,
                _ => PeerRequest::Announce(self.me.clone()),
            };
            (self.parts.ask_at(&address, request, WITHIN).await, address)
        };
        for (reply, address) in join_all(addresses.into_iter().map(ask)).await {
            // A caller may look for another node, which had this address before.
            let is_ours = |topology: &Arc<Topology>| {
                trusted.contains(&address) || topology.member(self.me.node).is_some()
            };
            if let Some(topology) = self.handle_reply(&address, reply)?.filter(is_ours) {
                return Ok(Some((topology, address)));
            }
        }
        Ok(None)
    }

    /// Adds one reply to the state machine. Returns the topology if the reply contains one.
    fn handle_reply(
        &self,
        address: &str,
        reply: Result<PeerReply, PeerError>,
    ) -> Result<Option<Arc<Topology>>, BootstrapConflict> {
        let (gathering, now) = (&mut self.state.lock().gathering, self.started.elapsed());
        match reply {
            Ok(PeerReply::Announced { topology: Some(topology), .. })
            | Ok(PeerReply::Topology { topology: Some(topology) }) => return Ok(Some(topology)),
            Ok(PeerReply::Announced { heard, .. }) => gathering.answered(address, heard, now)?,
            Ok(PeerReply::Topology { .. }) => gathering.answered(address, Vec::new(), now)?,
            Ok(_) => gathering.failed(address, "sent a reply of the wrong kind".to_owned()),
            Err(error) => {
                if matches!(error, PeerError::Refused(_)) {
                    gathering.member_heard(address, now);
                }
                gathering.failed(address, error.to_string());
            }
        }
        Ok(None)
    }

    /// Notes the gossip of the node at that address. It matters only until this node has found a
    /// cluster.
    pub(crate) fn called_by(&self, from: &Header, address: &str) {
        if from.cluster.is_none() || self.parts.routing.ring().is_some() {
            return;
        }
        let is_new = self.parts.store.identity().cluster.is_none();
        let mut state = self.state.lock();
        if is_new && state.joins.is_none() {
            state.gathering.member_heard(address, self.started.elapsed());
        }
    }

    /// Returns what the discovery waits for, as text for people.
    pub(super) fn discovery_status(&self, state: &BootstrapState) -> String {
        match (state.mode, state.gathering.alone_after(&self.parts.options.seeds)) {
            (JoinMode::Later, _) => format!(
                "waits for a seed that has a cluster: a former member bootstraps none, and with \
                 NODE_NUM=hostname only the first {} nodes (CLUSTER_SIZE) do",
                self.me.cluster_size
            ),
            (JoinMode::Any, Some(after)) => format!(
                "is its own only seed, and waits {} s for members of an existing cluster to call. \
                 Then it bootstraps a cluster. Without SEEDS it would not wait",
                after.as_secs()
            ),
            _ => state.gathering.waiting(),
        }
    }
}
