//! The mesh: gRPC between nodes. It implements [`Peers`](a3_ports::Peers) and calls the
//! [`PeerHandler`](a3_ports::PeerHandler) of the node.
//!
//! ```text
//!  send -> Peer (queue and pending requests)             streams -> PeerHandler.deliver
//!            | Outbox: one message a poll                  ^            | ReplyTo
//!            +------------- Requests ----------------> ServedStream     v
//!            ^                                             |         ReplyQueues
//!            +------------- Replies ------- drained by <---+------------+
//! ```
//!
//! Reading order:
//! 1. `stream::batcher` forms batches, `message_size` limits them, and `stream::pending` has the
//!    requests without a reply. All three are synchronous.
//! 2. `stream::peer` adds the state of the connection, and `stream::link` is the task that
//!    connects.
//! 3. `server`, `stream::replies` and `stream::reply_queues` are the other side.
//! 4. `stream::forwards` adds small proposals to these messages, and `stream::verdicts` runs them.
//! 5. `calls` and `channels` send rare requests and all other proposals.
//! 6. `wire` converts from and to protobuf.
//!
//! Invariants:
//! - Each request gets exactly one result, at most 0.1 s after its deadline. Background work
//!   times out on silence instead: it gets the time that its bytes need on a slow link.
//! - An attempt to connect that ends closes its connection.
//! - [`Unreachable`](a3_ports::PeerError::Unreachable), `Overloaded`, `WrongRecipient` and
//!   `ForeignCluster` mean that the request was never executed. Other requests without a reply fail
//!   with `TimedOut` or `Lost`.
//! - No request is sent before both sides have exchanged greetings. The peer is then the expected
//!   instance and belongs to this cluster.
//! - No request waits for a batch to fill. A message takes all queued requests as soon as the
//!   stream is ready.
//! - The requests and replies that a peer can make this node keep are limited ([`Options`]).
//! - With TLS, only members can connect, and a member speaks for its own instance alone.
//!
//! Caveats: without TLS, every program that reaches the port is trusted. Replies are matched to
//! requests by id only; the coordinator checks that a reply is of the right kind.

mod accept;
mod calls;
mod channels;
mod client;
mod context;
mod endpoint;
mod message_size;
mod metrics;
mod pieces;
mod progress;
mod resolver;
mod server;
mod stream;
mod wire;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

pub use client::MeshPeers;
pub use resolver::Resolver;
pub use server::serve;

use a3_ports::ReadValues;
use a3_ports::metrics::Metric;
use a3_types::limits::MEMBERS_MAX;
use a3_types::memory::MemoryPlan;

use crate::security::MemberTls;

/// The tables of all files of this layer that record metrics.
pub const METRIC_TABLES: &[&[Metric]] = &[metrics::METRICS, stream::peer::METRICS];

/// The options of the mesh. The defaults are meant for production.
#[derive(Clone)]
pub struct Options {
    /// How long a TCP connection may take, and how long requests wait for the first link to a peer.
    pub connect_timeout: Duration,
    /// The wait before the second connection attempt. It doubles with each failure and has jitter.
    pub reconnect_min: Duration,
    /// Maximum wait between two connection attempts.
    pub reconnect_max: Duration,
    /// How often a connection is pinged.
    pub keep_alive_interval: Duration,
    /// How long a ping may stay unanswered before the connection is closed.
    pub keep_alive_timeout: Duration,
    /// The timeout of a request without a deadline.
    pub request_timeout: Duration,
    /// Maximum bytes of requests that are queued for or sent to one peer. Small and large requests
    /// are counted separately. A single request always fits. Further requests fail with
    /// `Overloaded`. This is also the maximum size of queued replies to a peer: above it, the
    /// peer's streams are not read.
    pub bytes_in_flight_max: usize,
    /// Maximum bytes of the huge values that arrive at a time in requests, and in replies.
    pub arriving_bytes_max: usize,
    /// Counts the large values in replies.
    pub read_values: Arc<ReadValues>,
    /// Maximum number of unfinished requests from one peer. Above it, the peer's streams are not
    /// read.
    pub requests_in_flight_max: usize,
    /// Maximum number of unfinished proposals on a link. Further ones fail with `Overloaded`. With
    /// 0, each proposal is a call of its own.
    pub proposals_in_flight_max: usize,
    /// Maximum number of open connections for rare requests. A new one replaces the least recently
    /// used one.
    pub channels_max: usize,
    /// Maximum number of connections from peers. Further connections are closed at once. A member
    /// opens a few.
    pub connections_max: usize,
    /// How long a new connection may take for its TLS handshake, and for its greetings.
    pub greeting_timeout: Duration,
    /// HTTP/2's flow-control window for one stream, in bytes. It must fit several messages;
    /// otherwise the sender waits for the window instead of the network.
    pub stream_window_bytes: u32,
    /// HTTP/2's flow-control window for one connection, in bytes. It fits several streams, so that
    /// a stalled stream does not block the others.
    pub connection_window_bytes: u32,
    /// How long a stopping server waits for unfinished requests.
    pub drain_timeout: Duration,
    /// The certificate of this node. Without one, the mesh has no TLS.
    pub tls: Option<Arc<MemberTls>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            reconnect_min: Duration::from_millis(50),
            reconnect_max: Duration::from_secs(1),
            keep_alive_interval: Duration::from_secs(5),
            keep_alive_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(10),
            bytes_in_flight_max: MemoryPlan::AMPLE.sending_bytes,
            arriving_bytes_max: MemoryPlan::AMPLE.arriving_bytes,
            read_values: ReadValues::new(MemoryPlan::AMPLE.read_bytes),
            requests_in_flight_max: 16 * 1024,
            proposals_in_flight_max: 1024,
            channels_max: 64,
            connections_max: 4 * MEMBERS_MAX,
            greeting_timeout: Duration::from_secs(5),
            stream_window_bytes: 4 * 1024 * 1024,
            connection_window_bytes: 16 * 1024 * 1024,
            drain_timeout: Duration::from_secs(2),
            tls: None,
        }
    }
}
