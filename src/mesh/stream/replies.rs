//! The server side of a link, which receives requests and sends back replies. Replies are batched
//! in the same way as requests.
//!
//! Invariants:
//! - A message's header is validated before any of its content is used. If the header is rejected,
//!   the stream closes with an error that gives the reason.
//! - An invalid request gets an error as its reply and does not affect other requests.
//! - A stream is not read while the link has too many unfinished requests or too many bytes of
//!   queued replies. HTTP/2 then stops the sender.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use a3_ports::{Deliveries, Delivery, Header, Inbox, PeerHandler, ReplicaResult, ReplyTo};
use a3_types::InstanceId;
use futures_util::Stream;
use futures_util::stream::BoxStream;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::Status;

use super::link_registry::StreamGuard;
use super::peer::IdleYield;
use super::reply_queues::StreamAction;
use super::verdicts::ServedProposals;
use crate::mesh::accept::CertifiedInstance;
use crate::mesh::metrics::Metrics;
use crate::mesh::wire::replica::{self, TopologyCache};
use crate::mesh::wire::{self, proto, status};

/// The server side of one stream. Whenever HTTP/2 polls for replies, the stream also reads
/// requests. As a result, it needs only one task, and never reads faster than it can reply.
pub(in crate::mesh) struct ServedStream {
    pub(in crate::mesh) incoming: BoxStream<'static, Result<proto::Requests, Status>>,
    pub(in crate::mesh) guard: StreamGuard,
    pub(in crate::mesh) caller: CertifiedInstance,
    pub(in crate::mesh) handler: Arc<dyn PeerHandler>,
    pub(in crate::mesh) metrics: Arc<Metrics>,
    /// Resolves when the server shuts down.
    pub(in crate::mesh) shutdown: Pin<Box<WaitForCancellationFutureOwned>>,
    pub(in crate::mesh) state: StreamState,
    pub(in crate::mesh) proposals: ServedProposals,
}

#[derive(Default)]
pub(in crate::mesh) struct StreamState {
    /// The peer's instance ID, or `None` until its first valid message arrives.
    peer_instance: Option<InstanceId>,
    /// Whether this node has yet to reply to the peer's first message (its greeting).
    owes_greeting: bool,
    is_draining: bool,
    idle_yield: IdleYield,
    topology_cache: TopologyCache,
}

impl ServedStream {
    /// Handles one message. All of its requests go to the handler in one call.
    fn receive(&mut self, message: proto::Requests) -> Result<(), Status> {
        self.metrics.record_received(&message);
        let (header, to) = wire::read_header(message.header)?;
        self.caller.check(&header).map_err(status::to_status)?;
        self.handler
            .admit(&header, to)
            .map_err(|error| status::admission_error_status(error, &*self.handler))?;

        if self.state.peer_instance.is_none() {
            self.state.owes_greeting = true;
            self.handler.deliver(header.node, Some(header.instance), Deliveries::new());
        }
        self.state.peer_instance = Some(header.instance);

        self.proposals.abandon(&message.abandoned);
        self.proposals.receive(&header, message.proposals);

        if message.requests.is_empty() {
            return Ok(());
        }
        self.guard.replies.add_in_flight(message.requests.len());
        self.deliver(&header, message.requests);
        Ok(())
    }

    fn deliver(&self, header: &Header, requests: Vec<proto::Request>) {
        let inbox: Arc<dyn Inbox> = self.guard.replies.clone();
        let mut batch = Deliveries::with_capacity(requests.len());
        for request in requests {
            let reply_to = ReplyTo::new(inbox.clone(), request.id);
            match replica::read_request(request) {
                Ok(call) => batch.push(Delivery { call, reply_to }),
                Err(malformed) => reply_to.send(Err(malformed.into())),
            }
        }

        if !batch.is_empty() {
            self.handler.deliver(header.node, Some(header.instance), batch);
        }
    }

    fn build_message(&mut self, results: Vec<(u64, ReplicaResult)>) -> proto::Replies {
        let topologies = &mut self.state.topology_cache;
        let replies = results
            .into_iter()
            .map(|(id, result)| replica::write_reply(id, result, topologies))
            .collect();

        let header = wire::write_header(
            &self.handler.header(self.state.peer_instance),
            self.state.peer_instance,
        );
        let verdicts = self.proposals.take_verdicts();
        let message =
            proto::Replies { header: Some(header), replies, verdicts, ..Default::default() };
        self.metrics.record_sent(&message);
        message
    }

    /// Builds the stream's final message, which tells the peer that any unanswered proposals were
    /// never read and can safely be retried on another node. Returns `None` on later calls.
    fn take_final_message(&mut self) -> Option<proto::Replies> {
        let is_due = self.proposals.close() && self.state.peer_instance.is_some();
        is_due.then(|| proto::Replies { is_last: true, ..self.build_message(Vec::new()) })
    }
}

impl Stream for ServedStream {
    type Item = Result<proto::Replies, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        this.state.is_draining |= this.shutdown.as_mut().poll(context).is_ready();

        loop {
            if std::mem::take(&mut this.state.owes_greeting) {
                return Poll::Ready(Some(Ok(this.build_message(Vec::new()))));
            }

            match this.guard.replies.poll_batch(
                this.guard.lane,
                this.state.is_draining,
                &mut this.state.idle_yield,
                context,
            ) {
                StreamAction::SendBatch(results) => {
                    this.proposals.poll_running(context);
                    return Poll::Ready(Some(Ok(this.build_message(results))));
                }
                StreamAction::Yield => return Poll::Pending,
                StreamAction::PauseReading => break,
                StreamAction::Empty { idle: true }
                    if this.state.is_draining && this.proposals.is_idle() =>
                {
                    return Poll::Ready(this.take_final_message().map(Ok));
                }
                StreamAction::Empty { .. }
                    if this.state.is_draining || this.proposals.has_verdicts() =>
                {
                    break;
                }
                StreamAction::Empty { .. } => {}
            }

            match Pin::new(&mut this.incoming).poll_next(context) {
                Poll::Pending => break,
                Poll::Ready(None) => this.state.is_draining = true,
                Poll::Ready(Some(Ok(message))) => {
                    if let Err(status) = this.receive(message) {
                        return Poll::Ready(Some(Err(status)));
                    }
                }
                Poll::Ready(Some(Err(status))) => return Poll::Ready(Some(Err(status))),
            }
        }

        // Start proposals only after reading all available input. If this process was paused, the
        // input may show that the sender has already abandoned some of them.
        this.proposals.start(&this.handler);
        this.proposals.poll_running(context);
        if this.proposals.has_verdicts() {
            return Poll::Ready(Some(Ok(this.build_message(Vec::new()))));
        }
        Poll::Pending
    }
}
