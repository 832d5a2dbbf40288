//! Startup: gets a node from its data directory to an active topology.
//!
//! This is the driver of [`protocol::topology::bootstrap`](a3_protocol::topology::bootstrap). A new
//! node announces itself to its seeds and to every node that they know, and proposes a topology
//! once the state machine is ready. The driver keeps answering other nodes long after startup, so
//! that latecomers can fetch the topology.
//!
//! Invariants:
//! - A topology is on disk before it is activated, and a proposal before it is accepted.
//! - The topology is stored before its cluster ID is written to the identity file. Otherwise, a
//!   crash could leave the only node that committed it without the topology.
//! - Decisions are written under `decision_lock`, so no proposal is accepted during a commit.

mod discover;
mod ignored_settings;
mod join;
mod member;
mod serve;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Announcement, PeerError, PeerReply, PeerRequest, StoreError};
use a3_protocol::topology::bootstrap::{self, BootstrapConflict, BootstrapMachine, JoinMode};
use a3_types::{ClusterId, Hlc, Identity, Member, NodeNum, Slot, Topology};
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::parts::NodeParts;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times a proposal is sent to a node that does not accept it, before we start over.
const PROPOSAL_ATTEMPTS_MAX: usize = 3;
/// How long a member keeps trying if only nodes from another cluster reply. Its own peers may still
/// be starting, while an unrelated node has taken over one of their ports.
const FOREIGN_CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum pause between two rounds of announcements.
const ANNOUNCE_DELAY_MS: u64 = 200;
const ANNOUNCE_JITTER_MS: u64 = 300;
/// The maximum extra delay between announcements in a large cluster. The delay grows by
/// [`ANNOUNCE_DELAY_MS`] for every eight peers.
const ANNOUNCE_EXTRA_DELAY_MS_MAX: u64 = 1_400;

/// Why the node could not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// An operator has to resolve the conflict. Nothing was stored.
    #[error(transparent)]
    Stop(#[from] BootstrapConflict),
    /// The store failed. A decision may be on disk, and a restart resumes from there.
    #[error("the node could not join or bootstrap a cluster: {0}")]
    Store(#[from] StoreError),
}

#[derive(Debug)]
struct BootstrapState {
    discovery: BootstrapMachine,
    /// Whether the stored proposal has been read. Until then, we must not accept another one.
    proposal_loaded: bool,
    /// The proposal that this instance has accepted.
    accepted_proposal: Option<Arc<Topology>>,
    /// Why our last proposal, or our last request to rejoin, failed.
    last_failure: Option<String>,
    /// Describes the progress of our request to join an existing cluster.
    join_status: Option<String>,
    join_mode: JoinMode,
    /// The existing cluster that this node is trying to join.
    target_cluster: Option<ClusterId>,
}

/// Finds the node's cluster, or bootstraps it.
pub(crate) struct Bootstrap {
    parts: NodeParts,
    own_announcement: Announcement,
    started_at: Instant,
    state: Mutex<BootstrapState>,
    decision_lock: tokio::sync::Mutex<()>,
    /// Signaled when an announcement completes the set of founders.
    last_founder_arrived: Notify,
}

impl Bootstrap {
    pub(crate) fn new(parts: &NodeParts) -> Arc<Self> {
        let identity = parts.store.identity();
        let options = &parts.options;
        let own_announcement = Announcement {
            node: identity.node,
            instance: identity.instance,
            zone: options.zone.clone(),
            weight: options.weight,
            mesh_address: options.mesh_address.clone(),
            http_address: options.http_address.clone(),
            cluster_size: options.cluster_size,
            rf: options.rf,
            features: options.features_offered(),
        };

        let state = BootstrapState {
            discovery: BootstrapMachine::new(own_announcement.clone()),
            proposal_loaded: false,
            accepted_proposal: None,
            last_failure: None,
            join_status: None,
            join_mode: JoinMode::Any,
            target_cluster: None,
        };

        Arc::new(Self {
            parts: parts.clone(),
            own_announcement,
            started_at: Instant::now(),
            state: Mutex::new(state),
            decision_lock: tokio::sync::Mutex::default(),
            last_founder_arrived: Notify::new(),
        })
    }

    /// Describes what the node is waiting for, or returns an empty string once it has a topology.
    pub(crate) fn wait_reason(&self) -> String {
        if self.parts.routing.ring().is_some() {
            return String::new();
        }

        let state = self.state.lock();
        if let Some(cluster) = self.parts.store.identity().cluster {
            let status = format!("is looking for the members of its cluster {cluster}");
            return match &state.last_failure {
                Some(reason) => format!("{status}; {reason}"),
                None => status,
            };
        }
        if let Some(join_status) = &state.join_status {
            return join_status.clone();
        }

        let discovery = self.discovery_status(&state);
        match (&state.accepted_proposal, &state.last_failure) {
            (_, Some(reason)) => format!("{discovery}; {reason}"),
            (Some(topology), None) => {
                let members = bootstrap::format_nodes(topology.members.iter().map(|m| &m.node));
                let proposer =
                    topology.members.first().map_or(self.own_announcement.node, |m| m.node);
                format!(
                    "is waiting for {proposer} to finish bootstrapping the cluster with {members} \
                     (if its data directory is lost, delete the other nodes' directories too; they \
                     hold no data yet); {discovery}"
                )
            }
            (None, None) => discovery,
        }
    }

    /// Returns once a topology is active, or once the instance of a scratch store is admitted. If
    /// the node is not a member yet, `mode` determines how it may become one.
    ///
    /// # Errors
    /// Fails on a conflict that an operator has to resolve, or if the store fails.
    pub(crate) async fn run(&self, mode: JoinMode) -> Result<(), BootstrapError> {
        let identity = self.parts.store.identity();
        let withholds_slots = identity.rebuilding || self.parts.store.has_unrecorded_loss();
        self.parts.routing.set_rebuilding(withholds_slots);
        if let Some(topology) = self.parts.store.topology().await? {
            return self.resume(topology).await;
        }

        // A former member knows that a cluster exists, so it must not bootstrap another one.
        let has_left = mode == JoinMode::Any && !identity.known_addresses.is_empty();
        let mode = if has_left { JoinMode::JoinOnly } else { mode };

        let accepted = self.parts.store.bootstrap_proposal().await?.map(Arc::new);
        {
            let mut state = self.state.lock();
            state.accepted_proposal = accepted.clone();
            state.proposal_loaded = true;
            state.join_mode = mode;
        }

        match identity.cluster {
            Some(cluster) if identity.rebuilding => self.rejoin(cluster).await,
            Some(cluster) => Err(BootstrapConflict::DatabaseLost { cluster }.into()),
            None if self.parts.options.seeds.is_empty() => {
                self.bootstrap_single_node(accepted).await
            }
            None => self.discover(mode).await,
        }
    }

    /// Restarts from the topology on disk, or from a newer one if a member has it.
    async fn resume(&self, stored: Topology) -> Result<(), BootstrapError> {
        let stored_check = self.check_may_serve(&stored, "the data directory");
        if let Err(conflict @ BootstrapConflict::Foreign { .. }) = stored_check {
            return Err(conflict.into());
        }

        let Some(newer) = self.find_newer_topology(&stored).await? else {
            stored_check?;
            return self.activate(Arc::new(stored)).await;
        };

        // Check membership against the newer topology, because this node may have been removed, or
        // removed and added again, while it was down.
        self.check_still_member(&newer)?;
        if stored_check.is_ok() {
            self.activate(Arc::new(stored)).await?;
        }
        self.parts.adopt(newer).await?;
        Ok(())
    }

    /// Builds the first topology of a new cluster. Record versions in that cluster will have
    /// timestamps later than `now_ms`.
    fn new_cluster(&self, founders: &[Announcement], now_ms: u64) -> Topology {
        let id = ClusterId::generate(self.parts.entropy.uuid(), self.parts.clock.wall_ms());
        let mut topology = bootstrap::first_topology(founders, id);
        // Start versions above the current time. This cluster may replace a lost one, and must not
        // reuse ETags or fencing tokens that clients still hold.
        topology.record_loss(Slot::all().collect(), Hlc::from_ms(now_ms));
        topology
    }

    /// Returns the latest time that a majority of the founders' clocks have reached, or `None` if
    /// we have heard from too few of them.
    fn majority_time_ms(&self, founders: &[Announcement]) -> Option<u64> {
        let others = founders.iter().filter(|founder| founder.node != self.own_announcement.node);
        let known = others.filter_map(|other| self.parts.clock.offset_from_node_ms(other.node));
        let mut behind_ms: Vec<i64> = known.chain([0]).collect();
        behind_ms.sort_unstable();

        let median_behind_ms = *behind_ms.get(founders.len() / 2)?;
        Some(self.parts.clock.wall_ms().saturating_sub_signed(median_behind_ms))
    }

    /// Bootstraps a single-node cluster, for a node that has no seeds other than itself.
    async fn bootstrap_single_node(
        &self,
        accepted: Option<Arc<Topology>>,
    ) -> Result<(), BootstrapError> {
        if self.parts.options.cluster_size != 1 {
            return Err(
                BootstrapConflict::Alone { cluster_size: self.parts.options.cluster_size }.into()
            );
        }
        if let Some(topology) = accepted {
            let members = bootstrap::format_nodes(topology.members.iter().map(|m| &m.node));
            return Err(BootstrapConflict::Promised { members }.into());
        }

        let topology = self
            .new_cluster(std::slice::from_ref(&self.own_announcement), self.parts.clock.wall_ms());
        tracing::info!(
            cluster = %topology.cluster_id,
            "{} is bootstrapping a cluster of its own, because SEEDS lists no other node",
            self.own_announcement.node
        );
        self.commit(Arc::new(topology)).await
    }

    /// Returns the addresses of the seeds, of the peers saved in the identity file, and of any
    /// nodes that those have told us about.
    fn trusted_addresses(&self) -> BTreeSet<String> {
        let seeds = self.parts.seed_addresses();
        let known = self.parts.store.identity().known_addresses;
        self.state.lock().discovery.announcement_targets(seeds.iter().chain(&known))
    }

    /// Returns the trusted addresses, plus those of any cluster members that have contacted us.
    fn addresses(&self) -> BTreeSet<String> {
        let mut addresses = self.trusted_addresses();
        addresses.extend(self.state.lock().discovery.existing_cluster_addresses().cloned());
        addresses
    }

    /// Requests the topology from every address that this node knows.
    fn request_topologies(
        &self,
    ) -> FuturesUnordered<impl Future<Output = (Result<PeerReply, PeerError>, String)>> {
        let request = |address: String| async move {
            (self.parts.call_address(&address, PeerRequest::Topology, CALL_TIMEOUT).await, address)
        };
        self.addresses().into_iter().map(request).collect()
    }

    /// Tries once to bootstrap a cluster of exactly these instances.
    async fn propose(&self, founders: &[Announcement]) -> Result<(), BootstrapError> {
        let Some(proposal) = self.accept_own_proposal(founders).await? else { return Ok(()) };
        if !self.collect_accepts(&proposal).await {
            return Ok(());
        }
        self.commit(proposal.clone()).await?;

        // No retry is needed, because a node that misses this message will request the topology.
        let notices = self.peers_in(&proposal).map(|member| {
            let request = PeerRequest::Founded { topology: proposal.clone() };
            self.parts.call_address(&member.mesh_address, request, CALL_TIMEOUT)
        });
        join_all(notices).await;
        Ok(())
    }

    /// Sends the proposal to the other founders, and returns whether all of them accepted it.
    async fn collect_accepts(&self, proposal: &Arc<Topology>) -> bool {
        let mut missing: BTreeMap<NodeNum, String> =
            self.peers_in(proposal).map(|m| (m.node, m.mesh_address.clone())).collect();

        for _ in 0..PROPOSAL_ATTEMPTS_MAX {
            let requests =
                missing.iter().map(|(node, address)| {
                    let request = PeerRequest::Found { topology: proposal.clone() };
                    async move {
                        (*node, self.parts.call_address(address, request, CALL_TIMEOUT).await)
                    }
                });

            let mut last_failure = None;
            for (node, reply) in join_all(requests).await {
                match reply {
                    Ok(_) => {
                        missing.remove(&node);
                    }
                    Err(error) => {
                        last_failure =
                            Some(format!("{node} did not accept the new cluster: {error}"))
                    }
                }
            }

            self.state.lock().last_failure = last_failure;
            if missing.is_empty() {
                return true;
            }
            self.wait_for_next_round().await;
        }
        false
    }

    fn peers_in<'a>(&self, topology: &'a Topology) -> impl Iterator<Item = &'a Member> {
        topology.members.iter().filter(|member| member.node != self.own_announcement.node)
    }

    /// Creates our own proposal and saves it as accepted. Returns `None` if we have already
    /// accepted a conflicting proposal, or have clock readings from too few of the founding
    /// members.
    async fn accept_own_proposal(
        &self,
        founders: &[Announcement],
    ) -> Result<Option<Arc<Topology>>, BootstrapError> {
        let _guard = self.decision_lock.lock().await;
        let accepted = self.state.lock().accepted_proposal.clone();
        let Some(now_ms) = self.majority_time_ms(founders) else {
            self.state.lock().last_failure =
                Some("too few of the other nodes are responding".into());
            return Ok(None);
        };

        let proposal = self.new_cluster(founders, now_ms);
        if let Some(accepted) = accepted {
            if accepted.members == proposal.members && accepted.rf == proposal.rf {
                return Ok(Some(accepted));
            }
            let me = (self.own_announcement.node, self.own_announcement.instance);
            if let Err(reason) =
                bootstrap::check_may_accept(&self.own_announcement, me, &proposal, Some(&accepted))
            {
                self.state.lock().last_failure = Some(reason);
                return Ok(None);
            }
        }

        let proposal = Arc::new(proposal);
        self.parts.store.save_bootstrap_proposal(proposal.clone()).await?;
        self.state.lock().accepted_proposal = Some(proposal.clone());
        Ok(Some(proposal))
    }

    fn check_may_serve(&self, topology: &Topology, source: &str) -> Result<(), BootstrapConflict> {
        bootstrap::check_may_serve(
            &self.own_announcement,
            self.parts.store.identity().cluster,
            topology,
            source,
        )
    }

    /// Adopts a committed topology from another node.
    async fn adopt_topology(
        &self,
        topology: Arc<Topology>,
        source: &str,
        mode: JoinMode,
    ) -> Result<(), BootstrapError> {
        match self.check_may_serve(&topology, source) {
            Err(conflict @ BootstrapConflict::Replaced { .. }) => {
                self.state.lock().target_cluster = Some(topology.cluster_id);
                self.wait_to_replace(&topology, conflict, mode).await
            }
            Err(BootstrapConflict::NotListed { cluster, .. }) => {
                self.state.lock().target_cluster = Some(cluster);
                self.join_as_new_member(cluster, mode).await
            }
            Err(conflict) => Err(conflict.into()),
            Ok(()) => {
                let accepted_cluster = self
                    .state
                    .lock()
                    .accepted_proposal
                    .as_ref()
                    .map(|proposal| proposal.cluster_id);
                let is_founder = accepted_cluster == Some(topology.cluster_id);
                if is_founder {
                    self.commit(topology).await
                } else {
                    self.start_as_member(topology).await
                }
            }
        }
    }

    /// Checks that a topology lists this instance.
    ///
    /// # Errors
    /// Fails if the instance was removed or replaced.
    pub(crate) fn check_still_member(&self, topology: &Topology) -> Result<(), BootstrapConflict> {
        bootstrap::check_may_serve(
            &self.own_announcement,
            Some(topology.cluster_id),
            topology,
            "the topology",
        )
    }

    async fn commit(&self, topology: Arc<Topology>) -> Result<(), BootstrapError> {
        let _guard = self.decision_lock.lock().await;
        if self.parts.routing.ring().is_some() {
            return Ok(());
        }

        self.parts.store.save_topology(topology.clone()).await?;
        self.activate(topology).await
    }

    /// Activates a topology that is already on disk, after which the node accepts requests.
    async fn activate(&self, topology: Arc<Topology>) -> Result<(), BootstrapError> {
        if self.parts.store.identity().cluster.is_none() {
            let cluster = topology.cluster_id;
            let addresses = self.peers_in(&topology).map(|m| m.mesh_address.clone()).collect();
            let update = move |identity: &mut Identity| {
                identity.cluster = Some(cluster);
                identity.known_addresses = addresses;
            };
            self.parts.store.update_identity(Box::new(update)).await?;
        }

        for peer in self.peers_in(&topology) {
            self.parts.peers.set_peer(peer.node, peer.instance, &peer.mesh_address);
        }

        let members = bootstrap::format_nodes(topology.members.iter().map(|m| &m.node));
        tracing::info!(
            cluster = %topology.cluster_id,
            epoch = %topology.epoch,
            "{} is a member of {members}",
            self.own_announcement.node
        );
        for warning in ignored_settings::warnings(&self.own_announcement, &topology) {
            tracing::warn!("{warning}");
        }

        self.parts.routing.install(topology);
        Ok(())
    }

    /// Waits until it is time for the next round, or until another node sends us a topology.
    async fn wait_for_next_round(&self) {
        let mut epoch = self.parts.routing.follow_epoch();
        let extra_ms = (self.addresses().len() as u64 / 8 * ANNOUNCE_DELAY_MS)
            .min(ANNOUNCE_EXTRA_DELAY_MS_MAX);
        let jitter_ms = self.parts.entropy.below(ANNOUNCE_JITTER_MS);
        let pause = Duration::from_millis(ANNOUNCE_DELAY_MS + extra_ms + jitter_ms);
        if self.parts.routing.ring().is_some() {
            return;
        }

        tokio::select! {
            biased;
            () = epoch.changed() => {}
            () = sleep(pause) => {}
        }
    }
}
