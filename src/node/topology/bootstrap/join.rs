//! Joins an existing cluster, either as a new member or by replacing the one with the same number.
//!
//! A node whose database is unusable can replace its previous instance right away, because its
//! data directory identifies that instance. A node with an empty directory must wait until the old
//! instance has been down for a while. Either way, the new instance is marked as rebuilding on disk
//! before it saves a topology in which it is a member, so that its incomplete data is never
//! mistaken for the old instance's data.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::bootstrap::{BootstrapConflict, JoinMode, check_may_serve};
use a3_types::{ClusterId, Epoch, Identity, Topology, WarningCause, majority};
use futures_util::StreamExt as _;
use tokio::time::Instant;

use super::{Bootstrap, BootstrapError};

/// Timeout for a join request. It is long because admitting a node may take several Paxos ballots.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a majority must keep reporting that this node is not a member before the node concludes
/// that it was removed. The delay allows for members whose topology is out of date.
const REMOVAL_CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// The members' combined reply to a join request.
enum JoinReply {
    /// The topology lists this instance.
    Admitted(Arc<Topology>),
    /// A live member already uses this node's number.
    NumberInUse(String),
    /// There is no decision yet, so the request should be retried.
    Undecided(String),
    /// A majority replied, and none of them lists this node. Contains their newest topology.
    Removed(Arc<Topology>),
}

/// The replies from members that did not admit this instance.
#[derive(Default)]
struct Rejections {
    number_in_use: Option<String>,
    retry_reason: Option<String>,
    /// The topology of each member that no longer lists this node.
    topologies_without_us: Vec<Arc<Topology>>,
    /// The epoch of the newest topology that permits joining in the requested `JoinMode`.
    newest_joinable_epoch: Option<Epoch>,
    /// The epoch of the newest topology that forbids joining in the requested `JoinMode`, and why.
    conflict: Option<(Epoch, BootstrapConflict)>,
}

impl Rejections {
    fn add_conflict(&mut self, epoch: Epoch, conflict: BootstrapConflict) {
        if self.conflict.as_ref().is_none_or(|(newest, _)| epoch >= *newest) {
            self.conflict = Some((epoch, conflict));
        }
    }

    fn into_reply(self) -> Result<JoinReply, BootstrapConflict> {
        if let Some((epoch, conflict)) = self.conflict
            && Some(epoch) > self.newest_joinable_epoch
        {
            return Err(conflict);
        }
        if let Some(reason) = self.number_in_use {
            return Ok(JoinReply::NumberInUse(reason));
        }
        if let Some(reason) = self.retry_reason {
            return Ok(JoinReply::Undecided(reason));
        }

        let reporters = self.topologies_without_us.len();
        let Some(newest) =
            self.topologies_without_us.into_iter().max_by_key(|topology| topology.epoch)
        else {
            return Ok(JoinReply::Undecided("no member answers".into()));
        };

        // Wait for a majority, because a few members may have been down when this instance joined.
        let members = newest.members.len();
        if reporters < majority(members) {
            return Ok(JoinReply::Undecided(format!(
                "{reporters} of {members} members do not list this node as a member in epoch {}",
                newest.epoch
            )));
        }
        Ok(JoinReply::Removed(newest))
    }
}

impl Bootstrap {
    /// Replaces the instance that used to own this data directory, and keeps asking until the
    /// members agree. On a scratch store, this only records the admission.
    ///
    /// # Errors
    /// Fails if this node was removed from the cluster, or if the old instance is alive because the
    /// directory is a copy or a restored backup.
    pub(super) async fn rejoin(&self, cluster: ClusterId) -> Result<(), BootstrapError> {
        let mut last_logged = String::new();
        let mut removed_since = None;
        let problem = self.parts.store.database_problem();

        loop {
            let reply = self.request_membership(cluster, JoinMode::Any).await?;
            if !matches!(reply, JoinReply::Removed(_)) {
                removed_since = None;
            }

            let reason = match reply {
                JoinReply::Admitted(_) if problem.is_some() => {
                    return Ok(self.parts.store.record_admission().await?);
                }
                JoinReply::Admitted(topology) => return self.commit(topology).await,
                // If we kept waiting, we would replace the live member as soon as it is stopped.
                JoinReply::NumberInUse(reason) => {
                    return Err(BootstrapConflict::Lives {
                        node: self.own_announcement.node,
                        why: reason,
                    }
                    .into());
                }
                JoinReply::Undecided(reason) => reason,
                JoinReply::Removed(topology) => {
                    let since = removed_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= REMOVAL_CONFIRMATION_DELAY {
                        self.check_still_member(&topology)?;
                    }
                    format!("this node is not listed as a member in epoch {}", topology.epoch)
                }
            };

            let reason = format!("{reason}. {}", rejoin_advice(problem.as_deref()));
            if reason != last_logged {
                tracing::info!(
                    "{} is waiting to rejoin the cluster: {reason}",
                    self.own_announcement.node
                );
                last_logged.clone_from(&reason);
            }
            self.state.lock().last_failure = Some(reason);

            self.wait_for_next_round().await;
            if self.parts.routing.ring().is_some() {
                return Ok(());
            }
        }
    }

    /// Waits until the previous instance is considered dead, and then replaces it. This is for a
    /// node that starts with an empty data directory.
    pub(super) async fn wait_to_replace(
        &self,
        topology: &Topology,
        conflict: BootstrapConflict,
        mode: JoinMode,
    ) -> Result<(), BootstrapError> {
        let cluster = topology.cluster_id;
        mode.check_allowed(topology, &self.own_announcement)?;
        tracing::warn!(
            "{conflict}; waiting until the members allow this node to replace that instance"
        );

        loop {
            match self.request_membership(cluster, mode).await? {
                JoinReply::NumberInUse(reason) => {
                    tracing::error!("{reason}");
                    return Err(conflict.into());
                }
                JoinReply::Undecided(reason) => {
                    let node = self.own_announcement.node;
                    let status = format!(
                        "waits for the place of another instance of {node}. Once the old instance \
                         has been down for 60 s, this node will take over and fetch its slots from \
                         the other members; {reason}"
                    );
                    self.state.lock().join_status = Some(status);
                }
                JoinReply::Removed(_) => {}
                JoinReply::Admitted(topology) => {
                    self.parts.warnings.set(WarningCause::EmptyDirectory, true);
                    return self.start_as_member(topology).await;
                }
            }
            self.wait_for_next_round().await;
        }
    }

    /// Joins the cluster with an unused node number. Retries indefinitely, because any obstacle
    /// either is temporary, such as another topology change, or can be removed by an operator.
    pub(super) async fn join_as_new_member(
        &self,
        cluster: ClusterId,
        mode: JoinMode,
    ) -> Result<(), BootstrapError> {
        let mut last_logged = String::new();
        loop {
            let reason = match self.request_membership(cluster, mode).await? {
                JoinReply::Admitted(topology) => return self.start_as_member(topology).await,
                JoinReply::NumberInUse(reason) | JoinReply::Undecided(reason) => reason,
                JoinReply::Removed(topology) => {
                    format!("this node is not listed as a member in epoch {}", topology.epoch)
                }
            };

            let status = format!(
                "is trying to join cluster {cluster}, and will then serve clients while it fetches \
                 its slots; {reason}"
            );
            if status != last_logged {
                tracing::info!("{} {status}", self.own_announcement.node);
                last_logged.clone_from(&status);
            }
            self.state.lock().join_status = Some(status);

            self.wait_for_next_round().await;
            if self.parts.routing.ring().is_some() {
                return Ok(());
            }
        }
    }

    /// Commits the first topology of an instance that was admitted to an existing cluster, possibly
    /// while it was down.
    ///
    /// A replacement must rebuild all of its predecessor's slots. A new member instead catches up
    /// on its slots as part of the topology change.
    pub(super) async fn start_as_member(
        &self,
        topology: Arc<Topology>,
    ) -> Result<(), BootstrapError> {
        if topology.joining_member() != Some(self.own_announcement.node) {
            let cluster = topology.cluster_id;
            let addresses = self.peers_in(&topology).map(|m| m.mesh_address.clone()).collect();
            let update = move |identity: &mut Identity| {
                identity.cluster = Some(cluster);
                identity.known_addresses = addresses;
                identity.rebuilding = true;
            };
            self.parts.store.update_identity(Box::new(update)).await?;
            self.parts.routing.set_rebuilding(true);
        }

        self.commit(topology).await
    }

    /// Asks the members one at a time, until one of them admits this instance.
    ///
    /// # Errors
    /// Fails if the members' newest topology does not allow joining in this `mode`.
    async fn request_membership(
        &self,
        cluster: ClusterId,
        mode: JoinMode,
    ) -> Result<JoinReply, BootstrapConflict> {
        let identity = self.parts.store.identity();
        let mut requests = self.request_topologies();
        let mut rejections = Rejections::default();

        while let Some((reply, address)) = requests.next().await {
            let Ok(PeerReply::Topology { topology: Some(topology) }) = reply else { continue };
            if topology.cluster_id != cluster {
                continue;
            }

            let epoch = topology.epoch;
            if let Err(conflict) = mode.check_allowed(&topology, &self.own_announcement) {
                rejections.add_conflict(epoch, conflict);
                continue;
            }
            rejections.newest_joinable_epoch = rejections.newest_joinable_epoch.max(Some(epoch));

            // A removed node must not ask to join, because it would be readmitted as a new member.
            if identity.cluster.is_some() && topology.member(self.own_announcement.node).is_none() {
                rejections.topologies_without_us.push(topology);
                continue;
            }

            // Offer every feature that we support. A configured limit below the cluster's level
            // must not lock this node out.
            let mut newcomer = self.own_announcement.clone();
            newcomer.features = self.parts.options.features;
            let request =
                PeerRequest::Replace { epoch, newcomer, succeeds: identity.succeeds.clone() };

            match self.parts.call_address(&address, request, JOIN_TIMEOUT).await {
                Ok(PeerReply::Replaced { topology: Some(topology) })
                    if check_may_serve(
                        &self.own_announcement,
                        Some(cluster),
                        &topology,
                        &address,
                    )
                    .is_ok() =>
                {
                    return Ok(JoinReply::Admitted(topology));
                }
                Ok(_) => {
                    rejections.retry_reason = Some(format!(
                        "{address} has not approved the join request yet, or the topology \
                         changed"
                    ));
                }
                Err(error @ PeerError::NumberInUse(_)) => {
                    rejections.number_in_use = Some(format!("{address}: {error}"));
                }
                // Other errors are temporary: the member is not ready, or a change is pending.
                Err(error) => rejections.retry_reason = Some(format!("{address}: {error}")),
            }
        }
        rejections.into_reply()
    }
}

/// Names the ways out for a new instance, in case too few members are left to admit it.
fn rejoin_advice(database_problem: Option<&str>) -> String {
    let Some(problem) = database_problem else {
        return "A majority of intact members must admit this instance. If there is none, see \
                docs/operations/recover.md"
            .to_owned();
    };

    format!(
        "Its database cannot be used ({problem}), and a rebuild needs a majority of intact \
         members. If there is none, stop all nodes and put the original files back; nothing has \
         been moved. Or continue with the intact members (a3 recover --host MEMBER), or move the \
         data directories aside to start over. a3 export --backup reads the keys of an old database"
    )
}
