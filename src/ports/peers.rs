//! The interfaces for sending requests to other nodes, and for handling requests from them.

use std::sync::Arc;

use a3_types::{
    ClusterId, Epoch, Hlc, InstanceId, NodeNum, PeerError, PeerReply, PeerRequest, ReplicaRequest,
    Trace,
};
use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::reply::ReplyTo;

/// The header carried by every request and reply between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The sender's cluster, or `None` if it has not joined one yet.
    pub cluster: Option<ClusterId>,
    pub node: NodeNum,
    pub instance: InstanceId,
    pub hlc: Hlc,
    pub wall_ms: u64,
    /// The sender's disk mark, a counter for detecting rollbacks. See
    /// `a3_protocol::repair::rollback`.
    pub mark: Option<u64>,
    /// The highest disk mark that the sender has seen from the recipient.
    pub known_mark: Option<u64>,
}

/// The purpose of a request, which determines its priority and how much of a nearly full disk it
/// may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    Client,
    /// A repair that a client is waiting for. It may use some of the reserved space on a full disk.
    ReadRepair,
    /// Work that no client is waiting for, and that therefore has a low priority.
    Background,
    /// Background work that delivers a hint. The receiver treats it as `Background`.
    Handoff,
}

impl CallKind {
    pub fn is_background(self) -> bool {
        matches!(self, Self::Background | Self::Handoff)
    }
}

/// A request to a replica about one key, along with its routing and scheduling information.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaCall {
    /// The epoch of the topology that was used to route the request.
    pub epoch: Epoch,
    pub request: ReplicaRequest,
    /// When the caller will stop waiting for the reply. The deadline is not sent over the network,
    /// so it is `None` on the receiving node.
    pub deadline: Option<Instant>,
    pub kind: CallKind,
    /// The trace of the client request that caused this call. It is used for logging.
    pub trace: Option<Arc<Trace>>,
}

/// A request to a replica, and where to send the reply. Requests that were sent together, or
/// arrived in one message, are delivered as one batch.
#[derive(Debug)]
pub struct Delivery {
    pub call: ReplicaCall,
    pub reply_to: ReplyTo,
}

pub type Deliveries = SmallVec<[Delivery; 1]>;

/// The recipient of a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// A member registered with [`Peers::set_peer`], or this node itself, which bypasses the
    /// network.
    Member(NodeNum),
    /// Whichever node listens at this `host:port`. Used for seeds, gossip and bootstrapping.
    Address(String),
}

/// Sends requests to other nodes.
pub trait Peers: Send + Sync {
    /// Queues a request for a replica. A request to this node itself bypasses the network.
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo);

    /// Like [`Self::send`], for requests that should share a message and a transaction.
    fn send_many(&self, to: NodeNum, deliveries: Deliveries) {
        for Delivery { call, reply_to } in deliveries {
            self.send(to, call, reply_to);
        }
    }

    /// Sends an individual request outside the hot path.
    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>>;

    /// Sets a member's current address, and the instance that is expected at that address.
    fn set_peer(&self, node: NodeNum, instance: InstanceId, mesh_address: &str);

    /// Stops reconnecting to a former member until the next [`Self::set_peer`]. Individual calls
    /// still reach it, so that it can learn that it has left.
    fn retire_peer(&self, node: NodeNum);

    /// Whether the peer is believed to be connected. Also returns `true` if no connection has been
    /// attempted yet.
    fn is_connected(&self, to: NodeNum) -> bool;

    /// Returns the addresses that a seed's name last resolved to, or else the seed itself. Each
    /// call starts a new DNS lookup.
    fn addresses_of(&self, seed: &str) -> Vec<String>;
}

/// Handles incoming messages from other nodes. This is the receiving side of [`Peers`].
pub trait PeerHandler: Send + Sync {
    /// Returns the header for the next message. `to` is `None` if the recipient's instance is
    /// unknown.
    fn header(&self, to: Option<InstanceId>) -> Header;

    /// Validates a received message's header and takes note of the sender's clock. Call this before
    /// using the message. `to` is the intended recipient, or `None` if the sender did not know this
    /// node's instance.
    ///
    /// # Errors
    /// Returns [`PeerError::ForeignCluster`] or [`PeerError::WrongRecipient`] if the message was
    /// not meant for this node. In that case, the call has no effect.
    fn admit(&self, from: &Header, to: Option<InstanceId>) -> Result<(), PeerError>;

    /// Records the sender's wall clock from a reply's header. `sent_at` is when the request was
    /// sent, which bounds how stale the reading can be.
    fn record_peer_clock(&self, from: &Header, sent_at: Instant);

    /// Queues the requests of one message. `instance` identifies the sender, and is `None` for this
    /// node's own requests. The batch is empty for the handshake of a new connection.
    fn deliver(&self, from: NodeNum, instance: Option<InstanceId>, batch: Deliveries);

    /// Handles a request sent with [`Peers::call`].
    fn handle(
        self: Arc<Self>,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>>;
}
