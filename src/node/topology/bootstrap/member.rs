//! Startup of an existing member, which looks for its peers before it serves.
//!
//! The node continues as soon as one member replies. It also continues if nobody replies, since the
//! others may be down. However, it stops if the only replies come from another cluster, because
//! then either `SEEDS` or its data directory is wrong and it would serve in isolation. A single
//! seed whose port was taken over by an unrelated node is harmless as long as some member replies.

use std::sync::Arc;

use a3_ports::{PeerError, PeerReply};
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_types::{ClusterId, Topology};
use futures_util::StreamExt as _;
use tokio::time::Instant;

use super::{Bootstrap, FOREIGN_CLUSTER_TIMEOUT};

/// The result of asking all seeds and known addresses once.
enum SearchResult {
    /// A member replied. Contains its topology if that is newer than ours.
    OwnCluster(Option<Arc<Topology>>),
    /// The only replies came from another cluster. Contains its ID and one of its addresses.
    OtherCluster(ClusterId, String),
    NoReply,
}

impl Bootstrap {
    /// Returns a newer topology if a member has one.
    ///
    /// # Errors
    /// Fails if only another cluster has replied within [`FOREIGN_CLUSTER_TIMEOUT`].
    pub(super) async fn find_newer_topology(
        &self,
        topology: &Topology,
    ) -> Result<Option<Arc<Topology>>, BootstrapConflict> {
        let mine = topology.cluster_id;
        if self.parts.options.seeds.is_empty() {
            return Ok(None);
        }

        let started_at = Instant::now();
        let mut result = SearchResult::NoReply;
        loop {
            result = self.search_once(topology, &result).await;
            match result {
                SearchResult::OtherCluster(..)
                    if started_at.elapsed() < FOREIGN_CLUSTER_TIMEOUT => {}
                SearchResult::OtherCluster(theirs, there) => {
                    return Err(BootstrapConflict::Foreign { mine, theirs, there });
                }
                SearchResult::OwnCluster(newer) => return Ok(newer),
                SearchResult::NoReply => return Ok(None),
            }
            self.wait_for_next_round().await;
        }
    }

    /// Asks the seeds and the known addresses, and returns as soon as a member replies.
    async fn search_once(&self, topology: &Topology, previous: &SearchResult) -> SearchResult {
        let mine = topology.cluster_id;
        let mut requests = self.request_topologies();
        let mut result = SearchResult::NoReply;

        while let Some((reply, address)) = requests.next().await {
            match reply {
                // A node in another cluster normally rejects our request. If we have not saved our
                // cluster ID yet, however, it replies with its own topology.
                Ok(PeerReply::Topology { topology: Some(topology) })
                    if topology.cluster_id != mine =>
                {
                    result = SearchResult::OtherCluster(topology.cluster_id, address);
                }
                Ok(PeerReply::Topology { topology: Some(theirs) }) => {
                    return SearchResult::OwnCluster(
                        (theirs.epoch > topology.epoch).then_some(theirs),
                    );
                }
                Ok(_) => return SearchResult::OwnCluster(None),
                // Only a seed in another cluster indicates a misconfiguration. An address saved
                // from an earlier run may simply have been reassigned.
                Err(PeerError::ForeignCluster(theirs))
                    if self.parts.seed_addresses().contains(&address) =>
                {
                    result = SearchResult::OtherCluster(theirs, address);
                }
                // A foreign seed that is too busy to reply once has not gone away.
                Err(PeerError::TimedOut) => {
                    if let SearchResult::OtherCluster(theirs, there) = previous
                        && *there == address
                    {
                        result = SearchResult::OtherCluster(*theirs, address);
                    }
                }
                Err(_) => {}
            }
        }
        result
    }
}
