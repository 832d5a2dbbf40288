//! Drives the fold of the proposer: sends the requests that it returns, and passes the replies to
//! it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::queue::{ProposerTurn, TurnError};
use super::{ConditionalWrites, steps};
use crate::node::kv::coordinator::Broadcast;
use crate::node::kv::request::{Failure, FailureKind};
use crate::node::report::debug_log;
use crate::node::trace;
use crate::ports::{ReplicaReply, ReplicaRequest};
use crate::protocol::quorum::WriteFold;
use crate::protocol::register::{ProposerFold, ProposerStep};
use crate::protocol::topology::ring::{Placement, Ring};
use crate::types::{
    Ballot, Condition, Hlc, Key, Level, NodeNum, PeerError, Proposal, Record, Verdict, Version,
};

/// Limit of the random pause before the second ballot. It doubles with each ballot.
const PAUSE_FIRST: Duration = Duration::from_millis(4);
/// Limit of every pause.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// A proposal in progress.
struct ActiveProposal<'a> {
    fold: ProposerFold,
    ring: Arc<Ring>,
    placement: Arc<Placement>,
    round: Option<Broadcast<'a>>,
    deadline: Instant,
    /// An unused ballot of an earlier operation, until the first ballot has ended.
    kept: Option<Ballot>,
}

impl ConditionalWrites {
    /// Proposes from this node, as soon as it is the operation's turn.
    ///
    /// # Errors
    /// This node must not propose: it has no topology, is no member (any more), or its clock is
    /// wrong. Nothing was written.
    pub(super) async fn propose(
        &self,
        proposal: Proposal,
        deadline: Instant,
    ) -> Result<Verdict, Failure> {
        let level = Level::Linearizable;
        if let Some(by_ms) = self.parts.clock.skewed_by_ms() {
            return Err(Failure::before(FailureKind::ClockSkew { by_ms }, level).not_applied());
        }
        let ring = self.coordinator.ring(level).map_err(Failure::not_applied)?;
        let mut turn = match self.queue.turn(&proposal.key, deadline).await {
            Ok(turn) => turn,
            Err(TurnError::TooLate) => return Ok(Verdict::Conflict),
            Err(TurnError::Full) => {
                let failed = vec![(self.parts.me, PeerError::Overloaded.to_string())];
                let required = ring.placement(ring.token(&proposal.key).slot()).needed(level);
                return Ok(Verdict::Unavailable { required, acked: Vec::new(), failed });
            }
        };
        let verdict = if let Some(verdict) = self.rejection(&proposal, turn.last_known()) {
            trace::note("queue", "the previous write has found the current version");
            verdict
        } else {
            // Promises contain values, so the number of concurrent proposals is limited.
            let Ok(Ok(_permit)) = timeout_at(deadline, self.permits.acquire()).await else {
                return Ok(Verdict::Conflict);
            };
            self.decide_in_turn(proposal.clone(), ring, deadline, &mut turn).await?
        };
        let is_read = proposal.condition == Condition::never();
        if is_read || !matches!(verdict, Verdict::ConditionFailed { .. }) {
            return Ok(verdict);
        }
        // The client may try again with the version in the verdict, so that must be a recent one.
        let last_known = turn.pause_as_loser(deadline).await;
        Ok(self.rejection(&proposal, last_known).unwrap_or(verdict))
    }

    /// Returns the verdict if the record that another operation found makes the condition false.
    fn rejection(&self, proposal: &Proposal, found: Option<Option<Record>>) -> Option<Verdict> {
        let current = found?;
        let is_rejected = proposal.idempotency.is_none()
            && !condition_holds(proposal, current.as_ref())
            && !current.as_ref().is_some_and(|r| r.is_expired(self.parts.clock.middle().earlier));
        is_rejected.then_some(Verdict::ConditionFailed { current })
    }

    async fn decide_in_turn(
        &self,
        proposal: Proposal,
        ring: Arc<Ring>,
        deadline: Instant,
        turn: &mut ProposerTurn<'_>,
    ) -> Result<Verdict, Failure> {
        let placement = Arc::clone(ring.placement(ring.token(&proposal.key).slot()));
        let base_version = Version::base_of(ring.topology().cluster_id);
        let fold = ProposerFold::new(Arc::clone(&placement), proposal, base_version);
        let kept = self.unused_ballots.take(&fold.proposal().key);
        let mut proposing = ActiveProposal { fold, ring, placement, round: None, deadline, kept };
        let mut step = self.ballot(&mut proposing, Hlc::ZERO).await?;
        loop {
            let has_asked = proposing.round.is_some();
            steps::proposer(&self.coordinator, &proposing.placement, &step, has_asked);
            let next = match step {
                ProposerStep::Done(verdict) => {
                    if let Some(ballot) = proposing.fold.unused_ballot() {
                        self.unused_ballots.keep(&proposing.fold.proposal().key, ballot);
                    }
                    let definite = matches!(
                        verdict,
                        Verdict::Applied { .. } | Verdict::ConditionFailed { .. }
                    );
                    if let Some(current) = proposing.fold.current().filter(|_| definite) {
                        turn.publish(current.clone());
                    }
                    return Ok(verdict);
                }
                ProposerStep::Send { to, request } => {
                    if let ReplicaRequest::Prepare { .. } = request {
                        turn.begins_ballot();
                    }
                    let epoch = proposing.ring.epoch();
                    proposing.round = Some(self.coordinator.ask(&to, epoch, &request, deadline));
                    Ok(ProposerStep::Wait)
                }
                ProposerStep::Wait => self.next_reply(&mut proposing).await,
                ProposerStep::Write { record, have } => {
                    Ok(self.write(&mut proposing, record, &have).await)
                }
                ProposerStep::BackOff { above } => {
                    if !self.pause(&mut proposing).await {
                        return Ok(proposing.fold.give_up());
                    }
                    self.ballot(&mut proposing, above).await
                }
            };
            step = match next {
                Ok(step) => step,
                // This node has left the cluster meanwhile. Without a verdict, the node that
                // forwarded the operation tries the next replica.
                Err(failure)
                    if failure.kind == FailureKind::NotReady
                        && !proposing.fold.may_have_written() =>
                {
                    return Err(failure.not_applied());
                }
                Err(_) => return Ok(proposing.fold.give_up()),
            };
        }
    }

    /// Starts the kept ballot, or one above `above` and above all earlier ballots of this node.
    async fn ballot(
        &self,
        proposing: &mut ActiveProposal<'_>,
        above: Hlc,
    ) -> Result<ProposerStep, Failure> {
        let first = self.new_ballot(proposing, above).await?;
        self.metrics.ballots.increment(1);
        if let Some(kept) = proposing.kept {
            let asking = self.coordinator.asking(&proposing.placement);
            return Ok(proposing.fold.prepare_kept(kept, first, &asking));
        }
        let next = self.new_ballot(proposing, first.hlc).await?;
        Ok(proposing.fold.prepare(first, next, &self.coordinator.asking(&proposing.placement)))
    }

    async fn new_ballot(
        &self,
        proposing: &ActiveProposal<'_>,
        above: Hlc,
    ) -> Result<Ballot, Failure> {
        let stamp = self.coordinator.new_version(&proposing.ring, above, proposing.deadline).await;
        let stamp =
            stamp.map_err(|kind| Failure::before(kind, Level::Linearizable).not_applied())?;
        Ok(Ballot { hlc: stamp.hlc, writer: stamp.writer })
    }

    /// Waits for the next reply of the current round, and passes it to the fold.
    async fn next_reply(
        &self,
        proposing: &mut ActiveProposal<'_>,
    ) -> Result<ProposerStep, Failure> {
        let received = match &mut proposing.round {
            Some(round) => round.next().await,
            None => None,
        };
        if let (Some(round), Some((from, reply))) = (&proposing.round, &received) {
            round.trace_count(*from, reply, &proposing.placement);
        }
        Ok(match received {
            None => ProposerStep::Done(proposing.fold.give_up()),
            Some((_, Ok(ReplicaReply::WrongEpoch { topology }))) => {
                // The operation starts again with a prepare, at the replicas of the newer topology.
                let deadline = proposing.deadline;
                let ring = self.coordinator.adopt(topology, Level::Linearizable, deadline).await?;
                proposing.placement =
                    Arc::clone(ring.placement(ring.token(&proposing.fold.proposal().key).slot()));
                proposing.ring = ring;
                proposing.fold.move_to(Arc::clone(&proposing.placement));
                ProposerStep::BackOff { above: Hlc::ZERO }
            }
            Some((from, Ok(_))) if from != self.parts.me && !self.parts.clock.is_compared() => {
                // This process was suspended. Only replies to a new ballot can show the current
                // time.
                proposing.fold.move_to(Arc::clone(&proposing.placement));
                ProposerStep::BackOff { above: Hlc::ZERO }
            }
            Some((from, answer)) => {
                let answer =
                    answer.and_then(|reply| check_intact(&proposing.fold.proposal().key, reply));
                let asking = self.coordinator.asking(&proposing.placement);
                proposing.fold.on_answer(from, answer, self.parts.clock.middle(), &asking)
            }
        })
    }

    async fn write(
        &self,
        proposing: &mut ActiveProposal<'_>,
        record: Record,
        have: &[NodeNum],
    ) -> ProposerStep {
        proposing.round = None;
        // Later timestamps of this node must be above this one, even if the node is no replica of
        // the key.
        self.parts.clock.observe(record.written);
        let (key, epoch) = (proposing.fold.proposal().key.clone(), proposing.ring.epoch());
        if trace::wanted() {
            debug_log::write(self.parts.me, &key, record.version, &proposing.fold.replicas());
        }
        let placement = Arc::clone(&proposing.placement);
        let fold = WriteFold::write_back(placement, Level::Linearizable, &record, have);
        let written =
            self.coordinator.write_back(fold, key, record, epoch, proposing.deadline).await;
        proposing.fold.on_written(written.map_err(|failure| failure.failed))
    }

    /// Waits until another proposer may have finished. Returns whether there is time for the next
    /// ballot.
    async fn pause(&self, proposing: &mut ActiveProposal<'_>) -> bool {
        proposing.round = None;
        let doublings = proposing.fold.ballots().saturating_sub(1).min(16);
        // That a kept ballot is outdated does not mean that another proposer is active now.
        let is_outdated = proposing.kept.take().is_some() && !proposing.fold.may_have_written();
        let longest = if is_outdated {
            Duration::ZERO
        } else {
            PAUSE_FIRST.saturating_mul(1 << doublings).min(PAUSE_MAX)
        };
        let pause = Duration::from_micros(self.parts.entropy.below(longest.as_micros() as u64));
        let until = Instant::now() + pause;
        sleep_until(until.min(proposing.deadline)).await;
        until < proposing.deadline
    }
}

/// Whether the proposal would write something if this were the current record.
fn condition_holds(proposal: &Proposal, current: Option<&Record>) -> bool {
    let live = current.filter(|record| !record.is_tombstone());
    proposal.condition.is_met_by(live) && (live.is_some() || !proposal.edit.requires_value())
}

/// Checks the records in a promise. This node may send them on in accepts and writes, and its own
/// replica does not check those.
fn check_intact(key: &Key, reply: ReplicaReply) -> Result<ReplicaReply, PeerError> {
    if let ReplicaReply::Promised(promise) = &reply {
        let accepted = promise.accepted.as_ref().and_then(|a| a.record.as_ref());
        if !promise.record.iter().chain(accepted).all(|record| record.is_intact(key)) {
            return Err(PeerError::Protocol(
                "a record in the promise does not match its checksum".into(),
            ));
        }
    }
    Ok(reply)
}
