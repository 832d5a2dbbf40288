//! A client and its coordinator. They drive the production state machines, and only send requests
//! and handle replies.

use std::sync::Arc;

use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::median_clock::MedianTime;
use a3_protocol::quorum::{
    QuorumState, Reachability, ReadMachine, ReadToSend, WriteMachine, WriteState, WriteToSend,
};
use a3_protocol::register::{BatchContext, ProposerMachine, ProposerStep};
use a3_protocol::topology::ring::Placement;
use a3_types::{
    Addition, Ballot, Condition, Content, Edit, EntityTags, Hlc, IdempotencyId, Key, Level,
    NewContent, NodeNum, OpId, Proposal, Record, ReplicaRequest, ReplicaResult, Update,
    UpdateError, Verdict, Version, WriterId, read_counter,
};
use uuid::Uuid;

use crate::spec::{Change, Conditional, Op, Outcome, Precondition};

/// No value expires in these tests.
const NOW: Hlc = Hlc(1);

/// A request in flight, and the replica that it is for.
pub(crate) type Message = (NodeNum, ReplicaRequest);

/// The current activity of a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// The client is idle, or it has finished all its operations.
    Idle,
    Proposing(Box<ProposerMachine>),
    /// Writes the accepted state to the rows, where reads see it.
    Committing(Box<ProposerMachine>, Box<WriteMachine>),
    /// Waits between two ballots.
    Pausing(Box<ProposerMachine>),
    /// Performs a read, or the first round of a write.
    Reading(Box<ReadMachine>, Op),
    /// Performs a read repair or the second round of a write, and then returns the given result.
    Writing(Box<WriteMachine>, Outcome),
}

/// The result of a step.
#[derive(Debug)]
pub(crate) enum StepResult {
    Nothing,
    Outcome(Outcome),
    /// `None` is an unknown result.
    Outcomes([Option<Outcome>; 2]),
    /// The result is unknown, and the operation stays in progress for the rest of the run.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    me: u16,
    placement: Arc<Placement>,
    /// The number of operations that were started.
    pub(crate) started_ops: usize,
    phase: Phase,
    ballots_left: u32,
    /// A ballot that replicas promised during the last operation.
    unused_ballot: Option<Ballot>,
    /// The current operation, until its first message arrives. An earlier start is unobservable.
    pub(crate) unrecorded_op: Option<Op>,
    /// Whether no message of the current round has arrived.
    at_round_start: bool,
    /// Messages of the current round without a reply.
    pub(crate) in_flight: Vec<Message>,
    /// Messages of earlier rounds, which may still arrive.
    pub(crate) late: Vec<Message>,
    /// The last record that the client received, which its next condition may refer to.
    seen: Option<(u8, Version)>,
    /// The newest version that was reported as applied.
    pub(crate) applied: Option<Version>,
    /// The version of the write that created the key, if the client received that result.
    pub(crate) created: Option<Version>,
    /// Whether the client has abandoned a round although its proposal may still be chosen.
    pub(crate) has_abandoned_accept: bool,
}

pub(crate) fn key() -> Key {
    Key::new("k").unwrap()
}

pub(crate) fn record(version: Version, value: Option<u8>) -> Record {
    let content = value.map_or(Content::Tombstone, |v| Content::value(v.to_string()));
    Record::new(&key(), version, version.hlc, content)
}

pub(crate) fn value_of(record: Option<&Record>) -> Option<u8> {
    match &record?.content {
        Content::Value { bytes, .. } => Some(number(bytes)),
        Content::Tombstone => None,
    }
}

/// Values are decimal text, so that additions work on them.
fn number(text: &[u8]) -> u8 {
    read_counter(text).unwrap().try_into().unwrap()
}

/// Returns a new timestamp, which no client has used.
fn tick(clock: &mut Hlc) -> Hlc {
    *clock = clock.next();
    *clock
}

impl Client {
    pub(crate) fn new(me: u16, placement: Arc<Placement>, seen: Option<(u8, Version)>) -> Self {
        Self {
            me,
            placement,
            started_ops: 0,
            phase: Phase::Idle,
            ballots_left: 0,
            unused_ballot: None,
            unrecorded_op: None,
            at_round_start: false,
            in_flight: Vec::new(),
            late: Vec::new(),
            seen,
            applied: None,
            created: None,
            has_abandoned_accept: false,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    pub(crate) fn is_pausing(&self) -> bool {
        matches!(self.phase, Phase::Pausing(_))
    }

    pub(crate) fn has_ballots_left(&self) -> bool {
        self.ballots_left > 0
    }

    /// Whether a timeout would change the state of the client.
    pub(crate) fn can_time_out(&self) -> bool {
        match &self.phase {
            Phase::Proposing(_) | Phase::Committing(..) => true,
            Phase::Reading(machine, _) => {
                machine.copies().len() + machine.failures().len()
                    < self.placement.home_replicas().len()
            }
            _ => false,
        }
    }

    /// Whether a timeout may lead to a new result. This restricts [`Client::can_time_out`] to
    /// the start of a round: a later timeout has the same effect, because sent messages may still
    /// arrive. A ballot without promises acts as if it had never started.
    pub(crate) fn can_time_out_at_round_start(&self) -> bool {
        let prepares =
            self.in_flight.iter().any(|(_, m)| matches!(m, ReplicaRequest::Prepare { .. }));
        self.at_round_start && !prepares && self.can_time_out()
    }

    /// Fills in a planned operation's condition with the value that the client last saw. If it saw
    /// none, the condition requires the key to be absent.
    pub(crate) fn op(&self, planned: Op) -> Op {
        match planned {
            Op::Propose(Conditional { precondition: Precondition::Is(_), change, key: None }) => {
                let precondition =
                    self.seen.map_or(Precondition::Absent, |(seen, _)| Precondition::Is(seen));
                Op::Propose(Conditional { precondition, change, key: None })
            }
            other => other,
        }
    }

    pub(crate) fn start(&mut self, op: Op, ballots: u32, clock: &mut Hlc) -> StepResult {
        self.started_ops += 1;
        self.unrecorded_op = Some(op);
        self.ballots_left = ballots;

        let proposals = match op {
            Op::Propose(write) => vec![self.proposal(write)],
            Op::Both(first, second) => vec![self.proposal(first), self.proposal(second)],
            Op::Read | Op::Write(_) => {
                let mut machine =
                    ReadMachine::new(Arc::clone(&self.placement), Level::Linearizable, NOW, false);
                let requests = machine
                    .start(&ClusterHealthView::new(NodeNum(self.me % 3)), &|_| {
                        Reachability::Reachable
                    });
                self.phase = Phase::Reading(Box::new(machine), op);
                self.at_round_start = true;
                self.read(&requests);
                return StepResult::Nothing;
            }
        };

        let placement = Arc::clone(&self.placement);
        let context = BatchContext {
            proposer: NodeNum(1),
            started_at: Hlc::ZERO,
            base_version: Version::default(),
            result_retention_ms: 1,
        };
        let machine = ProposerMachine::new(placement, key(), proposals, context);
        self.phase = Phase::Pausing(Box::new(machine));
        self.prepare(clock)
    }

    fn proposal(
        &self,
        Conditional { precondition, change, key: idempotency }: Conditional,
    ) -> Proposal {
        let any = Some(EntityTags::Any);
        let condition = match (precondition, self.seen) {
            (Precondition::Absent, _) => Condition { if_none_match: any, ..Condition::default() },
            (Precondition::Present, _) => Condition { if_match: any, ..Condition::default() },
            (Precondition::Is(_), seen) => {
                let tags = EntityTags::Of(seen.iter().map(|(_, version)| *version).collect());
                Condition { if_match: Some(tags), ..Condition::default() }
            }
            (Precondition::Nothing, _) => Condition::default(),
        };

        let edit = match change {
            Change::Set(value) => Edit::Write(NewContent::value(value.to_string())),
            Change::Delete => Edit::Write(NewContent::Tombstone),
            Change::AddUpTo(max) => {
                let addition = Addition { max: max.into(), ..Addition::new(1) };
                Edit::Update { update: Update::Add(addition), ttl: None }
            }
        };

        let op = OpId(Uuid::from_u128(u128::from(self.me) << 32 | self.started_ops as u128));
        let idempotency = idempotency.map(|k| IdempotencyId { key: k.into(), request: k.into() });
        Proposal { key: key(), condition, edit, op, idempotency }
    }

    /// Starts the next ballot.
    pub(crate) fn prepare(&mut self, clock: &mut Hlc) -> StepResult {
        let Phase::Pausing(mut machine) = self.end_round() else {
            panic!("the client is not paused")
        };
        self.ballots_left -= 1;

        let mut new = || Ballot { hlc: tick(clock), writer: WriterId(self.me.into()) };
        let reachable = |_| Reachability::Reachable;
        let first = new();
        let step = match self.unused_ballot.take() {
            Some(kept) => machine.prepare_with_reused_ballot(kept, first, &reachable),
            None => machine.prepare(first, new(), &reachable),
        };
        self.step(machine, step)
    }

    /// Handles a reply of the current round.
    pub(crate) fn on_reply(
        &mut self,
        from: NodeNum,
        reply: ReplicaResult,
        clock: &mut Hlc,
    ) -> StepResult {
        self.at_round_start = false;
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Proposing(mut machine) => {
                let step =
                    machine.on_reply(from, reply, MedianTime { earlier: NOW, later: NOW }, &|_| {
                        Reachability::Reachable
                    });
                self.step(machine, step)
            }
            Phase::Committing(machine, mut write) => {
                write.on_write_reply(from, &reply, &|_| Reachability::Reachable);
                self.commit(machine, write)
            }
            Phase::Reading(mut machine, op) => {
                let requests = machine.on_reply(from, reply, &|_| Reachability::Reachable);
                self.phase = Phase::Reading(machine, op);
                self.read(&requests);
                self.continue_read(clock)
            }
            Phase::Writing(mut machine, outcome) => {
                machine.on_write_reply(from, &reply, &|_| Reachability::Reachable);
                self.continue_write(machine, outcome)
            }
            Phase::Idle | Phase::Pausing(_) => panic!("received a reply without a request"),
        }
    }

    /// Handles a timeout. The round of a register operation fails, and a read asks other replicas.
    pub(crate) fn time_out(&mut self, clock: &mut Hlc) -> StepResult {
        if let Phase::Reading(machine, _) = &mut self.phase {
            let silent: Vec<_> = self.in_flight.iter().map(|(n, _)| *n).collect();
            let requests = machine.on_replica_timeout(&silent, &|_| Reachability::Reachable);
            self.read(&requests);
            return self.continue_read(clock);
        }

        let silent = self.in_flight.clone();
        for (node, _) in silent {
            if matches!(self.phase, Phase::Proposing(_) | Phase::Committing(..)) {
                let result = self.on_reply(node, Err(a3_types::PeerError::TimedOut), clock);
                if !matches!(result, StepResult::Nothing) {
                    return result;
                }
            }
        }
        StepResult::Nothing
    }

    /// Handles a preemption while the remaining replicas are silent, which may abandon the round.
    pub(crate) fn on_preemption_and_silence(
        &mut self,
        from: NodeNum,
        reply: ReplicaResult,
        clock: &mut Hlc,
    ) -> StepResult {
        let result = self.on_reply(from, reply, clock);
        let Phase::Proposing(machine) = &self.phase else { return result };

        let mut machine = machine.clone();
        let silent: Vec<_> = self.in_flight.iter().map(|(node, _)| *node).collect();
        let step = machine.on_replica_timeout(&silent);
        self.has_abandoned_accept |= step != ProposerStep::Wait && machine.may_have_written_any();
        self.step(machine, step)
    }

    /// Ends the operation at its deadline.
    pub(crate) fn give_up(&mut self) -> StepResult {
        let Phase::Pausing(machine) = self.end_round() else { panic!("the client is not paused") };
        self.conclude(machine.give_up())
    }

    /// Ends the round, and keeps its accepts and writes as late messages. Late reads change
    /// nothing, and late prepares can only preempt a ballot. Both are dropped.
    fn end_round(&mut self) -> Phase {
        let outlives_round = |m: &Message| {
            matches!(m.1, ReplicaRequest::Accept { .. } | ReplicaRequest::Write { .. })
        };
        self.late.extend(self.in_flight.drain(..).filter(outlives_round));
        std::mem::replace(&mut self.phase, Phase::Idle)
    }

    fn step(&mut self, machine: Box<ProposerMachine>, step: ProposerStep) -> StepResult {
        if step != ProposerStep::Wait {
            self.end_round();
        }

        match step {
            ProposerStep::Wait => self.phase = Phase::Proposing(machine),
            ProposerStep::Send { to, request } => {
                self.in_flight = to.iter().map(|n| (*n, request.clone())).collect();
                self.at_round_start = true;
                self.phase = Phase::Proposing(machine);
            }
            ProposerStep::Write { record, have } => {
                let write = self.send_write(record, &have);
                return self.commit(machine, write);
            }
            ProposerStep::Remember { .. } => panic!("all results should fit in the register"),
            ProposerStep::BackOff { .. } => self.phase = Phase::Pausing(machine),
            ProposerStep::Done(verdicts) => {
                self.unused_ballot = machine.unused_ballot();
                return self.conclude(verdicts);
            }
        }
        StepResult::Nothing
    }

    fn send_write(&mut self, record: Record, have: &[NodeNum]) -> Box<WriteMachine> {
        let level = Level::Linearizable;
        self.at_round_start = true;
        let mut write = WriteMachine::write_back(Arc::clone(&self.placement), level, &record, have);
        for request in write.start(&|_| Reachability::Reachable) {
            if let WriteToSend::Write { to } = request {
                self.in_flight
                    .push((to, ReplicaRequest::Write { key: key(), record: record.clone() }));
            }
        }
        Box::new(write)
    }

    fn commit(
        &mut self,
        mut machine: Box<ProposerMachine>,
        write: Box<WriteMachine>,
    ) -> StepResult {
        let written = match write.state() {
            WriteState::Met => Ok(write.acked().collect()),
            WriteState::Failed => Err(write.failures()),
            WriteState::Waiting | WriteState::Restamp { .. } => {
                self.phase = Phase::Committing(machine, write);
                return StepResult::Nothing;
            }
        };

        let step = machine.on_write_result(written);
        self.step(machine, step)
    }

    fn read(&mut self, requests: &[ReadToSend]) {
        let request = |a: &ReadToSend| {
            (a.to, ReplicaRequest::Read { key: key(), part: a.part, hints: a.hints })
        };
        self.in_flight.extend(requests.iter().map(request));
    }

    /// Continues once a read has enough replies. A read repairs stale replicas, while a write picks
    /// a version above the one that it found.
    fn continue_read(&mut self, clock: &mut Hlc) -> StepResult {
        let Phase::Reading(machine, op) = &self.phase else { panic!("the client is not reading") };
        if machine.state() == QuorumState::Waiting {
            return StepResult::Nothing;
        }

        let machine = machine.clone();
        let op = *op;
        self.end_round();

        match (op, machine.state()) {
            (_, QuorumState::Failed) => StepResult::Unknown,
            (Op::Write(value), _) => {
                let version = Version::plain(tick(clock), WriterId(self.me.into()));
                assert!(
                    machine.record().is_none_or(|r| r.version < version),
                    "the clock observes what it reads"
                );
                let write = self.send_write(record(version, Some(value)), &[]);
                self.continue_write(write, Outcome::Written)
            }
            _ => {
                let found = machine.record().cloned();
                let value = value_of(found.as_ref());
                self.remember(found.as_ref());

                match found {
                    Some(record) if machine.needs_repair() => {
                        let write = self.send_write(record, &machine.up_to_date_nodes());
                        self.continue_write(write, Outcome::Found(value))
                    }
                    _ => StepResult::Outcome(Outcome::Found(value)),
                }
            }
        }
    }

    fn continue_write(&mut self, machine: Box<WriteMachine>, outcome: Outcome) -> StepResult {
        match machine.state() {
            WriteState::Met => {
                self.end_round();
                StepResult::Outcome(outcome)
            }
            WriteState::Failed => StepResult::Unknown,
            WriteState::Waiting | WriteState::Restamp { .. } => {
                self.phase = Phase::Writing(machine, outcome);
                StepResult::Nothing
            }
        }
    }

    fn remember(&mut self, record: Option<&Record>) {
        let value = value_of(record);
        self.seen = record.and_then(|r| value.map(|v| (v, r.version)));
    }

    fn conclude(&mut self, verdicts: Vec<Verdict>) -> StepResult {
        self.end_round();
        self.ballots_left = 0;

        let outcomes: Vec<_> = verdicts.into_iter().map(|verdict| self.outcome(verdict)).collect();
        match outcomes[..] {
            [Some(outcome)] => StepResult::Outcome(outcome),
            [first, second] => StepResult::Outcomes([first, second]),
            _ => StepResult::Unknown,
        }
    }

    /// Returns `None` if the result is unknown.
    fn outcome(&mut self, verdict: Verdict) -> Option<Outcome> {
        Some(match verdict {
            Verdict::Applied { version, created, value, .. } => {
                self.applied = self.applied.max(Some(version));
                if created {
                    self.created = Some(version);
                }
                let added = value.map(|sum| Outcome::Added { created, sum: number(&sum) });
                added.unwrap_or(Outcome::Applied { created })
            }
            Verdict::Unfit { error: UpdateError::OutOfRange { counter }, .. } => {
                Outcome::OutOfRange(counter.try_into().unwrap())
            }
            Verdict::Unfit { error, .. } => panic!("{error}"),
            Verdict::ConditionFailed { current } => {
                self.remember(current.as_ref());
                Outcome::Failed(value_of(current.as_ref()))
            }
            Verdict::FailedBefore { .. } => Outcome::FailedBefore,
            Verdict::IdempotencyKeyReused
            | Verdict::Conflict
            | Verdict::MustWait { .. }
            | Verdict::VersionsExhausted
            | Verdict::Unavailable { .. } => Outcome::NotApplied,
            Verdict::Unknown { .. } => return None,
        })
    }
}
