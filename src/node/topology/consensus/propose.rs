//! Proposes the next epoch: for a new instance, and for a step of a topology change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Announcement, PeerError, PeerReply, PeerRequest};
use a3_protocol::topology::change::{self, TopologyRequest};
use a3_protocol::topology::consensus::{VoteRound, replaced, with_loss};
use a3_types::{Ballot, Epoch, Hlc, InstanceId, Member, NodeNum, Slot, Topology};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{DOWN_FOR, TopologyConsensus};

/// How many ballots one step gets before the proposer gives up.
const BALLOTS_MAX: usize = 5;
/// The longest pause between two ballots, in milliseconds. It lets a competing proposer finish.
const PAUSE_MS: u64 = 300;

impl TopologyConsensus {
    /// Answers a new instance that wants to join, or to replace the member with its number.
    /// `succeeds` lists the instances whose data directory it has.
    ///
    /// The step must follow the topology of `epoch`, which the instance knows. After a later
    /// topology the instance may have joined and been removed again, or its number may belong to a
    /// live member.
    ///
    /// # Errors
    /// `Refused`, and nothing was changed: its number's member is alive, its program lacks
    /// features that the cluster uses, or it cannot join now.
    pub async fn answer_replace(
        &self,
        epoch: Epoch,
        newcomer: Announcement,
        succeeds: Vec<InstanceId>,
    ) -> Result<PeerReply, PeerError> {
        let ring = self
            .parts
            .routing
            .ring()
            .ok_or_else(|| PeerError::Refused("it has no topology".into()))?;
        let check_epoch =
            |topology: &Topology| if topology.epoch == epoch { Ok(()) } else { Err(None) };
        let topology = match ring.topology().member(newcomer.node) {
            Some(listed) if listed.instance == newcomer.instance => {
                Ok(Some(Arc::clone(ring.topology())))
            }
            _ if ring.epoch() != epoch => Ok(None),
            _ if newcomer.features < ring.topology().features => {
                return Err(PeerError::Refused(
                    "the program of this node is too old for the cluster; upgrade it".into(),
                ));
            }
            Some(listed) if listed.node == self.parts.me => Ok(None),
            Some(listed) if succeeds.contains(&listed.instance) || self.is_gone(listed).await? => {
                self.decide(|now| {
                    check_epoch(now).and_then(|()| replaced(now, &newcomer).ok_or(None))
                })
                .await
            }
            Some(_) => Ok(None),
            None => {
                let joins = TopologyRequest::Join(newcomer.clone());
                self.decide(|now| {
                    check_epoch(now).and_then(|()| change::begin(now, &joins).map_err(Some))
                })
                .await
            }
        };
        match topology {
            Ok(topology) => Ok(PeerReply::Replaced { topology }),
            Err(None) => Ok(PeerReply::Replaced { topology: None }),
            Err(Some(unfit)) => Err(PeerError::Refused(unfit.to_string())),
        }
    }

    /// Records in the topology that this node has lost the slots of which it had the only copy.
    /// Returns whether that is done, or not needed.
    pub(crate) async fn record_only_copies_as_lost(&self) -> bool {
        let step = |now: &Topology| {
            let is_only = |slot: &Slot| {
                now.previous_replicas(*slot).unwrap_or(now.home_replicas(*slot)) == [self.parts.me]
            };
            with_loss(now, Slot::all().filter(is_only).collect(), self.time_of_loss()).ok_or(())
        };
        !matches!(self.decide(step).await, Ok(None))
    }

    /// Returns a time after all timestamps that this node has seen, and before all that it issues.
    pub(super) fn time_of_loss(&self) -> Hlc {
        let now = self.parts.clock.read().latest.next();
        self.parts.clock.observe(now);
        now
    }

    /// Whether a member counts as dead. `false` if it has not been down for long enough.
    ///
    /// # Errors
    /// `NumberInUse` if the member is alive.
    async fn is_gone(&self, listed: &Member) -> Result<bool, PeerError> {
        if self.ask(listed.node, PeerRequest::Topology).await.is_ok() {
            let (node, instance, there) = (listed.node, listed.instance, &listed.mesh_address);
            // Nodes up to 0.4.0 match the words "lives as instance".
            return Err(PeerError::NumberInUse(format!(
                "{node} lives as instance {instance} at {there}"
            )));
        }
        Ok(self.down_for(listed.instance) >= DOWN_FOR)
    }

    /// Decides a step that follows the current topology, even if that topology changes meanwhile.
    /// On return the new topology is active here and was sent to all members.
    ///
    /// `None` if a few ballots did not decide it. The step may still be decided later, or may have
    /// been decided and aborted since. It is therefore not proposed again from a topology later
    /// than the one under which a member may first have accepted it.
    ///
    /// # Errors
    /// The reason why no such step follows the current topology.
    pub(crate) async fn decide<E>(
        &self,
        step: impl Fn(&Topology) -> Result<Topology, E>,
    ) -> Result<Option<Arc<Topology>>, E> {
        let _one = self.proposing.lock().await;
        let (mut above, mut wanted) = (Hlc::ZERO, None);
        let mut proposed: Option<Epoch> = None;
        let mut recipients: BTreeSet<NodeNum> = BTreeSet::new();
        for _ in 0..BALLOTS_MAX {
            let Some(ring) = self.parts.routing.ring() else { return Ok(None) };
            let topology = ring.topology();
            if wanted.as_deref() == Some(&**topology) {
                recipients.extend(topology.members.iter().map(|m| m.node));
                self.publish(recipients.into_iter()).await;
                return Ok(wanted);
            }
            match proposed {
                Some(epoch) if epoch < topology.epoch => break,
                // This epoch was decided, and not for this node's proposal.
                Some(epoch) if epoch == topology.epoch => proposed = None,
                _ => {}
            }
            let own = match step(topology) {
                Ok(own) => own,
                Err(why) => {
                    // A proposal of another member may have been completed on the way.
                    self.publish(recipients.into_iter()).await;
                    return Err(why);
                }
            };
            let Some(member) = topology.member(self.parts.me) else { return Ok(None) };
            let Some(hlc) = self.parts.clock.issue_confirmed(above).await else { return Ok(None) };
            // Members that the new topology removes are informed, too.
            recipients.extend(topology.members.iter().map(|m| m.node));
            wanted = Some(Arc::new(own.clone()));
            match self
                .ballot(topology, Ballot { hlc, writer: member.writer }, Some(own), &mut proposed)
                .await
            {
                Ok(Some(decided)) => self.adopt_decided(decided, &recipients).await,
                Ok(None) => {}
                Err(preempted) => {
                    above = preempted.unwrap_or(above);
                    sleep(Duration::from_millis(self.parts.entropy.below(PAUSE_MS))).await;
                }
            }
        }
        self.publish(recipients.into_iter()).await;
        Ok(None)
    }

    /// Completes a proposal that its proposer abandoned, if there is one: it may be decided without
    /// any member knowing. Tries one ballot.
    pub(super) async fn finish_stale_proposal(&self) {
        let _one = self.proposing.lock().await;
        let Some(ring) = self.parts.routing.ring() else { return };
        let topology = ring.topology();
        let Some(member) = topology.member(self.parts.me) else { return };
        let Some(hlc) = self.parts.clock.issue_confirmed(Hlc::ZERO).await else { return };
        if let Ok(Some(decided)) =
            self.ballot(topology, Ballot { hlc, writer: member.writer }, None, &mut None).await
        {
            let all = topology.members.iter().chain(&decided.members).map(|m| m.node).collect();
            self.adopt_decided(decided, &all).await;
            self.publish(all.into_iter()).await;
        }
    }

    /// Activates a decided topology. If it removes this member, another member must have it on disk
    /// first: this process then stops, and without its vote the others might never learn the
    /// decision. Until then this member serves under the previous topology.
    async fn adopt_decided(&self, decided: Arc<Topology>, recipients: &BTreeSet<NodeNum>) {
        let stays = |node: &NodeNum| decided.member(*node).is_some();
        if stays(&self.parts.me)
            || self.send_topology(&decided, recipients.iter().copied().filter(stays)).await > 0
        {
            self.adopt(decided).await;
        }
    }

    /// Runs one ballot and returns the decided topology, which may be another member's proposal.
    /// `None` if there was no proposal and this node has none either. `proposed` is set to the
    /// epoch of this node's own proposal once a member may have accepted it.
    ///
    /// # Errors
    /// The ballot decided nothing. Contains the highest timestamp that preempted it, if any.
    async fn ballot(
        &self,
        topology: &Topology,
        ballot: Ballot,
        own: Option<Topology>,
        proposed: &mut Option<Epoch>,
    ) -> Result<Option<Arc<Topology>>, Option<Hlc>> {
        let preempting = |round: &VoteRound| round.outbid().map(|ballot| ballot.hlc);
        let promised = self.round(topology, ballot, None).await;
        if !promised.is_met() {
            return Err(preempting(&promised));
        }
        let wanted = own.clone();
        let Some(proposal) = promised.proposal(own).map(Arc::new) else { return Ok(None) };
        if wanted.as_ref() == Some(&*proposal) {
            proposed.get_or_insert(proposal.epoch);
        }
        let accepted = self.round(topology, ballot, Some(&proposal)).await;
        if accepted.is_met() { Ok(Some(proposal)) } else { Err(preempting(&accepted)) }
    }

    /// Asks all voters for their votes, including this node if it is a voter.
    async fn round(
        &self,
        topology: &Topology,
        ballot: Ballot,
        proposal: Option<&Arc<Topology>>,
    ) -> VoteRound {
        let epoch = Epoch(topology.epoch.0 + 1);
        let votes = topology.voters().map(|m| async move {
            let reply = if m.node == self.parts.me {
                self.answer_vote(epoch, ballot, proposal.cloned()).await
            } else {
                self.ask(m.node, PeerRequest::Vote { epoch, ballot, proposal: proposal.cloned() })
                    .await
            };
            (m.node, reply)
        });
        let mut round = VoteRound::new(topology, ballot);
        let mut refused = Vec::new();
        for (node, reply) in join_all(votes).await {
            match reply {
                Ok(PeerReply::Voted(vote)) if vote.epoch == epoch => round.on_vote(node, *vote),
                Err(PeerError::Refused(_)) => refused.push(node),
                _ => {}
            }
        }
        // A member that lacks the current topology cannot vote on the next one.
        self.publish(refused.into_iter()).await;
        round
    }
}
