//! Tracks an operation's outstanding requests: where and when each was sent, and when it times out.

use std::time::Duration;

use a3_ports::ReplicaResult;
use a3_protocol::peers::patience::describe_silence;
use a3_types::{NodeNum, TraceStepKind};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use crate::shared::deadline::{Deadline, next_check};
use crate::shared::health::PeerHealthTable;
use crate::shared::reply_inbox::ReplyInbox;

/// Identifies a request. It is packed into a `u64` that comes back with the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestTag {
    /// A request, such as a read, whose reply can be identified by the replying node alone.
    Query {
        from: NodeNum,
    },
    /// A read of a fallback's hints. During a topology change, the node may be a home replica too.
    HintQuery {
        from: NodeNum,
    },
    Write {
        from: NodeNum,
        round: u8,
    },
    Hint {
        from: NodeNum,
        target: NodeNum,
        counts_toward_quorum: bool,
        round: u8,
    },
}

impl RequestTag {
    const QUERY: u64 = 0;
    const WRITE: u64 = 1;
    const HINT: u64 = 2;
    const COUNTED_HINT: u64 = 3;
    const HINT_QUERY: u64 = 4;

    /// Packs the tag into these bit fields, from high to low: kind (8 bits), round (8), target (16)
    /// and node (16).
    pub(super) fn pack(self) -> u64 {
        let pack = |kind: u64, round: u8, target: u16, from: NodeNum| {
            kind << 40 | u64::from(round) << 32 | u64::from(target) << 16 | u64::from(from.0)
        };
        match self {
            RequestTag::Query { from } => pack(Self::QUERY, 0, 0, from),
            RequestTag::HintQuery { from } => pack(Self::HINT_QUERY, 0, 0, from),
            RequestTag::Write { from, round } => pack(Self::WRITE, round, 0, from),
            RequestTag::Hint { from, target, counts_toward_quorum, round } => pack(
                if counts_toward_quorum { Self::COUNTED_HINT } else { Self::HINT },
                round,
                target.0,
                from,
            ),
        }
    }

    pub(super) fn unpack(tag: u64) -> Self {
        let from = NodeNum(tag as u16);
        let target = NodeNum((tag >> 16) as u16);
        let round = (tag >> 32) as u8;
        match tag >> 40 {
            Self::QUERY => RequestTag::Query { from },
            Self::HINT_QUERY => RequestTag::HintQuery { from },
            Self::WRITE => RequestTag::Write { from, round },
            kind => RequestTag::Hint {
                from,
                target,
                counts_toward_quorum: kind == Self::COUNTED_HINT,
                round,
            },
        }
    }

    pub(crate) fn replying_node(self) -> NodeNum {
        match self {
            RequestTag::Query { from }
            | RequestTag::HintQuery { from }
            | RequestTag::Write { from, .. }
            | RequestTag::Hint { from, .. } => from,
        }
    }

    /// The home replica that a hint is for; `None` for other requests.
    pub(super) fn hint_target(self) -> Option<NodeNum> {
        if let RequestTag::Hint { target, .. } = self { Some(target) } else { None }
    }
}

/// The next event that a driver has to handle.
pub(crate) enum RequestEvent {
    Reply(RequestTag, ReplicaResult),
    /// Requests to these nodes have timed out. Each node is reported once.
    NodesTimedOut(SmallVec<[NodeNum; 4]>),
    DeadlinePassed,
}

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    node: NodeNum,
    sent_at: Instant,
    /// `None` once the timeout has been reported.
    times_out_at: Option<Instant>,
}

/// The outstanding requests of one operation.
#[derive(Debug, Default)]
pub(super) struct RequestsInFlight {
    pending: SmallVec<[PendingRequest; 4]>,
}

impl RequestsInFlight {
    pub(super) fn on_sent(&mut self, node: NodeNum, now: Instant, timeout: Duration) {
        let times_out_at = Some(now + timeout);
        self.pending.push(PendingRequest { node, sent_at: now, times_out_at });
    }

    /// Waits until a reply arrives, a request times out or the deadline passes. Replies and
    /// timeouts are also reported to the peer health table. The list of nodes that have timed out
    /// may be empty.
    pub(super) async fn next_event(
        &mut self,
        inbox: &ReplyInbox,
        deadline: Deadline,
        health: &PeerHealthTable,
    ) -> RequestEvent {
        let tagged_reply = match inbox.try_next() {
            Some(tagged_reply) => Some(tagged_reply),
            None => {
                let check_at = next_check(deadline);
                let wake_at = self.next_timeout().map_or(check_at, |at| at.min(check_at));
                timeout_at(wake_at, inbox.next()).await.ok()
            }
        };

        // Ignore errors that arrive after the deadline. The individual requests time out at the
        // same moment as the whole operation, and the result should not depend on which timer fires
        // first.
        let now = Instant::now();
        let has_ended = now >= deadline.end();
        if let Some((tag, reply)) = tagged_reply.filter(|(_, reply)| reply.is_ok() || !has_ended) {
            let tag = RequestTag::unpack(tag);
            if let Some(round_trip) = self.on_reply(tag.replying_node(), now)
                && reply.is_ok()
            {
                health.on_reply(tag.replying_node(), round_trip);
            }
            return RequestEvent::Reply(tag, reply);
        }

        // Before patience ends, report the remaining timeouts, because another node may be left to
        // ask.
        let has_passed = deadline.has_passed(now, || self.awaits_only_silent_nodes(health));
        let timed_out = self.take_timeouts(|at| has_passed || at <= now);
        if has_ended || (has_passed && timed_out.is_empty()) {
            if let Some(round) = inbox.round_recorder() {
                round.recorder().record_note("deadline", &self.explain_timeout(has_ended, health));
            }
            return RequestEvent::DeadlinePassed;
        }

        for node in &timed_out {
            health.on_timeout(*node);
            if let Some(round) = inbox.round_recorder() {
                let recorder = round.recorder();
                recorder.record_peer_step(TraceStepKind::NoReply, *node, "slow", "no reply yet");
            }
        }
        RequestEvent::NodesTimedOut(timed_out)
    }

    fn explain_timeout(&self, has_ended: bool, health: &PeerHealthTable) -> String {
        let silent_nodes = health.silent_among(self.pending.iter().map(|request| request.node));
        if has_ended || silent_nodes.is_empty() {
            return "the request timed out".to_owned();
        }
        format!("the request timed out, and gave up because {}", describe_silence(&silent_nodes))
    }

    fn awaits_only_silent_nodes(&self, health: &PeerHealthTable) -> bool {
        // A driver may also await a request of an earlier round, which is not listed here.
        !self.pending.is_empty()
            && self.pending.iter().all(|request| health.is_silent(request.node))
    }

    /// Removes the node's pending request and returns its round-trip time.
    fn on_reply(&mut self, node: NodeNum, now: Instant) -> Option<Duration> {
        let index = self.pending.iter().position(|request| request.node == node)?;
        Some(now - self.pending.swap_remove(index).sent_at)
    }

    fn next_timeout(&self) -> Option<Instant> {
        self.pending.iter().filter_map(|request| request.times_out_at).min()
    }

    /// Returns the nodes whose timeouts are due, and have not been returned before.
    fn take_timeouts(&mut self, is_due: impl Fn(Instant) -> bool) -> SmallVec<[NodeNum; 4]> {
        let mut timed_out = SmallVec::new();
        for request in &mut self.pending {
            if request.times_out_at.is_some_and(&is_due) {
                request.times_out_at = None;
                timed_out.push(request.node);
            }
        }
        timed_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_tag_round_trips() {
        let a = NodeNum(65535);
        let b = NodeNum(258);
        for tag in [
            RequestTag::Query { from: a },
            RequestTag::HintQuery { from: a },
            RequestTag::Write { from: b, round: 1 },
            RequestTag::Hint { from: a, target: b, counts_toward_quorum: true, round: 2 },
            RequestTag::Hint { from: b, target: a, counts_toward_quorum: false, round: 255 },
        ] {
            assert_eq!(RequestTag::unpack(tag.pack()), tag);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_peer_is_reported_once() {
        let mut in_flight = RequestsInFlight::default();
        let start = Instant::now();
        in_flight.on_sent(NodeNum(1), start, Duration::from_millis(50));
        in_flight.on_sent(NodeNum(2), start, Duration::from_millis(80));
        assert_eq!(in_flight.next_timeout(), Some(start + Duration::from_millis(50)));

        let at = start + Duration::from_millis(60);
        assert_eq!(in_flight.take_timeouts(|due| due <= at).as_slice(), [NodeNum(1)]);
        assert!(in_flight.take_timeouts(|due| due <= at).is_empty());
        assert_eq!(in_flight.next_timeout(), Some(start + Duration::from_millis(80)));

        assert_eq!(in_flight.on_reply(NodeNum(1), at), Some(Duration::from_millis(60)));
        assert_eq!(in_flight.on_reply(NodeNum(1), at), None);
    }
}
