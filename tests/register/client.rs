//! A client and its coordinator. They drive the production state machines, and only send requests
//! and handle replies.

use std::sync::Arc;

use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::median_clock::MedianTime;
use a3_protocol::quorum::{
    QuorumState, Reachability, ReadMachine, ReadToSend, WriteMachine, WriteState, WriteToSend,
};
use a3_protocol::register::{ProposerMachine, ProposerStep};
use a3_protocol::topology::ring::Placement;
use a3_types::{
    Addition, Ballot, Condition, Content, Edit, EntityTags, Hlc, IdempotencyId, Key, Level,
    NewContent, NodeNum, OpId, Proposal, Record, ReplicaRequest, ReplicaResult, Update,
    UpdateError, Verdict, Version, Writer, read_counter,
};
use uuid::Uuid;

use crate::spec::{Asks, Change, Conditional, Op, Said};

/// No value expires in these tests.
const NOW: Hlc = Hlc(1);

/// A request in flight, and the replica that it is for.
pub(crate) type Message = (NodeNum, ReplicaRequest);

/// The current activity of a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Doing {
    /// The client is idle, or it has finished all its operations.
    Nothing,
    Proposing(Box<ProposerMachine>),
    /// Writes the accepted state to the rows, where reads see it.
    Committing(Box<ProposerMachine>, Box<WriteMachine>),
    /// Waits between two ballots.
    Pausing(Box<ProposerMachine>),
    /// Reads for a read, or for the first round of a write.
    Reading(Box<ReadMachine>, Op),
    /// Writes for a read repair, or for the second round of a write. Then it returns this result.
    Writing(Box<WriteMachine>, Said),
}

/// The result of a step.
#[derive(Debug)]
pub(crate) enum Came {
    Nothing,
    Said(Said),
    /// `None` is an unknown result.
    SaidBoth([Option<Said>; 2]),
    /// The result is unknown, and the operation stays in progress for the rest of the run.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    me: u16,
    placement: Arc<Placement>,
    /// The number of operations that were started.
    pub(crate) begun: usize,
    doing: Doing,
    ballots_left: u32,
    /// A ballot that replicas promised during the last operation.
    unused_ballot: Option<Ballot>,
    /// The current operation, until its first message arrives. Nothing reveals an earlier start.
    pub(crate) unheard: Option<Op>,
    /// Whether no message of the current round has arrived.
    fresh: bool,
    /// Messages of the current round without a reply.
    pub(crate) open: Vec<Message>,
    /// Messages of earlier rounds, which may still arrive.
    pub(crate) late: Vec<Message>,
    /// The last record that the client received. Its next condition may name this record.
    seen: Option<(u8, Version)>,
    /// The newest version that was reported as applied.
    pub(crate) applied: Option<Version>,
    /// The version of the write that created the key, if the client received that result.
    pub(crate) created: Option<Version>,
}

pub(crate) fn key() -> Key {
    Key::new("k").unwrap()
}

pub(crate) fn record(version: Version, value: Option<u8>) -> Record {
    let content = value.map_or(Content::Tombstone, |v| Content::value(v.to_string()));
    Record::seal(&key(), version, version.hlc, content)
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
        let doing = Doing::Nothing;
        let (open, late) = (Vec::new(), Vec::new());
        Self {
            me,
            placement,
            begun: 0,
            doing,
            ballots_left: 0,
            unused_ballot: None,
            unheard: None,
            fresh: false,
            open,
            late,
            seen,
            applied: None,
            created: None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.doing == Doing::Nothing
    }

    pub(crate) fn is_pausing(&self) -> bool {
        matches!(self.doing, Doing::Pausing(_))
    }

    pub(crate) fn has_ballots_left(&self) -> bool {
        self.ballots_left > 0
    }

    /// Whether a timeout would change the state of the client.
    pub(crate) fn may_lose_patience(&self) -> bool {
        match &self.doing {
            Doing::Proposing(_) | Doing::Committing(..) => true,
            Doing::Reading(machine, _) => {
                machine.copies().len() + machine.failed().len()
                    < self.placement.home_replicas().len()
            }
            _ => false,
        }
    }

    /// Whether a timeout may lead to a new result. This restricts [`Client::may_lose_patience`] to
    /// the start of a round: a later timeout has the same effect, because sent messages may still
    /// arrive. A ballot without promises acts as if it had never started.
    pub(crate) fn may_lose_patience_at_once(&self) -> bool {
        let prepares = self.open.iter().any(|(_, m)| matches!(m, ReplicaRequest::Prepare { .. }));
        self.fresh && !prepares && self.may_lose_patience()
    }

    /// Returns the planned operation. Its condition names the value that the client last saw, or
    /// requires that there is none.
    pub(crate) fn op(&self, planned: Op) -> Op {
        match planned {
            Op::Propose(Conditional { asks: Asks::Is(_), change, key: None }) => {
                let asks = self.seen.map_or(Asks::Absent, |(seen, _)| Asks::Is(seen));
                Op::Propose(Conditional { asks, change, key: None })
            }
            other => other,
        }
    }

    /// Starts an operation.
    pub(crate) fn start(&mut self, op: Op, ballots: u32, clock: &mut Hlc) -> Came {
        self.begun += 1;
        self.unheard = Some(op);
        self.ballots_left = ballots;
        let proposals = match op {
            Op::Propose(write) => vec![self.proposal(write)],
            Op::Both(first, second) => vec![self.proposal(first), self.proposal(second)],
            Op::Read | Op::Write(_) => {
                let mut machine =
                    ReadMachine::new(Arc::clone(&self.placement), Level::Linearizable, NOW, false);
                let asks = machine.start(&ClusterHealthView::new(NodeNum(self.me % 3)), &|_| {
                    Reachability::Reachable
                });
                self.doing = Doing::Reading(Box::new(machine), op);
                self.fresh = true;
                self.read(&asks);
                return Came::Nothing;
            }
        };
        let placement = Arc::clone(&self.placement);
        let machine =
            ProposerMachine::new(placement, key(), proposals, Version::default(), Some(1));
        self.doing = Doing::Pausing(Box::new(machine));
        self.prepare(clock)
    }

    fn proposal(&self, Conditional { asks, change, key: idempotency }: Conditional) -> Proposal {
        let any = Some(EntityTags::Any);
        let condition = match (asks, self.seen) {
            (Asks::Absent, _) => Condition { if_none_match: any, ..Condition::default() },
            (Asks::Present, _) => Condition { if_match: any, ..Condition::default() },
            (Asks::Is(_), seen) => {
                let tags = EntityTags::Of(seen.iter().map(|(_, version)| *version).collect());
                Condition { if_match: Some(tags), ..Condition::default() }
            }
            (Asks::Nothing, _) => Condition::default(),
        };
        let edit = match change {
            Change::Set(value) => Edit::Write(NewContent::value(value.to_string())),
            Change::Delete => Edit::Write(NewContent::Tombstone),
            Change::AddUpTo(max) => {
                let addition = Addition { max: max.into(), ..Addition::of(1) };
                Edit::Update { update: Update::Add(addition), ttl: None }
            }
        };
        let op = OpId(Uuid::from_u128(u128::from(self.me) << 32 | self.begun as u128));
        let idempotency = idempotency.map(|k| IdempotencyId { key: k.into(), request: k.into() });
        Proposal { key: key(), condition, edit, op, idempotency }
    }

    /// Starts the next ballot.
    pub(crate) fn prepare(&mut self, clock: &mut Hlc) -> Came {
        let Doing::Pausing(mut machine) = self.end_round() else { panic!("it does not pause") };
        self.ballots_left -= 1;
        let mut new = || Ballot { hlc: tick(clock), writer: Writer(self.me.into()) };
        let reachable = |_| Reachability::Reachable;
        let first = new();
        let step = match self.unused_ballot.take() {
            Some(kept) => machine.prepare_kept(kept, first, &reachable),
            None => machine.prepare(first, new(), &reachable),
        };
        self.step(machine, step)
    }

    /// Handles a reply of the current round.
    pub(crate) fn on_answer(
        &mut self,
        from: NodeNum,
        answer: ReplicaResult,
        clock: &mut Hlc,
    ) -> Came {
        self.fresh = false;
        match std::mem::replace(&mut self.doing, Doing::Nothing) {
            Doing::Proposing(mut machine) => {
                let step = machine.on_answer(
                    from,
                    answer,
                    MedianTime { earlier: NOW, later: NOW },
                    &|_| Reachability::Reachable,
                );
                self.step(machine, step)
            }
            Doing::Committing(machine, mut write) => {
                write.on_write(from, &answer, &|_| Reachability::Reachable);
                self.commit(machine, write)
            }
            Doing::Reading(mut machine, op) => {
                let asks = machine.on_answer(from, answer, &|_| Reachability::Reachable);
                self.doing = Doing::Reading(machine, op);
                self.read(&asks);
                self.found(clock)
            }
            Doing::Writing(mut machine, said) => {
                machine.on_write(from, &answer, &|_| Reachability::Reachable);
                self.written(machine, said)
            }
            Doing::Nothing | Doing::Pausing(_) => panic!("nothing was asked"),
        }
    }

    /// Handles a timeout. The round of a register operation fails, and a read asks other replicas.
    pub(crate) fn lose_patience(&mut self, clock: &mut Hlc) -> Came {
        if let Doing::Reading(machine, _) = &mut self.doing {
            let silent: Vec<_> = self.open.iter().map(|(n, _)| *n).collect();
            let asks = machine.on_silence(&silent, &|_| Reachability::Reachable);
            self.read(&asks);
            return self.found(clock);
        }
        let silent = self.open.clone();
        for (node, _) in silent {
            if matches!(self.doing, Doing::Proposing(_) | Doing::Committing(..)) {
                let came = self.on_answer(node, Err(a3_types::PeerError::TimedOut), clock);
                if !matches!(came, Came::Nothing) {
                    return came;
                }
            }
        }
        Came::Nothing
    }

    /// Ends the operation at its deadline.
    pub(crate) fn give_up(&mut self) -> Came {
        let Doing::Pausing(machine) = self.end_round() else { panic!("it does not pause") };
        self.conclude(machine.give_up())
    }

    // ----------------------------------------------------------------------------------- internals

    /// Ends the round, and keeps its accepts and writes as late messages. Late reads change
    /// nothing, and late prepares can only preempt a ballot. Both are dropped.
    fn end_round(&mut self) -> Doing {
        let lasts = |m: &Message| {
            matches!(m.1, ReplicaRequest::Accept { .. } | ReplicaRequest::Write { .. })
        };
        self.late.extend(self.open.drain(..).filter(lasts));
        std::mem::replace(&mut self.doing, Doing::Nothing)
    }

    fn step(&mut self, machine: Box<ProposerMachine>, step: ProposerStep) -> Came {
        if step != ProposerStep::Wait {
            self.end_round();
        }
        match step {
            ProposerStep::Wait => self.doing = Doing::Proposing(machine),
            ProposerStep::Send { to, request } => {
                self.open = to.iter().map(|n| (*n, request.clone())).collect();
                self.fresh = true;
                self.doing = Doing::Proposing(machine);
            }
            ProposerStep::Write { record, have } => {
                let write = self.send_write(record, &have);
                return self.commit(machine, write);
            }
            ProposerStep::Remember { .. } => panic!("so few results stay in the register"),
            ProposerStep::BackOff { .. } => self.doing = Doing::Pausing(machine),
            ProposerStep::Done(verdicts) => {
                self.unused_ballot = machine.unused_ballot();
                return self.conclude(verdicts);
            }
        }
        Came::Nothing
    }

    fn send_write(&mut self, record: Record, have: &[NodeNum]) -> Box<WriteMachine> {
        let level = Level::Linearizable;
        self.fresh = true;
        let mut write = WriteMachine::write_back(Arc::clone(&self.placement), level, &record, have);
        for ask in write.start(&|_| Reachability::Reachable) {
            if let WriteToSend::Write { to } = ask {
                self.open.push((to, ReplicaRequest::Write { key: key(), record: record.clone() }));
            }
        }
        Box::new(write)
    }

    fn commit(&mut self, mut machine: Box<ProposerMachine>, write: Box<WriteMachine>) -> Came {
        let written = match write.state() {
            WriteState::Met => Ok(write.acked().collect()),
            WriteState::Failed => Err(write.failed()),
            WriteState::Waiting | WriteState::Restamp { .. } => {
                self.doing = Doing::Committing(machine, write);
                return Came::Nothing;
            }
        };
        let step = machine.on_written(written);
        self.step(machine, step)
    }

    fn read(&mut self, asks: &[ReadToSend]) {
        let request = |a: &ReadToSend| {
            (a.to, ReplicaRequest::Read { key: key(), part: a.part, hints: a.hints })
        };
        self.open.extend(asks.iter().map(request));
    }

    /// Continues once a read has enough replies. A read repairs copies that differ, and a write
    /// takes a version above the one that it found.
    fn found(&mut self, clock: &mut Hlc) -> Came {
        let Doing::Reading(machine, op) = &self.doing else { panic!("it does not read") };
        if machine.state() == QuorumState::Waiting {
            return Came::Nothing;
        }
        let (machine, op) = (machine.clone(), *op);
        self.end_round();
        match (op, machine.state()) {
            (_, QuorumState::Failed) => Came::Unknown,
            (Op::Write(value), _) => {
                let version = Version::plain(tick(clock), Writer(self.me.into()));
                assert!(
                    machine.record().is_none_or(|r| r.version < version),
                    "the clock observes what it reads"
                );
                let write = self.send_write(record(version, Some(value)), &[]);
                self.written(write, Said::Written)
            }
            _ => {
                let found = machine.record().cloned();
                let value = value_of(found.as_ref());
                self.note(found.as_ref());
                match found.filter(|_| machine.needs_repair()) {
                    None => Came::Said(Said::Found(value)),
                    Some(record) => {
                        let write = self.send_write(record, &machine.up_to_date());
                        self.written(write, Said::Found(value))
                    }
                }
            }
        }
    }

    fn written(&mut self, machine: Box<WriteMachine>, said: Said) -> Came {
        match machine.state() {
            WriteState::Met => {
                self.end_round();
                Came::Said(said)
            }
            WriteState::Failed => Came::Unknown,
            WriteState::Waiting | WriteState::Restamp { .. } => {
                self.doing = Doing::Writing(machine, said);
                Came::Nothing
            }
        }
    }

    fn note(&mut self, record: Option<&Record>) {
        let value = value_of(record);
        self.seen = record.and_then(|r| value.map(|v| (v, r.version)));
    }

    fn conclude(&mut self, verdicts: Vec<Verdict>) -> Came {
        self.end_round();
        self.ballots_left = 0;
        match verdicts.into_iter().map(|verdict| self.said(verdict)).collect::<Vec<_>>()[..] {
            [Some(said)] => Came::Said(said),
            [first, second] => Came::SaidBoth([first, second]),
            _ => Came::Unknown,
        }
    }

    /// Returns `None` if the result is unknown.
    fn said(&mut self, verdict: Verdict) -> Option<Said> {
        Some(match verdict {
            Verdict::Applied { version, created, value, .. } => {
                self.applied = self.applied.max(Some(version));
                self.created = created.then_some(version).or(self.created);
                let added = value.map(|sum| Said::Added { created, sum: number(&sum) });
                added.unwrap_or(Said::Applied { created })
            }
            Verdict::Unfit { error: UpdateError::OutOfRange { counter }, .. } => {
                Said::OutOfRange(counter.try_into().unwrap())
            }
            Verdict::Unfit { error, .. } => panic!("{error}"),
            Verdict::ConditionFailed { current } => {
                self.note(current.as_ref());
                Said::Failed(value_of(current.as_ref()))
            }
            Verdict::FailedBefore { .. } => Said::FailedBefore,
            Verdict::KeyReused
            | Verdict::Conflict
            | Verdict::Exhausted
            | Verdict::Unavailable { .. } => Said::Not,
            Verdict::Unknown { .. } => return None,
        })
    }
}
