//! Turns a seed into a plan. Each workload mixes only a few kinds of requests, because that gives
//! the clearest stories.

use std::time::Duration;

use a3_ports::Entropy;
use a3_protocol::faults::MessageFate;
use a3_types::Level::{self, All, Linearizable, One, Quorum};
use a3_types::NodeNum;

use super::plan::Verb::{self, *};
use super::plan::{Cluster, Fault, Plan, PlannedRequest, Round, THREE_REPLICAS};
use crate::network::script::{Message, Topic};
use crate::network::socket::Socket;
use crate::runtime::SimRng;

pub(super) struct Workload {
    pub(super) name: &'static str,
    /// How many consecutive seeds use this workload.
    worlds: u64,
    requests: usize,
    cluster: Cluster,
    verbs: &'static [Verb],
    levels: &'static [Level],
}

/// The workloads, simplest first. Higher seeds go through the list again.
pub(super) const WORKLOADS: [Workload; 10] = [
    Workload {
        name: "reads and writes at quorum",
        worlds: 160,
        requests: 12,
        cluster: THREE_REPLICAS,
        verbs: &[Get, Put, Put],
        levels: &[Quorum],
    },
    Workload {
        name: "linearizable reads, writes and deletes",
        worlds: 90,
        requests: 10,
        cluster: THREE_REPLICAS,
        verbs: &[Get, Get, Put, Put, Delete],
        levels: &[Linearizable],
    },
    Workload {
        name: "races to create the key",
        worlds: 150,
        requests: 3,
        cluster: THREE_REPLICAS,
        verbs: &[PutIfAbsent],
        levels: &[Linearizable],
    },
    Workload {
        name: "compare-and-swap",
        worlds: 250,
        requests: 12,
        cluster: THREE_REPLICAS,
        verbs: &[Get, PutIfAbsent, PutIfUnchanged, PutIfUnchanged, PutIfPresent],
        levels: &[Linearizable],
    },
    Workload {
        name: "retries with an idempotency key",
        worlds: 80,
        requests: 6,
        cluster: THREE_REPLICAS,
        verbs: &[Get, PutIfUnchanged, PutOnce, Retry, Retry],
        levels: &[Linearizable],
    },
    Workload {
        name: "sloppy quorums (four nodes, two replicas)",
        worlds: 70,
        requests: 10,
        cluster: Cluster { nodes: 4, rf: 2, ..THREE_REPLICAS },
        verbs: &[Get, Put, Put],
        levels: &[Quorum, Quorum, Linearizable],
    },
    Workload {
        name: "mixed levels, deletes and expiry",
        worlds: 70,
        requests: 10,
        cluster: THREE_REPLICAS,
        verbs: &[Get, Get, Get, Put, Delete, PutWithTtl],
        levels: &[One, Quorum, Quorum, All],
    },
    Workload {
        name: "plain and conditional writes together",
        worlds: 120,
        requests: 10,
        cluster: THREE_REPLICAS,
        verbs: &[
            Get,
            Put,
            Put,
            PutWithTtl,
            PutIfAbsent,
            PutIfUnchanged,
            DeleteIfUnchanged,
            PutIfPresent,
        ],
        levels: &[Quorum, Linearizable],
    },
    Workload {
        name: "a check of the disks after recovery, on SQLite (two replicas)",
        worlds: 10,
        requests: 6,
        cluster: Cluster { rf: 2, is_thorough: true, ..THREE_REPLICAS },
        verbs: &[Get, Put, Put, Delete, PutIfUnchanged],
        levels: &[One, Quorum, Quorum],
    },
    Workload {
        name: "conditional writes that run out of time",
        worlds: 100,
        requests: 12,
        cluster: Cluster { is_hurried: true, ..THREE_REPLICAS },
        verbs: &[Get, PutIfUnchanged, PutIfPresent, PutOnce],
        levels: &[Linearizable],
    },
];

/// Returns how many seeds it takes to go through all workloads once.
pub(super) fn worlds_per_pass() -> u64 {
    WORKLOADS.iter().map(|workload| workload.worlds).sum()
}

pub(super) fn workload_of(seed: u64) -> &'static Workload {
    let mut position = seed % worlds_per_pass();
    for workload in &WORKLOADS {
        if position < workload.worlds {
            return workload;
        }
        position -= workload.worlds;
    }
    unreachable!("the position is within one pass")
}

pub(super) fn plan_of(seed: u64) -> Plan {
    Planner { workload: workload_of(seed), random: &SimRng::new(seed, 0) }.plan()
}

struct Planner<'a> {
    workload: &'a Workload,
    random: &'a SimRng,
}

impl Planner<'_> {
    /// Alternates between rounds that may leave the replicas in disagreement, and calm rounds in
    /// which a client can notice the damage.
    fn plan(&self) -> Plan {
        let mut plan = Plan { cluster: self.workload.cluster, rounds: Vec::new() };
        if self.workload.verbs.len() > 1 && self.random.per_mille(500) {
            let requests = vec![self.request(self.node())];
            plan.rounds.push(Round { requests, faults: Vec::from_iter(self.cut()) });
        }
        while plan.requests().count() < self.workload.requests {
            let stormy = self.stormy_round();
            let calm = self.calm_rounds(stormy.requests[0].node);
            plan.rounds.push(stormy);
            plan.rounds.extend(calm);
        }
        while plan.requests().count() > self.workload.requests {
            plan.rounds.pop();
        }

        if self.random.per_mille(500) {
            let offset_ms = *self.random.pick(&[-5_000, 5_000]);
            let wrong_clock = Fault::Clock { node: self.node(), offset_ms };
            for round in &mut plan.rounds {
                round.faults.push(wrong_clock);
            }
        }
        plan
    }

    fn stormy_round(&self) -> Round {
        let coordinator = self.node();
        let mut requests = vec![self.request(coordinator)];
        let rival_counts: &[u8] = if self.uses_paxos() { &[0, 1, 1, 2] } else { &[0, 0, 1, 2] };
        for _ in 0..*self.random.pick(rival_counts) {
            let node = if self.random.per_mille(100) {
                coordinator
            } else {
                self.node_other_than(coordinator)
            };
            requests.push(PlannedRequest { delay_ms: self.delay_ms() - 1, ..self.request(node) });
        }

        let mut faults = Vec::from_iter(self.cut());
        if self.random.per_mille(100) {
            let node = *self.random.pick(&[NodeNum(1), coordinator, self.node()]);
            faults.push(Fault::Crash { node, delay_ms: self.random.below(22) });
        }
        if self.random.per_mille(300) {
            faults.extend(self.failed_broadcast(coordinator));
        }
        faults.extend(self.scattered_message_faults());
        Round { requests, faults }
    }

    /// Returns up to two reads, one after the other: at `node`, and at another node.
    fn calm_rounds(&self, node: NodeNum) -> Vec<Round> {
        let read_at = |node| Round {
            requests: vec![PlannedRequest { verb: Get, ..self.request(node) }],
            faults: Vec::new(),
        };

        match self.random.below(if self.uses_paxos() { 6 } else { 3 }) {
            0 => vec![read_at(node), read_at(self.node_other_than(node))],
            1 => vec![read_at(self.node())],
            _ => Vec::new(),
        }
    }

    fn uses_paxos(&self) -> bool {
        self.workload.verbs.iter().any(|verb| verb.is_conditional())
    }

    fn request(&self, node: NodeNum) -> PlannedRequest {
        let verb = *self.random.pick(self.workload.verbs);
        PlannedRequest { node, delay_ms: 0, verb, level: *self.random.pick(self.workload.levels) }
    }

    fn node_other_than(&self, node: NodeNum) -> NodeNum {
        *self.random.pick(&Vec::from_iter(self.peers_of(node)))
    }

    fn peers_of(&self, node: NodeNum) -> impl Iterator<Item = NodeNum> {
        self.workload.cluster.members().filter(move |peer| *peer != node)
    }

    fn node(&self) -> NodeNum {
        NodeNum(self.random.between(1, self.workload.cluster.nodes.into()) as u16)
    }

    /// Returns a time on the scale of a message, of a whole request, or of a replica's timeout.
    fn delay_ms(&self) -> u64 {
        self.random.between(1, *self.random.pick(&[6, 20, 60]))
    }

    fn cut(&self) -> Option<Fault> {
        // Proposers compete only if some node cannot reach the usual one.
        if self.uses_paxos() && self.random.per_mille(650) {
            return Some(Fault::Cut(NodeNum(1), NodeNum(2)));
        }

        let one = self.node();
        let other = self.node_other_than(one);
        self.random.per_mille(250).then_some(Fault::Cut(one.min(other), one.max(other)))
    }

    /// Keeps a node's writes or proposals from all of its peers, for a while or forever.
    fn failed_broadcast(&self, from: NodeNum) -> impl Iterator<Item = Fault> {
        let is_proposal = self.uses_paxos() && self.random.per_mille(600);
        let topic = if is_proposal { Topic::Accept } else { Topic::Write };
        let fate = self.fate();
        self.peers_of(from).map(move |to| Fault::Message(message(from, to, topic), fate))
    }

    fn scattered_message_faults(&self) -> Vec<Fault> {
        let topics = [Topic::Read, Topic::Write, Topic::Prepare, Topic::Accept, Topic::Forward];
        let mut faults = Vec::new();
        for &topic in if self.uses_paxos() { &topics[..] } else { &topics[..2] } {
            // Each topic has its own rate, so that one phase of a request can go smoothly while
            // the next one fails.
            let rate = *self.random.pick(match topic {
                Topic::Write => &[0, 400, 700],
                _ => &[0, 0, 400],
            });

            for (from, to) in self.links() {
                if self.random.per_mille(rate) {
                    let is_reply = self.random.per_mille(250);
                    let selected = Message { is_reply, ..message(from, to, topic) };
                    faults.push(Fault::Message(selected, self.fate()));
                }
            }
        }
        faults
    }

    fn fate(&self) -> MessageFate {
        // Paxos has so many phases that frequent losses would leave few requests that finish.
        if self.random.per_mille(if self.uses_paxos() { 250 } else { 500 }) {
            MessageFate::Lost
        } else {
            MessageFate::Late(Duration::from_millis(2 * self.delay_ms()))
        }
    }

    /// Returns every ordered pair of different nodes.
    fn links(&self) -> impl Iterator<Item = (NodeNum, NodeNum)> {
        let members = self.workload.cluster.members();
        members.flat_map(|from| self.peers_of(from).map(move |to| (from, to)))
    }
}

pub(super) fn message(from: NodeNum, to: NodeNum, topic: Topic) -> Message {
    Message { from: Socket::of(from), to: Socket::of(to), topic, is_reply: false }
}
