//! In-memory replicas that follow the real acceptor rules, and other helpers for proposer tests.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use uuid::Uuid;

use super::proposer::{BatchContext, ProposerMachine, ProposerStep};
use super::{accept, look_up_results, prepare};
use crate::peers::median_clock::MedianTime;
use crate::quorum::testing::all_up;
pub(super) use crate::quorum::testing::{nodes, placement};
use a3_types::{
    Accepted, Ballot, Condition, Content, EntityTags, Floor, Hlc, IdempotencyHistory,
    IdempotencyRecord, Key, NodeNum, OpId, PeerError, Promise, Proposal, Record, Register,
    ReplicaReply, ReplicaRequest, ReplicaResult, Verdict, Version, WriterId, majority,
};

use crate::replica::{WriteRule, decide_write};
use crate::topology::ring::Placement;

pub(super) const ALL: &[u16] = &[1, 2, 3];
pub(super) const NOW: MedianTime = MedianTime { earlier: Hlc::ZERO, later: Hlc::ZERO };

/// Returns a time on which all clocks agree, in milliseconds since 1970.
pub(super) fn at(ms: u64) -> MedianTime {
    MedianTime { earlier: Hlc::from_ms(ms), later: Hlc::from_ms(ms) }
}

#[derive(Clone, Default)]
pub(super) struct Cell {
    pub(super) row: Option<Record>,
    pub(super) register: Register,
    pub(super) floor: Floor,
    /// The table of results.
    pub(super) results: Vec<IdempotencyRecord>,
}

impl Cell {
    fn on_prepare(
        &mut self,
        ballot: Ballot,
        results_of: &[u128],
        other_results: u64,
    ) -> ReplicaReply {
        let accepted = self.register.accepted.clone();
        let accepted_ballot = accepted.as_ref().map(|state| state.ballot);
        if let Err(promised) =
            prepare(self.register.promised, accepted_ballot, self.floor.ballot, ballot)
        {
            return ReplicaReply::Preempted { promised };
        }
        self.register.promised = ballot;

        let rows = other_results + self.results.len() as u64;
        let find = |key| Ok::<_, ()>(self.results.iter().rfind(|r| r.request.key == key).copied());
        let results = look_up_results(results_of, accepted.as_ref(), rows, find).unwrap();

        let promise = Promise { accepted, record: self.row.clone(), floor: self.floor, results };
        ReplicaReply::Promised(Box::new(promise))
    }

    fn on_accept(&mut self, accepted: &Accepted, next: Ballot) -> ReplicaReply {
        if let Err(promised) = accept(self.register.promised, self.floor.ballot, accepted.ballot) {
            return ReplicaReply::Preempted { promised };
        }

        let promised = accepted.ballot.max(next);
        self.register = Register { promised, accepted: Some(accepted.clone()) };
        ReplicaReply::Accepted
    }
}

/// Replicas 1 to n, and a transcript of their requests.
#[derive(Clone)]
pub(super) struct Replicas {
    pub(super) cells: Vec<Cell>,
    pub(super) transcript: String,
    /// The time at which proposers check values for expiry.
    pub(super) now: MedianTime,
    /// How many results each replica's table holds for other keys.
    pub(super) other_results: u64,
}

impl Replicas {
    pub(super) fn new(count: usize) -> Self {
        Self {
            cells: vec![Cell::default(); count],
            transcript: String::new(),
            now: NOW,
            other_results: 0,
        }
    }

    /// Returns three replicas with these versions; `None` means no row.
    pub(super) fn holding(rows: [Option<Version>; 3]) -> Self {
        let mut replicas = Self::new(3);
        for (cell, row) in replicas.cells.iter_mut().zip(rows) {
            cell.row = row.map(|v| record(v, "row"));
        }
        replicas
    }

    pub(super) fn accepted(mut self, node: u16, ballot: Ballot, op: u8, version: Version) -> Self {
        let record = Some(record(version, "accepted"));
        let accepted =
            Some(Accepted { ballot, op: op_id(op), record, recent: IdempotencyHistory::NONE });
        self.cells[usize::from(node) - 1].register = Register { promised: ballot, accepted };
        self
    }

    pub(super) fn handle(&mut self, to: u16, request: &ReplicaRequest) -> ReplicaResult {
        let cell = &mut self.cells[usize::from(to) - 1];
        Ok(match request {
            ReplicaRequest::Remember { results, .. } => {
                cell.results.extend(results);
                ReplicaReply::Accepted
            }
            ReplicaRequest::Prepare { ballot, results_of, .. } => {
                cell.on_prepare(*ballot, results_of, self.other_results)
            }
            ReplicaRequest::Accept { accepted, next, .. } => cell.on_accept(accepted, *next),
            other => panic!("a proposer does not send {other:?}"),
        })
    }

    pub(super) fn write(&mut self, to: u16, record: &Record) {
        let cell = &mut self.cells[usize::from(to) - 1];
        if decide_write(cell.row.as_ref(), &cell.floor, record) == WriteRule::Store {
            cell.row = Some(record.clone());
        }
    }

    pub(super) fn rows(&self) -> Vec<Option<Version>> {
        self.cells.iter().map(|c| c.row.as_ref().map(|r| r.version)).collect()
    }

    /// Runs one ballot. `heard` lists the replicas that receive its prepare, its accept and its
    /// write. The others time out.
    pub(super) fn run(
        &mut self,
        machine: &mut ProposerMachine,
        ballot: Ballot,
        heard: [&[u16]; 3],
    ) -> ProposerStep {
        let [prepare_heard, accept_heard, write_heard] = heard;

        let mut step = machine.prepare(ballot, ballot, &all_up);
        loop {
            step = match step {
                ProposerStep::Send { to, request } => {
                    let (name, heard) = match &request {
                        ReplicaRequest::Prepare { .. } => {
                            (format!("prepare {}", ballot.hlc.0), prepare_heard)
                        }
                        ReplicaRequest::Accept { accepted, .. } => {
                            (describe_accept(accepted), accept_heard)
                        }
                        other => panic!("a proposer does not send {other:?}"),
                    };
                    writeln!(self.transcript, "{name} heard by {heard:?}").unwrap();
                    self.run_round(machine, &request, &to, heard)
                }
                ProposerStep::Remember { request, .. } => {
                    for &node in write_heard {
                        self.handle(node, &request).unwrap();
                    }
                    machine.start_write_round()
                }
                ProposerStep::Write { record, have } => {
                    self.run_write(machine, &record, &have, write_heard)
                }
                ProposerStep::Wait => panic!("the proposer is waiting, but no reply is pending"),
                last @ (ProposerStep::BackOff { .. } | ProposerStep::Done(_)) => {
                    writeln!(self.transcript, "{}", outcome(&last)).unwrap();
                    return last;
                }
            };
        }
    }

    /// Delivers a request to one replica after another, until the proposer moves on.
    fn run_round(
        &mut self,
        machine: &mut ProposerMachine,
        request: &ReplicaRequest,
        to: &[NodeNum],
        heard: &[u16],
    ) -> ProposerStep {
        for &node in to {
            let reply = if heard.contains(&node.0) {
                self.handle(node.0, request)
            } else {
                Err(PeerError::TimedOut)
            };
            let step = machine.on_reply(node, reply, self.now, &all_up);
            if step != ProposerStep::Wait {
                return step;
            }
        }
        ProposerStep::Wait
    }

    fn run_write(
        &mut self,
        machine: &mut ProposerMachine,
        record: &Record,
        holders: &[NodeNum],
        heard: &[u16],
    ) -> ProposerStep {
        writeln!(self.transcript, "write {} heard by {heard:?}", record.version.rmw).unwrap();
        for &node in heard {
            self.write(node, record);
        }

        let acked: BTreeSet<NodeNum> = nodes(heard).iter().chain(holders).copied().collect();
        if acked.len() >= majority(self.cells.len()) {
            machine.on_write_result(Ok(acked.into_iter().collect()))
        } else {
            machine.on_write_result(Err(Vec::new()))
        }
    }
}

pub(super) const RETENTION_MS: u64 = 1_000;
pub(super) const STARTED_AT: Hlc = Hlc(5);

pub(super) fn batch_context(base_version: Version) -> BatchContext {
    BatchContext {
        proposer: NodeNum(1),
        started_at: STARTED_AT,
        base_version,
        result_retention_ms: RETENTION_MS,
    }
}

/// Returns a proposer for one operation.
pub(super) fn machine_of(
    placement: Arc<Placement>,
    proposal: Proposal,
    base: Version,
) -> ProposerMachine {
    ProposerMachine::new(placement, key(), vec![proposal], batch_context(base))
}

pub(super) fn describe_accept(accepted: &Accepted) -> String {
    let op = accepted.op.0.as_u128() as u64;
    format!(
        "accept {} of op {op} with {:?}",
        accepted.ballot.hlc.0,
        accepted.record.as_ref().map(|r| r.version.rmw)
    )
}

pub(super) fn outcome(step: &ProposerStep) -> String {
    match step {
        ProposerStep::Done(all) => all.iter().map(describe_verdict).collect::<Vec<_>>().join("; "),
        ProposerStep::BackOff { above } => format!("back off above {}", above.0),
        other => format!("{other:?}"),
    }
}

/// Returns the verdict of a state machine with one operation.
pub(super) fn single_verdict(step: ProposerStep) -> Verdict {
    let ProposerStep::Done(mut verdicts) = step else { panic!("{step:?}") };
    verdicts.remove(0)
}

fn describe_verdict(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Applied { version, value: Some(value), .. } => {
            format!("made {} as {}", String::from_utf8_lossy(value), version.rmw)
        }
        Verdict::Applied { version, created, .. } => {
            format!("applied {} created {created}", version.rmw)
        }
        Verdict::ConditionFailed { current } => {
            let current = current.as_ref().filter(|r| !r.is_tombstone() || r.version.is_expiry());
            format!("failed of {:?}", current.map(|r| r.version.rmw))
        }
        Verdict::FailedBefore { version } => {
            format!("failed before of {:?}", version.map(|v| v.rmw))
        }
        Verdict::IdempotencyKeyReused => "key reused".into(),
        Verdict::Conflict => "conflict".into(),
        Verdict::Unfit { error, .. } => error.to_string(),
        Verdict::MustWait { .. } => "must wait".into(),
        Verdict::VersionsExhausted => "exhausted".into(),
        Verdict::Unavailable { .. } => "unavailable".into(),
        Verdict::Unknown { .. } => "unknown".into(),
    }
}

pub(super) fn key() -> Key {
    Key::new("k").unwrap()
}

pub(super) fn record(version: Version, value: &'static str) -> Record {
    Record::new(&key(), version, version.hlc, Content::value(value))
}

pub(super) fn v(hlc: u64, rmw: u32) -> Version {
    Version { hlc: Hlc(hlc), writer: WriterId(1), rmw }
}

pub(super) fn b(hlc: u64) -> Ballot {
    Ballot { hlc: Hlc(hlc), writer: WriterId(9) }
}

pub(super) fn op_id(op: u8) -> OpId {
    OpId(Uuid::from_u128(op.into()))
}

pub(super) fn create() -> Condition {
    Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() }
}

pub(super) fn replace() -> Condition {
    Condition { if_match: Some(EntityTags::Any), ..Condition::default() }
}
