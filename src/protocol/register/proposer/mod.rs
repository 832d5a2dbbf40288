//! The proposer: one conditional write, from its first ballot to its verdict.
//!
//! Each ballot has three rounds, and each round needs a majority. In *prepare*, replicas promise
//! and return what they have. In *accept*, they accept the new state. In *write*, they store the
//! record in their rows, where reads see it. If a ballot is preempted or loses its majority, a
//! higher ballot follows after a pause.
//!
//! The condition is judged on the *base*: the newest record of all promises. A newer state,
//! accepted under the highest ballot, comes first: it may be chosen and not written yet. The expiry
//! tombstone takes the place of an expired value.
//!
//! Invariants:
//! - An operation takes effect once. If a ballot finds an accepted state of its own operation, it
//!   completes that state. Another operation's state may be built on its own, if its ballot is
//!   above the *first* accept. The verdict is then [`Verdict::Unknown`]. The last accept is no safe
//!   limit: a state built on the first one may be unseen then, and reappear later.
//! - `ConditionFailed` needs a base that stays. A majority has it in its rows, or accepts it again
//!   under this ballot and then stores it. An operation that has sent an accept needs the latter,
//!   which also ends that accept. An expired value needs the latter, because rows may have its
//!   tombstone before a majority accepts it.
//! - Before the first accept, every verdict except success means that nothing was written.

mod earlier_attempts;
mod kept_ballots;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use smallvec::SmallVec;
use uuid::Uuid;

use crate::protocol::peers::middle_clock::MiddleTime;
use crate::protocol::quorum::{QuorumState, ReachabilityOf, Replies, Reply};
use crate::protocol::register::promised_state::PromisedState;
use crate::protocol::topology::ring::Placement;
use crate::types::{
    Accepted, Ballot, Content, Hlc, IdempotencyHistory, IdempotencyRecord, IdempotentResult, Level,
    NodeNum, OpId, Promise, Proposal, Record, ReplicaReply, ReplicaRequest, ReplicaResult, Verdict,
    Version,
};

use earlier_attempts::SentAccept;

/// The maximum number of ballots of an operation that has not sent an accept.
const BALLOTS_MAX: u32 = 12;

/// The operation ID of a state that no operation made: the base, accepted again as it is.
const NO_OPERATION: OpId = OpId(Uuid::nil());

/// The next step of the driver.
#[derive(Clone, Debug, PartialEq)]
pub enum ProposerStep {
    /// Wait for more replies.
    Wait,
    /// Send this request to each of these nodes.
    Send {
        to: SmallVec<[NodeNum; 4]>,
        request: ReplicaRequest,
    },
    /// Write this record to a majority of home replicas, then call [`ProposerFold::on_written`].
    /// The nodes in `have` have it already, and every `Superseded` is an acknowledgement.
    Write {
        record: Record,
        have: SmallVec<[NodeNum; 4]>,
    },
    /// Pause, longer each time, then call [`ProposerFold::prepare`] with a ballot above this.
    BackOff {
        above: Hlc,
    },
    Done(Verdict),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ProposerPhase {
    Idle,
    Prepare(Replies<Box<Promise>>),
    Accept { replies: Replies<()>, accepted: Box<Accepted>, verdict: Verdict },
    Write { verdict: Verdict },
}

/// The state of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ProposerFold {
    placement: Arc<Placement>,
    proposal: Proposal,
    /// Without a record, the write builds on this version or the purge floor, if that is greater.
    base_version: Version,
    ballot: Ballot,
    /// The ballot that replicas promise together with an accept, for the proposer's next operation.
    next: Ballot,
    /// Whether `ballot` is from an earlier operation.
    is_kept: bool,
    /// The time of the write: the timestamp that was issued for the first ballot.
    written: Hlc,
    /// The start of the `ttl`. It is the same in each ballot, so that a version has one content.
    ttl_from: Option<Hlc>,
    ballots: u32,
    round: ProposerPhase,
    sent: Vec<SentAccept>,
    /// The first ballot whose accept had the operation's own state, or a result under its
    /// `Idempotency-Key`. From then on, only a verdict of the register is definite.
    first_sent: Option<Ballot>,
    /// The key's record (or tombstone) as this ballot found or made it. `None` before that, and if
    /// the ballot completes an earlier state.
    current: Option<Option<Record>>,
    /// The highest ballot that a replica promised instead.
    preempted_by: Option<Ballot>,
    /// The replies of the last round that failed.
    acked: Vec<NodeNum>,
    failed: Vec<(NodeNum, String)>,
}

impl ProposerFold {
    /// Creates the fold. `base_version` is the cluster's [`Version::base_of`].
    pub fn new(placement: Arc<Placement>, proposal: Proposal, base_version: Version) -> Self {
        Self {
            placement,
            proposal,
            base_version,
            ballot: Ballot::default(),
            next: Ballot::default(),
            is_kept: false,
            written: Hlc::ZERO,
            ttl_from: None,
            ballots: 0,
            round: ProposerPhase::Idle,
            sent: Vec::new(),
            first_sent: None,
            current: None,
            preempted_by: None,
            acked: Vec::new(),
            failed: Vec::new(),
        }
    }

    pub fn proposal(&self) -> &Proposal {
        &self.proposal
    }

    /// Returns the number of ballots.
    pub fn ballots(&self) -> u32 {
        self.ballots
    }

    /// Returns the key's record (or tombstone) at some moment since the last ballot began. `None`
    /// if that ballot has reached no verdict of its own.
    pub fn current(&self) -> Option<&Option<Record>> {
        self.current.as_ref()
    }

    /// Returns how many replies each round needs.
    pub fn required(&self) -> usize {
        self.placement.needed(Level::Linearizable)
    }

    /// Returns the home replicas.
    pub fn replicas(&self) -> Vec<NodeNum> {
        self.placement.home_replicas().to_vec()
    }

    /// Starts a ballot, which must be above all earlier ones. `next` must be a new one above it.
    pub fn prepare(
        &mut self,
        ballot: Ballot,
        next: Ballot,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        if self.ballots == 0 {
            self.written = next.hlc;
        }
        (self.next, self.is_kept) = (next, false);
        self.ballots += 1;
        self.current = None;
        self.ballot = ballot;
        let mut replies = Replies::new(Arc::clone(&self.placement));
        let to = replies.start(reachability);
        self.round = ProposerPhase::Prepare(replies);
        let key = self.proposal.key.clone();
        self.send_or_fail(to, ReplicaRequest::Prepare { key, ballot })
    }

    /// Abandons the current round. The next ballot goes to the replicas of the new topology.
    pub fn move_to(&mut self, placement: Arc<Placement>) {
        self.placement = placement;
        self.round = ProposerPhase::Idle;
    }

    /// Handles a home replica's reply. Values expire by `now`, and a `ttl` counts from it.
    pub fn on_answer(
        &mut self,
        from: NodeNum,
        reply: ReplicaResult,
        now: MiddleTime,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        if let Ok(ReplicaReply::Preempted { promised }) = &reply {
            self.preempted_by = self.preempted_by.max(Some(*promised));
        }
        let state = match &mut self.round {
            ProposerPhase::Prepare(replies) => {
                let promise = match reply {
                    Ok(ReplicaReply::Promised(promise)) => Reply::Given(promise),
                    other => Reply::failed(&other),
                };
                replies.on_reply(from, promise);
                replies.state()
            }
            ProposerPhase::Accept { replies, .. } => {
                let accepted = match reply {
                    Ok(ReplicaReply::Accepted) => Reply::Given(()),
                    other => Reply::failed(&other),
                };
                replies.on_reply(from, accepted);
                replies.state()
            }
            ProposerPhase::Idle | ProposerPhase::Write { .. } => return ProposerStep::Wait,
        };
        match state {
            QuorumState::Waiting => ProposerStep::Wait,
            QuorumState::Failed => self.on_majority_lost(),
            QuorumState::Met if matches!(self.round, ProposerPhase::Prepare(_)) => {
                self.judge(now, reachability)
            }
            QuorumState::Met => self.on_chosen(),
        }
    }

    /// Handles the end of a write: the nodes that acknowledged, or the reasons for a failure.
    pub fn on_written(
        &mut self,
        acked: Result<Vec<NodeNum>, Vec<(NodeNum, String)>>,
    ) -> ProposerStep {
        let ProposerPhase::Write { verdict } =
            std::mem::replace(&mut self.round, ProposerPhase::Idle)
        else {
            return ProposerStep::Wait;
        };
        match acked {
            Ok(nodes) => ProposerStep::Done(match verdict {
                Verdict::Applied { version, created, expires_at_ms, .. } => {
                    Verdict::Applied { version, created, expires_at_ms, acked: nodes }
                }
                other => other,
            }),
            Err(failed) => {
                self.failed = failed;
                self.next_ballot()
            }
        }
    }

    /// Returns the verdict at the deadline: [`Verdict::Unknown`] after an accept that may still
    /// decide the operation, [`Verdict::Conflict`] if the last ballot was preempted, else
    /// [`Verdict::Unavailable`].
    pub fn give_up(&self) -> Verdict {
        let (acked, failed) = match &self.round {
            ProposerPhase::Prepare(replies) => replies.given_and_failed(),
            ProposerPhase::Accept { replies, .. } => replies.given_and_failed(),
            ProposerPhase::Idle | ProposerPhase::Write { .. } => {
                (self.acked.clone(), self.failed.clone())
            }
        };
        let required = self.required();
        if self.first_sent.is_some() {
            Verdict::Unknown { required, acked, failed }
        } else if self.preempted_by >= Some(self.ballot) {
            Verdict::Conflict
        } else {
            Verdict::Unavailable { required, acked, failed }
        }
    }

    // ------------------------------------------------------------------------------------- judging

    /// Judges the condition after a majority has promised.
    fn judge(&mut self, now: MiddleTime, reachability: ReachabilityOf<'_>) -> ProposerStep {
        let ProposerPhase::Prepare(replies) =
            std::mem::replace(&mut self.round, ProposerPhase::Idle)
        else {
            return ProposerStep::Wait;
        };
        let state = PromisedState::of(&replies);
        if self.is_outdated(&state) {
            return self.next_ballot();
        }
        if let Some(verdict) = self.own_verdict(&state) {
            return match verdict {
                Ok(verdict) => self.accept_again(state, verdict, reachability),
                Err(unknown) => ProposerStep::Done(unknown),
            };
        }
        if let Some(previous) = self.previous_result(&state) {
            return match self.repeated_verdict(previous) {
                Some(verdict) => self.accept_again(state, verdict, reachability),
                None if self.first_sent.is_none() => ProposerStep::Done(Verdict::KeyReused),
                None => ProposerStep::Done(self.unknown()),
            };
        }
        if self.is_preempted(&state) {
            return self.next_ballot();
        }
        let expired = state.base().and_then(|r| r.end_by(now.earlier, &self.proposal.key));
        let current = expired.or_else(|| state.base().cloned());
        let live = current.as_ref().filter(|r| !r.is_tombstone());
        // This clock may lag behind that of the base. A later state must not look older.
        let written = current.as_ref().map_or(self.written, |r| r.written.max(self.written));
        let condition_met = self.proposal.condition.is_met_by(live);
        let ttl_from = *self.ttl_from.get_or_insert(now.later);
        match self.proposal.edit.apply(live, ttl_from).filter(|_| condition_met) {
            Some(content) => self.propose(&state, current, (written, content), reachability),
            None => self.reject(state, current, reachability),
        }
    }

    /// Proposes the new record, because the condition is true.
    fn propose(
        &mut self,
        state: &PromisedState<'_>,
        current: Option<Record>,
        (written, content): (Hlc, Content),
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let previous =
            current.as_ref().map_or(state.floor_version.max(self.base_version), |r| r.version);
        let Some(version) = previous.conditional() else {
            return ProposerStep::Done(if self.first_sent.is_none() {
                Verdict::Exhausted
            } else {
                self.unknown()
            });
        };
        let record = Record::seal(&self.proposal.key, version, written, content);
        let (created, expires_at_ms) =
            (current.is_none_or(|r| r.is_tombstone()), record.expires_at_ms());
        let result = if created { IdempotentResult::Created } else { IdempotentResult::Replaced };
        let recent = self.history(state, result, version);
        self.current = Some(Some(record.clone()));
        let accepted =
            Accepted { ballot: self.ballot, op: self.proposal.op, record: Some(record), recent };
        self.accept(
            accepted,
            Verdict::Applied { version, created, expires_at_ms, acked: Vec::new() },
            reachability,
        )
    }

    /// Rejects the write, because the condition is false. First, a majority must have the base.
    fn reject(
        &mut self,
        state: PromisedState<'_>,
        current: Option<Record>,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let version = current
            .as_ref()
            .filter(|r| !r.is_tombstone())
            .map_or_else(Version::default, |r| r.version);
        self.current = Some(current.clone());
        let verdict = Verdict::ConditionFailed { current: current.clone() };
        let is_idempotent = self.proposal.idempotency.is_some();
        let expiry_pending =
            current.as_ref().is_some_and(|r| r.version.is_expiry() && !state.is_chosen(r));
        if !is_idempotent && self.first_sent.is_none() && !state.has_unwritten() && !expiry_pending
        {
            return self.settle(&state, verdict);
        }
        let recent = self.history(&state, IdempotentResult::ConditionFailed, version);
        // The base keeps the ID of the operation that made it, which may still look for it. Under
        // this operation's ID, a rejection accepted again could pass for an applied write.
        let origin = state.base_state().filter(|a| a.record.as_ref() == current.as_ref());
        let op = origin.map_or(NO_OPERATION, |a| a.op);
        let accepted = Accepted { ballot: self.ballot, op, record: current, recent };
        self.accept(accepted, verdict, reachability)
    }

    /// Returns the verdict without an accept, once a majority has the base in its rows.
    fn settle(&mut self, state: &PromisedState<'_>, verdict: Verdict) -> ProposerStep {
        let Some(record) = state.row.filter(|_| !state.is_unanimous()) else {
            return ProposerStep::Done(verdict);
        };
        self.round = ProposerPhase::Write { verdict };
        ProposerStep::Write { record: record.clone(), have: state.holders(record) }
    }

    fn history(
        &self,
        state: &PromisedState<'_>,
        answer: IdempotentResult,
        version: Version,
    ) -> IdempotencyHistory {
        let recent = state.recent();
        self.proposal.idempotency.map_or_else(
            || recent.clone(),
            |request| recent.with(IdempotencyRecord { request, answer, version }),
        )
    }

    fn unknown(&self) -> Verdict {
        Verdict::Unknown { required: self.required(), acked: Vec::new(), failed: Vec::new() }
    }

    // -------------------------------------------------------------------------- accepting, writing

    /// Sends the found state unchanged under this ballot. If it may have been chosen, it now is.
    fn accept_again(
        &mut self,
        state: PromisedState<'_>,
        verdict: Verdict,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let op = state.accepted.map_or(NO_OPERATION, |a| a.op);
        let (record, recent) = (state.base().cloned(), state.recent().clone());
        self.accept(Accepted { ballot: self.ballot, op, record, recent }, verdict, reachability)
    }

    fn accept(
        &mut self,
        accepted: Accepted,
        verdict: Verdict,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let mut replies = Replies::new(Arc::clone(&self.placement));
        let to = replies.start(reachability);
        if !to.is_empty() {
            let may_decide = accepted.op == self.proposal.op || self.proposal.idempotency.is_some();
            self.first_sent = self.first_sent.or(may_decide.then_some(self.ballot));
            let (ballot, op, version) = (self.ballot, accepted.op, accepted.version());
            self.sent.push(SentAccept { ballot, op, version, verdict: verdict.clone() });
        }
        let accepted = Box::new(accepted);
        let request = ReplicaRequest::Accept {
            key: self.proposal.key.clone(),
            accepted: accepted.clone(),
            next: self.next,
        };
        self.round = ProposerPhase::Accept { replies, accepted, verdict };
        self.send_or_fail(to, request)
    }

    /// Continues with the write, after a majority accepted the state.
    fn on_chosen(&mut self) -> ProposerStep {
        let ProposerPhase::Accept { accepted, verdict, .. } =
            std::mem::replace(&mut self.round, ProposerPhase::Idle)
        else {
            return ProposerStep::Wait;
        };
        match accepted.record {
            Some(record) => {
                self.round = ProposerPhase::Write { verdict };
                ProposerStep::Write { record, have: SmallVec::new() }
            }
            None => ProposerStep::Done(verdict),
        }
    }

    fn send_or_fail(
        &mut self,
        to: SmallVec<[NodeNum; 4]>,
        request: ReplicaRequest,
    ) -> ProposerStep {
        if to.is_empty() { self.on_majority_lost() } else { ProposerStep::Send { to, request } }
    }

    /// Handles a round without a majority. A preempted operation tries a higher ballot. If replicas
    /// are unreachable and no accept was sent, the operation ends.
    fn on_majority_lost(&mut self) -> ProposerStep {
        let verdict = self.give_up();
        if let Verdict::Unavailable { .. } = verdict {
            return ProposerStep::Done(verdict);
        }
        if let Verdict::Unknown { acked, failed, .. } = verdict {
            (self.acked, self.failed) = (acked, failed);
        }
        self.next_ballot()
    }

    fn next_ballot(&mut self) -> ProposerStep {
        self.round = ProposerPhase::Idle;
        if self.ballots >= BALLOTS_MAX && self.first_sent.is_none() {
            return ProposerStep::Done(self.give_up());
        }
        ProposerStep::BackOff {
            above: self.preempted_by.map_or(self.ballot.hlc, |b| b.hlc.max(self.ballot.hlc)),
        }
    }
}
