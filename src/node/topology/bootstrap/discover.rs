//! Startup with an empty data directory. The node looks for an existing cluster, or else for other
//! new nodes to bootstrap one with.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Header, PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::bootstrap::{BootstrapConflict, JoinMode};
use a3_types::Topology;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Bootstrap, BootstrapError, BootstrapState, CALL_TIMEOUT};
use crate::shared::backoff::Backoff;

/// Once a node knows all founders, it needs only another round or two to learn that they know each
/// other. Those rounds come sooner than usual, until this delay has outgrown the usual one.
const FINAL_ROUNDS_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(5), max_delay: Duration::from_secs(60) };

impl Bootstrap {
    /// Repeatedly announces this node until it either finds an existing cluster or bootstraps a new
    /// one.
    pub(super) async fn discover(&self, mode: JoinMode) -> Result<(), BootstrapError> {
        let mut last_logged = String::new();
        let mut final_rounds: u32 = 0;
        while self.parts.routing.ring().is_none() {
            if let Some((topology, address)) = self.discovery_round(mode).await? {
                return self.adopt_topology(topology, &address, mode).await;
            }

            let now = self.started_at.elapsed();
            let alone_after =
                self.state.lock().discovery.solo_bootstrap_delay(&self.parts.options.seeds);
            if mode == JoinMode::Any && alone_after.is_some_and(|after| now >= after) {
                let accepted = self.state.lock().accepted_proposal.clone();
                return self.bootstrap_single_node(accepted).await;
            }

            let founders = self.state.lock().discovery.founders_to_propose(now);
            self.state.lock().last_failure = None;
            if let Some(founders) = founders {
                self.propose(&founders).await?;
            }

            let status = self.wait_reason();
            if status != last_logged && !status.is_empty() {
                tracing::info!("{} {status}", self.own_announcement.node);
                last_logged = status;
            }

            let is_final = self.state.lock().discovery.knows_enough_nodes();
            tokio::select! {
                biased;
                () = self.wait_for_next_round() => {}
                () = self.last_founder_arrived.notified() => {}
                () = sleep(FINAL_ROUNDS_BACKOFF.delay(final_rounds)), if is_final => {}
            }
            final_rounds = if is_final { final_rounds.saturating_add(1) } else { 0 };
        }
        Ok(())
    }

    /// Contacts every known address once. If a node already has our cluster's topology, returns it
    /// along with that node's address.
    async fn discovery_round(
        &self,
        mode: JoinMode,
    ) -> Result<Option<(Arc<Topology>, String)>, BootstrapConflict> {
        self.state.lock().discovery.expire_silent_peers(self.started_at.elapsed());
        let trusted = self.trusted_addresses();
        let addresses = self.addresses();
        self.state.lock().discovery.retain_failures(&addresses);

        let requests = addresses.into_iter().map(|address| async move {
            let request = match mode {
                JoinMode::JoinOnly => PeerRequest::Topology,
                _ => PeerRequest::Announce(self.own_announcement.clone()),
            };
            (self.parts.call_address(&address, request, CALL_TIMEOUT).await, address)
        });

        for (reply, address) in join_all(requests).await {
            let Some(topology) = self.handle_reply(&address, reply)? else { continue };
            // A node that contacted us may belong to an unrelated cluster that once used our
            // address. Accept such a node's topology only if our node number appears in it.
            if trusted.contains(&address) || topology.member(self.own_announcement.node).is_some() {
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
        let discovery = &mut self.state.lock().discovery;
        let now = self.started_at.elapsed();

        match reply {
            Ok(PeerReply::Announced { topology: Some(topology), .. })
            | Ok(PeerReply::Topology { topology: Some(topology) }) => return Ok(Some(topology)),
            Ok(PeerReply::Announced { heard, .. }) => discovery.on_reply(address, heard, now)?,
            Ok(PeerReply::Topology { .. }) => discovery.on_reply(address, Vec::new(), now)?,
            Ok(_) => discovery.on_failure(address, "sent an unexpected reply".to_owned()),
            // This is how a server that speaks HTTP, but not gRPC, appears to the mesh.
            Err(error @ PeerError::Lost) => {
                discovery.on_failure(
                    address,
                    format!("{error} (SEEDS takes mesh ports, not REST ports)"),
                );
            }
            Err(error) => {
                if matches!(error, PeerError::Refused(_)) {
                    discovery.on_existing_cluster(address, now);
                }
                discovery.on_failure(address, error.to_string());
            }
        }
        Ok(None)
    }

    /// Records that a cluster member at `address` has sent us gossip. This only matters until we
    /// have found a cluster.
    pub(crate) fn on_gossip(&self, from: &Header, address: &str) {
        if from.cluster.is_none() || self.parts.routing.ring().is_some() {
            return;
        }

        let is_new = self.parts.store.identity().cluster.is_none();
        let mut state = self.state.lock();
        if is_new && state.target_cluster.is_none() {
            state.discovery.on_existing_cluster(address, self.started_at.elapsed());
        }
    }

    /// Describes what discovery is waiting for.
    pub(super) fn discovery_status(&self, state: &BootstrapState) -> String {
        match (state.join_mode, state.discovery.solo_bootstrap_delay(&self.parts.options.seeds)) {
            (JoinMode::JoinOnly, _) => format!(
                "is waiting for a seed that already belongs to a cluster. Former members cannot \
                 bootstrap a cluster. With NODE_NUM=hostname, only the first {} nodes \
                 (CLUSTER_SIZE) may bootstrap one",
                self.own_announcement.cluster_size
            ),
            (JoinMode::Any, Some(after)) => format!(
                "has no seed other than itself and will bootstrap a new cluster unless an \
                 existing one contacts it within {} s; unset SEEDS to skip this wait",
                after.as_secs()
            ),
            _ => state.discovery.waiting_reason(),
        }
    }
}
