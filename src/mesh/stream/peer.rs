//! One peer as this node sees it: its pending requests, the state of the connection, and the
//! outgoing ends of the streams.
//!
//! Locking: the state is locked only briefly, and never while a [`ReplyTo`] delivers a reply,
//! because the receiver may immediately send another request.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use a3_ports::metrics::{self, Gauge, RUNTIME_LABEL_VALUES};
use a3_ports::{Deliveries, Delivery, PeerError, PeerReply, PeerRequest, ReplicaResult, ReplyTo};
use a3_types::{InstanceId, NodeNum};
use futures_util::Stream;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::forwards::{PendingForward, PendingForwards};
use super::pending::{Lane, OverdueRequests, PendingRequest, PendingRequests};
use crate::mesh::Options;
use crate::mesh::context::MeshContext;
use crate::mesh::wire::{self, CallMessage, proto};

metrics::table! {
    MESH_CONNECTED: Gauge = "a3_mesh_peer_connected",
        "Whether the stream to a peer is open (1) or not (0), by peer.", peer: RUNTIME_LABEL_VALUES;
}

/// The address of a peer, and the instance that is expected there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::mesh) struct PeerAddress {
    pub(in crate::mesh) instance: InstanceId,
    pub(in crate::mesh) address: String,
}

/// One attempt to connect to a peer, and the link that results from it. Events from earlier
/// attempts are ignored.
#[derive(Clone, Debug)]
pub(super) struct ConnectionAttempt {
    pub(super) number: u64,
    pub(super) target: PeerAddress,
}

#[derive(Clone, Debug, PartialEq)]
enum ConnectionState {
    /// The first attempt to reach the current address is in progress. Requests are queued.
    Connecting,
    /// Both nodes have verified each other's identity, so requests can be sent.
    Up,
    /// The connection could not be opened or was lost. New requests fail immediately with this
    /// error.
    Down(PeerError),
}

#[derive(Debug)]
struct PeerState {
    pending_requests: PendingRequests,
    pending_forwards: PendingForwards,
    /// The connection attempt during which the peer has said that it reads no more proposals.
    attempt_closed_to_proposals: Option<u64>,
    target: PeerAddress,
    /// Whether the peer has left the cluster, so that a lost link stays down.
    is_retired: bool,
    attempt_number: u64,
    connection: ConnectionState,
    /// One waker per outgoing stream, used to notify the stream of new requests.
    wakers: [Option<Waker>; 2],
}

impl PeerState {
    fn accepts_proposals(&self) -> bool {
        self.connection == ConnectionState::Up
            && self.attempt_closed_to_proposals != Some(self.attempt_number)
    }
}

/// Wakes a lane's outgoing stream. The lock is released first, because the stream will need it.
fn unlock_and_wake(mut state: MutexGuard<'_, PeerState>, lane: Lane) {
    let waker = state.wakers[lane.index()].take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

pub(in crate::mesh) type RejectedRequests = Vec<(ReplyTo, PeerError)>;

pub(in crate::mesh) fn reject_all(deliveries: Deliveries, error: &PeerError) -> RejectedRequests {
    deliveries.into_iter().map(|delivery| (delivery.reply_to, error.clone())).collect()
}

/// Abandons a proposal when its caller stops waiting.
struct ForwardGuard<'a> {
    peer: &'a Peer,
    /// `None` once the proposal has its result.
    id: Option<u64>,
}

impl ForwardGuard<'_> {
    fn disarm(&mut self) {
        self.id = None;
    }
}

impl Drop for ForwardGuard<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut state = self.peer.state.lock();
        state.pending_forwards.abandon(id);
        unlock_and_wake(state, Lane::Small);
    }
}

pub(in crate::mesh) struct Peer {
    pub(super) node: NodeNum,
    state: Mutex<PeerState>,
    /// Notified when the peer gets a new address or instance.
    target_changed: Notify,
    connected_gauge: Gauge,
}

impl Peer {
    pub(in crate::mesh) fn new(
        node: NodeNum,
        target: PeerAddress,
        pending_requests: PendingRequests,
    ) -> Self {
        let connected = metrics::gauge(MESH_CONNECTED, &[("peer", &node.to_string())]);
        connected.set(0.0);

        let state = PeerState {
            pending_requests,
            pending_forwards: PendingForwards::default(),
            attempt_closed_to_proposals: None,
            target,
            is_retired: false,
            attempt_number: 0,
            connection: ConnectionState::Connecting,
            wakers: [None, None],
        };
        Self {
            node,
            state: Mutex::new(state),
            target_changed: Notify::new(),
            connected_gauge: connected,
        }
    }

    /// Queues requests, and wakes their streams only once all are queued. Returns those that could
    /// not be queued.
    pub(in crate::mesh) fn send(&self, deliveries: Deliveries) -> RejectedRequests {
        let now = Instant::now();
        let mut state = self.state.lock();
        if let ConnectionState::Down(error) = &state.connection {
            return reject_all(deliveries, error);
        }

        let mut rejected = Vec::new();
        let mut wakers = [None, None];
        for Delivery { call, reply_to } in deliveries {
            match state.pending_requests.push(call, reply_to, now) {
                Ok((lane, true)) => wakers[lane.index()] = state.wakers[lane.index()].take(),
                Ok((_, false)) => {}
                Err(reply_to) => rejected.push((reply_to, PeerError::Overloaded)),
            }
        }
        drop(state);

        wakers.into_iter().flatten().for_each(Waker::wake);
        rejected
    }

    pub(in crate::mesh) fn is_connected(&self) -> bool {
        !matches!(self.state.lock().connection, ConnectionState::Down(_))
    }

    pub(in crate::mesh) fn target(&self) -> PeerAddress {
        self.state.lock().target.clone()
    }

    // ----------------------------------------------------------------------------------- proposals

    pub(in crate::mesh) fn accepts_proposals(&self) -> bool {
        self.state.lock().accepts_proposals()
    }

    /// Sends a proposal on the stream and waits for the reply. `bytes` is the proposal's size.
    pub(in crate::mesh) async fn forward_proposal(
        &self,
        request: PeerRequest,
        bytes: usize,
        deadline: Instant,
        options: &Options,
    ) -> Result<PeerReply, PeerError> {
        let (caller, mut result) = oneshot::channel();
        let mut guard = {
            let request = proto::ProposeRequest::write(request)?;
            let mut state = self.state.lock();
            if !state.accepts_proposals() {
                return Err(PeerError::Unreachable);
            }
            let id = state.pending_forwards.push(request, bytes, caller, options)?;
            unlock_and_wake(state, Lane::Small);
            ForwardGuard { peer: self, id: Some(id) }
        };

        if let Ok(result) = timeout_at(deadline, &mut result).await {
            guard.disarm();
            return result.unwrap_or(Err(PeerError::Lost));
        }

        // Dropping the guard cancels the proposal, which then fails with `TimedOut` if it was
        // already sent, or with `Overloaded` if it was still queued.
        drop(guard);
        result.try_recv().unwrap_or(Err(PeerError::TimedOut))
    }

    /// Removes and returns the proposal with this ID, or `None` if it is no longer pending.
    pub(super) fn take_pending_forward(&self, id: u64) -> Option<PendingForward> {
        self.state.lock().pending_forwards.remove(id)
    }

    /// Fails all pending proposals with `Unreachable`. Called when the peer closes its stream
    /// without reading them, so they are known not to have been executed.
    pub(super) fn fail_unread_proposals(&self, attempt: &ConnectionAttempt) {
        let mut state = self.state.lock();
        if state.attempt_number == attempt.number {
            state.attempt_closed_to_proposals = Some(attempt.number);
            state.pending_forwards.fail_all(&PeerError::Unreachable);
        }
    }

    // ------------------------------------------------------------------------------ link lifecycle

    /// Updates the peer's address and instance. If either changed, this closes the old link and
    /// returns the requests that were sent on it. Queued requests will go to the new address.
    pub(in crate::mesh) fn set_target(&self, target: PeerAddress) -> Vec<ReplyTo> {
        let mut state = self.state.lock();
        if state.target == target && !state.is_retired {
            return Vec::new();
        }

        state.target = target;
        state.is_retired = false;
        state.attempt_number += 1;
        state.connection = ConnectionState::Connecting;
        self.target_changed.notify_one();
        self.connected_gauge.set(0.0);

        state.pending_forwards.fail_all(&PeerError::Lost);
        state.pending_requests.take_sent()
    }

    pub(in crate::mesh) fn retire(&self) {
        self.state.lock().is_retired = true;
    }

    pub(super) fn is_retired(&self) -> bool {
        self.state.lock().is_retired
    }

    pub(super) async fn target_changed(&self) {
        self.target_changed.notified().await;
    }

    pub(super) fn current_attempt(&self) -> ConnectionAttempt {
        let mut state = self.state.lock();
        state.attempt_number += 1;
        ConnectionAttempt { number: state.attempt_number, target: state.target.clone() }
    }

    /// Allows requests to be sent. Called once both nodes have verified each other's identity.
    pub(super) fn mark_up(&self, attempt: &ConnectionAttempt) {
        let mut state = self.state.lock();
        if state.attempt_number == attempt.number {
            state.connection = ConnectionState::Up;
            self.connected_gauge.set(1.0);
            let wakers = std::mem::take(&mut state.wakers);
            drop(state);
            wakers.into_iter().flatten().for_each(Waker::wake);
        }
    }

    /// Stops sending, because the connection could not be opened or is closing. Returns the
    /// requests that were still queued.
    pub(super) fn close(&self, attempt: &ConnectionAttempt, error: &PeerError) -> Vec<ReplyTo> {
        let mut state = self.state.lock();
        if state.attempt_number != attempt.number {
            return Vec::new();
        }

        state.connection = ConnectionState::Down(error.clone());
        self.connected_gauge.set(0.0);
        state.pending_forwards.fail_queued();
        state.pending_requests.take_queued()
    }

    /// Cleans up after a lost link. Removes and returns the requests that were awaiting a reply,
    /// and fails the proposals that were already sent with `Lost`.
    pub(super) fn take_sent_requests(&self, attempt: &ConnectionAttempt) -> Vec<ReplyTo> {
        let mut state = self.state.lock();
        if state.attempt_number != attempt.number {
            return Vec::new();
        }
        state.pending_forwards.fail_all(&PeerError::Lost);
        state.pending_requests.take_sent()
    }

    /// Returns the requests whose deadline has passed, and whether the link is up.
    pub(in crate::mesh) fn take_overdue(&self, now: Instant) -> (OverdueRequests, bool) {
        let mut state = self.state.lock();
        let is_up = state.connection == ConnectionState::Up;
        (state.pending_requests.take_overdue(now), is_up)
    }

    /// Pairs each reply with its pending request.
    pub(super) fn match_requests(&self, replies: &mut [MatchedReply]) {
        let mut state = self.state.lock();
        for reply in replies {
            reply.request = state.pending_requests.take_by_id(reply.id);
        }
    }

    /// Returns the next message to send on a lane, or `None` if the stream should close.
    fn poll_message(
        &self,
        idle_yield: &mut IdleYield,
        attempt: &ConnectionAttempt,
        lane: Lane,
        context: &Context<'_>,
    ) -> Poll<Option<proto::Requests>> {
        let mut state = self.state.lock();
        if state.attempt_number != attempt.number {
            return Poll::Ready(None);
        }

        let has_forwards = lane == Lane::Small && state.pending_forwards.has_queued();
        let has_queued = has_forwards || state.pending_requests.has_queued(lane);
        if state.connection != ConnectionState::Up || !has_queued {
            idle_yield.on_idle();
            state.wakers[lane.index()] = Some(context.waker().clone());
            return Poll::Pending;
        }
        if idle_yield.should_yield() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let requests = state.pending_requests.take_batch(lane, wire::replica::write_request);
        let mut message = proto::Requests { requests, ..Default::default() };
        if has_forwards {
            state.pending_forwards.fill_message(&mut message);
        }
        Poll::Ready(Some(message))
    }
}

/// A reply, paired with the request that it answers.
#[derive(Debug)]
pub(super) struct MatchedReply {
    pub(super) id: u64,
    pub(super) result: ReplicaResult,
    /// Set by `Peer::match_requests`. Stays `None` if the request is no longer pending.
    pub(super) request: Option<PendingRequest>,
}

/// Makes a stream that was idle yield to the scheduler once before it builds its next batch.
///
/// Tokio runs a newly woken task ahead of the other ready tasks on its thread. Without the yield,
/// the first of many concurrent requests would therefore be sent before the others are queued. With
/// 64 requests in flight, yielding raises the batch size from 27 to 50, and cuts the combined CPU
/// time per request on both nodes by a fifth. In exchange, a lone request pays for one extra trip
/// through the scheduler.
#[derive(Debug, Default)]
pub(super) struct IdleYield {
    has_yielded: bool,
}

impl IdleYield {
    pub(super) fn on_idle(&mut self) {
        self.has_yielded = false;
    }

    /// Whether the stream should yield, so that other ready tasks can queue their requests.
    pub(super) fn should_yield(&mut self) -> bool {
        !std::mem::replace(&mut self.has_yielded, true)
    }
}

/// An outgoing stream of requests to a peer. Each poll batches the queued requests into one
/// message, so batches grow while HTTP/2 flow control holds the stream back. The first message only
/// identifies this node.
pub(super) struct Outbox {
    peer: Arc<Peer>,
    context: Arc<MeshContext>,
    attempt: ConnectionAttempt,
    lane: Lane,
    greeting_sent: bool,
    idle_yield: IdleYield,
}

impl Outbox {
    pub(super) fn new(
        peer: Arc<Peer>,
        context: Arc<MeshContext>,
        attempt: ConnectionAttempt,
        lane: Lane,
    ) -> Self {
        Self {
            peer,
            context,
            attempt,
            lane,
            greeting_sent: false,
            idle_yield: IdleYield::default(),
        }
    }
}

impl Stream for Outbox {
    type Item = proto::Requests;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let mut message = if this.greeting_sent {
            match this.peer.poll_message(&mut this.idle_yield, &this.attempt, this.lane, context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Ready(Some(message)) => {
                    if !message.requests.is_empty() {
                        this.context.metrics.record_batch(message.requests.len());
                    }
                    message
                }
            }
        } else {
            this.greeting_sent = true;
            proto::Requests::default()
        };

        // The handler is gone once the node has been dropped, so close the stream.
        let Some(handler) = this.context.handler() else { return Poll::Ready(None) };
        let recipient = Some(this.attempt.target.instance);
        message.header = Some(wire::write_header(&handler.header(recipient), recipient));
        this.context.metrics.record_sent(&message);
        Poll::Ready(Some(message))
    }
}
