//! A network without randomness, in which every message is on time unless a rule says otherwise.
//!
//! Rules select messages by sender, recipient and topic, not by their position in the run. Removing
//! a request therefore leaves the fate of the other messages unchanged, which shrinking relies on.

use std::time::Duration;

use a3_ports::{PeerRequest, ReplicaRequest};
use a3_protocol::faults::MessageFate;

use super::socket::Socket;

/// How long a message takes if it is on time.
pub(super) const LATENCY: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) from: Socket,
    pub(crate) to: Socket,
    pub(crate) topic: Topic,
    pub(crate) is_reply: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topic {
    Read,
    Write,
    Prepare,
    Accept,
    /// A conditional write on its way to the proposer.
    Forward,
    Background,
}

impl Topic {
    pub(super) fn of_replica_request(request: &ReplicaRequest) -> Self {
        match request {
            ReplicaRequest::Read { .. } => Self::Read,
            ReplicaRequest::Write { .. } | ReplicaRequest::Hint { .. } => Self::Write,
            ReplicaRequest::Prepare { .. } => Self::Prepare,
            ReplicaRequest::Accept { .. } => Self::Accept,
            ReplicaRequest::Remember { .. } => Self::Background,
        }
    }

    pub(super) fn of_peer_request(request: &PeerRequest) -> Self {
        if let PeerRequest::Propose { .. } = request { Self::Forward } else { Self::Background }
    }
}

#[derive(Default)]
pub(crate) struct NetworkScript {
    pub(crate) rules: Vec<(Message, MessageFate)>,
    /// Pairs of nodes whose connection is broken. Both notice it immediately.
    pub(crate) cuts: Vec<(Socket, Socket)>,
}

impl NetworkScript {
    pub(super) fn fate(&self, message: Message) -> MessageFate {
        if self.is_cut(message.from, message.to) {
            return MessageFate::Lost;
        }

        let rule = self.rules.iter().find(|(selected, _)| *selected == message);
        rule.map_or(MessageFate::ON_TIME, |(_, fate)| *fate)
    }

    pub(super) fn is_cut(&self, one: Socket, other: Socket) -> bool {
        self.cuts.contains(&(one, other)) || self.cuts.contains(&(other, one))
    }
}
