//! The open requests of an operation: which nodes were asked, when, and when each request times
//! out.

use std::time::Duration;

use a3_ports::ReplicaResult;
use a3_types::{NodeNum, TraceStepKind};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use crate::shared::health::PeerHealthTable;
use crate::shared::reply_inbox::ReplyInbox;

/// The kind and round of a request, packed into the tag that its reply has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestTag {
    /// A request that is the only one to its node in this operation.
    Query {
        from: NodeNum,
    },
    Write {
        from: NodeNum,
        round: u8,
    },
    Hint {
        from: NodeNum,
        target: NodeNum,
        counted: bool,
        round: u8,
    },
}

impl RequestTag {
    const QUERY: u64 = 0;
    const WRITE: u64 = 1;
    const HINT: u64 = 2;
    const COUNTED_HINT: u64 = 3;

    /// Layout: 8 bits of kind, 8 of round, 16 of target, 16 of node.
    pub(super) fn pack(self) -> u64 {
        let pack = |kind: u64, round: u8, target: u16, from: NodeNum| {
            kind << 40 | u64::from(round) << 32 | u64::from(target) << 16 | u64::from(from.0)
        };
        match self {
            RequestTag::Query { from } => pack(Self::QUERY, 0, 0, from),
            RequestTag::Write { from, round } => pack(Self::WRITE, round, 0, from),
            RequestTag::Hint { from, target, counted, round } => {
                pack(if counted { Self::COUNTED_HINT } else { Self::HINT }, round, target.0, from)
            }
        }
    }

    pub(super) fn unpack(tag: u64) -> Self {
        let from = NodeNum(tag as u16);
        let target = NodeNum((tag >> 16) as u16);
        let round = (tag >> 32) as u8;
        match tag >> 40 {
            Self::QUERY => RequestTag::Query { from },
            Self::WRITE => RequestTag::Write { from, round },
            kind => RequestTag::Hint { from, target, counted: kind == Self::COUNTED_HINT, round },
        }
    }

    pub(super) fn from(self) -> NodeNum {
        match self {
            RequestTag::Query { from }
            | RequestTag::Write { from, .. }
            | RequestTag::Hint { from, .. } => from,
        }
    }

    /// The home replica that a hint is for; `None` for other requests.
    pub(super) fn target(self) -> Option<NodeNum> {
        if let RequestTag::Hint { target, .. } = self { Some(target) } else { None }
    }
}

/// The event that ended a wait.
pub(super) enum Arrival {
    Answer(RequestTag, ReplicaResult),
    /// Requests to these nodes have timed out. Each node is reported once.
    Silence(SmallVec<[NodeNum; 4]>),
    Deadline,
}

/// An open request to one node.
#[derive(Clone, Copy, Debug)]
struct Wait {
    node: NodeNum,
    sent: Instant,
    /// When the request times out; `None` once the timeout was reported.
    until: Option<Instant>,
}

/// The open requests of one operation.
#[derive(Debug, Default)]
pub(super) struct RequestsInFlight {
    waits: SmallVec<[Wait; 4]>,
}

impl RequestsInFlight {
    pub(super) fn sent(&mut self, node: NodeNum, now: Instant, timeout: Duration) {
        self.waits.push(Wait { node, sent: now, until: Some(now + timeout) });
    }

    /// Waits for the next reply, timeout or the deadline. Replies and timeouts update the peer
    /// health table.
    pub(super) async fn arrival(
        &mut self,
        inbox: &ReplyInbox,
        deadline: Instant,
        health: &PeerHealthTable,
    ) -> Arrival {
        let arrived = match inbox.try_next() {
            Some(arrived) => Some(arrived),
            None => {
                let wake = self.next_check().map_or(deadline, |t| t.min(deadline));
                timeout_at(wake, inbox.next()).await.ok()
            }
        };
        let now = Instant::now();
        // The requests have the deadline of their operation, and fail at it. The result must not
        // depend on which of the two timers fires first.
        match arrived.filter(|(_, reply)| reply.is_ok() || now < deadline) {
            Some((tag, reply)) => {
                let tag = RequestTag::unpack(tag);
                if let Some(took) = self.answered(tag.from(), now)
                    && reply.is_ok()
                {
                    health.answered(tag.from(), took);
                }
                Arrival::Answer(tag, reply)
            }
            None if now >= deadline => {
                if let Some(round) = inbox.round() {
                    round.recorder().note("deadline", "the timeout of the request has passed");
                }
                Arrival::Deadline
            }
            None => {
                let silent = self.silent(now);
                silent.iter().for_each(|n| health.on_timeout(*n));
                if let Some(round) = inbox.round() {
                    for node in &silent {
                        round.recorder().add(TraceStepKind::Silence, *node, "slow", "no reply yet");
                    }
                }
                Arrival::Silence(silent)
            }
        }
    }

    /// Removes an open request and returns how long its reply took.
    fn answered(&mut self, node: NodeNum, now: Instant) -> Option<Duration> {
        let at = self.waits.iter().position(|w| w.node == node)?;
        Some(now - self.waits.swap_remove(at).sent)
    }

    /// Returns when the next request times out.
    fn next_check(&self) -> Option<Instant> {
        self.waits.iter().filter_map(|w| w.until).min()
    }

    /// Returns the nodes whose requests have just timed out, each node once.
    fn silent(&mut self, now: Instant) -> SmallVec<[NodeNum; 4]> {
        let mut silent = SmallVec::new();
        for wait in self.waits.iter_mut().filter(|w| w.until.is_some_and(|u| u <= now)) {
            wait.until = None;
            silent.push(wait.node);
        }
        silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_tag_round_trips() {
        let (a, b) = (NodeNum(65535), NodeNum(258));
        for tag in [
            RequestTag::Query { from: a },
            RequestTag::Write { from: b, round: 1 },
            RequestTag::Hint { from: a, target: b, counted: true, round: 2 },
            RequestTag::Hint { from: b, target: a, counted: false, round: 255 },
        ] {
            assert_eq!(RequestTag::unpack(tag.pack()), tag);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_peer_is_reported_once() {
        let mut flight = RequestsInFlight::default();
        let start = Instant::now();
        flight.sent(NodeNum(1), start, Duration::from_millis(50));
        flight.sent(NodeNum(2), start, Duration::from_millis(80));
        assert_eq!(flight.next_check(), Some(start + Duration::from_millis(50)));
        let at = start + Duration::from_millis(60);
        assert_eq!(flight.silent(at).as_slice(), [NodeNum(1)]);
        assert!(flight.silent(at).is_empty());
        assert_eq!(flight.next_check(), Some(start + Duration::from_millis(80)));
        assert_eq!(flight.answered(NodeNum(1), at), Some(Duration::from_millis(60)));
        assert_eq!(flight.answered(NodeNum(1), at), None);
    }
}
