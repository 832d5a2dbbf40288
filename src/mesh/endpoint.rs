//! Creates the gRPC connections to peers.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, Service, service_fn};

use super::Options;
use super::wire::proto::mesh_client::MeshClient;
use crate::ports::{PeerError, Spawn};
use crate::security::{HandshakeError, MemberTls, TlsStream};
use crate::types::InstanceId;
use crate::types::limits::{MESH_MESSAGE_BYTES_MAX, VALUE_BYTES_CEILING};

/// Maximum size of a message that this node reads: two values of the maximum size, and the other
/// fields. A promise contains both the accepted and the stored record.
pub(super) const MESSAGE_BYTES_CEILING: usize = 2 * VALUE_BYTES_CEILING + MESH_MESSAGE_BYTES_MAX;
/// Maximum number of open streams and calls on one connection. More would wait inside the client's
/// HTTP/2, where no deadline reaches them.
pub(super) const STREAMS_MAX: u32 = 1024;

/// A connection between two nodes, without or with TLS.
pub(super) type MeshStream = Either<TcpStream, TlsStream>;

/// Runs the tasks of connections as tasks of the node, so that they end with it.
struct ConnectionExecutor(Arc<dyn Spawn>);

impl hyper::rt::Executor<Pin<Box<dyn Future<Output = ()> + Send>>> for ConnectionExecutor {
    fn execute(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(task);
    }
}

/// Returns an endpoint at `host:port`.
///
/// # Errors
/// [`PeerError::Unreachable`] if the address is invalid.
pub(super) fn endpoint(
    address: &str,
    options: &Options,
    spawn: &Arc<dyn Spawn>,
) -> Result<Endpoint, PeerError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|_| PeerError::Unreachable)?;
    Ok(endpoint
        .connect_timeout(options.connect_timeout)
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(options.stream_window_bytes)
        .initial_connection_window_size(options.connection_window_bytes)
        .executor(ConnectionExecutor(spawn.clone())))
}

/// Returns the connector of endpoints. With TLS, it connects only to a member of the cluster, and
/// only to the expected instance. If this node allows peers without TLS, they are tried without it.
pub(super) fn connector(
    tls: Option<Arc<MemberTls>>,
    expected: Option<InstanceId>,
) -> impl Service<Uri, Response = TokioIo<MeshStream>, Error = BoxError, Future: Send + 'static>
+ Send
+ 'static {
    service_fn(move |uri: Uri| {
        let tls = tls.clone();
        async move {
            let stream = connect(uri.clone()).await?;
            let Some(tls) = tls else { return Ok(TokioIo::new(Either::Left(stream))) };
            match tls.connect(stream, expected).await {
                Ok(stream) => Ok(TokioIo::new(Either::Right(stream))),
                Err(HandshakeError::NoTls) if tls.allows_plain() => {
                    Ok(TokioIo::new(Either::Left(connect(uri).await?)))
                }
                Err(error) => Err(error.into()),
            }
        }
    })
}

/// Connects to an address.
///
/// The usual mesh ports are among those that Linux gives to outgoing connections. With
/// `SO_REUSEADDR`, such a connection does not keep a node from listening on its port.
async fn connect(uri: Uri) -> Result<TcpStream, BoxError> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_reuse_address(true);
    Ok(connector.call(uri).await?.into_inner())
}

pub(super) fn client(channel: Channel) -> MeshClient<Channel> {
    MeshClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_CEILING)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;
    use tokio::net::TcpListener;

    use super::*;
    use crate::mesh::wire::proto;
    use crate::mesh::wire::replica::{self, LastTopology};
    use crate::ports::ReplicaReply;
    use crate::types::limits::REGISTER_RESULTS_MAX;
    use crate::types::{
        Accepted, Ballot, Content, Floor, Hlc, IdempotencyHistory, IdempotencyId,
        IdempotencyRecord, IdempotentResult, OpId, Promise, Record, Version, Writer,
    };

    #[tokio::test]
    async fn outgoing_connection_does_not_occupy_a_port() {
        let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // A connection of another program may share the port, and occupy it.
        for _ in 0..20 {
            let uri = format!("http://{}", peer.local_addr().unwrap()).parse().unwrap();
            let connection = connect(uri).await.unwrap();
            if TcpListener::bind(connection.local_addr().unwrap()).await.is_ok() {
                return;
            }
        }
        panic!("each connection occupied its port");
    }

    #[test]
    fn largest_promise_fits_message_limit() {
        let content = Content::value(Bytes::from(vec![0; VALUE_BYTES_CEILING]));
        let version = |hlc| Version { hlc: Hlc(hlc), writer: Writer(u32::MAX), rmw: u32::MAX };
        let record = |hlc| Record {
            version: version(hlc),
            written: Hlc(hlc),
            content: content.clone(),
            checksum: 1,
        };
        let ballot = Ballot { hlc: Hlc(u64::MAX), writer: Writer(u32::MAX) };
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
        let reply = replica::reply(
            1,
            Ok(ReplicaReply::Promised(Box::new(promise))),
            &mut LastTopology::default(),
        );
        let message = proto::Replies { header: None, replies: vec![reply] };
        assert!((2 * VALUE_BYTES_CEILING..MESSAGE_BYTES_CEILING).contains(&message.encoded_len()));
    }
}
