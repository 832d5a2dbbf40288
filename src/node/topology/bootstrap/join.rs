//! A new instance joins a cluster: as a new member if no member has its number, or else by
//! replacing the member with its number.
//!
//! A replacement starts from one of two directories. If its database was set aside, the directory
//! proves which instance it belonged to. If it is empty, the old instance must have been down for a
//! while. Either way the disk marks the new instance as rebuilding before it has a topology that
//! lists it: its rows must not count as those of the old instance.

use std::sync::Arc;

use a3_ports::{PeerError, PeerReply, PeerRequest, log};
use a3_protocol::topology::bootstrap::{BootstrapConflict, JoinMode, may_serve};
use a3_types::{ClusterId, Identity, Topology, majority};
use futures_util::StreamExt as _;
use tokio::time::Instant;

use super::{Bootstrap, BootstrapError};

/// Timeout of the request for a place. The member needs several rounds of votes to decide it.
const DECIDES_WITHIN: std::time::Duration = std::time::Duration::from_secs(10);

/// How long a majority must list no member with this number before a former member stops. Some
/// members may not have received the topology that lists it yet.
const GONE_FOR: std::time::Duration = std::time::Duration::from_secs(10);

/// The members' combined reply to a request for a place.
enum JoinReply {
    /// The topology lists this instance.
    Yes(Arc<Topology>),
    /// The member with this number is alive.
    Lives(String),
    /// Not decided yet. The request is repeated.
    NotYet(String),
    /// A majority of the members answered, and none lists this number. Their newest topology.
    Gone(Arc<Topology>),
}

impl Bootstrap {
    /// Takes back the place of the instance that the directory belonged to. No other instance can
    /// take it, so this one asks until it succeeds.
    ///
    /// An instance from a backup cannot prove that, and stops if the old instance is alive. A
    /// member that was removed does not join again.
    pub(super) async fn rejoin(&self, cluster: ClusterId) -> Result<(), BootstrapError> {
        let (mut logged, mut gone) = (String::new(), None);
        loop {
            let reply = self.request_membership(cluster, JoinMode::Any).await?;
            if !matches!(reply, JoinReply::Gone(_)) {
                gone = None;
            }
            let why = match reply {
                JoinReply::Yes(topology) => return self.commit(topology).await,
                // The instance comes from a backup. If it waited, it would take the place of a
                // member that is merely stopped for a minute.
                JoinReply::Lives(why) if self.parts.store.identity().succeeds.is_empty() => {
                    return Err(BootstrapConflict::Lives { node: self.me.node, why }.into());
                }
                JoinReply::Lives(why) | JoinReply::NotYet(why) => why,
                JoinReply::Gone(topology) => {
                    if gone.get_or_insert_with(Instant::now).elapsed() >= GONE_FOR {
                        self.check_listed(&topology)?;
                    }
                    format!("it is not a member in epoch {}", topology.epoch)
                }
            };
            if why != logged {
                log::info!("{} asks the members to accept it again: {why}", self.me.node);
                logged.clone_from(&why);
            }
            self.state.lock().unaccepted = Some(why);
            self.pause().await;
            if self.parts.routing.ring().is_some() {
                return Ok(());
            }
        }
    }

    /// Waits until this instance may replace the listed one, which must count as dead. Its own
    /// directory was empty.
    pub(super) async fn wait_to_replace(
        &self,
        topology: &Topology,
        stop: BootstrapConflict,
        mode: JoinMode,
    ) -> Result<(), BootstrapError> {
        let cluster = topology.cluster_id;
        mode.check_granted(topology, &self.me)?;
        log::warn!("{stop}; this node waits until the members may replace that instance");
        loop {
            match self.request_membership(cluster, mode).await? {
                JoinReply::Lives(why) => {
                    log::error!("{why}");
                    return Err(stop.into());
                }
                JoinReply::NotYet(why) => {
                    let node = self.me.node;
                    let status = format!(
                        "waits for the place of another instance of {node}: when that instance has \
                         been down for 60 s, the members accept this one, and it transfers its \
                         slots from them; {why}"
                    );
                    self.state.lock().join_status = Some(status);
                }
                JoinReply::Gone(_) => {}
                JoinReply::Yes(topology) => return self.start_as_member(topology).await,
            }
            self.pause().await;
        }
    }

    /// Asks until this instance is a new member. Its directory was empty, and no member has its
    /// number. An obstacle is temporary (another topology change), or a person removes it.
    pub(super) async fn join_members(
        &self,
        cluster: ClusterId,
        mode: JoinMode,
    ) -> Result<(), BootstrapError> {
        let mut logged = String::new();
        loop {
            let why = match self.request_membership(cluster, mode).await? {
                JoinReply::Yes(topology) => return self.start_as_member(topology).await,
                JoinReply::Lives(why) | JoinReply::NotYet(why) => why,
                JoinReply::Gone(topology) => {
                    format!("it is not a member in epoch {}", topology.epoch)
                }
            };
            let status = format!(
                "asks to join cluster {cluster}: as a member it serves clients while it transfers its slots; {why}"
            );
            if status != logged {
                log::info!("{} {status}", self.me.node);
                logged.clone_from(&status);
            }
            self.state.lock().join_status = Some(status);
            self.pause().await;
            if self.parts.routing.ring().is_some() {
                return Ok(());
            }
        }
    }

    /// Starts this instance as a member of a topology that lists it, though it has no topology on
    /// disk and did not bootstrap the cluster. It may have been added while it was down.
    ///
    /// It must rebuild all slots of the previous member with its number. A joining node instead
    /// catches up on its slots as part of the topology change.
    pub(super) async fn start_as_member(
        &self,
        topology: Arc<Topology>,
    ) -> Result<(), BootstrapError> {
        if topology.joining_member() != Some(self.me.node) {
            let others = topology.members.iter().filter(|m| m.node != self.me.node);
            let (cluster, known) =
                (topology.cluster_id, others.map(|m| m.mesh_address.clone()).collect());
            let update = move |identity: &mut Identity| {
                (identity.cluster, identity.known_addresses) = (Some(cluster), known);
                identity.rebuilding = true;
            };
            self.parts.store.update_identity(Box::new(update)).await?;
            self.parts.routing.set_rebuilding(true);
        }
        self.commit(topology).await
    }

    /// Asks one member after the other, until one has decided.
    ///
    /// # Errors
    /// The newest topology of the members does not allow `mode`.
    async fn request_membership(
        &self,
        cluster: ClusterId,
        mode: JoinMode,
    ) -> Result<JoinReply, BootstrapConflict> {
        let identity = self.parts.store.identity();
        let mut requests = self.ask_for_topologies();
        let (mut lives, mut not_yet, mut gone) = (None, None, Vec::new());
        let (mut fits, mut unfit) = (None, None);
        while let Some((reply, address)) = requests.next().await {
            let Ok(PeerReply::Topology { topology: Some(topology) }) = reply else { continue };
            if topology.cluster_id != cluster {
                continue;
            }
            let (current, epoch) = (topology.epoch, Some(topology.epoch));
            if let Err(stop) = mode.check_granted(&topology, &self.me) {
                unfit = unfit.filter(|(newest, _)| *newest > epoch).or(Some((epoch, stop)));
                continue;
            }
            fits = fits.max(epoch);
            // A removed member must not ask: it would join as a new one.
            if identity.cluster.is_some() && topology.member(self.me.node).is_none() {
                gone.push(topology);
                continue;
            }
            let (mut newcomer, succeeds) = (self.me.clone(), identity.succeeds.clone());
            // A limit below the level of the cluster must not lock the node out.
            newcomer.features = self.parts.options.features;
            let request = PeerRequest::Replace { epoch: current, newcomer, succeeds };
            match self.parts.ask_at(&address, request, DECIDES_WITHIN).await {
                Ok(PeerReply::Replaced { topology: Some(topology) })
                    if may_serve(&self.me, Some(cluster), &topology, &address).is_ok() =>
                {
                    return Ok(JoinReply::Yes(topology));
                }
                Ok(_) => {
                    not_yet =
                        Some(format!("{address} has not decided yet, or the topology changed"))
                }
                // Other refusals are temporary: not ready yet, or another change is pending.
                Err(error @ PeerError::NumberInUse(_)) => {
                    lives = Some(format!("{address}: {error}"))
                }
                Err(error) => not_yet = Some(format!("{address}: {error}")),
            }
        }
        if let Some((_, stop)) = unfit.filter(|(epoch, _)| *epoch > fits) {
            return Err(stop);
        }
        let (reporting, newest) =
            (gone.len(), gone.into_iter().max_by_key(|topology| topology.epoch));
        Ok(match (lives, not_yet, newest) {
            (Some(why), ..) => JoinReply::Lives(why),
            (None, Some(why), _) => JoinReply::NotYet(why),
            // Members that were down when this instance joined may not list it yet.
            (None, None, Some(topology)) if reporting < majority(topology.members.len()) => {
                let (epoch, all) = (topology.epoch, topology.members.len());
                JoinReply::NotYet(format!(
                    "{reporting} of {all} members report that it is not a member in epoch {epoch}"
                ))
            }
            (None, None, Some(topology)) => JoinReply::Gone(topology),
            (None, None, None) => JoinReply::NotYet("no member answers".into()),
        })
    }
}
