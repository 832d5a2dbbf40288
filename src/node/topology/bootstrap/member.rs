//! The start of a node that belongs to a cluster: it looks for its members before it serves.
//!
//! The node continues as soon as one member answers, and also if no node answers: the others may be
//! down. It stops if only nodes of another cluster answer. Its `SEEDS` or its data directory are
//! then wrong, and it would serve alone. A seed whose port a foreign node took over does no harm
//! while a member answers.

use std::sync::Arc;

use a3_ports::{PeerError, PeerReply};
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_types::{ClusterId, Topology};
use futures_util::StreamExt as _;
use tokio::time::Instant;

use super::{Bootstrap, FOREIGN_FOR};

/// The result of asking all seeds and known addresses once.
enum SeedAnswers {
    /// A member answered. Contains its topology if that is newer.
    Ours(Option<Arc<Topology>>),
    /// Only members of this other cluster answered, one of them at this address.
    Foreign(ClusterId, String),
    Nobody,
}

impl Bootstrap {
    /// Returns a newer topology if a member has one.
    ///
    /// # Errors
    /// Only members of another cluster have answered for [`FOREIGN_FOR`].
    pub(super) async fn find_members(
        &self,
        topology: &Topology,
    ) -> Result<Option<Arc<Topology>>, BootstrapConflict> {
        let mine = topology.cluster_id;
        if self.parts.options.seeds.is_empty() {
            return Ok(None);
        }
        let started = Instant::now();
        loop {
            match self.ask_members(topology).await {
                SeedAnswers::Foreign(..) if started.elapsed() < FOREIGN_FOR => {}
                SeedAnswers::Foreign(theirs, there) => {
                    return Err(BootstrapConflict::Foreign { mine, theirs, there });
                }
                SeedAnswers::Ours(newer) => return Ok(newer),
                SeedAnswers::Nobody => return Ok(None),
            }
            self.pause().await;
        }
    }

    /// Asks the seeds and the known addresses. Returns at the first answer of a member.
    async fn ask_members(&self, topology: &Topology) -> SeedAnswers {
        let mine = topology.cluster_id;
        let mut requests = self.ask_for_topologies();
        let mut round = SeedAnswers::Nobody;
        while let Some((reply, address)) = requests.next().await {
            match reply {
                // Nodes of another cluster answer with their topology until this node's identity
                // names its cluster.
                Ok(PeerReply::Topology { topology: Some(topology) })
                    if topology.cluster_id != mine =>
                {
                    round = SeedAnswers::Foreign(topology.cluster_id, address);
                }
                Ok(PeerReply::Topology { topology: Some(theirs) }) => {
                    return SeedAnswers::Ours((theirs.epoch > topology.epoch).then_some(theirs));
                }
                Ok(_) => return SeedAnswers::Ours(None),
                // A known address may belong to another cluster by now. A seed was set by a person,
                // so it counts.
                Err(PeerError::ForeignCluster(theirs))
                    if self.parts.seed_addresses().contains(&address) =>
                {
                    round = SeedAnswers::Foreign(theirs, address);
                }
                Err(_) => {}
            }
        }
        round
    }
}
