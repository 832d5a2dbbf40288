//! Three replicas of one key, the clients, and every message in flight.
//!
//! An [`Action`] is one possible next event. Messages arrive in any order, or never. This covers
//! loss, delay and crashed clients. A replica keeps its promises and accepts, so its crash only
//! loses messages.
//!
//! The model omits events that cannot lead to a new result:
//! - A reply arrives immediately, since a client does not act until the round's last reply.
//! - A message that would not change its replica is dropped. Promises and rows only grow, so it
//!   could never take effect later. This covers duplicate accepts and writes.
//! - A new ballot is higher than all earlier ones. A lower ballot acts like one with late messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use a3_protocol::register::{accept, prepare, stub};
use a3_protocol::replica::{WriteRule, decide_write};
use a3_protocol::topology::ring::Placement;
use a3_types::{
    Ballot, Floor, Hlc, NodeNum, Promise, ReadPart, Record, RecordSummary, Register, ReplicaReply,
    ReplicaRequest, Version, WriterId, majority,
};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester};
use stateright::{Model, Property};

use crate::client::{Client, Message, StepResult, record};
use crate::spec::{Op, Spec};

const REPLICAS: u16 = 3;

/// A replica: one row, and its register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Replica {
    pub(crate) row: Option<Record>,
    register: Register,
}

impl Replica {
    fn handle(&mut self, request: &ReplicaRequest) -> ReplicaReply {
        let reply = self.reply_to(request);
        if let (Some(accepted), Some(row)) = (&mut self.register.accepted, &self.row)
            && let Some(stub) = stub::replace_if_redundant(
                request.key(),
                accepted,
                (row.version, row.checksum),
                usize::MAX,
            )
        {
            *accepted = stub;
        }
        reply
    }

    fn reply_to(&mut self, request: &ReplicaRequest) -> ReplicaReply {
        let floor = Floor::default();
        match request {
            ReplicaRequest::Read { part: ReadPart::Record, .. } => {
                ReplicaReply::Record { record: self.row.clone(), floor }
            }
            ReplicaRequest::Read { .. } => ReplicaReply::Version { seen: self.seen(), floor },
            ReplicaRequest::Write { record, .. } => match (self.write_rule(record), self.seen()) {
                (WriteRule::Superseded, Some(by)) => ReplicaReply::Superseded { by },
                (_, replaced) => {
                    self.row = Some(record.clone());
                    ReplicaReply::Stored { replaced }
                }
            },
            ReplicaRequest::Prepare { ballot, .. } => {
                match prepare(self.register.promised, self.last_ballot(), floor.ballot, *ballot) {
                    Err(promised) => ReplicaReply::Preempted { promised },
                    Ok(()) => {
                        self.register.promised = *ballot;
                        ReplicaReply::Promised(Box::new(Promise {
                            accepted: self.register.accepted.clone(),
                            record: self.row.clone(),
                            floor,
                            results: Default::default(),
                        }))
                    }
                }
            }
            ReplicaRequest::Accept { accepted, next, .. } => {
                match accept(self.register.promised, floor.ballot, accepted.ballot) {
                    Err(promised) => ReplicaReply::Preempted { promised },
                    Ok(()) => {
                        self.register = Register {
                            promised: accepted.ballot.max(*next),
                            accepted: Some((**accepted).clone()),
                        };
                        ReplicaReply::Accepted
                    }
                }
            }
            ReplicaRequest::Hint { .. } | ReplicaRequest::Remember { .. } => {
                panic!("the model sends neither hints nor evicted results")
            }
        }
    }

    fn last_ballot(&self) -> Option<Ballot> {
        self.register.accepted.as_ref().map(|a| a.ballot)
    }

    fn seen(&self) -> Option<RecordSummary> {
        self.row.as_ref().map(|r| RecordSummary::from_record(r, Hlc(1)))
    }

    fn write_rule(&self, record: &Record) -> WriteRule {
        decide_write(self.row.as_ref(), &Floor::default(), record)
    }

    fn preempts(&self, request: &ReplicaRequest) -> bool {
        match request {
            ReplicaRequest::Prepare { ballot, .. } => {
                prepare(self.register.promised, self.last_ballot(), Ballot::default(), *ballot)
                    .is_err()
            }
            ReplicaRequest::Accept { accepted, .. } => {
                accept(self.register.promised, Ballot::default(), accepted.ballot).is_err()
            }
            _ => false,
        }
    }

    /// Whether the message would change nothing.
    fn ignores(&self, request: &ReplicaRequest) -> bool {
        match request {
            ReplicaRequest::Write { record, .. } => {
                self.write_rule(record) == WriteRule::Superseded
            }
            ReplicaRequest::Accept { accepted, .. } => {
                self.last_ballot() == Some(accepted.ballot) || self.preempts(request)
            }
            _ => false,
        }
    }
}

/// A possible next event. The first number is a client, and the second is one of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The client starts its next operation.
    Start(usize),
    /// A message of the current round arrives, and its reply returns.
    Arrive(usize, usize),
    /// A message arrives but its reply is lost, so it will be delivered again. Exhaustive searches
    /// omit this action.
    Duplicate(usize, usize),
    /// A message of an earlier round arrives.
    ArriveLate(usize, usize),
    /// A replica preempts a message, and the remaining replicas miss their timeout.
    PreemptInSilence(usize, usize),
    /// The client stops waiting for the missing replies.
    TimeOut(usize),
    /// The client starts its next ballot.
    Retry(usize),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(crate) replicas: Vec<Replica>,
    pub(crate) clients: Vec<Client>,
    clock: Hlc,
    /// How many replicas have received a message. Replicas are first contacted in numeric order.
    touched: u16,
    history: LinearizabilityTester<usize, Spec>,
}

impl State {
    /// Whether delivering this message could lead to a new state. If a higher ballot has been
    /// promised, it is equivalent to a lost message. Untouched replicas are interchangeable, so
    /// only the first of them may receive one.
    fn may_arrive(&self, (to, request): &Message) -> bool {
        to.0 <= self.touched && !self.replicas[usize::from(to.0)].preempts(request)
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        self.history.is_consistent()
    }

    /// Whether records with the same version are identical, both in rows and in flight.
    pub(crate) fn is_unambiguous(&self) -> bool {
        let sent = self.clients.iter().flat_map(|c| c.in_flight.iter().chain(&c.late));
        let written = sent.filter_map(|(_, m)| {
            if let ReplicaRequest::Write { record, .. } = m { Some(record) } else { None }
        });
        let mut all: Vec<_> =
            written.chain(self.replicas.iter().filter_map(|c| c.row.as_ref())).collect();

        all.sort_by_key(|r| r.version);
        all.windows(2).all(|two| two[0].version != two[1].version || two[0] == two[1])
    }

    /// Whether a majority has every write that was reported as applied, or a newer one.
    pub(crate) fn is_durable(&self) -> bool {
        self.clients.iter().filter_map(|c| c.applied).all(|version| {
            let holds = |c: &&Replica| c.row.as_ref().is_some_and(|r| r.version >= version);
            self.replicas.iter().filter(holds).count() >= majority(self.replicas.len())
        })
    }
}

/// Records the start of an operation when its first message arrives.
fn record_invocation(
    history: &mut LinearizabilityTester<usize, Spec>,
    c: usize,
    client: &mut Client,
) {
    let ops = match client.unrecorded_op.take() {
        Some(Op::Both(first, second)) => vec![Op::Propose(first), Op::Propose(second)],
        op => Vec::from_iter(op),
    };
    for (thread, op) in threads_of(c).into_iter().zip(ops) {
        history.on_invoke(thread, op).unwrap();
    }
}

/// Returns the history's thread IDs for a client's two concurrent operations.
fn threads_of(c: usize) -> [usize; 2] {
    [2 * c, 2 * c + 1]
}

/// A case: its initial value, and the operations of each client.
#[derive(Clone, Debug)]
pub(crate) struct World {
    /// The initial value of the key.
    pub(crate) initial_value: Option<u8>,
    /// The operations of each client, and the number of ballots that it may use for each operation.
    pub(crate) plans: Vec<(Vec<Op>, u32)>,
    /// Whether to omit events that cannot lead to a new result. Searches do, and random walks do
    /// not.
    pub(crate) prune: bool,
    /// Whether to include [`Action::PreemptInSilence`], which multiplies the number of states.
    pub(crate) abandons_rounds: bool,
}

impl World {
    fn placement() -> Arc<Placement> {
        let set = (0..REPLICAS).map(NodeNum).collect();
        Arc::new(Placement { write_sets: [set].into_iter().collect(), ..Placement::default() })
    }

    pub(crate) fn initial_state(&self) -> State {
        let version = Version::plain(Hlc(1), WriterId(99));
        let row = self.initial_value.map(|v| record(version, Some(v)));
        let replicas = vec![Replica { row, ..Replica::default() }; REPLICAS.into()];

        let seen = self.initial_value.map(|v| (v, version));
        let placement = Self::placement();
        let clients = (0..self.plans.len())
            .map(|c| Client::new(c as u16, Arc::clone(&placement), seen))
            .collect();

        let spec = Spec { value: self.initial_value, ..Spec::default() };
        let mut state = State {
            replicas,
            clients,
            clock: Hlc(1),
            touched: 0,
            history: LinearizabilityTester::new(spec),
        };

        for c in 0..self.plans.len() {
            state = self.next(&state, Action::Start(c));
        }
        state
    }

    pub(crate) fn possible_actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        let is_over = |(client, (plan, _)): (&Client, &(Vec<Op>, u32))| {
            client.is_idle() && client.started_ops >= plan.len()
        };
        if self.prune && state.clients.iter().zip(&self.plans).all(is_over) {
            return actions;
        }

        for (c, (client, (plan, _))) in state.clients.iter().zip(&self.plans).enumerate() {
            if client.is_idle() && client.started_ops < plan.len() {
                actions.push(Action::Start(c));
            }

            let deliverable = |messages: &[Message]| -> Vec<usize> {
                (0..messages.len())
                    .filter(|m| !self.prune || state.may_arrive(&messages[*m]))
                    .collect()
            };
            actions
                .extend(deliverable(&client.in_flight).into_iter().map(|m| Action::Arrive(c, m)));
            if !self.prune {
                actions.extend((0..client.in_flight.len()).map(|m| Action::Duplicate(c, m)));
            }
            actions.extend(deliverable(&client.late).into_iter().map(|m| Action::ArriveLate(c, m)));
            for (m, (to, request)) in client.in_flight.iter().enumerate() {
                if self.abandons_rounds && state.replicas[usize::from(to.0)].preempts(request) {
                    actions.push(Action::PreemptInSilence(c, m));
                }
            }

            let can_time_out = if self.prune {
                client.can_time_out_at_round_start()
            } else {
                client.can_time_out()
            };
            if can_time_out {
                actions.push(Action::TimeOut(c));
            }
            if client.is_pausing() {
                actions.push(Action::Retry(c));
            }
        }
        actions
    }

    /// Makes a paused client give up if it has no ballots left. In a search, the last client with
    /// ballots retries immediately, because a pause only affects which ballot is higher.
    fn pause(&self, clients: &mut [Client], c: usize, clock: &mut Hlc) -> Option<StepResult> {
        if !clients[c].is_pausing() {
            return None;
        }
        if !clients[c].has_ballots_left() {
            return Some(clients[c].give_up());
        }

        let mut others = clients.iter().zip(&self.plans).enumerate().filter(|(o, _)| *o != c);
        let alone = !others.any(|(_, (other, (plan, _)))| {
            other.has_ballots_left() || other.started_ops < plan.len()
        });
        (self.prune && alone).then(|| clients[c].prepare(clock))
    }

    pub(crate) fn next(&self, last: &State, action: Action) -> State {
        let mut state = last.clone();
        let State { replicas, clients, clock, touched, history } = &mut state;

        let (c, result) = match action {
            Action::Start(c) => {
                let (plan, ballots) = &self.plans[c];
                let op = clients[c].op(plan[clients[c].started_ops]);
                (c, clients[c].start(op, *ballots, clock))
            }
            Action::Arrive(c, m) => {
                let (to, request) = clients[c].in_flight.remove(m);
                record_invocation(history, c, &mut clients[c]);
                *touched = (*touched).max(to.0 + 1);
                let reply = replicas[usize::from(to.0)].handle(&request);
                (c, clients[c].on_reply(to, Ok(reply), clock))
            }
            Action::PreemptInSilence(c, m) => {
                let (to, request) = clients[c].in_flight.remove(m);
                record_invocation(history, c, &mut clients[c]);
                let reply = replicas[usize::from(to.0)].handle(&request);
                (c, clients[c].on_preemption_and_silence(to, Ok(reply), clock))
            }
            Action::Duplicate(c, m) => {
                record_invocation(history, c, &mut clients[c]);
                let (to, request) = &clients[c].in_flight[m];
                replicas[usize::from(to.0)].handle(request);
                (c, StepResult::Nothing)
            }
            Action::ArriveLate(c, m) => {
                let (to, request) = clients[c].late.remove(m);
                *touched = (*touched).max(to.0 + 1);
                replicas[usize::from(to.0)].handle(&request);
                (c, StepResult::Nothing)
            }
            Action::TimeOut(c) => (c, clients[c].time_out(clock)),
            Action::Retry(c) => (c, clients[c].prepare(clock)),
        };

        let result = self.pause(clients, c, clock).unwrap_or(result);
        let results = match result {
            StepResult::Nothing => Vec::new(),
            StepResult::Outcome(outcome) => vec![Some(outcome)],
            StepResult::Outcomes(both) => both.to_vec(),
            StepResult::Unknown => vec![None],
        };
        for (thread, outcome) in threads_of(c).into_iter().zip(results) {
            if let Some(outcome) = outcome {
                record_invocation(history, c, &mut clients[c]);
                history.on_return(thread, outcome).unwrap();
            } else {
                // The operation stays in progress for the rest of the run.
                clients[c].started_ops = usize::MAX;
            }
        }

        for client in clients {
            client.late.retain(|(to, request)| !replicas[usize::from(to.0)].ignores(request));
        }
        state
    }
}

impl Model for World {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.initial_state()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(self.possible_actions(state));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        Some(self.next(last, action))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("linearizable", |_, state: &State| state.is_linearizable()),
            Property::always("one version, one content", |_, state: &State| state.is_unambiguous()),
            Property::always("what is applied is on a majority", |_, state: &State| {
                state.is_durable()
            }),
            Property::sometimes("an accept round is abandoned", |world: &Self, state: &State| {
                !world.abandons_rounds || state.clients.iter().any(|c| c.has_abandoned_accept)
            }),
            Property::always("one creator", |world: &Self, state: &State| {
                let created: BTreeSet<_> = state.clients.iter().filter_map(|c| c.created).collect();
                created.len() <= usize::from(world.initial_value.is_none())
            }),
        ]
    }
}
