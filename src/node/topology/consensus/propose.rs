//! The proposer for topologies. It admits new instances and decides each step of a topology change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Announcement, PeerError, PeerReply, PeerRequest, StoreError};
use a3_protocol::topology::change::{self, TopologyRequest};
use a3_protocol::topology::consensus::{VoteRound, with_data_loss, with_replacement};
use a3_types::{Ballot, Epoch, Hlc, InstanceId, Member, NodeNum, Slot, Topology};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, sleep_until};

use super::{CALL_TIMEOUT, DEAD_MEMBER_TIMEOUT, TopologyConsensus};
use crate::shared::directory::Liveness;

/// How many ballots the proposer tries for one step before it gives up.
const BALLOTS_MAX: usize = 5;
/// The longest pause between two ballots, in milliseconds. It lets a competing proposer finish.
const RETRY_DELAY_MS_MAX: u64 = 300;
/// How long a ballot waits for a vote that it needs. A new ballot would not make a busy member
/// reply any sooner, so one slow ballot may use the time of all attempts.
const SLOW_VOTE_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(BALLOTS_MAX as u32);

impl TopologyConsensus {
    /// Handles a new instance's request to join, or to replace the member with the same number.
    /// `succeeds` lists the instances whose data directory it has inherited.
    ///
    /// The request is valid only for `epoch`, the topology that the instance has seen. By a later
    /// epoch, the instance may have joined and been removed again, or its number may have gone to
    /// another live member.
    ///
    /// # Errors
    /// Fails without changing anything if the member with that number is alive, if the instance
    /// lacks features that the cluster uses, or if no node can join right now.
    pub(crate) async fn handle_join_request(
        &self,
        epoch: Epoch,
        newcomer: Announcement,
        succeeds: Vec<InstanceId>,
    ) -> Result<PeerReply, PeerError> {
        let ring = self
            .parts
            .routing
            .ring()
            .ok_or_else(|| PeerError::Refused("it has not joined a cluster".into()))?;
        let current = ring.topology();
        let incumbent = current.member(newcomer.node);

        // An earlier request may already have succeeded.
        if incumbent.is_some_and(|member| member.instance == newcomer.instance) {
            return Ok(PeerReply::Replaced { topology: Some(Arc::clone(current)) });
        }
        if current.epoch != epoch {
            return Ok(PeerReply::Replaced { topology: None });
        }
        if newcomer.features < current.features {
            return Err(PeerError::Refused(
                "this node's binary is too old for the cluster; upgrade it".into(),
            ));
        }

        let topology = match incumbent {
            None => self.decide_join(epoch, newcomer).await?,
            Some(member) if member.node == self.parts.me => None,
            // A successor need not wait, but its directory may be a copy, so always probe first.
            Some(member)
                if self.confirm_dead(member).await? || succeeds.contains(&member.instance) =>
            {
                self.decide_replacement(epoch, &newcomer).await
            }
            Some(_) => None,
        };
        Ok(PeerReply::Replaced { topology })
    }

    /// Proposes adding `newcomer` as a member, provided that the cluster is still at `epoch`.
    /// Returns the resulting topology, or `None` if the newcomer should retry its join request.
    async fn decide_join(
        &self,
        epoch: Epoch,
        newcomer: Announcement,
    ) -> Result<Option<Arc<Topology>>, PeerError> {
        let request = TopologyRequest::Join(newcomer);
        let step = |current: &Topology| {
            if current.epoch != epoch {
                return Err(None);
            }
            change::begin(current, &request).map_err(Some)
        };

        match self.decide(step).await {
            Ok(topology) => Ok(topology),
            Err(None) => Ok(None),
            Err(Some(invalid)) => Err(PeerError::Refused(invalid.to_string())),
        }
    }

    /// Proposes replacing a member of `epoch` with `newcomer`. Returns `None` if the newcomer
    /// should ask again.
    async fn decide_replacement(
        &self,
        epoch: Epoch,
        newcomer: &Announcement,
    ) -> Option<Arc<Topology>> {
        let step = |current: &Topology| {
            if current.epoch != epoch {
                return Err(());
            }
            with_replacement(current, newcomer).ok_or(())
        };
        self.decide(step).await.ok().flatten()
    }

    /// Records a data loss in the topology for every slot whose only replica was this node. Returns
    /// `false` if the vote was inconclusive and must be retried.
    pub(crate) async fn record_unreplicated_slots_as_lost(&self) -> bool {
        self.record_loss(|current, slot| {
            current.previous_replicas(slot).unwrap_or(current.home_replicas(slot))
                == [self.parts.me]
        })
        .await
    }

    /// If an operator has accepted a loss on this node, records it in the topology before the node
    /// serves its slots. Otherwise, a conditional write could reuse the version of a lost one.
    ///
    /// # Errors
    /// Fails if the store does. The next start then records the loss again.
    pub(crate) async fn record_accepted_loss(&self) -> Result<(), StoreError> {
        let store = &self.parts.store;
        if !store.has_unrecorded_loss() {
            return Ok(());
        }

        let is_stored_here = |current: &Topology, slot| {
            let previous = current.previous_replicas(slot).unwrap_or_default();
            previous.iter().chain(current.home_replicas(slot)).any(|node| *node == self.parts.me)
        };
        while !self.record_loss(is_stored_here).await {
            sleep(Duration::from_millis(RETRY_DELAY_MS_MAX)).await;
        }

        store.mark_loss_recorded().await?;
        self.parts.routing.set_rebuilding(store.identity().rebuilding);
        Ok(())
    }

    /// Proposes a topology that records a data loss. Returns `false` if the vote was inconclusive.
    async fn record_loss(&self, is_lost: impl Fn(&Topology, Slot) -> bool) -> bool {
        let step = |current: &Topology| {
            let lost_slots = Slot::all().filter(|slot| is_lost(current, *slot)).collect();
            with_data_loss(current, lost_slots, self.time_of_loss()).ok_or(())
        };
        !matches!(self.decide(step).await, Ok(None))
    }

    /// Returns a timestamp above any that this node has seen, and below any that it will issue.
    pub(super) fn time_of_loss(&self) -> Hlc {
        let now = self.parts.clock.read().latest.next();
        self.parts.clock.observe(now);
        now
    }

    /// Probes a member, and returns whether it has been down long enough to be considered dead.
    ///
    /// # Errors
    /// Returns `NumberInUse` if the member replies.
    async fn confirm_dead(&self, member: &Member) -> Result<bool, PeerError> {
        if self.call(member.node, PeerRequest::Topology).await.is_ok() {
            let Member { node, instance, mesh_address, .. } = member;
            return Err(PeerError::NumberInUse(format!(
                "{node} lives as instance {instance} at {mesh_address}"
            )));
        }
        Ok(self.downtime(member.instance) >= DEAD_MEMBER_TIMEOUT)
    }

    /// Runs Paxos to agree on the next topology, which `step` computes from the current one. If a
    /// competing proposal wins, we call `step` again on the winning topology. On success, the new
    /// topology is active on this node and has been sent to all members.
    ///
    /// Returns `None` if the outcome is unknown: the proposal may still be decided later, or may
    /// already have been decided and then aborted. Once a member may have accepted our proposal for
    /// some epoch, we give up if the cluster moves past that epoch, because retrying could apply
    /// the change twice.
    ///
    /// # Errors
    /// Returns the error from `step` if it does not apply to the current topology.
    pub(crate) async fn decide<E>(
        &self,
        step: impl Fn(&Topology) -> Result<Topology, E>,
    ) -> Result<Option<Arc<Topology>>, E> {
        let _guard = self.proposal_lock.lock().await;
        let mut preempted_by = Hlc::ZERO;
        let mut last_proposal = None;
        let mut epoch_in_doubt: Option<Epoch> = None;
        let mut recipients: BTreeSet<NodeNum> = BTreeSet::new();

        for _ in 0..BALLOTS_MAX {
            let Some(ring) = self.parts.routing.ring() else { return Ok(None) };
            let topology = ring.topology();

            // Check what became of our last proposal.
            if last_proposal.as_deref() == Some(&**topology) {
                recipients.extend(topology.members.iter().map(|member| member.node));
                self.publish(recipients.into_iter()).await;
                return Ok(last_proposal);
            }
            match epoch_in_doubt {
                Some(epoch) if epoch < topology.epoch => break,
                // Another proposal won that epoch, so it is safe to propose ours again.
                Some(epoch) if epoch == topology.epoch => epoch_in_doubt = None,
                _ => {}
            }

            let own_proposal = match step(topology) {
                Ok(own_proposal) => own_proposal,
                Err(error) => {
                    // An earlier ballot may have decided another member's proposal, so publish the
                    // current topology before failing.
                    self.publish(recipients.into_iter()).await;
                    return Err(error);
                }
            };
            let Some(member) = topology.member(self.parts.me) else { return Ok(None) };
            let Some(hlc) = self.parts.clock.issue_confirmed(preempted_by).await else {
                return Ok(None);
            };

            // Members that the new topology removes need to hear about it too.
            recipients.extend(topology.members.iter().map(|member| member.node));
            last_proposal = Some(Arc::new(own_proposal.clone()));

            let ballot = Ballot { hlc, writer: member.writer };
            let started_at = Instant::now();
            match self.run_ballot(topology, ballot, Some(own_proposal), &mut epoch_in_doubt).await {
                Ok(Some(decided)) => self.adopt_decided(decided, &recipients).await,
                Ok(None) => {}
                Err(None) if started_at.elapsed() >= SLOW_VOTE_TIMEOUT => break,
                Err(competing) => {
                    preempted_by = competing.unwrap_or(preempted_by);
                    let delay_ms = self.parts.entropy.below(RETRY_DELAY_MS_MAX);
                    sleep(Duration::from_millis(delay_ms)).await;
                }
            }
        }

        self.publish(recipients.into_iter()).await;
        Ok(None)
    }

    /// Runs one ballot to complete an abandoned proposal, which a majority may have accepted
    /// without any member knowing.
    pub(super) async fn finish_stale_proposal(&self) {
        let _guard = self.proposal_lock.lock().await;
        let Some(ring) = self.parts.routing.ring() else { return };
        let topology = ring.topology();
        let Some(member) = topology.member(self.parts.me) else { return };
        let Some(hlc) = self.parts.clock.issue_confirmed(Hlc::ZERO).await else { return };

        let ballot = Ballot { hlc, writer: member.writer };
        if let Ok(Some(decided)) = self.run_ballot(topology, ballot, None, &mut None).await {
            let all =
                topology.members.iter().chain(&decided.members).map(|member| member.node).collect();
            self.adopt_decided(decided, &all).await;
            self.publish(all.into_iter()).await;
        }
    }

    /// Activates a decided topology. If the topology removes this node, another member must store
    /// it first. Otherwise, this process would stop and the others might never learn of the
    /// decision. Until then, this node keeps serving under the previous topology.
    async fn adopt_decided(&self, decided: Arc<Topology>, recipients: &BTreeSet<NodeNum>) {
        let stays = |node: &NodeNum| decided.member(*node).is_some();
        if stays(&self.parts.me)
            || self.send_topology(&decided, recipients.iter().copied().filter(stays)).await > 0
        {
            self.adopt(decided).await;
        }
    }

    /// Runs one ballot and returns the decided topology, which may be another member's proposal.
    /// Returns `None` if there was nothing to propose. As soon as a member may have accepted our
    /// own proposal, its epoch is stored in `epoch_in_doubt`.
    ///
    /// # Errors
    /// Fails if no majority voted for the ballot. The error contains the timestamp of the highest
    /// competing ballot, if there was one.
    async fn run_ballot(
        &self,
        topology: &Topology,
        ballot: Ballot,
        own_proposal: Option<Topology>,
        epoch_in_doubt: &mut Option<Epoch>,
    ) -> Result<Option<Arc<Topology>>, Option<Hlc>> {
        let competing_timestamp = |round: &VoteRound| round.preempted_by().map(|ballot| ballot.hlc);

        // Phase 1: prepare.
        let promises = self.collect_votes(topology, ballot, None).await;
        if !promises.is_met() {
            return Err(competing_timestamp(&promises));
        }

        // A proposal that some voter has already accepted takes precedence over our own.
        let Some(proposal) = promises.proposal(own_proposal.clone()).map(Arc::new) else {
            return Ok(None);
        };
        if own_proposal.as_ref() == Some(&*proposal) {
            epoch_in_doubt.get_or_insert(proposal.epoch);
        }

        // Phase 2: accept.
        let accepts = self.collect_votes(topology, ballot, Some(&proposal)).await;
        if accepts.is_met() { Ok(Some(proposal)) } else { Err(competing_timestamp(&accepts)) }
    }

    /// Asks all voters for their votes, including this node if it is a voter. It waits beyond
    /// [`CALL_TIMEOUT`] only while the result is open.
    async fn collect_votes(
        &self,
        topology: &Topology,
        ballot: Ballot,
        proposal: Option<&Arc<Topology>>,
    ) -> VoteRound {
        let epoch = Epoch(topology.epoch.0 + 1);
        let votes = topology.voters().map(|member| async move {
            let reply = if member.node == self.parts.me {
                self.handle_vote(epoch, ballot, proposal.cloned()).await
            } else {
                let request = PeerRequest::Vote { epoch, ballot, proposal: proposal.cloned() };
                let is_down = self.parts.directory.liveness(member.node) == Liveness::Down;
                let timeout = if is_down { CALL_TIMEOUT } else { SLOW_VOTE_TIMEOUT };
                self.parts.call_member(member.node, request, timeout).await
            };
            (member.node, reply)
        });
        let mut votes: FuturesUnordered<_> = votes.collect();
        let usual_deadline = Instant::now() + CALL_TIMEOUT;

        let mut round = VoteRound::new(topology, ballot);
        let mut refusing_voters = Vec::new();
        loop {
            let is_rejected = round.preempted_by().is_some() || !refusing_voters.is_empty();
            let next_vote = tokio::select! {
                biased;
                vote = votes.next() => vote,
                () = sleep_until(usual_deadline), if round.is_met() || is_rejected => None,
            };

            let Some((node, reply)) = next_vote else { break };
            match reply {
                Ok(PeerReply::Voted(vote)) if vote.epoch == epoch => round.on_vote(node, *vote),
                Err(PeerError::Refused(_)) => refusing_voters.push(node),
                _ => {}
            }
        }
        // Our own vote may be unfinished, and it holds the lock that other proposers need.
        drop(votes);

        // A voter may have refused because it lacks the current topology, so send it a copy.
        self.publish(refusing_voters.into_iter()).await;
        round
    }
}
