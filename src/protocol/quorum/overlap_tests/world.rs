//! One state of the search, and the events that lead on from it.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use a3_types::{Floor, Hlc, Level, NodeNum, PeerError, ReadPart, ReplicaReply, ReplicaResult};

use super::disks::{Disks, Entry, Place};
use super::{Search, Shortcut, Suspicion};
use crate::peers::health_view::ClusterHealthView;
use crate::quorum::testing::n;
use crate::quorum::{QuorumState, ReadMachine, ReadToSend, WriteMachine, WriteState, WriteToSend};
use crate::topology::ring::Placement;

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
            Request::Hint { copy, target, .. } => {
                Some((Place::Hint { holder: self.to, target }, copy))
            }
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

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Operation {
    /// No operation is running.
    Idle,
    Write(Box<WriteMachine>, Entry),
    Read(Box<ReadMachine>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    disks: Disks,
    /// The index of the current placement among those of the search.
    epoch: usize,
    /// What the old home replicas had when the change began. A catch-up copies at least that.
    before_change: Option<Entry>,
    /// The writes that have yet to begin.
    writes: Vec<Entry>,
    acknowledged: Option<Entry>,
    pub(super) has_failed_write: bool,
    /// Whether a write was acknowledged although an earlier one has a higher version.
    has_lost_write: bool,
    /// The records of all finished rounds, which may still land anywhere.
    sent: Vec<Entry>,
    operation: Operation,
    /// The newest version that a home replica has reported to the running write.
    newest_reported: Option<Hlc>,
    suspicion: Suspicion,
    calls: Vec<Call>,
    /// The nodes that the running operation could not use.
    failed_nodes: BTreeSet<NodeNum>,
}

impl World {
    /// `leftover` is the record of an earlier write that failed, and may land anywhere.
    pub(super) fn new(writes: &[Entry], leftover: Option<Entry>) -> Self {
        Self {
            disks: Disks::default(),
            epoch: 0,
            before_change: None,
            writes: writes.to_vec(),
            acknowledged: None,
            has_failed_write: false,
            has_lost_write: false,
            sent: Vec::from_iter(leftover),
            operation: Operation::Idle,
            newest_reported: None,
            suspicion: Suspicion::None,
            calls: Vec::new(),
            failed_nodes: BTreeSet::new(),
        }
    }

    /// Returns every world that one event leads to.
    pub(super) fn successors(&self, search: &Search) -> Vec<Self> {
        let mut successors = Vec::new();
        let mut after = |event: &dyn Fn(&mut Self)| {
            let mut world = self.clone();
            event(&mut world);
            world.calls.sort_unstable();
            world.sent.sort_unstable();
            successors.push(world);
        };

        if self.operation == Operation::Idle && self.epoch + 1 < search.placements.len() {
            after(&|world| world.enter_next_epoch(search));
        }
        if self.operation == Operation::Idle && self.writes.is_empty() {
            for &suspicion in &search.read_suspicions {
                after(&|world| world.begin_read(search, suspicion));
            }
        } else if self.operation == Operation::Idle {
            for &suspicion in &search.write_suspicions {
                after(&|world| world.begin_write(search, suspicion));
            }
        }

        for (index, call) in self.calls.iter().enumerate() {
            match call.found {
                None if self.is_held_back(*call, search) => {}
                None => after(&|world| world.execute(search, index)),
                Some(found) => after(&|world| world.answer(search, index, Ok(call.reply(found)))),
            }
            after(&|world| world.answer(search, index, Err(PeerError::Lost)));
            if !call.has_timed_out {
                after(&|world| world.time_out(search, index));
            }
        }

        // Changes to the disks matter only when a node is about to execute a request.
        if self.calls.iter().any(|call| call.found.is_none()) {
            let changes = self.changed_disks(search).into_iter();
            successors.extend(changes.map(|disks| Self { disks, ..self.clone() }));
        }
        successors
    }

    fn placement<'a>(&self, search: &'a Search) -> &'a Arc<Placement> {
        &search.placements[self.epoch]
    }

    /// Begins or ends the topology change.
    fn enter_next_epoch(&mut self, search: &Search) {
        let homes = self.placement(search).home_replicas();
        let newest_row = homes.iter().filter_map(|home| self.disks.get(Place::Row(*home))).max();
        self.epoch += 1;
        if self.epoch == 1 {
            self.before_change = newest_row;
            return;
        }

        let placement = self.placement(search);
        let is_aborted = *placement == search.placements[0];
        let catches_up = !is_aborted && search.shortcut != Some(Shortcut::NoCatchUp);
        if let Some(copy) = self.before_change.take()
            && catches_up
        {
            for home in placement.home_replicas() {
                self.disks.store(Place::Row(home), copy);
            }
        }
        self.disks.drop_moved_rows(placement);
    }

    /// Returns the disks after each event that needs no coordinator.
    fn changed_disks(&self, search: &Search) -> Vec<Disks> {
        let mut changed = Vec::new();
        let mut after = |event: &dyn Fn(&mut Disks)| {
            let mut disks = self.disks;
            event(&mut disks);
            if matches!(self.operation, Operation::Read(_)) {
                disks.forget_floors();
            }
            changed.extend(Some(disks).filter(|disks| *disks != self.disks));
        };

        let placement = self.placement(search);
        for place in Place::all(placement) {
            for &copy in &self.sent {
                after(&|disks| {
                    disks.store(place, copy);
                });
            }
            after(&|disks| disks.hand_off(place, placement, search.shortcut));
        }

        for fallback in placement.groups().filter_map(|group| group.fallback) {
            for &reserved in &search.reservations_at_restart {
                after(&|disks| disks.restart(fallback, reserved));
            }
            if search.shortcut == Some(Shortcut::FloorSavedLater) {
                after(&|disks| disks.save_floor(fallback));
            }
        }
        changed
    }

    fn is_held_back(&self, call: Call, search: &Search) -> bool {
        let is_hint = |call: &Call| matches!(call.request, Request::Hint { .. });
        search.shortcut == Some(Shortcut::FallbackFirst)
            && !is_hint(&call)
            && self.calls.iter().any(is_hint)
    }

    fn begin_write(&mut self, search: &Search, suspicion: Suspicion) {
        self.suspicion = suspicion;
        // A write does not wait for a replica that it has skipped.
        if let Suspicion::Disconnected(node) | Suspicion::LastResort(node) = suspicion {
            self.failed_nodes.insert(node);
        }

        let copy = self.writes.remove(0);
        let placement = Arc::clone(self.placement(search));
        let mut machine = WriteMachine::plain(placement, Level::Quorum, copy.version());
        let requests = machine.start(&suspicion.reachability());
        self.operation = Operation::Write(Box::new(machine), copy);
        self.continue_write(search, &requests);
    }

    fn begin_read(&mut self, search: &Search, suspicion: Suspicion) {
        self.suspicion = suspicion;
        self.disks.forget_floors();
        self.simplify_versions();
        if let Suspicion::Disconnected(node) = suspicion {
            self.failed_nodes.insert(node);
        }

        let placement = Arc::clone(self.placement(search));
        let mut machine = ReadMachine::new(placement, Level::Quorum, Hlc::ZERO, false);
        let requests = machine.start(&ClusterHealthView::new(n(1)), &suspicion.reachability());
        self.operation = Operation::Read(Box::new(machine));
        self.send_reads(&requests);
    }

    /// Reduces the records to three, because it matters to a read only whether a record is older or
    /// newer than the acknowledged one.
    fn simplify_versions(&mut self) {
        let acknowledged = self.acknowledged;
        let is_tombstone = acknowledged.is_some_and(|copy| copy.is_tombstone);
        let simplify = |copy: Entry| match Some(copy).cmp(&acknowledged) {
            Ordering::Less => Entry { timestamp: 1, writer: 1, is_tombstone: !is_tombstone },
            Ordering::Equal => Entry { timestamp: 2, writer: 1, is_tombstone },
            Ordering::Greater => Entry { timestamp: 3, writer: 1, is_tombstone: !is_tombstone },
        };

        self.disks.replace_entries(simplify);
        self.acknowledged = acknowledged.map(simplify);
        self.before_change = None;
        self.sent = self.sent.iter().copied().map(simplify).collect();
        self.sent.dedup();
        self.has_failed_write = false;
    }

    fn execute(&mut self, search: &Search, index: usize) {
        let call = self.calls[index];
        let found = match (call.change(), call.request) {
            (Some((place, copy)), _) => self.disks.store(place, copy),
            (None, Request::Read { hints: true, .. }) => self.disks.newest_copy(call.to),
            (None, _) => self.disks.get(Place::Row(call.to)),
        };

        match call.request {
            Request::Read { .. } => self.calls[index].found = Some(found),
            Request::Hint { copy, target, counted: true } => {
                let reply = self.disks.reply_to_hint(call.to, target, copy, search.shortcut);
                self.answer(search, index, Ok(reply));
            }
            _ => self.answer(search, index, Ok(call.reply(found))),
        }
    }

    fn answer(&mut self, search: &Search, index: usize, reply: ReplicaResult) {
        let call = self.calls.remove(index);
        self.failed_nodes.extend(reply.is_err().then_some(call.to));

        let reachability = self.suspicion.reachability();
        match (&mut self.operation, call.request) {
            (Operation::Write(machine, _), Request::Hint { target, counted, .. }) => {
                let requests =
                    machine.on_hint_reply(call.to, target, counted, &reply, &reachability);
                self.continue_write(search, &requests);
            }
            (Operation::Write(machine, copy), _) => {
                if let Ok(ReplicaReply::Superseded { by }) = &reply
                    && by.version != copy.version()
                    && machine.may_restamp()
                {
                    self.newest_reported = self.newest_reported.max(Some(by.version.hlc));
                }
                let requests = machine.on_write_reply(call.to, &reply, &reachability);
                self.continue_write(search, &requests);
            }
            (Operation::Read(machine), Request::Read { hints: true, .. }) => {
                let requests = machine.on_fallback_reply(call.to, reply, &reachability);
                self.send_reads(&requests);
            }
            (Operation::Read(machine), _) => {
                let requests = machine.on_reply(call.to, reply, &reachability);
                self.send_reads(&requests);
            }
            (Operation::Idle, _) => unreachable!("only an operation has calls"),
        }
    }

    fn time_out(&mut self, search: &Search, index: usize) {
        self.calls[index].has_timed_out = true;

        let timed_out = [self.calls[index].to];
        let reachability = self.suspicion.reachability();
        match &mut self.operation {
            Operation::Write(machine, _) => {
                let requests = machine.on_replica_timeout(&timed_out, &reachability);
                self.continue_write(search, &requests);
            }
            Operation::Read(machine) => {
                let requests = machine.on_replica_timeout(&timed_out, &reachability);
                self.send_reads(&requests);
            }
            Operation::Idle => unreachable!("only an operation has calls"),
        }
    }

    /// Sends a write's requests, and restamps or finishes it as its driver would.
    fn continue_write(&mut self, search: &Search, requests: &[WriteToSend]) {
        let Operation::Write(machine, copy) = &mut self.operation else { return };
        self.calls.extend(requests.iter().map(|request| match *request {
            WriteToSend::Write { to } => Call::new(to, Request::Write(*copy)),
            WriteToSend::Hint { to, target, counted } => {
                Call::new(to, Request::Hint { copy: *copy, target, counted })
            }
        }));

        let is_impatient = search.shortcut == Some(Shortcut::RestampBeforeQuorum)
            && self.calls.iter().all(|call| call.has_timed_out);
        let state = match (machine.state(), self.newest_reported) {
            (WriteState::Waiting, Some(above)) if is_impatient && machine.may_restamp() => {
                WriteState::Restamp { above }
            }
            (state, _) => state,
        };
        if state == WriteState::Waiting {
            assert!(!self.is_stuck(), "the write is stuck: {self:#?}");
            return;
        }

        self.sent.push(*copy);
        if let WriteState::Restamp { above } = state {
            copy.timestamp = u8::try_from(above.0).unwrap() + 1;

            // The version is final now, so only a read needs the second round to be played out.
            if !self.writes.is_empty() || !search.read_suspicions.is_empty() {
                let requests = machine.restart(copy.version(), &self.suspicion.reachability());
                self.calls.clear();
                return self.continue_write(search, &requests);
            }
        }

        if state == WriteState::Failed {
            assert!(self.failed_nodes.len() > 1, "the write fails needlessly: {self:#?}");
            self.has_failed_write = true;
        } else {
            self.has_lost_write |= self.acknowledged > Some(*copy);
            self.acknowledged = Some(*copy);
        }

        self.calls.clear();
        self.operation = Operation::Idle;
        self.failed_nodes.clear();
        self.newest_reported = None;
        self.suspicion = Suspicion::None;
    }

    fn send_reads(&mut self, requests: &[ReadToSend]) {
        for &ReadToSend { to, part, hints } in requests {
            // Replies name only their node and role, so a second open request would be ambiguous.
            let is_same = |call: &Call| {
                call.to == to
                    && matches!(call.request, Request::Read { hints: h, .. } if h == hints)
            };
            assert!(!self.calls.iter().any(is_same), "{to} is asked twice: {self:#?}");
            self.calls.push(Call::new(
                to,
                Request::Read { wants_record: part == ReadPart::Record, hints },
            ));
        }
    }

    /// Whether a waiting operation depends on a node that has timed out, although it is the only bad
    /// one.
    fn is_stuck(&self) -> bool {
        let mut bad_nodes = self.failed_nodes.clone();
        bad_nodes.extend(self.calls.iter().map(|call| call.to));

        let has_excuse = bad_nodes.len() > 1 && !self.calls.is_empty();
        self.calls.iter().all(|call| call.has_timed_out) && !has_excuse
    }

    /// Whether a write has lost to an earlier one, or the read could return an outdated version.
    pub(super) fn breaks_promise(&self) -> bool {
        let Operation::Read(machine) = &self.operation else { return self.has_lost_write };

        // The deadline may pass at any time.
        let found = machine.record().map(|record| record.version);
        found < self.acknowledged.map(Entry::version)
            && machine.clone().on_deadline() == QuorumState::Met
    }

    /// Checks that the read, if it has begun, makes progress. Returns whether it has finished.
    pub(super) fn check_read(&self) -> bool {
        let Operation::Read(machine) = &self.operation else { return false };

        match machine.state() {
            QuorumState::Met => true,
            QuorumState::Failed => {
                assert!(self.failed_nodes.len() > 1, "the read fails needlessly: {self:#?}");
                true
            }
            QuorumState::Waiting => {
                assert!(!self.is_stuck(), "the read is stuck: {self:#?}");
                false
            }
        }
    }
}
