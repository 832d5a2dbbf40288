//! The state of a write in progress, which may outlive the client's request (see `late_replies`).

use std::sync::Arc;

use a3_ports::{CallKind, Peers, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult};
use a3_protocol::quorum::{ReachabilityFn, WriteMachine, WriteToSend};
use a3_types::{Epoch, Key, NodeNum, Record, Trace};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::in_flight::RequestTag;
use super::steps;
use crate::clock::NodeClock;
use crate::kv::wave;
use crate::shared::deadline::Deadline;
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace::debug_log;

/// A write's state machine, together with the data needed to build its requests.
pub(super) struct ActiveWrite {
    pub(super) machine: WriteMachine,
    pub(super) key: Key,
    pub(super) record: Record,
    pub(super) kind: CallKind,
    pub(super) epoch: Epoch,
    pub(super) deadline: Deadline,
    pub(super) inbox: Arc<ReplyInbox>,
    /// Incremented whenever the write is resent with a new version or under a new topology.
    pub(super) round: u8,
    /// The client's trace, saved for requests that are sent after the client's task has finished.
    pub(super) trace: Option<Arc<Trace>>,
}

impl ActiveWrite {
    pub(super) fn send(&self, peers: &dyn Peers, outgoing: WriteToSend, deadline: Option<Instant>) {
        let (to, request, tag) =
            write_request(outgoing, self.key.clone(), self.record.clone(), self.round);
        let reply_to = self.inbox.reply_to_request(tag.pack(), to, &request);
        let trace = self.trace.clone();
        let call = ReplicaCall { epoch: self.epoch, request, deadline, kind: self.kind, trace };
        wave::send(peers, to, call, reply_to);
    }

    /// Passes a reply to the state machine. Replies from an earlier round do not count, because
    /// they refer to a different version or topology.
    pub(super) fn on_reply(
        &mut self,
        tag: RequestTag,
        reply: &ReplicaResult,
        clock: &NodeClock,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        debug_log::reply_received(
            tag.replying_node(),
            tag.hint_target(),
            &self.key,
            self.machine.version(),
            reply,
        );

        let requests = match tag {
            RequestTag::Write { from, round } if round == self.round => {
                self.machine.on_write_reply(from, reply, reachability)
            }
            RequestTag::Hint { from, target, counts_toward_quorum, round }
                if round == self.round =>
            {
                let newer_hint = reply.as_ref().ok().and_then(ReplicaReply::newer_hint);
                let machine = &mut self.machine;
                match newer_hint.and_then(|timestamp| clock.excessive_lead_ms(timestamp)) {
                    Some(ahead_ms) if machine.may_restamp() => {
                        machine.on_fallback_too_far_ahead(from, target, ahead_ms, reachability)
                    }
                    _ => machine.on_hint_reply(
                        from,
                        target,
                        counts_toward_quorum,
                        reply,
                        reachability,
                    ),
                }
            }
            RequestTag::Write { .. } => {
                self.machine.on_reply_of_earlier_round(reply);
                return SmallVec::new();
            }
            _ => return SmallVec::new(),
        };
        steps::record_write_quorum(&self.inbox, &self.machine, tag, reply);
        requests
    }
}

/// Builds a request, and returns it along with its recipient and the tag that identifies its reply.
pub(super) fn write_request(
    outgoing: WriteToSend,
    key: Key,
    record: Record,
    round: u8,
) -> (NodeNum, ReplicaRequest, RequestTag) {
    match outgoing {
        WriteToSend::Write { to } => {
            (to, ReplicaRequest::Write { key, record }, RequestTag::Write { from: to, round })
        }
        WriteToSend::Hint { to, target, counted } => {
            let tag = RequestTag::Hint { from: to, target, counts_toward_quorum: counted, round };
            (to, ReplicaRequest::Hint { target, key, record, counted }, tag)
        }
    }
}
