//! A write in progress. It may continue after its driver has ended (`late_replies`).

use std::sync::Arc;

use a3_ports::{CallKind, Peers, ReplicaCall, ReplicaRequest, ReplicaResult};
use a3_protocol::quorum::{ReachabilityOf, WriteMachine, WriteToSend};
use a3_types::{Epoch, Key, NodeNum, Record, Trace};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::in_flight::RequestTag;
use super::steps;
use crate::shared::reply_inbox::ReplyInbox;
use crate::trace::debug_log;

/// A write in progress: the state machine that decides, and the data for the requests that it asks
/// for.
pub(super) struct ActiveWrite {
    pub(super) machine: WriteMachine,
    pub(super) key: Key,
    pub(super) record: Record,
    pub(super) kind: CallKind,
    pub(super) epoch: Epoch,
    pub(super) deadline: Instant,
    pub(super) inbox: Arc<ReplyInbox>,
    pub(super) round: u8,
    /// The trace of the client's request, kept for requests that are sent after its task has ended.
    pub(super) trace: Option<Arc<Trace>>,
}

impl ActiveWrite {
    pub(super) fn send(&self, peers: &dyn Peers, ask: WriteToSend, deadline: Option<Instant>) {
        let (to, request, tag) =
            write_request(ask, self.key.clone(), self.record.clone(), self.round);
        let reply_to = self.inbox.reply_to_request(tag.pack(), to, &request);
        let trace = self.trace.clone();
        let call = ReplicaCall { epoch: self.epoch, request, deadline, kind: self.kind, trace };
        peers.send(to, call, reply_to);
    }

    /// Passes a reply to the state machine. Replies to an earlier round are ignored: they are about
    /// another version or topology.
    pub(super) fn on_answer(
        &mut self,
        tag: RequestTag,
        reply: &ReplicaResult,
        asking: ReachabilityOf<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        debug_log::answered(tag.from(), tag.target(), &self.key, self.machine.version(), reply);
        let asks = match tag {
            RequestTag::Write { from, round } if round == self.round => {
                self.machine.on_write(from, reply, asking)
            }
            RequestTag::Hint { from, target, counted, round } if round == self.round => {
                self.machine.on_hint(from, target, counted, reply, asking)
            }
            _ => return SmallVec::new(),
        };
        steps::count_write(&self.inbox, &self.machine, tag, reply);
        asks
    }
}

/// Returns the recipient, the request and the tag of its reply.
pub(super) fn write_request(
    ask: WriteToSend,
    key: Key,
    record: Record,
    round: u8,
) -> (NodeNum, ReplicaRequest, RequestTag) {
    match ask {
        WriteToSend::Write { to } => {
            (to, ReplicaRequest::Write { key, record }, RequestTag::Write { from: to, round })
        }
        WriteToSend::Hint { to, target, counted } => {
            let tag = RequestTag::Hint { from: to, target, counted, round };
            (to, ReplicaRequest::Hint { target, key, record, counted }, tag)
        }
    }
}
