//! Topology changes: starting one, driving it to its end, and reporting its progress.
//!
//! Each member does its own part of a change: it catches up on the slots that it gains
//! (`transfer::catch_up`), and a leaving member delivers its hints (`repair::handoff`). This driver
//! only completes the change. The lowest-numbered member that is alive asks the others for their
//! progress. When all are done, it proposes the topology without the previous write sets. If that
//! member crashes, the next one asks again. Two members at once would propose the same.
//!
//! Invariants:
//! - A change completes only after each home replica of a moving slot has reported, under the
//!   current epoch, that it has caught up. A leaving member must have no hints left, unless it has
//!   been down for a minute (`TopologyConsensus::is_long_down`) and cannot be asked.
//! - No change starts while another one is pending (`protocol::topology::change`).

mod features;
mod plan;
mod progress;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest, log};
use a3_protocol::peers::service::{Ability, ChangeCost};
use a3_protocol::topology::bootstrap::list;
use a3_protocol::topology::change::{self, InvalidChange, TopologyRequest};
use a3_protocol::topology::recovery;
use a3_protocol::topology::ring::Ring;
use a3_types::{CatchUpStatus, NodeNum, NodeState, Topology};
use futures_util::future::join_all;
use tokio::time::{MissedTickBehavior, interval};

use super::consensus::TopologyConsensus;
use super::transfer::SlotTransfer;
use crate::access::AccessTokens;
use crate::member_states::MemberStates;
use crate::parts::NodeParts;
use crate::shared::directory::Liveness;
use crate::topology::views::ChangeView;
use progress::NoReport;

/// How often the driver checks whether a change can complete.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Timeout of the request for a member's progress or state.
const WITHIN: Duration = Duration::from_secs(2);

/// Why a change did not start, or was not aborted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeFailure {
    /// Nothing was changed.
    #[error(transparent)]
    Unfit(#[from] InvalidChange),
    /// Nothing was changed.
    #[error("the node has not joined its cluster yet")]
    NotReady,
    /// The change may be decided all the same, now or later.
    #[error("no majority of the members replied before the timeout")]
    Undecided,
    /// Nothing was changed.
    #[error("no topology change is in progress")]
    None,
}

/// Completes topology changes, and reports their progress.
pub struct ChangeDriver {
    parts: NodeParts,
    consensus: Arc<TopologyConsensus>,
    transfer: Arc<SlotTransfer>,
    access: Arc<AccessTokens>,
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
            transfer: Arc::clone(transfer),
            access: Arc::clone(access),
        })
    }

    /// Completes pending changes, and raises the level of features. Runs for the node's life.
    pub async fn run(self: Arc<Self>) {
        let mut tick = interval(LOOK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let ring = self.parts.routing.ring();
            let Some(ring) = ring.filter(|ring| self.is_driver(ring.topology())) else { continue };
            if ring.topology().moving.is_none() {
                self.raise_features(ring.topology()).await;
            } else if self.is_complete(&ring).await && self.access.hand_over(ring.topology()).await
            {
                let since = ring.topology().moving.as_ref().map(|moving| moving.since);
                let same = |topology: &Topology| topology.epoch == ring.epoch();
                let step = |now: &Topology| change::complete(now).filter(|_| same(now)).ok_or(());
                if let Ok(Some(topology)) = self.consensus.decide(step).await {
                    log::info!(epoch = %topology.epoch, ?since, "the topology change has ended");
                }
            }
        }
    }

    /// Returns the ring while a change is pending.
    fn changing_ring(&self) -> Option<Arc<Ring>> {
        self.parts.routing.ring().filter(|ring| ring.topology().moving.is_some())
    }

    /// Whether this member drives the change: it is the first voter that is alive, in the order of
    /// numbers. A leaving member comes last.
    fn is_driver(&self, topology: &Topology) -> bool {
        let rank = |node: NodeNum| (topology.leaving_member() == Some(node), node);
        let mut before = topology.voters().filter(|m| rank(m.node) < rank(self.parts.me));
        let is_preceded = before.any(|m| self.parts.directory.liveness(m.node) == Liveness::Alive);
        !is_preceded && topology.voters().any(|m| m.node == self.parts.me)
    }

    async fn is_complete(&self, ring: &Ring) -> bool {
        let reports = self.ask_all(ring).await;
        reports.iter().all(|(node, report)| {
            progress::waits_for(ring.topology(), *node, report, self.is_dead(ring, *node)).is_none()
        })
    }

    fn is_dead(&self, ring: &Ring, node: NodeNum) -> bool {
        self.consensus.is_long_down(ring.topology(), node)
    }

    /// Asks each member that takes part for its progress.
    async fn ask_all(&self, ring: &Ring) -> Vec<(NodeNum, Result<CatchUpStatus, NoReport>)> {
        let requests = progress::takes_part(ring.topology()).into_iter().map(|node| async move {
            let reply = if node == self.parts.me {
                self.transfer.answer_catch_up(ring.epoch()).await
            } else {
                let request = PeerRequest::CatchUp { epoch: ring.epoch() };
                self.parts.ask(node, request, WITHIN).await
            };
            (node, self.read_report(node, reply).await)
        });
        join_all(requests).await
    }

    async fn read_report(
        &self,
        node: NodeNum,
        reply: Result<PeerReply, PeerError>,
    ) -> Result<CatchUpStatus, NoReport> {
        let no_report = |why| Err(NoReport { why, replied: true });
        match reply {
            Ok(PeerReply::CaughtUp(status)) => Ok(status),
            Ok(PeerReply::WrongEpoch { epoch }) if epoch < self.parts.routing.epoch() => {
                self.consensus.publish(std::iter::once(node)).await;
                no_report(format!("it still uses epoch {epoch}"))
            }
            Ok(PeerReply::WrongEpoch { epoch }) => {
                self.consensus.fetch_from(node).await;
                no_report(format!("it already uses epoch {epoch}"))
            }
            Ok(_) => no_report("it sent a reply of the wrong kind".to_owned()),
            Err(error) => {
                let silent = matches!(
                    error,
                    PeerError::Unreachable
                        | PeerError::Untrusted(_)
                        | PeerError::TimedOut
                        | PeerError::Lost
                );
                Err(NoReport { why: error.to_string(), replied: !silent })
            }
        }
    }

    /// Returns the pending change and each member's progress, within about two seconds.
    pub(crate) async fn view(&self) -> Option<ChangeView> {
        let ring = self.changing_ring()?;
        let reports = self.ask_all(&ring).await;
        let dead = |node| self.is_dead(&ring, node);
        progress::view(ring.topology(), reports, dead)
    }

    /// Starts a topology change, which then continues by itself.
    ///
    /// # Errors
    /// The reason why it did not start. [`ChangeFailure::Undecided`]: it may have started.
    pub(crate) async fn begin(
        &self,
        request: TopologyRequest,
    ) -> Result<ChangeView, ChangeFailure> {
        let states = self.confirmed_states().await;
        let decided =
            self.consensus.decide(|topology| self.next(topology, &request, &states)).await?;
        let topology = decided.ok_or(ChangeFailure::Undecided)?;
        progress::view(&topology, Vec::new(), |_| false).ok_or(ChangeFailure::None)
    }

    /// Returns the topology that starts the change. A member that is down leaves without its help.
    ///
    /// # Errors
    /// The reason why the change is not possible.
    fn next(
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
        let slots = self.cost(topology, &next, states).stopped_slots;
        if slots == 0 {
            return Ok(next);
        }

        let members = topology.members.iter().map(|member| member.node);
        let unwell: Vec<_> = members
            .filter(|node| !states.not_ready.contains(node))
            .filter(|node| self.ability(*node, states) < Ability::Writes)
            .collect();
        if unwell.is_empty() && !states.not_ready.is_empty() {
            return Err(InvalidChange::MembersNotReady { slots, members: list(&states.not_ready) });
        }
        Err(InvalidChange::StopsSlots { slots, down: list(&unwell) })
    }

    fn cost(&self, before: &Topology, during: &Topology, states: &MemberStates) -> ChangeCost {
        let ring = |topology: &Topology| Ring::new(Arc::new(topology.clone()));
        ChangeCost::of(&ring(before), &ring(during), |node| self.ability(node, states))
    }

    fn ability(&self, node: NodeNum, states: &MemberStates) -> Ability {
        if states.down.contains(&node) || states.not_ready.contains(&node) {
            return Ability::Nothing;
        }
        Ability::of(node, &self.parts.health.view())
    }

    /// Finds the members that a change cannot rely on. Busy nodes often suspect each other for a
    /// moment, so a suspect counts as down only if it also fails to answer a direct request.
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
        let replied = parts.refresh_states(in_doubt, WITHIN).await;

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
    /// The reason why it was not aborted. [`ChangeFailure::Undecided`]: it may have been.
    pub(crate) async fn abort(&self) -> Result<ChangeView, ChangeFailure> {
        let ring = self.changing_ring().ok_or(ChangeFailure::None)?;
        if ring.topology().is_recovery() {
            return Err(InvalidChange::Recovery.into());
        }
        let since = ring.topology().moving.as_ref().map(|moving| moving.since);
        let is_same =
            |topology: &Topology| topology.moving.as_ref().map(|moving| moving.since) == since;
        let step =
            |now: &Topology| change::abort(now).filter(|_| is_same(now)).ok_or(ChangeFailure::None);
        self.consensus.decide(step).await?.ok_or(ChangeFailure::Undecided)?;
        progress::view(ring.topology(), Vec::new(), |_| false).ok_or(ChangeFailure::None)
    }
}

/// Returns the topology in which a member that is down leaves, or else what to do about it.
fn begin_removal(
    topology: &Topology,
    node: NodeNum,
    states: &MemberStates,
) -> Result<Topology, InvalidChange> {
    let MemberStates { down, not_ready } = states;
    match change::begin_without(topology, node) {
        // Members that are rebuilding are no obstacle, because the removal can unblock them.
        Ok(_) if down.len() > 1 && recovery::is_needed_without(topology, down, &[]) => {
            Err(InvalidChange::NeedsRecovery(list(down)))
        }
        Err(InvalidChange::TooFew { rf, .. }) => {
            let command = if recovery::is_needed_without(topology, down, not_ready) {
                "a3 recover".to_owned()
            } else {
                format!("a3 replace {node}")
            };
            Err(InvalidChange::TooFewWithout { rf, node, command })
        }
        result => result,
    }
}
