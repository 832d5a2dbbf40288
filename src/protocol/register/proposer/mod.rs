//! The Paxos proposer: it turns "check the condition, then write" into one atomic step.
//!
//! Each attempt has a unique *ballot* and three rounds, each of which needs a majority:
//! 1. **Prepare.** Replicas promise to reject lower ballots, and return what they have.
//! 2. **Accept.** The proposer evaluates the condition and sends the new state. Once a majority has
//!    accepted it, the state is *chosen*.
//! 3. **Write.** Replicas store the record in their rows, where ordinary reads see it.
//!
//! Suppose that Alice and Bob both try to create the same lock, and Bob has the higher ballot. If a
//! majority has already accepted Alice's state, Bob's prepare finds it and his condition fails. If
//! his prepare arrives first, her accept is rejected: she is *preempted*. She pauses, retries with
//! a higher ballot, and finds his lock.
//!
//! Operations that wait for the same key share a ballot, and take effect in order (`decision`).
//! Each gets its own result, its *verdict*.
//!
//! Conditions are evaluated against the *base*, which is the newest record in the promises. A newer
//! state that was accepted under the highest ballot takes precedence, because it may be chosen but
//! not yet written. An expired value is replaced by its tombstone.
//!
//! Invariants:
//! - An operation takes effect once. If a ballot finds an accepted state of its own state machine,
//!   it completes that state. Another state may be built on its own, if that state's ballot is
//!   above the *first* accept. The verdict is then [`Verdict::Unknown`], unless an
//!   `Idempotency-Key` shows what happened. The last accept is not a safe limit: a state built on
//!   the first one may be unseen then, and reappear later.
//! - `ConditionFailed` and `Unfit` need a base that stays. A majority has it in its rows, or
//!   accepts it again under this ballot and then stores it. An operation that has sent an accept
//!   needs the latter, which also ends that accept. An expired value needs the latter, because rows
//!   may have its tombstone before a majority accepts it.
//! - Before the first accept, every verdict except success means that nothing was written. An
//!   accept that every replica has rejected does not count.

mod decision;
mod earlier_attempts;
mod kept_ballots;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::{
    Accepted, Ballot, Condition, Hlc, Key, Level, NodeNum, OpId, Promise, Proposal, Record,
    ReplicaReply, ReplicaRequest, ReplicaResult, ReplyError, Verdict, Version,
};
use smallvec::SmallVec;
use uuid::Uuid;

use crate::peers::median_clock::MedianTime;
use crate::quorum::{QuorumState, ReachabilityOf, Replies, Reply};
use crate::register::promised_state::PromisedState;
use crate::topology::ring::Placement;
use decision::Decision;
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
    Send { to: SmallVec<[NodeNum; 4]>, request: ReplicaRequest },
    /// Send this request to each of these nodes, and call [`ProposerMachine::write`] without
    /// waiting.
    Remember { to: SmallVec<[NodeNum; 4]>, request: ReplicaRequest },
    /// Write this record to a majority of home replicas, then call [`ProposerMachine::on_written`].
    /// The nodes in `have` have it already, and every `Superseded` is an acknowledgement.
    Write { record: Record, have: SmallVec<[NodeNum; 4]> },
    /// Pause, longer each time, then call [`ProposerMachine::prepare`] with a ballot above this.
    BackOff { above: Hlc },
    /// The verdicts, in the order of the operations.
    Done(Vec<Verdict>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ProposerPhase {
    Idle,
    Prepare(Replies<Box<Promise>>),
    Accept { replies: Replies<()>, accepted: Box<Accepted>, verdicts: Vec<Verdict> },
    Write { verdicts: Vec<Verdict> },
}

/// The state of the operations that are decided together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ProposerMachine {
    placement: Arc<Placement>,
    key: Key,
    proposals: Vec<Proposal>,
    /// The indexes of the operations whose deadline has passed.
    withdrawn: Vec<usize>,
    /// How long results are kept. `None` if the cluster cannot keep them by time yet.
    results_kept_ms: Option<u64>,
    /// Without a record, the write builds on this version or the purge floor, if that is greater.
    base_version: Version,
    /// Every write builds on this version, unless the key has a newer one.
    base_after_loss: Version,
    /// The replica whose promise is awaited even after those of a majority.
    awaited: Option<NodeNum>,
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
    /// The key's record (or tombstone) as this ballot found or made it. `None` before that, and if
    /// the ballot completes an earlier state.
    current: Option<Option<Record>>,
    /// The highest ballot that a replica promised instead.
    preempted_by: Option<Ballot>,
    /// The replies of the last round that failed.
    acked: Vec<NodeNum>,
    failed: Vec<(NodeNum, ReplyError)>,
}

impl ProposerMachine {
    /// Creates the state machine for operations of this key. `base_version` is the cluster's
    /// [`Version::base_of`]. Without `results_kept_ms`, there must be no more operations than a
    /// register has last results.
    pub fn new(
        placement: Arc<Placement>,
        key: Key,
        proposals: Vec<Proposal>,
        base_version: Version,
        results_kept_ms: Option<u64>,
    ) -> Self {
        Self {
            placement,
            key,
            proposals,
            withdrawn: Vec::new(),
            results_kept_ms,
            base_version,
            base_after_loss: Version::default(),
            awaited: None,
            ballot: Ballot::default(),
            next: Ballot::default(),
            is_kept: false,
            written: Hlc::ZERO,
            ttl_from: None,
            ballots: 0,
            round: ProposerPhase::Idle,
            sent: Vec::new(),
            current: None,
            preempted_by: None,
            acked: Vec::new(),
            failed: Vec::new(),
        }
    }

    /// Names the proposing node. To settle its register, it waits for its own promise: with the
    /// slowest disk, it would never be in the first majority.
    #[must_use]
    pub fn proposed_by(self, node: NodeNum) -> Self {
        let settles = self.proposals.iter().any(|p| p.condition == Condition::settling());
        Self { awaited: settles.then_some(node), ..self }
    }

    /// Sets the version above which writes continue, because earlier ones may be lost.
    pub fn continue_above(&mut self, base: Version) {
        self.base_after_loss = base;
    }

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
        self.next = next;
        self.is_kept = false;
        self.ballots += 1;
        self.current = None;
        self.ballot = ballot;

        // Ask the home replicas for a promise. Fallbacks never vote, since majorities must overlap.
        let mut replies = Replies::new(Arc::clone(&self.placement));
        let to = replies.start(reachability);
        self.round = ProposerPhase::Prepare(replies);
        let results_of = self.proposals.iter().filter_map(|p| Some(p.idempotency?.key)).collect();
        self.send_or_fail(to, ReplicaRequest::Prepare { key: self.key.clone(), ballot, results_of })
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
        now: MedianTime,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        // Remember the highest competing ballot, which a retry has to exceed.
        if let Ok(ReplicaReply::Preempted { promised }) = &reply {
            self.preempted_by = self.preempted_by.max(Some(*promised));
        }

        // Count the reply toward the current round.
        let (state, needs_slow_replica) = match &mut self.round {
            ProposerPhase::Prepare(replies) => {
                let promise = match reply {
                    Ok(ReplicaReply::Promised(promise)) => Reply::Given(promise),
                    other => Reply::failed(&other),
                };
                replies.on_reply(from, promise);
                if self.awaited.is_some_and(|node| replies.awaits(node)) {
                    return ProposerStep::Wait;
                }
                (replies.state(), replies.needs_slow_replica())
            }
            ProposerPhase::Accept { replies, .. } => {
                let accepted = match reply {
                    Ok(ReplicaReply::Accepted) => Reply::Given(()),
                    other => Reply::failed(&other),
                };
                replies.on_reply(from, accepted);
                // An accept that every replica rejects can never take effect, so it is forgotten.
                match replies.is_rejected_by_all() {
                    None => return ProposerStep::Wait,
                    Some(true) => drop(self.sent.pop_if(|sent| sent.ballot == self.ballot)),
                    Some(false) => {}
                }
                // An accept that is given up may leave its outcome unknown.
                (replies.state(), false)
            }
            ProposerPhase::Idle | ProposerPhase::Write { .. } => return ProposerStep::Wait,
        };

        // A majority of promises leads to the accept round, and a majority of accepts to the write.
        match state {
            // A higher ballot at the fast replicas is quicker than the reply of the slow one.
            QuorumState::Waiting if needs_slow_replica && self.preempted_by > Some(self.ballot) => {
                self.on_majority_lost()
            }
            QuorumState::Waiting => ProposerStep::Wait,
            QuorumState::Failed => self.on_majority_lost(),
            QuorumState::Met if matches!(self.round, ProposerPhase::Prepare(_)) => {
                self.judge(now, reachability)
            }
            QuorumState::Met => self.on_chosen(reachability),
        }
    }

    /// Handles the end of a write: the nodes that acknowledged, or the reasons for a failure.
    pub fn on_written(
        &mut self,
        acked: Result<Vec<NodeNum>, Vec<(NodeNum, ReplyError)>>,
    ) -> ProposerStep {
        let ProposerPhase::Write { mut verdicts } =
            std::mem::replace(&mut self.round, ProposerPhase::Idle)
        else {
            return ProposerStep::Wait;
        };
        match acked {
            Ok(nodes) => {
                for verdict in &mut verdicts {
                    if let Verdict::Applied { acked, .. } = verdict {
                        acked.clone_from(&nodes);
                    }
                }
                ProposerStep::Done(verdicts)
            }
            Err(failed) => {
                self.failed = failed;
                self.next_ballot()
            }
        }
    }

    /// Ends one operation at its deadline, and returns its verdict. No later state has its write.
    pub fn withdraw(&mut self, index: usize) -> Verdict {
        self.withdrawn.push(index);
        self.verdict_now(index)
    }

    /// Returns the verdicts if no more steps follow.
    pub fn give_up(&self) -> Vec<Verdict> {
        (0..self.proposals.len()).map(|index| self.verdict_now(index)).collect()
    }

    /// Returns [`Verdict::Unknown`] after an accept that may still decide the operation,
    /// [`Verdict::Conflict`] if the last ballot was preempted, else [`Verdict::Unavailable`].
    fn verdict_now(&self, index: usize) -> Verdict {
        let required = self.required();
        let (acked, failed) = self.last_replies();
        if self.may_have_written(index) {
            Verdict::Unknown { required, acked, failed }
        } else if self.preempted_by >= Some(self.ballot) {
            Verdict::Conflict
        } else {
            Verdict::Unavailable { required, acked, failed }
        }
    }

    fn last_replies(&self) -> (Vec<NodeNum>, Vec<(NodeNum, ReplyError)>) {
        match &self.round {
            ProposerPhase::Prepare(replies) => replies.given_and_failed(),
            ProposerPhase::Accept { replies, .. } => replies.given_and_failed(),
            ProposerPhase::Idle | ProposerPhase::Write { .. } => {
                (self.acked.clone(), self.failed.clone())
            }
        }
    }

    // ------------------------------------------------------------------------------------- judging

    /// Decides what to propose, once a majority has promised.
    fn judge(&mut self, now: MedianTime, reachability: ReachabilityOf<'_>) -> ProposerStep {
        let ProposerPhase::Prepare(replies) =
            std::mem::replace(&mut self.round, ProposerPhase::Idle)
        else {
            return ProposerStep::Wait;
        };

        // 1. Work out the current state of the key from the promises.
        let state = PromisedState::of(&replies, now.earlier);
        if self.is_outdated(&state) {
            return self.next_ballot();
        }

        // 2. If an earlier ballot of ours left this state, finish it rather than apply it twice.
        if let Some(verdicts) = self.found_again(&state) {
            return self.accept_again(&state, verdicts, reachability);
        }
        if self.is_preempted(&state) {
            return self.next_ballot();
        }

        // 3. Evaluate the conditions, and apply the operations whose conditions hold.
        let decision = self.decide(&state, now);
        if decision.verdicts.iter().all(|verdict| matches!(verdict, Verdict::Unknown { .. })) {
            return ProposerStep::Done(decision.verdicts);
        }
        self.current = Some(decision.current.clone());
        if !self.needs_accept(&state, &decision) {
            return self.settle(&state, decision.verdicts);
        }

        // 4. Ask the replicas to accept the resulting state.
        let Decision { current, has_written, recent, verdicts } = decision;
        // A base keeps the ID of the accept that made it, whose state machine may still look for
        // it. Under a new ID, a rejection accepted again could pass for an applied write.
        let origin = state.base_state().filter(|a| a.record == current);
        let op = if has_written { self.new_op() } else { origin.map_or(NO_OPERATION, |a| a.op) };
        let accepted = Accepted { ballot: self.ballot, op, record: current, recent };
        self.accept(accepted, has_written, verdicts, reachability)
    }

    /// Whether the verdicts need a chosen state. Otherwise a base in the rows of a majority is
    /// enough.
    fn needs_accept(&self, state: &PromisedState<'_>, decision: &Decision) -> bool {
        let is_expiry_pending = |r: &Record| r.version.is_expiry() && !state.is_chosen(r);
        decision.has_written
            || self.proposals.iter().any(|proposal| proposal.idempotency.is_some())
            || self.may_have_written_any()
            || state.has_unwritten()
            || decision.current.as_ref().is_some_and(is_expiry_pending)
    }

    /// Returns an ID for one accept. Two accepts may reach one version with other verdicts.
    fn new_op(&self) -> OpId {
        let first = self.proposals.first().map_or(0, |proposal| proposal.op.0.as_u128());
        OpId(Uuid::from_u128(first.wrapping_add((self.sent.len() as u128) << 64)))
    }

    /// Returns the verdicts without an accept, once a majority has the base in its rows.
    fn settle(&mut self, state: &PromisedState<'_>, verdicts: Vec<Verdict>) -> ProposerStep {
        let Some(record) = state.row.filter(|_| !state.is_unanimous()) else {
            return ProposerStep::Done(verdicts);
        };
        self.round = ProposerPhase::Write { verdicts };
        ProposerStep::Write { record: record.clone(), have: state.holders(record) }
    }

    fn unknown(&self) -> Verdict {
        Verdict::Unknown { required: self.required(), acked: Vec::new(), failed: Vec::new() }
    }

    // -------------------------------------------------------------------------- accepting, writing

    /// Sends the found state unchanged under this ballot. If it may have been chosen, it now is.
    fn accept_again(
        &mut self,
        state: &PromisedState<'_>,
        verdicts: Vec<Verdict>,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let op = state.accepted.map_or(NO_OPERATION, |a| a.op);
        let record = state.base().cloned();
        let recent = state.recent().clone();
        let accepted = Accepted { ballot: self.ballot, op, record, recent };
        self.accept(accepted, false, verdicts, reachability)
    }

    /// Starts the accept round. `is_new` says whether this ballot created the record.
    fn accept(
        &mut self,
        accepted: Accepted,
        is_new: bool,
        verdicts: Vec<Verdict>,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        let mut replies = Replies::new(Arc::clone(&self.placement));
        let to = replies.start(reachability);
        if !to.is_empty() {
            let made = is_new.then(|| (accepted.op, accepted.version()));
            self.sent.push(SentAccept { ballot: self.ballot, made, verdicts: verdicts.clone() });
        }
        let key = self.key.clone();
        let accepted = Box::new(accepted);
        let request = ReplicaRequest::Accept { key, accepted: accepted.clone(), next: self.next };
        self.round = ProposerPhase::Accept { replies, accepted, verdicts };
        self.send_or_fail(to, request)
    }

    /// Continues after a majority accepted the state. Its older results go to the replicas first.
    fn on_chosen(&mut self, reachability: ReachabilityOf<'_>) -> ProposerStep {
        match &self.round {
            ProposerPhase::Accept { accepted, .. } if !accepted.recent.overflow().is_empty() => {
                let key = self.key.clone();
                let results = accepted.recent.overflow().to_vec();
                let to = Replies::<()>::new(Arc::clone(&self.placement)).start(reachability);
                ProposerStep::Remember { to, request: ReplicaRequest::Remember { key, results } }
            }
            _ => self.write(),
        }
    }

    /// Continues with the write of the chosen state.
    pub fn write(&mut self) -> ProposerStep {
        let ProposerPhase::Accept { accepted, verdicts, .. } =
            std::mem::replace(&mut self.round, ProposerPhase::Idle)
        else {
            return ProposerStep::Wait;
        };
        match accepted.record {
            Some(record) => {
                self.round = ProposerPhase::Write { verdicts };
                ProposerStep::Write { record, have: SmallVec::new() }
            }
            None => ProposerStep::Done(verdicts),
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
        if self.may_have_written_any() {
            (self.acked, self.failed) = self.last_replies();
        } else if self.preempted_by < Some(self.ballot) {
            return ProposerStep::Done(self.give_up());
        }
        self.next_ballot()
    }

    /// Backs off before a retry, so that competing proposers do not keep preempting each other.
    fn next_ballot(&mut self) -> ProposerStep {
        self.round = ProposerPhase::Idle;
        if self.ballots >= BALLOTS_MAX && !self.may_have_written_any() {
            return ProposerStep::Done(self.give_up());
        }
        ProposerStep::BackOff {
            above: self.preempted_by.map_or(self.ballot.hlc, |b| b.hlc.max(self.ballot.hlc)),
        }
    }
}
