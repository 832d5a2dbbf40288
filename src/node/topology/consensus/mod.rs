//! Voting on the next topology, and publishing it.
//!
//! The driver of [`protocol::topology::consensus`](a3_protocol::topology::consensus). Any
//! member may propose: for a new instance that wants to join or replace a member, and for each step
//! of a topology change (`topology::change`). The proposer sends a decided topology to all
//! members. A member that missed it sees the higher epoch in gossip and fetches the topology.
//!
//! A join request applies only to the epoch that it names, because a delayed request could
//! otherwise readmit a node that has since been removed. If a pending vote admits such a node
//! anyway, the node resumes as a member at its next start.
//!
//! The majority for a replacement is counted over *all* members, including the lost one, so two
//! replacements cannot both win.
//!
//! Invariants:
//! - Votes are cast one at a time, and each is on disk before its reply is sent.
//! - A member is replaced only if the new instance has inherited its data directory, or if the
//!   member is considered dead: this node has seen it down for [`DEAD_MEMBER_TIMEOUT`], and a
//!   direct request fails. Should it be alive after all, it is fenced off, because replies only
//!   count if they come from the instance in the topology. The old instance stops once it learns of
//!   the new epoch.

mod propose;
pub mod recover;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::consensus;
use a3_protocol::topology::ring::Ring;
use a3_types::{Ballot, Epoch, InstanceId, NodeNum, Topology};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::parts::NodeParts;
use crate::shared::directory::Liveness;

/// How long a member must be down before it is considered dead.
pub const DEAD_MEMBER_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check for members that are down, newer epochs and abandoned proposals.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A proposal that is still undecided after this many checks is considered abandoned.
const UNDECIDED_CHECKS_MAX: u32 = 3;
/// How many more checks a member waits once another ballot has begun, so that it does not preempt
/// a ballot that is merely slow.
const CHECKS_PER_BALLOT: u32 = 10;

/// The longest allowed gap between two checks that a member is down. During a longer gap, the
/// member could have come back unnoticed, so its downtime is reset to zero.
const CHECK_GAP_MAX: Duration = Duration::from_secs(5);

/// A member that gossip reports as down.
#[derive(Clone, Copy, Debug)]
struct DownMember {
    down_since: Instant,
    /// When this node last checked that the member is down.
    checked_at: Instant,
}

impl DownMember {
    fn was_checked_recently(&self) -> bool {
        self.checked_at.elapsed() <= CHECK_GAP_MAX
    }
}

/// A proposal that this node has accepted, but has not seen decided.
#[derive(Clone, Copy)]
struct UndecidedProposal {
    epoch: Epoch,
    /// The highest ballot that this node had seen at the last check.
    promised: Ballot,
    /// How many periodic checks remain until this node may start a ballot of its own.
    checks_left: u32,
}

/// Agrees with the other members on the next topology.
pub(crate) struct TopologyConsensus {
    parts: NodeParts,
    vote_lock: tokio::sync::Mutex<()>,
    proposal_lock: tokio::sync::Mutex<()>,
    /// Members that are down, by instance.
    down_members: Mutex<BTreeMap<InstanceId, DownMember>>,
}

impl TopologyConsensus {
    pub(crate) fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            vote_lock: tokio::sync::Mutex::default(),
            proposal_lock: tokio::sync::Mutex::default(),
            down_members: Mutex::default(),
        })
    }

    /// Tracks downtimes, fetches newer topologies and finishes abandoned proposals, until the node
    /// shuts down.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut open_vote = None;
        let mut tick = interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tick.tick().await;
            self.update_down_members();
            self.fetch_newer_topology().await;
            open_vote = self.check_undecided_proposal(open_vote).await;
        }
    }

    fn update_down_members(&self) {
        let Some(ring) = self.parts.routing.ring() else { return };
        let now = Instant::now();
        let mut down = self.down_members.lock();
        let previously_down = std::mem::take(&mut *down);

        for member in ring.topology().members.iter().filter(|m| m.node != self.parts.me) {
            if self.parts.directory.liveness(member.node) == Liveness::Down {
                let down_since = match previously_down.get(&member.instance) {
                    Some(previous) if previous.was_checked_recently() => previous.down_since,
                    _ => now,
                };
                down.insert(member.instance, DownMember { down_since, checked_at: now });
            }
        }
    }

    /// Whether every member has reported this epoch or a newer one.
    pub(super) fn is_adopted_by_all_members(&self, ring: &Ring) -> bool {
        let mut others = ring.topology().members.iter().filter(|m| m.node != self.parts.me);
        others.all(|m| {
            self.parts.directory.info(m.node).is_some_and(|info| info.epoch >= ring.epoch())
        })
    }

    /// Returns how long that instance has been down, as far as this node knows.
    fn downtime(&self, instance: InstanceId) -> Duration {
        self.down_members
            .lock()
            .get(&instance)
            .filter(|down| down.was_checked_recently())
            .map_or(Duration::ZERO, |down| down.down_since.elapsed())
    }

    /// Whether `node` has been down for [`DEAD_MEMBER_TIMEOUT`], and can be removed without its
    /// cooperation.
    pub(super) fn is_presumed_dead(&self, topology: &Topology, node: NodeNum) -> bool {
        let member = topology.member(node).filter(|m| m.node != self.parts.me);
        member.is_some_and(|m| self.downtime(m.instance) >= DEAD_MEMBER_TIMEOUT)
    }

    /// Finishes a proposal that this node accepted but that has stayed undecided for too long,
    /// since its proposer may have died. Returns the state to pass to the next call.
    async fn check_undecided_proposal(
        &self,
        previous: Option<UndecidedProposal>,
    ) -> Option<UndecidedProposal> {
        let vote = self.parts.store.vote().await.ok().flatten()?;
        let is_open = vote.accepted.is_some() && vote.epoch.0 == self.parts.routing.epoch().0 + 1;
        if !is_open {
            return None;
        }

        let checks_left = match previous.filter(|previous| previous.epoch == vote.epoch) {
            None => UNDECIDED_CHECKS_MAX,
            Some(previous) if previous.promised != vote.promised => CHECKS_PER_BALLOT,
            Some(previous) => previous.checks_left.saturating_sub(1),
        };

        // Proceed only half of the time, so that members do not keep preempting each other's
        // ballots.
        if checks_left == 0 && self.parts.entropy.below(2) == 0 {
            self.finish_stale_proposal().await;
        }
        Some(UndecidedProposal { epoch: vote.epoch, promised: vote.promised, checks_left })
    }

    /// Fetches the topology from a member that reports a higher epoch, preferring live members.
    async fn fetch_newer_topology(&self) {
        let ours = self.parts.routing.epoch();
        let members = self.parts.directory.entries().into_iter();
        let ahead =
            members.filter(|(_, e)| e.info.as_deref().is_some_and(|info| info.epoch > ours));
        let (live, silent): (Vec<_>, Vec<_>) =
            ahead.partition(|(_, e)| e.liveness == Liveness::Alive);

        for (node, _) in live.into_iter().chain(silent) {
            self.fetch_from(node).await;
            if self.parts.routing.epoch() > ours {
                return;
            }
        }
    }

    /// Fetches and adopts the topology of a member with a higher epoch.
    pub(crate) async fn fetch_from(&self, node: NodeNum) {
        if let Ok(PeerReply::Topology { topology: Some(topology) }) =
            self.call(node, PeerRequest::Topology).await
        {
            self.adopt(topology).await;
        }
    }

    /// Saves and activates a decided topology. If that fails, it is fetched again later.
    pub(crate) async fn adopt(&self, topology: Arc<Topology>) {
        if let Err(error) = self.parts.adopt(topology).await {
            tracing::warn!(%error, "cannot adopt a newer topology");
        }
    }

    /// Sends the current topology to members.
    pub(super) async fn publish(&self, to: impl Iterator<Item = NodeNum>) {
        if let Some(ring) = self.parts.routing.ring() {
            self.send_topology(ring.topology(), to).await;
        }
    }

    /// Sends a decided topology to members. Returns how many have it on disk.
    async fn send_topology(
        &self,
        topology: &Arc<Topology>,
        to: impl Iterator<Item = NodeNum>,
    ) -> usize {
        // There is no need to retry, because a member that misses this sees the epoch in gossip.
        let requests = to.filter(|node| *node != self.parts.me).map(|node| async move {
            let request = PeerRequest::Founded { topology: Arc::clone(topology) };
            self.call(node, request).await == Ok(PeerReply::Done)
        });
        join_all(requests).await.into_iter().filter(|stored| *stored).count()
    }

    /// Handles a Paxos prepare or accept request for the next topology.
    ///
    /// # Errors
    /// Returns `Refused`, without promising anything, if `epoch` does not follow our current one or
    /// the vote cannot be stored.
    pub(crate) async fn handle_vote(
        &self,
        epoch: Epoch,
        ballot: Ballot,
        proposal: Option<Arc<Topology>>,
    ) -> Result<PeerReply, PeerError> {
        let refused = PeerError::Refused;
        let _guard = self.vote_lock.lock().await;
        let stored = self.parts.store.vote().await.map_err(|e| refused(e.to_string()))?;
        let ring = self
            .parts
            .routing
            .ring()
            .ok_or_else(|| refused("it has not joined a cluster".into()))?;

        match consensus::vote(ring.topology(), stored, epoch, ballot, proposal.as_deref()) {
            Ok(vote) => {
                self.parts
                    .store
                    .save_vote(vote.clone())
                    .await
                    .map_err(|e| refused(e.to_string()))?;
                Ok(PeerReply::Voted(Box::new(vote)))
            }
            Err(Some(current)) => Ok(PeerReply::Voted(current)),
            Err(None) => Err(refused(format!(
                "cannot vote on epoch {epoch} while at epoch {}",
                ring.epoch()
            ))),
        }
    }

    async fn call(&self, node: NodeNum, request: PeerRequest) -> Result<PeerReply, PeerError> {
        self.parts.call_member(node, request, CALL_TIMEOUT).await
    }
}
