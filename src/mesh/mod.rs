//! The mesh: gRPC between nodes. It implements [`Peers`](a3_ports::Peers) and calls the
//! [`PeerHandler`](a3_ports::PeerHandler) of the node.
//!
//! ```text
//!  send -> Peer (queue and pending requests)             streams -> PeerHandler.deliver
//!            | Outbox: one message per poll                ^            | ReplyTo
//!            +------------- Requests ----------------> ServedStream     v
//!            ^                                             |         ReplyQueues
//!            +------------- Replies ------- drained by <---+------------+
//! ```
//!
//! Reading order:
//! 1. `stream::batcher` forms batches, `message_size` bounds their size, and `stream::pending`
//!    tracks the requests that await a reply. All three are synchronous.
//! 2. `stream::peer` adds the connection state, and `stream::link` is the task that keeps the
//!    connection open.
//! 3. `server`, `stream::replies` and `stream::reply_queues` are the receiving side.
//! 4. `stream::forwards` piggybacks small proposals on the batches, and `stream::verdicts` runs
//!    them on the receiver.
//! 5. `calls` and `channels` send infrequent requests and all other proposals as unary calls.
//! 6. `wire` converts to and from protobuf.
//!
//! Invariants:
//! - Each request gets exactly one result, at most 0.1 s after its deadline. Background work is
//!   allowed extra time, so that a large transfer can finish on a slow link.
//! - A link's connection is always closed before the next connection attempt starts.
//! - [`Unreachable`](a3_ports::PeerError::Unreachable), `Overloaded`, `WrongRecipient` and
//!   `ForeignCluster` mean that the request was never executed. Other requests without a reply fail
//!   with `TimedOut` or `Lost`.
//! - No request is sent before both sides have exchanged greetings. The peer is then the expected
//!   instance and belongs to this cluster.
//! - No request waits for a batch to fill. A message takes all queued requests as soon as the
//!   stream is ready.
//! - The number of requests and replies buffered for each peer is bounded (see [`Options`]).
//! - With TLS, only members can connect, and no member can impersonate another instance.
//!
//! Caveats: without TLS, anyone who can reach the port is trusted. Replies are matched to requests
//! by ID only; the coordinator checks that a reply is of the right kind.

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
pub(crate) use resolver::Resolver;
pub use server::serve;

use a3_ports::ValuePool;
use a3_ports::metrics::Metric;
use a3_types::limits::MEMBERS_MAX;
use a3_types::memory::MemoryPlan;

use crate::security::MemberTls;

/// All metrics that the mesh records.
pub const METRIC_TABLES: &[&[Metric]] = &[metrics::METRICS, stream::peer::METRICS];

/// Timeouts and limits for the mesh. The defaults are suitable for production.
#[derive(Clone)]
pub struct Options {
    /// The TCP connect timeout. It also limits how long requests stay queued while the first
    /// connection to a peer is being established.
    pub connect_timeout: Duration,
    /// The initial reconnect delay. It doubles with each failure and is jittered.
    pub reconnect_min: Duration,
    /// Maximum wait between two connection attempts.
    pub reconnect_max: Duration,
    /// How often a connection is pinged.
    pub keep_alive_interval: Duration,
    /// How long a ping may stay unanswered before the connection is closed.
    pub keep_alive_timeout: Duration,
    /// The timeout for requests that do not have their own deadline.
    pub request_timeout: Duration,
    /// Maximum total size of the requests to one peer that are queued or awaiting a reply. Small
    /// and large requests are counted separately. Requests beyond the limit fail with `Overloaded`,
    /// but a lone request is accepted whatever its size. The same limit applies to the replies
    /// queued for a peer: once it is reached, this node stops reading that peer's requests.
    pub bytes_in_flight_max: usize,
    /// Memory budget for reassembling huge values. Requests and replies each get this many bytes.
    pub arriving_bytes_max: usize,
    /// Tracks the memory held by large values in replies.
    pub read_values: Arc<ValuePool>,
    /// Maximum number of unfinished requests from one peer. At the limit, this node stops reading
    /// from the peer's streams.
    pub requests_in_flight_max: usize,
    /// Maximum number of conditional writes in flight on the stream to one peer. Additional ones
    /// fail with `Overloaded`. If 0, conditional writes are always forwarded as unary calls.
    pub proposals_in_flight_max: usize,
    /// Maximum number of connections in each pool for unary calls. A full pool evicts the least
    /// recently used connection.
    pub channels_max: usize,
    /// Maximum number of incoming connections. Each peer opens several. Connections beyond the
    /// limit are closed immediately.
    pub connections_max: usize,
    /// The timeout for a new connection's TLS handshake, and for the initial messages (greetings)
    /// in which the two nodes identify themselves.
    pub greeting_timeout: Duration,
    /// The HTTP/2 flow-control window for one stream, in bytes. It must be large enough for several
    /// messages, or flow control would keep the sender from using the full bandwidth.
    pub stream_window_bytes: u32,
    /// The HTTP/2 flow-control window for one connection, in bytes. It is several times the stream
    /// window, so that a stalled stream does not block the others.
    pub connection_window_bytes: u32,
    /// How long the server waits for unfinished requests during shutdown.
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
            bytes_in_flight_max: MemoryPlan::LARGEST.sending_bytes,
            arriving_bytes_max: MemoryPlan::LARGEST.arriving_bytes,
            read_values: ValuePool::new(MemoryPlan::LARGEST.read_bytes),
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
