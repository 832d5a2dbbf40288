//! Starts topology changes, drives them to completion, and reports their progress.
//!
//! Each member does its own part of a change: it catches up on the slots whose group changes
//! (`transfer::catch_up`), and a leaving member delivers its hints (`repair::handoff`). This driver
//! only completes the change. The lowest-numbered member that is alive asks the others for their
//! progress. When all are done, it proposes the topology without the previous write sets. If that
//! member crashes, the next one takes over. If two overlap, they simply propose the same topology.
//!
//! Invariants:
//! - A change completes only after each home replica of such a slot has reported, under the current
//!   epoch, that it has caught up. A replica with a full disk may rely on a substitute for that.
//! - A leaving member must have passed on its hints from before the change, unless it has been down
//!   for a minute (`TopologyConsensus::is_presumed_dead`) and cannot be asked. Its later hints
//!   count only in the old group, and their writes have a quorum in the new one too.
//! - No change starts while another one is pending (`protocol::topology::change`).

mod features;
pub(crate) mod monitor;
mod plan;
mod progress;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::peers::service::{ChangeCost, ServiceLevel};
use a3_protocol::topology::bootstrap::format_nodes;
use a3_protocol::topology::change::{self, InvalidChange, TopologyRequest};
use a3_protocol::topology::recovery;
use a3_protocol::topology::ring::Ring;
use a3_types::{NodeNum, NodeState, Topology};
use futures_util::future::join_all;
use tokio::time::{MissedTickBehavior, interval};

use super::advice;
use super::consensus::TopologyConsensus;
use super::transfer::SlotTransfer;
use crate::access::AccessTokens;
use crate::member_states::MemberStates;
use crate::parts::NodeParts;
use crate::shared::directory::Liveness;
use crate::shared::topology_events::change_id;
use crate::topology::views::ChangeView;
use monitor::ChangeMonitor;
use progress::{CatchUpReport, MissingProgressReport};

/// How often the driver checks whether a change can complete.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member has to report its progress or state.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a change could not be started or aborted. Except for `Undecided`, nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeFailure {
    /// The requested change is not valid for the cluster in its current state.
    #[error(transparent)]
    Unfit(#[from] InvalidChange),
    #[error("the node has not joined its cluster yet")]
    NotReady,
    /// The outcome is unknown: the change may have been decided, or may still be.
    #[error("timed out waiting for a majority of the members")]
    Undecided,
    #[error("no topology change is in progress")]
    NoPendingChange,
}

/// Completes topology changes, and reports their progress.
pub(crate) struct ChangeDriver {
    parts: NodeParts,
    consensus: Arc<TopologyConsensus>,
    slot_transfer: Arc<SlotTransfer>,
    access_tokens: Arc<AccessTokens>,
}

impl ChangeDriver {
    pub(crate) fn new(
        parts: &NodeParts,
        consensus: &Arc<TopologyConsensus>,
        transfer: &Arc<SlotTransfer>,
        access: &Arc<AccessTokens>,
    ) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            consensus: Arc::clone(consensus),
            slot_transfer: Arc::clone(transfer),
            access_tokens: Arc::clone(access),
        })
    }

    /// Completes pending changes and raises the feature level, until the node shuts down.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut monitor = ChangeMonitor::new(&self.parts);

        loop {
            tick.tick().await;
            match self.parts.routing.ring().filter(|ring| self.is_driver(ring.topology())) {
                None => monitor.on_idle(),
                Some(ring) if ring.topology().moving.is_none() => {
                    monitor.on_idle();
                    self.raise_feature_level(ring.topology()).await;
                }
                Some(ring) => self.drive(&ring, &mut monitor).await,
            }
        }
    }

    /// Completes the pending change if all members are done.
    async fn drive(&self, ring: &Ring, monitor: &mut ChangeMonitor) {
        let reports = self.collect_reports(ring).await;
        monitor.on_reports(ring, &reports);

        if self.all_caught_up(ring, &reports)
            && self.access_tokens.replicate_for_topology_change(ring.topology()).await
        {
            self.complete_change(ring.topology()).await;
        }
    }

    async fn complete_change(&self, topology: &Topology) {
        let step = |current: &Topology| {
            // The members' reports are valid only for the epoch in which we asked for them.
            if current.epoch != topology.epoch {
                return Err(());
            }
            change::complete(current).ok_or(())
        };

        if let Ok(Some(decided)) = self.consensus.decide(step).await {
            let since = change_id(topology);
            tracing::info!(epoch = %decided.epoch, ?since, "the topology change is complete");
        }
    }

    /// Returns the ring while a change is pending.
    fn ring_if_change_pending(&self) -> Option<Arc<Ring>> {
        self.parts.routing.ring().filter(|ring| ring.topology().moving.is_some())
    }

    /// Whether this node is responsible for completing topology changes. That job belongs to the
    /// live voting member with the lowest number. A leaving member is chosen only as a last resort.
    fn is_driver(&self, topology: &Topology) -> bool {
        let rank = |node: NodeNum| (topology.leaving_member() == Some(node), node);
        let mut before = topology.voters().filter(|m| rank(m.node) < rank(self.parts.me));
        let is_preceded = before.any(|m| self.parts.directory.liveness(m.node) == Liveness::Alive);
        !is_preceded && topology.voters().any(|m| m.node == self.parts.me)
    }

    fn all_caught_up(&self, ring: &Ring, reports: &[(NodeNum, CatchUpReport)]) -> bool {
        reports.iter().all(|(node, report)| {
            progress::blocking_reason(ring.topology(), *node, report, self.is_dead(ring, *node))
                .is_none()
        })
    }

    fn is_dead(&self, ring: &Ring, node: NodeNum) -> bool {
        self.consensus.is_presumed_dead(ring.topology(), node)
    }

    /// Asks each participant in the change for its progress.
    async fn collect_reports(&self, ring: &Ring) -> Vec<(NodeNum, CatchUpReport)> {
        let requests = progress::participants(ring).into_iter().map(|node| async move {
            let reply = if node == self.parts.me {
                self.slot_transfer.handle_catch_up(ring.epoch()).await
            } else {
                let request = PeerRequest::CatchUp { epoch: ring.epoch() };
                self.parts.call_member(node, request, CALL_TIMEOUT).await
            };
            let report = self.read_report(node, reply).await;
            (node, report.map_err(|missing| self.add_advice(ring, node, missing)))
        });
        join_all(requests).await
    }

    /// A member whose disk has no space at all cannot save the topology, and thus cannot report.
    fn add_advice(
        &self,
        ring: &Ring,
        node: NodeNum,
        missing: MissingProgressReport,
    ) -> MissingProgressReport {
        let reason = advice::mention_full_disk(&self.parts, ring.topology(), node, missing.reason);
        MissingProgressReport { reason, ..missing }
    }

    /// Extracts the progress report from a reply. If the epochs differ, the node with the older
    /// topology receives the newer one.
    async fn read_report(
        &self,
        node: NodeNum,
        reply: Result<PeerReply, PeerError>,
    ) -> CatchUpReport {
        let no_report = |reason| Err(MissingProgressReport { reason, has_replied: true });
        match reply {
            Ok(PeerReply::CaughtUp(status)) => Ok(status),
            Ok(PeerReply::WrongEpoch { epoch }) if epoch < self.parts.routing.epoch() => {
                self.consensus.publish(std::iter::once(node)).await;
                no_report(format!("it is still at epoch {epoch}"))
            }
            Ok(PeerReply::WrongEpoch { epoch }) => {
                self.consensus.fetch_from(node).await;
                no_report(format!("it is already at epoch {epoch}"))
            }
            Ok(_) => no_report("it sent an unexpected reply".to_owned()),
            Err(error) => {
                let silent = matches!(
                    error,
                    PeerError::Unreachable
                        | PeerError::Untrusted(_)
                        | PeerError::TimedOut
                        | PeerError::Lost
                );
                Err(MissingProgressReport { reason: error.to_string(), has_replied: !silent })
            }
        }
    }

    /// Returns the pending change and each member's progress, within about two seconds.
    pub(crate) async fn view(&self) -> Option<ChangeView> {
        let ring = self.ring_if_change_pending()?;
        let reports = self.collect_reports(&ring).await;
        let dead = |node| self.is_dead(&ring, node);
        progress::change_view(&ring, reports, dead)
    }

    /// Starts a topology change, which then continues in the background.
    ///
    /// # Errors
    /// See [`ChangeFailure`]. After `Undecided`, the change may have started anyway.
    pub(crate) async fn begin(
        &self,
        request: TopologyRequest,
    ) -> Result<ChangeView, ChangeFailure> {
        let states = self.confirmed_states().await;
        let decided = self
            .consensus
            .decide(|topology| self.next_topology(topology, &request, &states))
            .await?;
        let topology = decided.ok_or(ChangeFailure::Undecided)?;
        progress::change_view(&Ring::new(topology), Vec::new(), |_| false)
            .ok_or(ChangeFailure::NoPendingChange)
    }

    /// Returns the topology that starts the change. A member that is down is removed without its
    /// cooperation.
    ///
    /// # Errors
    /// Fails if the change is invalid, or would make slots unavailable while it is in progress.
    fn next_topology(
        &self,
        topology: &Topology,
        request: &TopologyRequest,
        states: &MemberStates,
    ) -> Result<Topology, InvalidChange> {
        let next = match request {
            TopologyRequest::Leave(node) if states.down.contains(node) => {
                begin_removal(topology, *node, states)?
            }
            _ => change::begin(topology, request)?,
        };

        let slots = self.change_cost(topology, &next, states).stopped_slots;
        if slots == 0 {
            return Ok(next);
        }

        let members = topology.members.iter().map(|member| member.node);
        let unhealthy: Vec<_> = members
            .filter(|node| !states.not_ready.contains(node))
            .filter(|node| self.service_level(*node, states) < ServiceLevel::ServesWrites)
            .collect();
        if unhealthy.is_empty() && !states.not_ready.is_empty() {
            return Err(InvalidChange::MembersNotReady {
                slots,
                members: format_nodes(&states.not_ready),
            });
        }
        if let [node] = unhealthy[..]
            && !states.down.contains(&node)
            && self.parts.health.has_full_disk(node)
        {
            return Err(InvalidChange::DiskFull { slots, node });
        }
        Err(InvalidChange::StopsSlots { slots, down: format_nodes(&unhealthy) })
    }

    fn change_cost(
        &self,
        before: &Topology,
        during: &Topology,
        states: &MemberStates,
    ) -> ChangeCost {
        let ring = |topology: &Topology| Ring::new(Arc::new(topology.clone()));
        ChangeCost::compute(&ring(before), &ring(during), |node| self.service_level(node, states))
    }

    fn service_level(&self, node: NodeNum, states: &MemberStates) -> ServiceLevel {
        if states.down.contains(&node) || states.not_ready.contains(&node) {
            return ServiceLevel::Unavailable;
        }
        ServiceLevel::for_node(node, &self.parts.health.view())
    }

    /// Finds the members that are down or not ready. Gossip often suspects a busy node briefly, so
    /// a suspected member counts as down only if it also fails to answer a direct request.
    async fn confirmed_states(&self) -> MemberStates {
        let parts = &self.parts;
        let Some(topology) = parts.routing.topology() else { return MemberStates::default() };
        let peers = || topology.members.iter().filter(|member| member.node != parts.me);
        let suspects: Vec<_> =
            peers().map(|member| member.node).filter(|node| self.is_suspect(*node)).collect();

        let in_doubt = peers()
            .filter(|member| {
                suspects.contains(&member.node)
                    || parts.reported_state(member) != Some(NodeState::Serving)
            })
            .collect();
        let replied = parts.refresh_states(in_doubt, CALL_TIMEOUT).await;

        let is_down = |node| suspects.contains(&node) && !replied.contains(&node);
        parts.member_states(&topology.members, is_down)
    }

    fn is_suspect(&self, peer: NodeNum) -> bool {
        !self.parts.peers.is_connected(peer)
            || self.parts.directory.liveness(peer) != Liveness::Alive
    }

    /// Aborts the pending change: the slots return to their previous home replicas.
    ///
    /// # Errors
    /// See [`ChangeFailure`]. After `Undecided`, the change may have been aborted anyway.
    pub(crate) async fn abort(&self) -> Result<ChangeView, ChangeFailure> {
        let ring = self.ring_if_change_pending().ok_or(ChangeFailure::NoPendingChange)?;
        if ring.topology().is_recovery() {
            return Err(InvalidChange::RecoveryNotAbortable.into());
        }

        let step = |current: &Topology| {
            // Do not abort a different change that has started in the meantime.
            if change_id(current) != change_id(ring.topology()) {
                return Err(ChangeFailure::NoPendingChange);
            }
            change::abort(current).ok_or(ChangeFailure::NoPendingChange)
        };
        self.consensus.decide(step).await?.ok_or(ChangeFailure::Undecided)?;

        progress::change_view(&ring, Vec::new(), |_| false).ok_or(ChangeFailure::NoPendingChange)
    }
}

/// Starts removing a member that is down. If that is not possible, the error tells the operator
/// what to do instead.
fn begin_removal(
    topology: &Topology,
    node: NodeNum,
    states: &MemberStates,
) -> Result<Topology, InvalidChange> {
    let MemberStates { down, not_ready } = states;
    match change::begin_dead_member_removal(topology, node) {
        // Do not count rebuilding members as lost, because they may only be waiting for the dead
        // member to be removed.
        Ok(_) if down.len() > 1 && recovery::is_needed_if_members_lost(topology, down, &[]) => {
            Err(InvalidChange::NeedsRecovery(format_nodes(down)))
        }
        Err(InvalidChange::TooFew { rf, .. }) => {
            let command = if recovery::is_needed_if_members_lost(topology, down, not_ready) {
                "a3 recover".to_owned()
            } else {
                format!("a3 replace {node}")
            };
            Err(InvalidChange::TooFewWithout { rf, node, command })
        }
        result => result,
    }
}
