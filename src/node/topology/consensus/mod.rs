//! Voting on the next topology, and publishing it.
//!
//! The driver of [`protocol::topology::consensus`](a3_protocol::topology::consensus). Any
//! member may propose: for a new instance that wants to join or replace a member, and for each step
//! of a topology change (`topology::change`). The proposer sends a decided topology to all
//! members. A member that missed it sees the higher epoch in gossip and fetches the topology.
//!
//! Invariants:
//! - A vote is on disk before the reply is sent, and votes are given one at a time.
//! - A member is replaced only if the new instance has its data directory, or if the member counts
//!   as dead. It then has been down here for [`DOWN_FOR`], and a direct call to it fails. If it is
//!   alive all the same, it is fenced: replies count only from the instance that the topology
//!   lists. The old instance stops once it learns of the epoch.

mod propose;
pub mod recover;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest, log};
use a3_protocol::topology::consensus;
use a3_protocol::topology::ring::Ring;
use a3_types::{Ballot, Epoch, InstanceId, Member, NodeNum, Topology};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::parts::NodeParts;
use crate::shared::directory::Liveness;
use crate::shared::event_log::EventKind;

/// How long a member must be down before it counts as dead, if nothing else proves it.
pub const DOWN_FOR: Duration = Duration::from_secs(60);
/// Timeout of a request to a member.
const WITHIN: Duration = Duration::from_secs(1);
/// How often this node checks the members and its own vote.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After this many checks, an open vote counts as abandoned.
const OPEN_LOOKS: u32 = 3;

/// The longest gap between two checks of the members. After a longer pause this node does not know
/// who was down meanwhile, and starts to measure again.
const LOOK_LATE: Duration = Duration::from_secs(5);

/// A member that gossip reports as down.
#[derive(Clone, Copy, Debug)]
struct DownMember {
    since: Instant,
    /// When this node last checked that the member is down.
    checked: Instant,
}

impl DownMember {
    fn is_watched(&self) -> bool {
        self.checked.elapsed() <= LOOK_LATE
    }
}

/// Agrees with the other members on the next topology.
pub struct TopologyConsensus {
    parts: NodeParts,
    voting: tokio::sync::Mutex<()>,
    proposing: tokio::sync::Mutex<()>,
    /// Members that are down, by instance.
    down: Mutex<BTreeMap<InstanceId, DownMember>>,
}

impl TopologyConsensus {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            voting: tokio::sync::Mutex::default(),
            proposing: tokio::sync::Mutex::default(),
            down: Mutex::default(),
        })
    }

    /// Follows the members and their epochs. Runs for the node's life.
    pub async fn run(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        let mut known = self.parts.routing.ring();
        let mut open = None;
        let mut tick = interval(LOOK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = epoch.changed() => {
                    let ring = self.parts.routing.ring();
                    if let (Some(before), Some(now)) = (&known, &ring) {
                        self.note_members(before, now);
                    }
                    known = ring;
                }
                _ = tick.tick() => {
                    self.update_down_members();
                    self.fetch_newer().await;
                    open = self.resume_stale_vote(open).await;
                }
            }
        }
    }

    fn note_members(&self, before: &Ring, now: &Ring) {
        self.parts.events.note(
            self.parts.me,
            EventKind::Topology,
            format!("uses epoch {}", now.epoch()),
        );
        let new =
            |m: &&Member| before.topology().member(m.node).is_none() && m.node != self.parts.me;
        for m in now.topology().members.iter().filter(new) {
            self.parts.events.note(
                m.node,
                EventKind::Topology,
                format!("is a member since epoch {}", now.epoch()),
            );
        }
        for node in consensus::replaced_members(before.topology(), now.topology()) {
            if let Some(m) = now.topology().member(node).filter(|m| m.node != self.parts.me) {
                log::info!(epoch = %now.epoch(), instance = %m.instance, "{node} has a new instance");
                let text =
                    format!("has a new instance since epoch {}: {}", now.epoch(), m.instance);
                self.parts.events.note(node, EventKind::Topology, text);
            }
        }
    }

    fn update_down_members(&self) {
        let Some(ring) = self.parts.routing.ring() else { return };
        let now = Instant::now();
        let mut down = self.down.lock();
        let before = std::mem::take(&mut *down);
        let others = ring.topology().members.iter().filter(|m| m.node != self.parts.me);
        *down = others
            .filter(|m| self.parts.directory.liveness(m.node) == Liveness::Down)
            .map(|m| {
                let since = before
                    .get(&m.instance)
                    .filter(|down| down.is_watched())
                    .map_or(now, |down| down.since);
                (m.instance, DownMember { since, checked: now })
            })
            .collect();
    }

    /// Whether every member has reported this epoch or a newer one.
    pub(super) fn is_active_everywhere(&self, ring: &Ring) -> bool {
        let others = ring.topology().members.iter().filter(|m| m.node != self.parts.me);
        others.into_iter().all(|m| {
            self.parts.directory.info(m.node).is_some_and(|info| info.epoch >= ring.epoch())
        })
    }

    /// Returns how long that instance has been down, as far as this node knows.
    fn down_for(&self, instance: InstanceId) -> Duration {
        self.down
            .lock()
            .get(&instance)
            .filter(|down| down.is_watched())
            .map_or(Duration::ZERO, |down| down.since.elapsed())
    }

    /// Whether that member has been down for [`DOWN_FOR`], so that its removal need not wait for
    /// it.
    pub(super) fn is_long_down(&self, topology: &Topology, node: NodeNum) -> bool {
        let member = topology.member(node).filter(|m| m.node != self.parts.me);
        member.is_some_and(|m| self.down_for(m.instance) >= DOWN_FOR)
    }

    /// Completes a proposal that this node accepted, if it has stayed undecided for [`OPEN_LOOKS`]
    /// checks: its proposer may be gone. Returns the epoch of the open vote and its number of
    /// checks.
    async fn resume_stale_vote(&self, open: Option<(Epoch, u32)>) -> Option<(Epoch, u32)> {
        let vote = self.parts.store.vote().await.ok().flatten()?;
        let is_open = vote.accepted.is_some() && vote.epoch.0 == self.parts.routing.epoch().0 + 1;
        let checks =
            open.filter(|(epoch, _)| *epoch == vote.epoch).map_or(0, |(_, checks)| checks + 1);
        if !is_open {
            return None;
        }
        if checks >= OPEN_LOOKS && self.parts.entropy.below(2) == 0 {
            self.finish_stale_proposal().await;
        }
        Some((vote.epoch, checks))
    }

    /// Fetches a topology that a member reports as newer. Tries the members that are alive first.
    async fn fetch_newer(&self) {
        let ours = self.parts.routing.epoch();
        let members = self.parts.directory.all().into_iter();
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
            self.ask(node, PeerRequest::Topology).await
        {
            self.adopt(topology).await;
        }
    }

    /// Saves and activates a decided topology. If that fails, it is fetched again later.
    pub(crate) async fn adopt(&self, topology: Arc<Topology>) {
        if let Err(error) = self.parts.adopt(topology).await {
            log::warn!(%error, "cannot adopt a newer topology");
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
        let requests =
            to.filter(|node| *node != self.parts.me).map(|node| {
                let topology = Arc::clone(topology);
                // A member that misses the message sees the epoch in gossip later.
                async move {
                    self.ask(node, PeerRequest::Founded { topology }).await == Ok(PeerReply::Done)
                }
            });
        join_all(requests).await.into_iter().filter(|stored| *stored).count()
    }

    /// Votes on the epoch after the current one.
    ///
    /// # Errors
    /// `Refused` if it is not the next epoch here, or if the vote could not be stored. Nothing was
    /// promised.
    pub async fn answer_vote(
        &self,
        epoch: Epoch,
        ballot: Ballot,
        proposal: Option<Arc<Topology>>,
    ) -> Result<PeerReply, PeerError> {
        let refused = |why: String| PeerError::Refused(why);
        let _voting = self.voting.lock().await;
        let stored = self.parts.store.vote().await.map_err(|e| refused(e.to_string()))?;
        let ring = self.parts.routing.ring().ok_or_else(|| refused("it has no topology".into()))?;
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
            Err(None) => {
                Err(refused(format!("epoch {epoch} does not follow epoch {}", ring.epoch())))
            }
        }
    }

    async fn ask(&self, node: NodeNum, request: PeerRequest) -> Result<PeerReply, PeerError> {
        self.parts.ask(node, request, WITHIN).await
    }
}
