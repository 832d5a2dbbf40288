//! A TCP connection with TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A `tokio_rustls` stream that is cheaper to poll when there is no input.
///
/// hyper tries to read whenever it wakes up, in order to detect disconnected clients. Most of these
/// reads find nothing, which we can tell from the socket without going through rustls.
#[derive(Debug)]
pub struct TlsStream {
    tls: Box<tokio_rustls::TlsStream<TcpStream>>,
    /// Whether the last read returned `Pending`. If so, rustls has no buffered plaintext, and we
    /// can skip it until the socket is readable.
    is_drained: bool,
}

impl TlsStream {
    pub(super) fn new(tls: impl Into<tokio_rustls::TlsStream<TcpStream>>) -> Self {
        Self { tls: Box::new(tls.into()), is_drained: false }
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_drained {
            ready!(self.tls.get_ref().0.poll_read_ready(cx))?;
        }
        let read = Pin::new(&mut self.tls).poll_read(cx, buf);
        self.is_drained = read.is_pending();
        read
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tls).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tls).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use a3_ports::Clock;
    use a3_types::InstanceId;
    use futures_util::FutureExt as _;
    use rustls::pki_types::UnixTime;
    use rustls::{HandshakeKind, NamedGroup};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::security::{CLUSTER_TLS_HOSTNAME, ClusterCa, MemberTls, RestTls};

    /// The real time, which clients use to validate certificates.
    struct ClientClock;

    impl Clock for ClientClock {
        fn wall_ms(&self) -> u64 {
            UnixTime::now().as_secs() * 1000
        }
    }

    fn new_ca() -> ClusterCa {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
        ClusterCa::load(file.path()).unwrap()
    }

    /// Returns the client and server ends of a TCP connection.
    async fn sockets() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let outgoing = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (outgoing, listener.accept().await.unwrap().0)
    }

    async fn members() -> (TlsStream, TlsStream) {
        let tls = MemberTls::new(&new_ca(), InstanceId(uuid::Uuid::nil()), false).unwrap();
        let (outgoing, incoming) = sockets().await;
        let (client, (server, _)) =
            tokio::try_join!(tls.connect(outgoing, None), tls.accept(incoming)).unwrap();
        (client, server)
    }

    #[tokio::test]
    async fn handshakes_use_x25519_without_a_second_hello() {
        let ca = new_ca();
        let client = TlsConnector::from(Arc::new(ca.client_config().unwrap()));
        let rest = RestTls::new(ca, &[], None, Arc::new(ClientClock));

        let (outgoing, incoming) = sockets().await;
        let connecting = client.connect(CLUSTER_TLS_HOSTNAME.try_into().unwrap(), outgoing);
        let (_, rest_server) = tokio::try_join!(connecting, rest.accept(incoming)).unwrap();

        for server in [rest_server, members().await.1] {
            let state = server.tls.get_ref().1;
            assert_eq!(state.negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
            assert_eq!(state.handshake_kind(), Some(HandshakeKind::Full));
        }
    }

    #[tokio::test]
    async fn data_and_eof_arrive_after_reads_that_would_block() {
        let (mut client, mut server) = members().await;
        let exchange = async {
            assert!(server.read_u8().now_or_never().is_none());
            client.write_all(b"ab").await.unwrap();
            // The second byte comes from rustls, while the socket has nothing.
            assert_eq!([server.read_u8().await.unwrap(), server.read_u8().await.unwrap()], *b"ab");

            assert!(server.read_u8().now_or_never().is_none());
            client.shutdown().await.unwrap();
            assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
        };
        tokio::time::timeout(Duration::from_secs(30), exchange).await.expect("no read stalls");
    }
}
