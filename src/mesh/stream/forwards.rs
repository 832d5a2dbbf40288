//! Tracks the proposals (conditional writes) that this node forwards to one peer over the stream
//! for small messages.
//!
//! Invariants:
//! - A proposal is sent at most once, and is never carried over to a new link.
//! - Proposals have their own limits, so they cannot crowd out ordinary replica reads and writes.
//! - If the caller stops waiting, the proposal is removed from the queue. If it has already been
//!   sent, the peer is told to abandon it.

use std::collections::BTreeMap;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::batcher::Batcher;
use crate::mesh::wire::proto;
use crate::mesh::{Options, message_size};

/// Larger proposals are sent as unary calls, so that they do not delay small requests.
const FORWARD_BYTES_MAX: usize = 16 * 1024;

pub(super) type ProposerResult = Result<PeerReply, PeerError>;

/// Returns the request's size if it can be sent on a stream, or `None` if it needs a unary call.
/// Only small proposals that expect a small reply are sent on a stream.
pub(in crate::mesh) fn size_if_streamable(request: &PeerRequest) -> Option<usize> {
    let PeerRequest::Propose { proposal, trace, wants_steps: false, followers, .. } = request
    else {
        return None;
    };

    let bytes = message_size::proposal_size(proposal, trace.as_deref());
    // The reply to a read contains the value, which may be large.
    (!proposal.is_read() && followers.is_empty() && bytes <= FORWARD_BYTES_MAX).then_some(bytes)
}

/// A forwarded proposal that is waiting for its result.
#[derive(Debug)]
pub(super) struct PendingForward {
    pub(super) queued_at: Instant,
    reply_sender: oneshot::Sender<ProposerResult>,
    bytes: usize,
}

impl PendingForward {
    pub(super) fn complete(self, result: ProposerResult) {
        // The caller may have stopped waiting.
        let _ = self.reply_sender.send(result);
    }
}

#[derive(Debug, Default)]
pub(super) struct PendingForwards {
    /// Queued and sent proposals. IDs are never reused.
    by_id: BTreeMap<u64, PendingForward>,
    next_id: u64,
    bytes: usize,
    queue: Batcher<proto::Forward>,
    abandoned_ids: Vec<u64>,
}

impl PendingForwards {
    /// Queues a proposal and returns its id.
    ///
    /// # Errors
    /// Returns [`PeerError::Overloaded`] if too many proposals or bytes are in flight. Nothing was
    /// queued.
    pub(super) fn push(
        &mut self,
        request: proto::ProposeRequest,
        bytes: usize,
        reply_sender: oneshot::Sender<ProposerResult>,
        options: &Options,
    ) -> Result<u64, PeerError> {
        if self.by_id.len() >= options.proposals_in_flight_max
            || (self.bytes > 0 && self.bytes + bytes > options.bytes_in_flight_max)
        {
            return Err(PeerError::Overloaded);
        }

        let id = self.next_id;
        self.next_id += 1;
        self.bytes += bytes;
        self.by_id.insert(id, PendingForward { queued_at: Instant::now(), reply_sender, bytes });
        self.queue.push(bytes, proto::Forward { id, request: Some(request) });
        Ok(id)
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty() || !self.abandoned_ids.is_empty()
    }

    /// Moves queued proposals into an outgoing message, after which they are treated as sent.
    pub(super) fn fill_message(&mut self, message: &mut proto::Requests) {
        message.proposals = self.queue.drain_batch().map(|(_, forward)| forward).collect();
        message.abandoned = std::mem::take(&mut self.abandoned_ids);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<PendingForward> {
        let forward = self.by_id.remove(&id)?;
        self.bytes -= forward.bytes;
        Some(forward)
    }

    /// Cancels a proposal whose caller has stopped waiting.
    pub(super) fn abandon(&mut self, id: u64) {
        let Some(forward) = self.remove(id) else { return };
        if self.queue.remove(|queued| queued.id == id).is_empty() {
            self.abandoned_ids.push(id);
            forward.complete(Err(PeerError::TimedOut));
        } else {
            forward.complete(Err(PeerError::Overloaded));
        }
    }

    /// Fails the proposals that were never sent.
    pub(super) fn fail_queued(&mut self) {
        for (_, queued) in self.queue.remove(|_| true) {
            if let Some(forward) = self.remove(queued.id) {
                forward.complete(Err(PeerError::Unreachable));
            }
        }
    }

    /// Fails sent proposals with `error`, and queued proposals with `Unreachable`.
    pub(super) fn fail_all(&mut self, error: &PeerError) {
        self.fail_queued();
        self.abandoned_ids.clear();
        self.bytes = 0;
        for forward in std::mem::take(&mut self.by_id).into_values() {
            forward.complete(Err(error.clone()));
        }
    }
}
