//! Keeps a copy of a data directory from starting while its original is running.
//!
//! To the members, such a copy looks like a node that has moved or whose disk was rolled back, so
//! they would let it take the original's place. The node therefore looks for the original at the
//! addresses that the topology and the members have for its node number.

use a3_ports::{PeerReply, PeerRequest};
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_types::Topology;
use futures_util::future::{try_join, try_join_all};

use super::{REPLY_TIMEOUT, RollbackDetector, node_infos};

impl RollbackDetector {
    /// Whether any member has moved, or this instance is about to replace its predecessor. A copy
    /// of a single-node cluster contacts nobody, so it may run beside its original.
    pub(super) fn may_be_copy(&self, topology: Option<&Topology>) -> bool {
        let Some(topology) = topology else { return !self.identity.succeeds.is_empty() };

        let has_moved = topology
            .member(self.identity.node)
            .is_some_and(|me| me.mesh_address != self.parts.options.mesh_address);
        let is_listed =
            |address: &String| self.peers_in(topology).any(|peer| peer.mesh_address == *address);
        let has_peer_moved = !self.identity.known_addresses.iter().all(is_listed);
        topology.members.len() > 1 && (has_moved || has_peer_moved)
    }

    /// Looks for the original of this data directory.
    ///
    /// # Errors
    /// Fails if another process is running as this instance or as one of its predecessors.
    pub(super) async fn check_original_stopped(
        &self,
        topology: Option<&Topology>,
    ) -> Result<(), BootstrapConflict> {
        let listed = topology.and_then(|topology| topology.member(self.identity.node));
        let listed_check = listed.map(|me| self.check_address(&me.mesh_address, topology));

        let reported_checks = self.peer_addresses(topology).into_iter().map(|peer| async move {
            let Some(address) = self.own_address_according_to(&peer).await else { return Ok(()) };
            self.check_address(&address, topology).await
        });
        try_join(try_join_all(listed_check), try_join_all(reported_checks)).await.map(drop)
    }

    async fn check_address(
        &self,
        address: &str,
        topology: Option<&Topology>,
    ) -> Result<(), BootstrapConflict> {
        let here = &self.parts.options.mesh_address;
        if address == here {
            return Ok(());
        }

        // The address may be another name for this very process.
        if self.own_address_according_to(address).await.is_none_or(|there| there == *here) {
            return Ok(());
        }

        // Another member may have taken over the address. A disk report names its sender.
        let request = PeerRequest::DiskReport(self.disk_report(topology));
        let reply = self.parts.call_address(address, request, REPLY_TIMEOUT).await;
        let Ok(PeerReply::DiskReport(report)) = reply else { return Ok(()) };

        let node = self.identity.node;
        let instance = report.instance;
        if instance == self.identity.instance || self.identity.succeeds.contains(&instance) {
            let why = format!("{node} lives as instance {instance} at {address}");
            return Err(BootstrapConflict::Lives { node, why });
        }
        Ok(())
    }

    /// Asks the node at `peer` which mesh address it has for our node number.
    async fn own_address_according_to(&self, peer: &str) -> Option<String> {
        let request = PeerRequest::NodeInfo { digest: Vec::new() };
        let infos = node_infos(self.parts.call_address(peer, request, REPLY_TIMEOUT).await.ok()?);
        let info = infos.into_iter().find(|info| info.stamp.node == self.identity.node)?;
        Some(info.mesh_address)
    }
}
