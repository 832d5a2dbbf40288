//! The first start: from a data directory to an active topology.
//!
//! The driver of [`protocol::topology::bootstrap`](a3_protocol::topology::bootstrap). It
//! announces the node to its seeds and to every node that they name. When the state machine is
//! ready, it proposes a topology. It also answers others, even long after its own start: a late
//! node gets the topology here.
//!
//! Invariants:
//! - A topology is on disk before it is activated, and a proposal before it is accepted.
//! - The topology is stored before the identity names its cluster. In the other order, a crash
//!   could leave the only committer without the topology.
//! - One decision at a time reaches the disk (`deciding`): no proposal is accepted in a commit.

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

use a3_ports::{Announcement, PeerError, PeerReply, PeerRequest, StoreError, log};
use a3_protocol::topology::bootstrap::{self, BootstrapConflict, BootstrapMachine, JoinMode};
use a3_types::{ClusterId, Hlc, Identity, NodeNum, Slot, Topology};
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::parts::NodeParts;

/// Timeout of a request.
const WITHIN: Duration = Duration::from_secs(1);
/// How often a proposal is sent to nodes that did not accept it, before a new one is made.
const PROPOSALS: usize = 3;
/// How long a member accepts that only seeds of another cluster answer, before its start fails. Its
/// own members may be starting as well, while a foreign node has the port of one.
const FOREIGN_FOR: Duration = Duration::from_secs(3);
/// The pause between two rounds of announcements, in milliseconds: the minimum and the jitter.
const PAUSE_MS: u64 = 200;
const PAUSE_JITTER_MS: u64 = 300;
/// Every eight other nodes add the minimum once more, up to this.
const PAUSE_FOR_OTHERS_MS_MAX: u64 = 1_400;

/// Why the start failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// A person has to decide. Nothing was stored.
    #[error(transparent)]
    Stop(#[from] BootstrapConflict),
    /// The store failed. A decision may be on disk, and a restart resumes from there.
    #[error("the node could not join or bootstrap a cluster: {0}")]
    Store(#[from] StoreError),
}

#[derive(Debug)]
struct BootstrapState {
    gathering: BootstrapMachine,
    /// Whether the stored proposal was read. Nothing may be accepted before.
    loaded: bool,
    /// The proposal that this instance has accepted.
    accepted: Option<Arc<Topology>>,
    /// Why the last proposal of this node failed.
    unaccepted: Option<String>,
    /// The state of the request to join an existing cluster, as text for people.
    join_status: Option<String>,
    mode: JoinMode,
    /// The existing cluster that this node asks to join.
    joins: Option<ClusterId>,
}

/// Finds the node's cluster, or bootstraps it.
pub struct Bootstrap {
    parts: NodeParts,
    me: Announcement,
    started: Instant,
    state: Mutex<BootstrapState>,
    deciding: tokio::sync::Mutex<()>,
}

impl Bootstrap {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        let (identity, options) = (parts.store.identity(), &parts.options);
        let me = Announcement {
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
            gathering: BootstrapMachine::new(me.clone()),
            loaded: false,
            accepted: None,
            unaccepted: None,
            join_status: None,
            mode: JoinMode::Any,
            joins: None,
        };
        Arc::new(Self {
            parts: parts.clone(),
            me,
            started: Instant::now(),
            state: Mutex::new(state),
            deciding: tokio::sync::Mutex::default(),
        })
    }

    /// Returns what the node waits for, as text for people. Empty once it has its topology.
    pub fn waiting(&self) -> String {
        if self.parts.routing.ring().is_some() {
            return String::new();
        }
        let state = self.state.lock();
        if let Some(cluster) = self.parts.store.identity().cluster {
            let status = format!("looks for the members of its cluster {cluster}");
            return state.unaccepted.iter().fold(status, |status, why| format!("{status}; {why}"));
        }
        if let Some(join_status) = &state.join_status {
            return join_status.clone();
        }
        let gathering = self.discovery_status(&state);
        match (&state.accepted, &state.unaccepted) {
            (_, Some(why)) => format!("{gathering}; {why}"),
            (Some(topology), None) => {
                let members = bootstrap::list(topology.members.iter().map(|m| &m.node));
                let proposer = topology.members.first().map_or(self.me.node, |m| m.node);
                format!(
                    "waits for {proposer} to complete the bootstrap of the cluster with {members} \
                     (if its data directory is lost, delete those of the others, which have no \
                     data yet); {gathering}"
                )
            }
            (None, None) => gathering,
        }
    }

    /// Returns once a topology is active. `mode`: how the node may join if it is no member.
    ///
    /// # Errors
    /// The start needs a person's decision, or the store failed.
    pub async fn run(&self, mode: JoinMode) -> Result<(), BootstrapError> {
        let identity = self.parts.store.identity();
        self.parts.routing.set_rebuilding(identity.rebuilding);
        if let Some(topology) = self.parts.store.topology().await? {
            let listed = self.accept_as_ours(&topology, "the data directory");
            if let Err(stop @ BootstrapConflict::Foreign { .. }) = listed {
                return Err(stop.into());
            }
            let newer = self.find_members(&topology).await?;
            // The newest topology decides. A member that was removed does not serve even for a
            // moment, and one that was removed and added again does.
            newer.as_ref().map_or(listed.clone(), |newer| self.check_listed(newer))?;
            if listed.is_ok() {
                self.activate(Arc::new(topology)).await?;
            }
            if let Some(newer) = newer {
                self.parts.adopt(newer).await?;
            }
            return Ok(());
        }
        // A former member knows that there is a cluster.
        let has_left = mode == JoinMode::Any && !identity.known_addresses.is_empty();
        let mode = if has_left { JoinMode::Later } else { mode };
        let accepted = self.parts.store.proposal().await?.map(Arc::new);
        {
            let mut state = self.state.lock();
            state.accepted = accepted.clone();
            (state.loaded, state.mode) = (true, mode);
        }
        if let Some(cluster) = identity.cluster {
            if identity.rebuilding {
                return self.rejoin(cluster).await;
            }
            return Err(BootstrapConflict::DatabaseLost { cluster }.into());
        }
        if self.parts.options.seeds.is_empty() {
            return self.bootstrap_single(accepted).await;
        }
        self.discover(mode).await
    }

    /// Returns the first topology of a new cluster, at a time that most founders have reached.
    fn new_cluster(&self, founders: &[Announcement], now_ms: u64) -> Topology {
        let id = ClusterId::founded(self.parts.entropy.uuid(), self.parts.clock.wall_ms());
        let mut topology = bootstrap::first_topology(founders, id);
        // It may replace a lost cluster, whose ETags and fences clients still have.
        topology.record_loss(Slot::all().collect(), Hlc::from_ms(now_ms));
        topology
    }

    /// Returns the latest time that the clocks of most founders have reached, if enough are known.
    fn time_of_most(&self, founders: &[Announcement]) -> Option<u64> {
        let others = founders.iter().filter(|founder| founder.node != self.me.node);
        let known = others.filter_map(|other| self.parts.clock.ahead_of_ms(other.node));
        let mut behind_ms: Vec<i64> = known.chain([0]).collect();
        behind_ms.sort_unstable();
        Some(self.parts.clock.wall_ms().saturating_sub_signed(*behind_ms.get(founders.len() / 2)?))
    }

    /// Bootstraps a cluster of this node alone. It has no seeds but itself.
    async fn bootstrap_single(
        &self,
        accepted: Option<Arc<Topology>>,
    ) -> Result<(), BootstrapError> {
        if self.parts.options.cluster_size != 1 {
            return Err(
                BootstrapConflict::Alone { cluster_size: self.parts.options.cluster_size }.into()
            );
        }
        if let Some(topology) = accepted {
            let members = bootstrap::list(topology.members.iter().map(|m| &m.node));
            return Err(BootstrapConflict::Promised { members }.into());
        }
        let topology = self.new_cluster(std::slice::from_ref(&self.me), self.parts.clock.wall_ms());
        log::info!(cluster = %topology.cluster_id, "{} bootstraps a cluster of its own: SEEDS name no other node", self.me.node);
        self.commit(Arc::new(topology)).await
    }

    /// Returns the addresses that the settings and the data directory lead to.
    fn trusted_addresses(&self) -> BTreeSet<String> {
        let (seeds, known) =
            (self.parts.seed_addresses(), self.parts.store.identity().known_addresses);
        self.state.lock().gathering.addresses(seeds.iter().chain(&known))
    }

    /// Returns all addresses at which other nodes may be: also those of members that have called.
    fn addresses(&self) -> BTreeSet<String> {
        let mut addresses = self.trusted_addresses();
        addresses.extend(self.state.lock().gathering.members().cloned());
        addresses
    }

    /// Asks the nodes at all [`Self::addresses`] for their topology.
    fn ask_for_topologies(
        &self,
    ) -> FuturesUnordered<impl Future<Output = (Result<PeerReply, PeerError>, String)>> {
        let ask = |address: String| async move {
            (self.parts.ask_at(&address, PeerRequest::Topology, WITHIN).await, address)
        };
        self.addresses().into_iter().map(ask).collect()
    }

    /// Tries once to bootstrap a cluster of exactly these instances.
    async fn propose(&self, founders: &[Announcement]) -> Result<(), BootstrapError> {
        let Some(proposal) = self.accept_own(founders).await? else { return Ok(()) };
        let others = || proposal.members.iter().filter(|m| m.node != self.me.node);
        let mut missing: BTreeMap<NodeNum, String> =
            others().map(|m| (m.node, m.mesh_address.clone())).collect();
        for _ in 0..PROPOSALS {
            let requests = missing.iter().map(|(node, address)| {
                let request = PeerRequest::Found { topology: proposal.clone() };
                async move { (*node, self.parts.ask_at(address, request, WITHIN).await) }
            });
            let mut unaccepted = None;
            for (node, reply) in join_all(requests).await {
                match reply {
                    Ok(_) => drop(missing.remove(&node)),
                    Err(error) => {
                        unaccepted = Some(format!("{node} did not accept the new cluster: {error}"))
                    }
                }
            }
            self.state.lock().unaccepted = unaccepted;
            if missing.is_empty() {
                break;
            }
            self.pause().await;
        }
        if !missing.is_empty() {
            return Ok(());
        }
        self.commit(proposal.clone()).await?;
        // A member that misses this message asks for the topology.
        let notices = others().map(|m| {
            let request = PeerRequest::Founded { topology: proposal.clone() };
            self.parts.ask_at(&m.mesh_address, request, WITHIN)
        });
        join_all(notices).await;
        Ok(())
    }

    /// Saves this node's own proposal. `None` if it has accepted another one's, or lacks the time.
    async fn accept_own(
        &self,
        founders: &[Announcement],
    ) -> Result<Option<Arc<Topology>>, BootstrapError> {
        let _deciding = self.deciding.lock().await;
        let accepted = self.state.lock().accepted.clone();
        let Some(now_ms) = self.time_of_most(founders) else {
            self.state.lock().unaccepted = Some("too few of them reply to this node".into());
            return Ok(None);
        };
        let proposal = self.new_cluster(founders, now_ms);
        if let Some(accepted) = accepted {
            if accepted.members == proposal.members && accepted.rf == proposal.rf {
                return Ok(Some(accepted));
            }
            let me = (self.me.node, self.me.instance);
            if let Err(why) = bootstrap::may_accept(&self.me, me, &proposal, Some(&accepted)) {
                self.state.lock().unaccepted = Some(why);
                return Ok(None);
            }
        }
        let proposal = Arc::new(proposal);
        self.parts.store.save_proposal(proposal.clone()).await?;
        self.state.lock().accepted = Some(proposal.clone());
        Ok(Some(proposal))
    }

    fn accept_as_ours(&self, topology: &Topology, source: &str) -> Result<(), BootstrapConflict> {
        bootstrap::may_serve(&self.me, self.parts.store.identity().cluster, topology, source)
    }

    /// Adopts a committed topology from another node.
    async fn adopt_topology(
        &self,
        topology: Arc<Topology>,
        source: &str,
        mode: JoinMode,
    ) -> Result<(), BootstrapError> {
        match self.accept_as_ours(&topology, source) {
            Err(stop @ BootstrapConflict::Replaced { .. }) => {
                self.state.lock().joins = Some(topology.cluster_id);
                self.wait_to_replace(&topology, stop, mode).await
            }
            Err(BootstrapConflict::NotListed { cluster, .. }) => {
                self.state.lock().joins = Some(cluster);
                self.join_members(cluster, mode).await
            }
            accepted => {
                accepted?;
                let is_founder = self
                    .state
                    .lock()
                    .accepted
                    .as_ref()
                    .is_some_and(|a| a.cluster_id == topology.cluster_id);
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
    /// The reason why it does not.
    pub(crate) fn check_listed(&self, topology: &Topology) -> Result<(), BootstrapConflict> {
        bootstrap::may_serve(&self.me, Some(topology.cluster_id), topology, "the topology")
    }

    async fn commit(&self, topology: Arc<Topology>) -> Result<(), BootstrapError> {
        let _deciding = self.deciding.lock().await;
        if self.parts.routing.ring().is_some() {
            return Ok(());
        }
        self.parts.store.save_topology(topology.clone()).await?;
        self.activate(topology).await
    }

    /// Activates a topology that is on disk: the identity names the cluster, the mesh gets the
    /// members' addresses, and requests are accepted.
    async fn activate(&self, topology: Arc<Topology>) -> Result<(), BootstrapError> {
        let others = || topology.members.iter().filter(|m| m.node != self.me.node);
        if self.parts.store.identity().cluster.is_none() {
            let (cluster, known) =
                (topology.cluster_id, others().map(|m| m.mesh_address.clone()).collect());
            let update = move |identity: &mut Identity| {
                (identity.cluster, identity.known_addresses) = (Some(cluster), known);
            };
            self.parts.store.update_identity(Box::new(update)).await?;
        }
        others().for_each(|m| self.parts.peers.set_peer(m.node, m.instance, &m.mesh_address));
        let members = bootstrap::list(topology.members.iter().map(|m| &m.node));
        log::info!(cluster = %topology.cluster_id, epoch = %topology.epoch, "{} is a member of {members}", self.me.node);
        ignored_settings::without_effect(&self.me, &topology)
            .iter()
            .for_each(|line| log::warn!("{line}"));
        self.parts.routing.install(topology);
        Ok(())
    }

    /// Waits until the next round, or until another node sent a topology.
    async fn pause(&self) {
        let mut epoch = self.parts.routing.follow_epoch();
        let for_others_ms =
            (self.addresses().len() as u64 / 8 * PAUSE_MS).min(PAUSE_FOR_OTHERS_MS_MAX);
        let jitter_ms = self.parts.entropy.below(PAUSE_JITTER_MS);
        let pause = Duration::from_millis(PAUSE_MS + for_others_ms + jitter_ms);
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
