//! The complete description of a small world. It is plain data, so that it can be shrunk.

use a3_protocol::faults::MessageFate;
use a3_types::{Level, NodeNum};

use crate::network::script::Message;

/// The value that each write stores. There are no more requests than values.
pub(super) const VALUES: [&str; 12] = [
    "blue", "red", "green", "orange", "purple", "yellow", "pink", "teal", "lime", "brown", "gold",
    "cyan",
];

/// Long enough for one or two more requests to see the value.
pub(super) const TTL_MS: u64 = 30;

/// After this long without faults, every replica must have every acknowledged write.
pub(super) const REPAIR_MS: u64 = 45_000;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) cluster: Cluster,
    pub(super) rounds: Vec<Round>,
}

/// The key's home replicas are the first `rf` nodes, and n1 is its usual proposer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Cluster {
    pub(super) nodes: u16,
    pub(super) rf: u8,
    /// Whether the nodes run on SQLite, and must converge after the last round. Both are slow.
    pub(super) is_thorough: bool,
    /// Whether the timeout is so short that it can end a request in any of its phases.
    pub(super) is_hurried: bool,
}

pub(super) const THREE_REPLICAS: Cluster =
    Cluster { nodes: 3, rf: 3, is_thorough: false, is_hurried: false };

/// Concurrent requests, and the faults that are in effect until all of them have finished.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Round {
    pub(super) requests: Vec<PlannedRequest>,
    pub(super) faults: Vec<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct PlannedRequest {
    pub(super) node: NodeNum,
    /// How long after the start of its round the request is sent.
    pub(super) delay_ms: u64,
    pub(super) verb: Verb,
    /// Ignored by conditional writes, which are always linearizable.
    pub(super) level: Level,
}

/// What a request does. The simplest verbs come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verb {
    Get,
    Put,
    Delete,
    PutWithTtl,
    PutIfAbsent,
    /// A compare-and-swap on the value that a client saw last, or on the key's absence.
    PutIfUnchanged,
    DeleteIfUnchanged,
    PutIfPresent,
    /// A put with an idempotency key.
    PutOnce,
    /// Sends the first [`Self::PutOnce`] again.
    Retry,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// Every such message is lost or delayed.
    Message(Message, MessageFate),
    Cut(NodeNum, NodeNum),
    DiskFull(NodeNum),
    Clock {
        node: NodeNum,
        offset_ms: i64,
    },
    /// The node crashes this long after the start of the round, and restarts at its end.
    Crash {
        node: NodeNum,
        delay_ms: u64,
    },
}

impl Plan {
    pub(super) fn requests(&self) -> impl Iterator<Item = &PlannedRequest> {
        self.rounds.iter().flat_map(|round| &round.requests)
    }

    pub(super) fn faults(&self) -> impl Iterator<Item = &Fault> {
        self.rounds.iter().flat_map(|round| &round.faults)
    }

    /// Whether the last request is sent only after repair has had time to finish.
    pub(super) fn waits_for_repair(&self) -> bool {
        self.requests().last().is_some_and(|request| request.delay_ms >= REPAIR_MS)
    }
}

impl Cluster {
    pub(super) fn members(self) -> impl Iterator<Item = NodeNum> {
        (1..=self.nodes).map(NodeNum)
    }
}

impl Verb {
    pub(super) fn is_conditional(self) -> bool {
        !matches!(self, Self::Get | Self::Put | Self::Delete | Self::PutWithTtl)
    }
}
