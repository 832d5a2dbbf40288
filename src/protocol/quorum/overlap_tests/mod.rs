//! An exhaustive test of the promise that three nodes never read below an acknowledged version.
//!
//! Two writes and then a read run on the real state machines. The search tries every order of their
//! requests, replies, timeouts and errors, and of hinted handoff. Whatever a write has sent may
//! also land anywhere at any later time.
//! The read must succeed, too, unless two nodes fail it.
//!
//! Three things keep the search small without losing a case. The home replicas are interchangeable,
//! so the read prefers n1. A write is executed and answered in one step, because one whose reply is
//! lost can land afterward instead. And writes suspect no node, as that acts like a timeout or error.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::Arc;

use a3_types::{
    Floor, Hlc, Level, NodeNum, PeerError, ReadPart, Record, RecordSummary, ReplicaReply,
    ReplicaResult,
};
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use super::testing::{all_up, n, placement, record, version};
use super::{
    QuorumState, Reachability, ReadMachine, ReadToSend, WriteMachine, WriteState, WriteToSend,
};
use crate::peers::health_view::ClusterHealthView;
use crate::topology::ring::Placement;

const NODES: [NodeNum; 3] = [NodeNum(1), NodeNum(2), NodeNum(3)];

/// A record in brief. Higher timestamps win.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Entry {
    timestamp: u64,
    is_tombstone: bool,
}

impl Entry {
    fn record(self) -> Record {
        record(version(self.timestamp, 1), (!self.is_tombstone).then_some("v"))
    }

    fn summary(self) -> RecordSummary {
        RecordSummary::from_record(&self.record(), Hlc::ZERO)
    }
}

/// Where a copy is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Place {
    Row(NodeNum),
    /// A hint on the only fallback, for this home replica.
    HintFor(NodeNum),
}

impl Place {
    fn all(placement: &Placement) -> impl Iterator<Item = Self> {
        let homes = placement.home_replicas();
        let mut places: Vec<Self> = homes.iter().copied().map(Self::Row).collect();
        if !placement.fallbacks.is_empty() {
            places.extend(homes.into_iter().map(Self::HintFor));
        }
        places.into_iter()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Disks {
    rows: [Option<Entry>; 3],
    hints: [Option<Entry>; 3],
}

impl Disks {
    fn at(&mut self, place: Place) -> &mut Option<Entry> {
        match place {
            Place::Row(node) => &mut self.rows[usize::from(node.0) - 1],
            Place::HintFor(node) => &mut self.hints[usize::from(node.0) - 1],
        }
    }

    fn get(mut self, place: Place) -> Option<Entry> {
        *self.at(place)
    }

    /// Keeps the newer copy, and returns the one that was there.
    fn store(&mut self, place: Place, copy: Entry) -> Option<Entry> {
        let before = *self.at(place);
        *self.at(place) = before.max(Some(copy));
        before
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Request {
    Write(Entry),
    Hint { copy: Entry, target: NodeNum, counted: bool },
    Read { wants_record: bool, hints: bool },
}

/// A request whose reply the coordinator has not received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Call {
    to: NodeNum,
    request: Request,
    /// What the node had when it executed the request. `None` until then.
    found: Option<Option<Entry>>,
    has_timed_out: bool,
}

impl Call {
    fn new(to: NodeNum, request: Request) -> Self {
        Self { to, request, found: None, has_timed_out: false }
    }

    fn change(self) -> Option<(Place, Entry)> {
        match self.request {
            Request::Write(copy) => Some((Place::Row(self.to), copy)),
            Request::Hint { copy, target, .. } => Some((Place::HintFor(target), copy)),
            Request::Read { .. } => None,
        }
    }

    fn reply(self, found: Option<Entry>) -> ReplicaReply {
        let floor = Floor::default();
        match (self.request, found) {
            (Request::Write(copy), Some(by)) if by >= copy => {
                ReplicaReply::Superseded { by: by.summary() }
            }
            (Request::Write(_), _) => ReplicaReply::Stored { replaced: None },
            (Request::Hint { .. }, _) => ReplicaReply::Hinted,
            (Request::Read { wants_record: true, .. }, _) => {
                ReplicaReply::Record { record: found.map(Entry::record), floor }
            }
            (Request::Read { .. }, _) => {
                ReplicaReply::Version { seen: found.map(Entry::summary), floor }
            }
        }
    }
}

/// What the failure detector of the read's coordinator says. It suspects at most one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Suspicion {
    None,
    Slow(NodeNum),
    Disconnected(NodeNum),
}

impl Suspicion {
    fn all() -> Vec<Self> {
        let suspicions =
            NODES.into_iter().flat_map(|node| [Self::Slow(node), Self::Disconnected(node)]);
        suspicions.chain([Self::None]).collect()
    }

    fn reachability(self) -> impl Fn(NodeNum) -> Reachability {
        move |node| match self {
            Self::Slow(slow) if slow == node => Reachability::Slow,
            Self::Disconnected(down) if down == node => Reachability::Disconnected,
            _ => Reachability::Reachable,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Operation {
    /// No operation is running.
    Idle,
    Write(Box<WriteMachine>, Entry),
    Read(Box<ReadMachine>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    disks: Disks,
    /// The writes that have yet to begin.
    writes: Vec<Entry>,
    acknowledged: Option<Entry>,
    has_failed_write: bool,
    /// Everything that has been sent, and so may still land.
    sent: Vec<Entry>,
    operation: Operation,
    suspicion: Suspicion,
    calls: Vec<Call>,
    /// The nodes that the read could not use.
    failed_nodes: BTreeSet<NodeNum>,
}

impl World {
    fn new(writes: [Entry; 2]) -> Self {
        Self {
            disks: Disks::default(),
            writes: writes.to_vec(),
            acknowledged: None,
            has_failed_write: false,
            sent: Vec::new(),
            operation: Operation::Idle,
            suspicion: Suspicion::None,
            calls: Vec::new(),
            failed_nodes: BTreeSet::new(),
        }
    }

    /// Returns every world that one event leads to.
    fn successors(&self, search: &Search) -> Vec<Self> {
        let placement = &search.placement;
        let mut successors = Vec::new();
        let mut after = |event: &dyn Fn(&mut Self)| {
            let mut world = self.clone();
            event(&mut world);
            world.calls.sort_unstable();
            successors.push(world);
        };

        if self.operation == Operation::Idle && self.writes.is_empty() {
            for &suspicion in &search.suspicions {
                after(&|world| world.begin_read(placement, suspicion));
            }
        } else if self.operation == Operation::Idle {
            after(&|world| world.begin_write(placement));
        }

        for (index, call) in self.calls.iter().enumerate() {
            match call.found {
                None => after(&|world| world.execute(index)),
                Some(found) => after(&|world| world.answer(index, Ok(call.reply(found)))),
            }
            after(&|world| world.answer(index, Err(PeerError::Lost)));
            if !call.has_timed_out {
                after(&|world| world.time_out(index));
            }
        }

        // Changes to the disks matter only when a node is about to execute a request.
        if self.calls.iter().all(|call| call.found.is_some()) {
            return successors;
        }
        for place in Place::all(placement) {
            for &copy in self.sent.iter().filter(|copy| self.disks.get(place) < Some(**copy)) {
                after(&|world| {
                    world.disks.store(place, copy);
                });
            }
        }
        for (target, hint) in NODES.into_iter().zip(self.disks.hints) {
            if let Some(hint) = hint {
                after(&|world| world.hand_off(target, hint));
            }
        }
        successors
    }

    /// Delivers a hint, or deletes it if its target has it.
    fn hand_off(&mut self, target: NodeNum, hint: Entry) {
        if self.disks.store(Place::Row(target), hint) >= Some(hint) {
            *self.disks.at(Place::HintFor(target)) = None;
        }
    }

    fn begin_write(&mut self, placement: &Arc<Placement>) {
        let copy = self.writes.remove(0);
        let mut machine =
            WriteMachine::plain(Arc::clone(placement), Level::Quorum, copy.record().version);
        let requests = machine.start(&all_up);
        self.operation = Operation::Write(Box::new(machine), copy);
        self.continue_write(&requests);
    }

    fn begin_read(&mut self, placement: &Arc<Placement>, suspicion: Suspicion) {
        self.suspicion = suspicion;
        if let Suspicion::Disconnected(node) = suspicion {
            self.failed_nodes.insert(node);
        }

        let mut machine = ReadMachine::new(Arc::clone(placement), Level::Quorum, Hlc::ZERO, false);
        let requests = machine.start(&ClusterHealthView::new(n(1)), &suspicion.reachability());
        self.operation = Operation::Read(Box::new(machine));
        self.send_reads(&requests);
    }

    fn execute(&mut self, index: usize) {
        let call = self.calls[index];
        let found = match (call.change(), call.request) {
            (Some((place, copy)), _) => self.disks.store(place, copy),
            (None, Request::Read { hints: true, .. }) => {
                self.disks.hints.into_iter().max().flatten()
            }
            (None, _) => self.disks.get(Place::Row(call.to)),
        };
        self.calls[index].found = Some(found);

        if call.change().is_some() {
            self.answer(index, Ok(call.reply(found)));
        }
    }

    fn answer(&mut self, index: usize, reply: ReplicaResult) {
        let call = self.calls.remove(index);

        let reachability = self.suspicion.reachability();
        match (&mut self.operation, call.request) {
            (Operation::Write(machine, _), Request::Hint { target, counted, .. }) => {
                let requests =
                    machine.on_hint_reply(call.to, target, counted, &reply, &reachability);
                self.continue_write(&requests);
            }
            (Operation::Write(machine, _), _) => {
                let requests = machine.on_write_reply(call.to, &reply, &reachability);
                self.continue_write(&requests);
            }
            (Operation::Read(machine), _) => {
                self.failed_nodes.extend(reply.is_err().then_some(call.to));
                let requests = machine.on_reply(call.to, reply, &reachability);
                self.send_reads(&requests);
            }
            (Operation::Idle, _) => unreachable!("only an operation has calls"),
        }
    }

    fn time_out(&mut self, index: usize) {
        self.calls[index].has_timed_out = true;

        let timed_out = [self.calls[index].to];
        let reachability = self.suspicion.reachability();
        match &mut self.operation {
            Operation::Write(machine, _) => {
                let requests = machine.on_replica_timeout(&timed_out, &reachability);
                self.continue_write(&requests);
            }
            Operation::Read(machine) => {
                let requests = machine.on_replica_timeout(&timed_out, &reachability);
                self.send_reads(&requests);
            }
            Operation::Idle => unreachable!("only an operation has calls"),
        }
    }

    /// Sends a write's requests, and restamps or finishes it as its driver would.
    fn continue_write(&mut self, requests: &[WriteToSend]) {
        let Operation::Write(machine, copy) = &mut self.operation else { return };
        if !self.sent.contains(copy) {
            self.sent.push(*copy);
        }
        self.calls.extend(requests.iter().map(|request| match *request {
            WriteToSend::Write { to } => Call::new(to, Request::Write(*copy)),
            WriteToSend::Hint { to, target, counted } => {
                Call::new(to, Request::Hint { copy: *copy, target, counted })
            }
        }));

        match machine.state() {
            WriteState::Waiting => return,
            WriteState::Restamp { above } => {
                copy.timestamp = above.0 + 1;
                let requests = machine.restart(copy.record().version, &all_up);
                self.calls.clear();
                return self.continue_write(&requests);
            }
            WriteState::Met => self.acknowledged = self.acknowledged.max(Some(*copy)),
            WriteState::Failed => self.has_failed_write = true,
        }

        self.calls.clear();
        self.operation = Operation::Idle;
    }

    fn send_reads(&mut self, requests: &[ReadToSend]) {
        for &ReadToSend { to, part, hints } in requests {
            // Replies name only their node, so a second open request would be ambiguous.
            assert!(self.calls.iter().all(|call| call.to != to), "{to} is asked twice: {self:#?}");
            self.calls.push(Call::new(
                to,
                Request::Read { wants_record: part == ReadPart::Record, hints },
            ));
        }
    }

    /// Checks the read, if it has begun. Returns whether it has finished.
    fn check_read(&self) -> bool {
        let Operation::Read(machine) = &self.operation else { return false };

        // The deadline may pass at any time.
        if machine.clone().on_deadline() == QuorumState::Met {
            let found = machine.record().map(|record| record.version);
            let acknowledged = self.acknowledged.map(|copy| copy.record().version);
            assert!(found >= acknowledged, "the read is stale: {self:#?}");
        }

        let mut bad_nodes = self.failed_nodes.clone();
        bad_nodes.extend(self.calls.iter().map(|call| call.to));
        match machine.state() {
            QuorumState::Met => true,
            QuorumState::Failed => {
                assert!(self.failed_nodes.len() > 1, "the read fails needlessly: {self:#?}");
                true
            }
            QuorumState::Waiting => {
                let awaits_only_silent_nodes = self.calls.iter().all(|call| call.has_timed_out);
                let has_excuse = bad_nodes.len() > 1 && !self.calls.is_empty();
                assert!(!awaits_only_silent_nodes || has_excuse, "the read is stuck: {self:#?}");
                false
            }
        }
    }
}

struct Search {
    placement: Arc<Placement>,
    suspicions: Vec<Suspicion>,
    includes_failed_writes: bool,
}

impl Search {
    /// Visits every world, and returns the number of finished reads.
    fn run(&self, writes: [Entry; 2]) -> usize {
        let mut visited = BTreeSet::new();
        let mut unexplored = vec![World::new(writes)];
        let mut finished_reads = 0;

        while let Some(world) = unexplored.pop() {
            if world.check_read() {
                finished_reads += 1;
                continue;
            }

            for successor in world.successors(self) {
                let is_wanted = self.includes_failed_writes || !successor.has_failed_write;
                if is_wanted && visited.insert(Xxh3DefaultBuilder.hash_one(&successor)) {
                    unexplored.push(successor);
                }
            }
        }
        finished_reads
    }
}

fn put(timestamp: u64) -> Entry {
    Entry { timestamp, is_tombstone: false }
}

fn delete(timestamp: u64) -> Entry {
    Entry { timestamp, is_tombstone: true }
}

#[test]
fn read_of_two_copies_sees_a_put_and_then_a_delete() {
    let search = Search {
        placement: placement(&[&[1, 2]], &[3]),
        suspicions: vec![Suspicion::None, Suspicion::Slow(n(2))],
        includes_failed_writes: false,
    };

    assert!(search.run([put(1), delete(2)]) > 0);
}

#[test]
#[ignore = "long: .ci/run --all runs it"]
fn read_of_two_or_three_copies_sees_any_two_writes() {
    for placement in [placement(&[&[1, 2]], &[3]), placement(&[&[1, 2, 3]], &[])] {
        let search =
            Search { placement, suspicions: Suspicion::all(), includes_failed_writes: true };
        for first in [put, delete] {
            for second in [put, delete] {
                // In the second case, the later write comes from a clock that is behind.
                assert!(search.run([first(1), second(2)]) > 0);
                assert!(search.run([first(2), second(1)]) > 0);
            }
        }
    }
}
