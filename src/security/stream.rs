//! A TCP connection with TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The stream of `tokio_rustls`, with cheaper reads while no input has arrived.
///
/// hyper reads whenever it wakes, to notice a client that has gone. Most of these reads find
/// nothing, and the socket shows that without rustls.
#[derive(Debug)]
pub struct TlsStream {
    tls: Box<tokio_rustls::TlsStream<TcpStream>>,
    /// Whether the last read found nothing. rustls then has no plaintext until more input arrives.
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
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::security::{ClusterCa, MemberTls};
    use crate::types::InstanceId;

    #[tokio::test]
    async fn input_and_end_arrive_after_reads_that_found_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
        let ca = ClusterCa::load(file.path()).unwrap();
        let tls = MemberTls::new(&ca, InstanceId(uuid::Uuid::nil()), false).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let calling = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let called = listener.accept().await.unwrap().0;
        let (mut client, (mut server, _)) =
            tokio::try_join!(tls.connect(calling, None), tls.accept(called)).unwrap();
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
