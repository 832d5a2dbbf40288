//! Runs the proposals received on a stream. They run in the stream's task, so they are canceled
//! when the stream closes.
//!
//! Invariants:
//! - If too many proposals are running, new ones are rejected. Pausing the stream instead would
//!   block the Paxos requests that it also carries, and two nodes could deadlock.
//! - Each proposal gets one reply, unless its sender has abandoned it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use a3_ports::{Header, PeerError, PeerHandler, PeerRequest};
use a3_types::limits::MESH_MESSAGE_BYTES_MAX;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, Join, Ready, join, ready};
use futures_util::stream::{FuturesUnordered, StreamExt};
use prost::Message;

use super::forwards::{ProposerResult, size_if_streamable};
use crate::mesh::wire::{forward, proto};

/// A future that resolves to a proposal's ID and result.
type RunningProposal = Join<Ready<u64>, Abortable<BoxFuture<'static, ProposerResult>>>;

#[derive(Default)]
pub(in crate::mesh) struct ServedProposals {
    count_max: usize,
    queued_proposals: Vec<(u64, Header, PeerRequest)>,
    running_proposals: FuturesUnordered<RunningProposal>,
    abort_handles: BTreeMap<u64, AbortHandle>,
    verdicts: Vec<proto::Forwarded>,
}

impl ServedProposals {
    pub(in crate::mesh) fn new(count_max: usize) -> Self {
        Self { count_max, ..Self::default() }
    }

    /// Queues the proposals from a received message. They do not run until [`Self::start`] is
    /// called.
    pub(super) fn receive(&mut self, from: &Header, proposals: Vec<proto::Forward>) {
        for proto::Forward { id, request } in proposals {
            let has_capacity =
                self.queued_proposals.len() + self.running_proposals.len() < self.count_max;
            match forward::read_request(request) {
                Ok(request) if has_capacity && size_if_streamable(&request).is_some() => {
                    self.queued_proposals.push((id, *from, request));
                }
                Ok(_) => self.verdicts.push(forward::write_reply(id, Err(PeerError::Overloaded))),
                Err(malformed) => {
                    self.verdicts.push(forward::write_reply(id, Err(malformed.into())))
                }
            }
        }
    }

    /// Cancels the given proposals, because their sender has stopped waiting for the results.
    pub(super) fn abandon(&mut self, ids: &[u64]) {
        for id in ids {
            match self.abort_handles.remove(id) {
                Some(handle) => handle.abort(),
                None => self.queued_proposals.retain(|(queued, ..)| queued != id),
            }
        }
    }

    /// Passes the received proposals to the handler.
    pub(super) fn start(&mut self, handler: &Arc<dyn PeerHandler>) {
        for (id, from, request) in self.queued_proposals.drain(..) {
            let (handle, registration) = AbortHandle::new_pair();
            let work = Arc::clone(handler).handle(from, request);
            self.abort_handles.insert(id, handle);
            self.running_proposals.push(join(ready(id), Abortable::new(work, registration)));
        }
    }

    /// Polls the running proposals until none is ready, or until their results fill a message.
    pub(super) fn poll_running(&mut self, context: &mut Context<'_>) {
        let mut bytes = 0;
        while bytes < MESH_MESSAGE_BYTES_MAX && !self.running_proposals.is_empty() {
            let Poll::Ready(Some((id, result))) = self.running_proposals.poll_next_unpin(context)
            else {
                return;
            };
            self.abort_handles.remove(&id);
            let verdict = forward::write_reply(id, result.unwrap_or(Err(PeerError::Lost)));
            bytes += verdict.encoded_len();
            self.verdicts.push(verdict);
        }
    }

    pub(super) fn has_verdicts(&self) -> bool {
        !self.verdicts.is_empty()
    }

    pub(super) fn take_verdicts(&mut self) -> Vec<proto::Forwarded> {
        std::mem::take(&mut self.verdicts)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queued_proposals.is_empty()
            && self.running_proposals.is_empty()
            && self.verdicts.is_empty()
    }

    /// Stops accepting proposals. Returns whether they were being accepted before.
    pub(super) fn close(&mut self) -> bool {
        std::mem::take(&mut self.count_max) > 0
    }
}
