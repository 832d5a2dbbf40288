//! Creates the gRPC connections to peers.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{PeerError, Spawn};
use a3_types::InstanceId;
use a3_types::limits::{MESH_MESSAGE_BYTES_MAX, VALUE_BYTES_CEILING};
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, Service, service_fn};

use super::Options;
use super::progress::ReceivedByteCounter;
use super::resolver::Resolver;
use super::wire::proto::mesh_client::MeshClient;
use crate::security::{HandshakeError, TlsStream};

/// Maximum size of an incoming message. It allows for two maximum-size values, because a Paxos
/// promise carries both the accepted and the stored record.
pub(super) const MESSAGE_BYTES_CEILING: usize = 2 * VALUE_BYTES_CEILING + MESH_MESSAGE_BYTES_MAX;
/// Maximum number of open streams and calls on one connection. Any more would queue inside the
/// HTTP/2 client, where deadlines cannot be enforced.
pub(super) const STREAMS_MAX: u32 = 1024;

/// A plaintext or TLS connection between two nodes.
pub(super) type MeshStream = Either<TcpStream, TlsStream>;

/// Runs a connection's background tasks as part of the node, so that they stop when the node does.
struct ConnectionExecutor {
    spawn: Arc<dyn Spawn>,
    /// Stops the tasks early. Otherwise, an idle stream would keep its connection open forever.
    cancel_signal: CancellationToken,
}

impl hyper::rt::Executor<Pin<Box<dyn Future<Output = ()> + Send>>> for ConnectionExecutor {
    fn execute(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let task = self.cancel_signal.clone().run_until_cancelled_owned(task);
        self.spawn.spawn(Box::pin(async { task.await.unwrap_or(()) }));
    }
}

/// Returns an endpoint for `host:port`. Triggering `cancel` closes its connections.
///
/// # Errors
/// Returns [`PeerError::Unreachable`] if the address is invalid.
pub(super) fn endpoint(
    address: &str,
    options: &Options,
    spawn: &Arc<dyn Spawn>,
    cancel: CancellationToken,
) -> Result<Endpoint, PeerError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|_| PeerError::Unreachable)?;
    Ok(endpoint
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        .keep_alive_while_idle(true)
        // Late replies to canceled calls count as errors, and must not add up to a closed connection.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(options.stream_window_bytes)
        .initial_connection_window_size(options.connection_window_bytes)
        .executor(ConnectionExecutor { spawn: spawn.clone(), cancel_signal: cancel }))
}

/// Returns a connector for an [`endpoint`]. With TLS, it connects only to a member of the cluster,
/// and only to the expected instance. If the peer does not speak TLS and this node allows
/// plaintext, it reconnects without TLS.
///
/// The DNS lookup, the TCP connection and the handshake each have their own timeout.
pub(super) fn connector(
    options: &Options,
    expected: Option<InstanceId>,
    progress: ReceivedByteCounter,
) -> impl Service<
    Uri,
    Response = TokioIo<impl AsyncRead + AsyncWrite + Send + Unpin + use<>>,
    Error = BoxError,
    Future: Send + 'static,
> + Send
+ use<> {
    let Options { tls, connect_timeout, greeting_timeout, .. } = options.clone();
    service_fn(move |uri: Uri| {
        let tls = tls.clone();
        let progress = progress.clone();
        async move {
            let stream = connect(uri.clone(), connect_timeout).await?;
            let stream = match tls {
                None => Either::Left(stream),
                Some(tls) => match timeout(greeting_timeout, tls.connect(stream, expected)).await {
                    Ok(Ok(stream)) => Either::Right(stream),
                    Ok(Err(HandshakeError::NoTls)) if tls.allows_plaintext() => {
                        Either::Left(connect(uri, connect_timeout).await?)
                    }
                    Ok(Err(error)) => return Err(error.into()),
                    Err(elapsed) => return Err(std::io::Error::from(elapsed).into()),
                },
            };
            Ok(TokioIo::new(progress.counting_reader(stream)))
        }
    })
}

/// Connects to an address.
///
/// The default mesh ports lie in Linux's ephemeral port range, so an outgoing connection may happen
/// to use one. `SO_REUSEADDR` lets a node listen on that port anyway.
async fn connect(uri: Uri, timeout: Duration) -> Result<TcpStream, BoxError> {
    let mut connector = HttpConnector::new_with_resolver(Resolver::shared());
    connector.set_connect_timeout(Some(timeout));
    connector.enforce_http(false);
    connector.set_reuse_address(true);

    let stream = connector.call(uri).await?.into_inner();
    set_low_latency(&stream);
    Ok(stream)
}

/// Keeps the kernel from delaying small messages, either through Nagle's algorithm or behind
/// megabytes of buffered values. On a slow link, a delayed ping would time out and close the
/// connection.
pub(super) fn set_low_latency(stream: &TcpStream) {
    // Setting these options fails only if the connection is already closed, in which case the next
    // read reports the error.
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(128 * 1024);
}

pub(super) fn client(channel: Channel) -> MeshClient<Channel> {
    MeshClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_CEILING)
}

#[cfg(test)]
mod tests {
    use a3_ports::ReplicaReply;
    use a3_types::limits::REGISTER_RESULTS_MAX;
    use a3_types::{
        Accepted, Ballot, Content, Floor, Hlc, IdempotencyHistory, IdempotencyId,
        IdempotencyRecord, IdempotentResult, OpId, Promise, Record, Version, WriterId,
    };
    use bytes::Bytes;
    use prost::Message;
    use tokio::net::TcpListener;

    use super::*;
    use crate::mesh::wire::proto;
    use crate::mesh::wire::replica::{self, TopologyCache};

    #[tokio::test]
    async fn outgoing_connection_does_not_occupy_a_port() {
        let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Try several times, because another process may happen to use the same port.
        for _ in 0..20 {
            let uri = format!("http://{}", peer.local_addr().unwrap()).parse().unwrap();
            let connection = connect(uri, Duration::from_secs(30)).await.unwrap();
            if TcpListener::bind(connection.local_addr().unwrap()).await.is_ok() {
                return;
            }
        }
        panic!("each connection occupied its port");
    }

    #[test]
    fn largest_promise_fits_message_limit() {
        let content = Content::value(Bytes::from(vec![0; VALUE_BYTES_CEILING]));
        let version = |hlc| Version { hlc: Hlc(hlc), writer: WriterId(u32::MAX), rmw: u32::MAX };
        let record = |hlc| Record {
            version: version(hlc),
            written: Hlc(hlc),
            content: content.clone(),
            checksum: 1,
        };

        let ballot = Ballot { hlc: Hlc(u64::MAX), writer: WriterId(u32::MAX) };
        let remembered = IdempotencyRecord {
            request: IdempotencyId { key: 1, request: 2 },
            answer: IdempotentResult::Replaced,
            version: version(1),
            until_ms: u64::MAX,
        };
        let recent = IdempotencyHistory::new(vec![remembered; REGISTER_RESULTS_MAX]);
        let accepted =
            Accepted { ballot, op: OpId(uuid::Uuid::nil()), record: Some(record(2)), recent };
        let floor = Floor { written: Hlc(1), version: version(1), ballot };
        let promise = Promise {
            accepted: Some(accepted),
            record: Some(record(1)),
            floor,
            results: Default::default(),
        };

        let reply = replica::write_reply(
            1,
            Ok(ReplicaReply::Promised(Box::new(promise))),
            &mut TopologyCache::default(),
        );
        let message = proto::Replies { header: None, replies: vec![reply], ..Default::default() };
        assert!((2 * VALUE_BYTES_CEILING..MESSAGE_BYTES_CEILING).contains(&message.encoded_len()));
    }
}
