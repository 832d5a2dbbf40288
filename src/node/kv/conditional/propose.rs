//! Drives the state machine of the proposer: sends the requests that it returns, and passes the
//! replies to it.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CallKind, Refusal, ReplicaReply};
use a3_protocol::quorum::WriteMachine;
use a3_protocol::register::{ProposerMachine, ProposerStep, stub};
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::limits::{LAST_RESULTS, PROPOSALS_PER_BALLOT_MAX};
use a3_types::{
    Ballot, Condition, Features, Hlc, Key, Level, NodeNum, PeerError, Proposal, Record, ReplyError,
    Verdict, Version,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::queue::{ProposalBatch, ProposalResult, QueueTicket};
use super::{ConditionalWrites, steps};
use crate::kv::coordinator::Broadcast;
use crate::kv::request::{Failure, FailureKind};
use crate::shared::backoff::Backoff;
use crate::trace::{self, debug_log};

/// Limit of the random pause before the second ballot. It doubles with each ballot.
const PAUSES: Backoff =
    Backoff { first: Duration::from_millis(4), max: Duration::from_millis(200) };

struct ActiveBatch<'a> {
    key: &'a Key,
    machine: &'a Mutex<ProposerMachine>,
    ring: Arc<Ring>,
    placement: Arc<Placement>,
    round: Option<Broadcast<'a>>,
    deadline: Instant,
    /// An unused ballot of an earlier batch, until the first ballot has ended.
    kept: Option<Ballot>,
}

impl ActiveBatch<'_> {
    /// A value of this batch stays a new one, however many ballots it takes.
    fn call_kind(&self) -> CallKind {
        if self.machine.lock().has_made_record() { CallKind::Client } else { CallKind::ReadRepair }
    }
}

pub(super) fn required(ring: &Ring, key: &Key) -> usize {
    ring.placement(ring.token(key).slot()).needed(Level::Linearizable)
}

/// Returns the verdict of an operation whose proposer did not report back.
pub(super) fn lost(ring: &Ring, key: &Key, proposer: NodeNum, why: PeerError) -> Verdict {
    let failed = vec![(proposer, ReplyError::Peer(why))];
    Verdict::Unknown { required: required(ring, key), acked: Vec::new(), failed }
}

impl ConditionalWrites {
    /// Proposes from this node, together with the other operations that wait for the key.
    ///
    /// # Errors
    /// This node must not propose: it has no topology, is no member (any more), or its clock is
    /// wrong. Nothing was written.
    pub(super) async fn propose(
        self: &Arc<Self>,
        mut proposal: Proposal,
        deadline: Instant,
    ) -> ProposalResult {
        let level = Level::Linearizable;
        let ring = self.ring_for(&proposal)?;
        match self.coordinator.check_clock(&ring, &proposal.key, level, deadline).await {
            Ok(()) => {}
            Err(failure @ Failure { kind: FailureKind::ClockSkew { .. }, .. }) => {
                return Err(failure);
            }
            Err(Failure { required, acked, failed, .. }) => {
                return Ok(Verdict::Unavailable { required, acked, failed });
            }
        }
        let mut ticket = match self.enqueue(&mut proposal, &ring, deadline) {
            Ok(ticket) => ticket,
            Err(overloaded) => return Ok(*overloaded),
        };
        let verdict = ticket
            .result()
            .await
            .unwrap_or_else(|| Ok(lost(&ring, &proposal.key, self.parts.me, PeerError::Lost)))?;
        let is_read = proposal.condition == Condition::never();
        if is_read || !matches!(verdict, Verdict::ConditionFailed { .. }) {
            return Ok(verdict);
        }
        // The client may try again with the version in the verdict, so that must be a recent one.
        let last_known = ticket.pause_as_loser().await;
        Ok(self.rejection(&proposal, last_known).unwrap_or(verdict))
    }

    /// Queues a proposal, and starts the task of its key if there is none.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        proposal: &mut Proposal,
        ring: &Arc<Ring>,
        deadline: Instant,
    ) -> Result<QueueTicket<'_>, Box<Verdict>> {
        proposal.condition.translate_date(|second| self.parts.clock.timestamp_at(second));
        let ticket =
            self.queue.enqueue(proposal.clone(), deadline).ok_or_else(|| Verdict::Unavailable {
                required: required(ring, &proposal.key),
                acked: Vec::new(),
                failed: vec![(self.parts.me, ReplyError::Peer(PeerError::Overloaded))],
            })?;
        if ticket.needs_task {
            let task = Arc::clone(self).decide_batches(proposal.key.clone(), Arc::clone(ring));
            self.parts.spawn.spawn(Box::pin(task));
        }
        Ok(ticket)
    }

    /// Returns the verdict if the record that a later batch found makes the condition false, too.
    fn rejection(&self, proposal: &Proposal, found: Option<Option<Record>>) -> Option<Verdict> {
        let current = found?;
        let is_rejected = proposal.idempotency.is_none()
            && !proposal.applies_to(current.as_ref().filter(|record| !record.is_tombstone()))
            && !current
                .as_ref()
                .is_some_and(|r| r.is_expired(self.parts.clock.median_time().earlier));
        is_rejected.then_some(Verdict::ConditionFailed { current })
    }

    /// The task of a key: decides one batch after the other, until no operation waits.
    async fn decide_batches(self: Arc<Self>, key: Key, mut ring: Arc<Ring>) {
        loop {
            // Promises contain values, so the number of concurrent batches is limited.
            let _permit = self.permits.acquire().await;
            ring = self.parts.routing.ring().unwrap_or(ring);
            let topology = ring.topology();
            let kept_ms = self.parts.options.results_kept.as_millis();
            let kept_ms =
                (topology.features >= Features::RESULTS_BY_TIME).then_some(kept_ms as u64);
            let limit = if kept_ms.is_some() { PROPOSALS_PER_BALLOT_MAX } else { LAST_RESULTS };
            let placement = Arc::clone(ring.placement(ring.token(&key).slot()));
            let base_version = Version::base_of(topology.cluster_id);
            let new_machine = |proposals| {
                ProposerMachine::new(
                    Arc::clone(&placement),
                    key.clone(),
                    proposals,
                    base_version,
                    kept_ms,
                )
                .proposed_by(self.parts.me)
            };
            let Some(batch) = self.queue.next_batch(&key, limit, new_machine) else { return };
            let ProposalBatch { machine, deadline, context, replies } = batch;
            let (ring, kept) = (Arc::clone(&ring), self.unused_ballots.take(ring.token(&key)));
            let batch = ActiveBatch {
                key: &key,
                machine: &machine,
                ring,
                placement,
                round: None,
                deadline,
                kept,
            };
            let results = context.run(self.decide(batch)).await;
            for (reply, result) in replies.into_iter().zip(results) {
                // The client may have gone.
                let _ = reply.send(result);
            }
        }
    }

    /// Returns the result of each operation of a batch.
    async fn decide<'a>(&'a self, mut batch: ActiveBatch<'a>) -> Vec<ProposalResult> {
        let decided = self.run_ballots(&mut batch).await;
        let is_definite = |v: &Verdict| {
            matches!(
                v,
                Verdict::Applied { .. } | Verdict::ConditionFailed { .. } | Verdict::Unfit { .. }
            )
        };
        let is_chosen = decided.as_ref().is_ok_and(|verdicts| verdicts.iter().any(is_definite));
        let current = batch.machine.lock().current().filter(|_| is_chosen).cloned();
        self.queue.publish(batch.key, current);
        let machine = batch.machine.lock();
        let failure = match decided {
            Ok(verdicts) => {
                if let Some(ballot) = machine.unused_ballot() {
                    self.unused_ballots.keep(batch.ring.token(batch.key), ballot);
                }
                return verdicts.into_iter().map(Ok).collect();
            }
            Err(failure) => failure.not_applied(),
        };
        // Without a verdict, the node that forwarded an operation tries the next replica.
        let passes_on = failure.kind == FailureKind::NotReady || machine.ballots() == 0;
        let result = |(index, verdict)| match passes_on && !machine.may_have_written(index) {
            true => Err(failure.clone()),
            false => Ok(verdict),
        };
        machine.give_up().into_iter().enumerate().map(result).collect()
    }

    async fn run_ballots<'a>(
        &'a self,
        batch: &mut ActiveBatch<'a>,
    ) -> Result<Vec<Verdict>, Failure> {
        let mut step = self.ballot(batch, Hlc::ZERO).await?;
        loop {
            steps::proposer(&self.coordinator, &batch.placement, &step, batch.round.is_some());
            let epoch = batch.ring.epoch();
            let deadline = batch.deadline;
            step = match step {
                ProposerStep::Done(verdicts) => return Ok(verdicts),
                ProposerStep::Send { to, request } => {
                    let kind = batch.call_kind();
                    batch.round =
                        Some(self.coordinator.ask_as(kind, &to, epoch, &request, deadline));
                    ProposerStep::Wait
                }
                ProposerStep::Remember { to, request } => {
                    self.coordinator.ask(&to, epoch, &request, deadline);
                    batch.machine.lock().write()
                }
                ProposerStep::Wait => self.next_reply(batch).await?,
                ProposerStep::Write { record, have } => self.write(batch, record, &have).await,
                ProposerStep::BackOff { above } => match self.pause(batch).await {
                    true => self.ballot(batch, above).await?,
                    false => ProposerStep::Done(batch.machine.lock().give_up()),
                },
            };
        }
    }

    /// Starts the kept ballot, or one above `above` and above all earlier ballots of this node.
    async fn ballot(
        &self,
        batch: &mut ActiveBatch<'_>,
        above: Hlc,
    ) -> Result<ProposerStep, Failure> {
        let first = self.new_ballot(batch, above).await?;
        self.metrics.ballots.increment(1);
        let slot = batch.ring.token(batch.key).slot();
        batch.machine.lock().continue_above(batch.ring.topology().base_after_loss(slot));
        if let Some(kept) = batch.kept {
            let asking = self.coordinator.asking();
            return Ok(batch.machine.lock().prepare_kept(kept, first, &asking));
        }
        let next = self.new_ballot(batch, first.hlc).await?;
        Ok(batch.machine.lock().prepare(first, next, &self.coordinator.asking()))
    }

    async fn new_ballot(&self, batch: &ActiveBatch<'_>, above: Hlc) -> Result<Ballot, Failure> {
        let stamp = self.parts.new_version(&batch.ring, above, batch.deadline).await;
        let stamp =
            stamp.map_err(|kind| Failure::unsent(kind, Level::Linearizable).not_applied())?;
        Ok(Ballot { hlc: stamp.hlc, writer: stamp.writer })
    }

    /// Waits for the next reply of the current round, and passes it to the state machine.
    async fn next_reply(&self, batch: &mut ActiveBatch<'_>) -> Result<ProposerStep, Failure> {
        let received = match &mut batch.round {
            Some(round) => round.next().await,
            None => None,
        };
        if let (Some(round), Some((from, reply))) = (&batch.round, &received) {
            round.trace_count(*from, reply, &batch.placement);
        }
        Ok(match received {
            None => ProposerStep::Done(batch.machine.lock().give_up()),
            Some((_, Ok(ReplicaReply::WrongEpoch { topology }))) => {
                // The operation starts again with a prepare, at the replicas of the newer topology.
                let deadline = batch.deadline;
                let ring = self.parts.adopt_for(topology, Level::Linearizable, deadline).await?;
                batch.placement = Arc::clone(ring.placement(ring.token(batch.key).slot()));
                batch.ring = ring;
                batch.machine.lock().move_to(Arc::clone(&batch.placement));
                ProposerStep::BackOff { above: Hlc::ZERO }
            }
            Some((from, Ok(_))) if from != self.parts.me && !self.parts.clock.is_compared() => {
                // This process was suspended. Only replies to a new ballot can show the current
                // time.
                batch.machine.lock().move_to(Arc::clone(&batch.placement));
                ProposerStep::BackOff { above: Hlc::ZERO }
            }
            Some((from, answer)) => {
                let answer = answer.and_then(|reply| check_intact(batch.key, reply));
                let asking = self.coordinator.asking();
                batch.machine.lock().on_answer(
                    from,
                    answer,
                    self.parts.clock.median_time(),
                    &asking,
                )
            }
        })
    }

    async fn write(
        &self,
        batch: &mut ActiveBatch<'_>,
        record: Record,
        have: &[NodeNum],
    ) -> ProposerStep {
        batch.round = None;
        // Later timestamps of this node must be above this one, even if the node is no replica of
        // the key.
        self.parts.clock.observe(record.written);
        let key = batch.key.clone();
        let epoch = batch.ring.epoch();
        if trace::wanted() {
            debug_log::write(self.parts.me, &key, &record, &batch.machine.lock().replicas());
        }
        let placement = Arc::clone(&batch.placement);
        let machine = WriteMachine::write_back(placement, Level::Linearizable, &record, have);
        let kind = batch.call_kind();
        let deadline = batch.deadline;
        let written =
            self.coordinator.write_back(machine, key, record, kind, epoch, deadline).await;
        batch.machine.lock().on_written(written.map_err(|failure| failure.failed))
    }

    /// Waits until another proposer may have finished. Returns whether there is time for the next
    /// ballot.
    async fn pause(&self, batch: &mut ActiveBatch<'_>) -> bool {
        batch.round = None;
        let pauses = batch.machine.lock().ballots().saturating_sub(1);
        // That a kept ballot is outdated does not mean that another proposer is active now.
        let is_outdated =
            batch.kept.take().is_some() && !batch.machine.lock().may_have_written_any();
        let longest = if is_outdated { Duration::ZERO } else { PAUSES.after(pauses) };
        let pause = Duration::from_micros(self.parts.entropy.below(longest.as_micros() as u64));
        let until = Instant::now() + pause;
        sleep_until(until.min(batch.deadline)).await;
        until < batch.deadline
    }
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
        // A replica of an older release does not check the stubs that a slot transfer gave it.
        let lacks_value = |state| stub::lacks_value(state, promise.record.as_ref(), &promise.floor);
        if promise.accepted.as_ref().is_some_and(lacks_value) {
            return Ok(ReplicaReply::Refused(Refusal::Damaged));
        }
    }
    Ok(reply)
}
