//! Accepts connections on the mesh port.
//!
//! With TLS, only members get past the handshake. Without it, anyone who can reach the port can
//! connect. The number of connections is limited, and a connection that does not send the HTTP/2
//! preface in time is closed. After that, HTTP/2 pings detect unresponsive connections.

use std::collections::BTreeMap;
use std::future::{Future as _, ready};
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use a3_ports::{Header, PeerError};
use a3_types::InstanceId;
use futures_util::stream::{self, Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout_at};
use tokio_util::either::Either;
use tonic::Extensions;
use tonic::transport::server::Connected;

use super::Options;
use super::endpoint::{MeshStream, set_low_latency};
use crate::security::{HandshakeError, MemberTls, begins_with_tls};

/// How long to back off after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The length of the HTTP/2 connection preface (RFC 9113, section 3.4). The preface needs its own
/// timeout, because keep-alive pings only start afterward.
const PREFACE_BYTES: usize = 24;
/// Maximum number of unfinished handshakes per IP address, so that a single host cannot use up all
/// connections and lock out the members. A legitimate member opens fewer than ten connections.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 128;
/// Minimum time between two warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// The reply to a caller that connects without TLS. It consists of an empty HTTP/2 `SETTINGS` frame
/// and a `GOAWAY` frame with the error `INADEQUATE_SECURITY` (RFC 9113, sections 6.8 and 7).
const TLS_REQUIRED_REPLY: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0c";

/// An incoming connection, which counts toward the connection limit until it is dropped.
pub(super) struct AcceptedConnection {
    stream: MeshStream,
    caller: CertifiedInstance,
    /// How many bytes of the HTTP/2 preface have yet to arrive, and the timer that closes the
    /// connection if they are late. `None` once the preface is complete.
    preface_bytes_left: Option<(usize, Pin<Box<Sleep>>)>,
    _permit: OwnedSemaphorePermit,
}

/// The instance ID from the caller's certificate, or `None` for a plaintext connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CertifiedInstance(Option<InstanceId>);

impl CertifiedInstance {
    /// Returns the caller's identity, which tonic stores in the request's extensions.
    pub(super) fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }

    /// Checks that the sender in the header matches the certificate.
    pub(super) fn check(self, header: &Header) -> Result<(), PeerError> {
        if self.0.is_none_or(|instance| instance == header.instance) {
            return Ok(());
        }
        Err(PeerError::Refused("the sender's instance ID does not match its certificate".into()))
    }
}

/// Yields incoming connections, keeping at most `options.connections_max` open and closing the
/// excess immediately. Each connection must finish its handshake and send the HTTP/2 preface within
/// `options.greeting_timeout`.
pub(super) fn accept_connections(
    listener: TcpListener,
    options: &Options,
) -> impl Stream<Item = io::Result<AcceptedConnection>> + use<> {
    let max = options.connections_max;
    let greeting_timeout = options.greeting_timeout;
    let tls = options.tls.clone();
    let warnings = Arc::<ThrottledWarnings>::default();
    let handshakes = Arc::<PendingHandshakes>::default();

    let sockets = accept_sockets(listener, max, Arc::clone(&warnings));
    let connections = sockets.map(move |socket| {
        let handshake = tls.is_some().then(|| handshakes.begin(socket.peer.ip()));
        establish_connection(
            socket,
            tls.clone(),
            handshake,
            greeting_timeout,
            Arc::clone(&warnings),
        )
    });
    connections.buffer_unordered(max).filter_map(ready).map(Ok)
}

/// A TCP connection that has been accepted but has not started its handshake.
struct IncomingSocket {
    stream: TcpStream,
    peer: SocketAddr,
    permit: OwnedSemaphorePermit,
}

/// Performs the TLS handshake, if TLS is enabled, and starts the timer for the HTTP/2 preface.
/// Returns `None` if the connection is refused or the handshake times out.
async fn establish_connection(
    socket: IncomingSocket,
    tls: Option<Arc<MemberTls>>,
    handshake: Option<HandshakeGuard>,
    greeting_timeout: Duration,
    warnings: Arc<ThrottledWarnings>,
) -> Option<AcceptedConnection> {
    let IncomingSocket { stream, peer, permit } = socket;
    if handshake
        .as_ref()
        .is_some_and(|handshake| handshake.count_at_start > HANDSHAKES_PER_ADDRESS_MAX)
    {
        let reason =
            format!("that address already has {HANDSHAKES_PER_ADDRESS_MAX} handshakes in progress");
        warnings.warn(&format!("refused a connection from {peer}: {reason}"));
        return None;
    }

    let deadline = Instant::now() + greeting_timeout;
    let (stream, caller) = match &tls {
        None => (Either::Left(stream), CertifiedInstance(None)),
        Some(tls) => match timeout_at(deadline, negotiate_tls(stream, tls)).await.ok()? {
            Ok(secured) => secured,
            // A health check that connects and hangs up is not worth a warning.
            Err(HandshakeError::Failed(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return None;
            }
            Err(error) => {
                warnings.warn(&format!("refused a connection from {peer}: {error}"));
                return None;
            }
        },
    };

    let preface_bytes_left = Some((PREFACE_BYTES, Box::pin(sleep_until(deadline))));
    Some(AcceptedConnection { stream, caller, preface_bytes_left, _permit: permit })
}

/// Accepts TCP connections up to the limit. If `accept` fails, for example because the process is
/// out of file descriptors, the stream backs off instead of spinning.
fn accept_sockets(
    listener: TcpListener,
    max: usize,
    warnings: Arc<ThrottledWarnings>,
) -> impl Stream<Item = IncomingSocket> {
    let permits = Arc::new(Semaphore::new(max));
    stream::unfold(listener, move |listener| {
        let permits = Arc::clone(&permits);
        let warnings = Arc::clone(&warnings);
        async move {
            loop {
                match listener.accept().await {
                    Ok((stream, peer)) => match Arc::clone(&permits).try_acquire_owned() {
                        Ok(permit) => {
                            set_low_latency(&stream);
                            return Some((IncomingSocket { stream, peer, permit }, listener));
                        }
                        Err(_) => warnings.warn(&format!(
                            "refused a connection from {peer}: \
                             the mesh port has reached its limit of {max} connections"
                        )),
                    },
                    Err(error) => {
                        sleep(ACCEPT_RETRY_DELAY).await;
                        warnings
                            .warn(&format!("cannot accept a connection on the mesh port: {error}"));
                    }
                }
            }
        }
    })
}

/// Authenticates a member over TLS, or accepts a plaintext connection if this node allows that.
async fn negotiate_tls(
    stream: TcpStream,
    tls: &MemberTls,
) -> Result<(MeshStream, CertifiedInstance), HandshakeError> {
    if begins_with_tls(&stream).await.map_err(HandshakeError::Failed)? {
        let (stream, instance) = tls.accept(stream).await?;
        return Ok((Either::Right(stream), CertifiedInstance(Some(instance))));
    }
    if tls.allows_plaintext() {
        return Ok((Either::Left(stream), CertifiedInstance(None)));
    }

    reject_plaintext(stream).await;
    Err(HandshakeError::NoTls)
}

/// Sends an HTTP/2 error to tell a plaintext caller that this port requires TLS.
async fn reject_plaintext(mut stream: TcpStream) {
    // Write errors are ignored, because the caller may have disconnected already.
    if stream.write_all(TLS_REQUIRED_REPLY).await.is_ok() && stream.shutdown().await.is_ok() {
        // Closing a connection with unread bytes resets it, and the caller could miss the reply.
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
}

/// The number of unfinished handshakes, by the address of the caller.
#[derive(Debug, Default)]
struct PendingHandshakes(Mutex<BTreeMap<IpAddr, usize>>);

/// A guard that counts one unfinished handshake toward the limit for the caller's IP address.
struct HandshakeGuard {
    handshakes: Arc<PendingHandshakes>,
    address: IpAddr,
    /// How many handshakes from this address were in progress when this one began, including
    /// itself.
    count_at_start: usize,
}

impl PendingHandshakes {
    fn begin(self: &Arc<Self>, address: IpAddr) -> HandshakeGuard {
        let number = *self.0.lock().entry(address).and_modify(|count| *count += 1).or_insert(1);
        HandshakeGuard { handshakes: Arc::clone(self), address, count_at_start: number }
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        let mut handshakes = self.handshakes.0.lock();
        match handshakes.get_mut(&self.address) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(handshakes.remove(&self.address)),
        }
    }
}

/// Logs at most one warning per [`WARN_INTERVAL`].
#[derive(Debug, Default)]
struct ThrottledWarnings(Mutex<Option<Instant>>);

impl ThrottledWarnings {
    fn warn(&self, refusal: &str) {
        let mut last = self.0.lock();
        if last.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            tracing::warn!("{refusal}");
            *last = Some(Instant::now());
        }
    }
}

impl Connected for AcceptedConnection {
    type ConnectInfo = CertifiedInstance;

    fn connect_info(&self) -> CertifiedInstance {
        self.caller
    }
}

impl AsyncRead for AcceptedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);

        let Some((missing, timeout)) = &mut self.preface_bytes_left else { return read };
        *missing = missing.saturating_sub(buf.filled().len() - before);
        if *missing == 0 {
            self.preface_bytes_left = None;
        } else if read.is_pending() && timeout.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl AsyncWrite for AcceptedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::AsyncReadExt as _;
    use tokio::time::timeout;

    use super::*;
    use crate::security::ClusterCa;

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn unfinished_handshakes_of_one_address_cannot_take_all_connections() {
        crate::system::raise_open_file_limit();

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
        let ca = ClusterCa::load(file.path()).unwrap();
        let tls = MemberTls::new(&ca, InstanceId(uuid::Uuid::nil()), false).unwrap();
        let tls = Arc::new(tls);

        let greeting_timeout = Duration::from_secs(3600);
        let options = Options { tls: Some(tls.clone()), greeting_timeout, ..Options::default() };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        let callers = async {
            let connect = async || TcpStream::connect(address).await.unwrap();
            let mut silent = Vec::new();
            for _ in 0..HANDSHAKES_PER_ADDRESS_MAX {
                silent.push(connect().await);
            }
            assert_eq!(connect().await.read(&mut [0]).await.unwrap_or(0), 0, "it is closed");
            drop(silent);
            loop {
                if let Ok(member) = tls.connect(connect().await, None).await {
                    return member;
                }
            }
        };

        let mut accepted = pin!(accept_connections(listener, &options));
        let both = async { tokio::join!(accepted.next(), callers) };
        assert!(timeout(6 * TEST_TIMEOUT, both).await.unwrap().0.unwrap().is_ok());
    }

    #[tokio::test]
    async fn excess_and_silent_connections_are_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let options = Options {
            connections_max: 1,
            greeting_timeout: Duration::from_millis(200),
            ..Options::default()
        };
        let mut accepted = pin!(accept_connections(listener, &options));

        let mut client = TcpStream::connect(address).await.unwrap();
        let mut first = accepted.next().await.unwrap().unwrap();
        client.write_all(&[b'x'; PREFACE_BYTES]).await.unwrap();
        first.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();

        let mut refused = TcpStream::connect(address).await.unwrap();
        assert!(
            timeout(Duration::from_millis(300), accepted.next()).await.is_err(),
            "the limit is reached"
        );
        assert_eq!(
            timeout(TEST_TIMEOUT, refused.read(&mut [0])).await.unwrap().unwrap_or(0),
            0,
            "it is closed"
        );
        client.write_all(b"y").await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), b'y', "the preface timeout no longer applies");

        drop(first);
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(&[b'x'; PREFACE_BYTES - 1]).await.unwrap();
        let mut second = accepted.next().await.unwrap().unwrap();
        let error = timeout(TEST_TIMEOUT, second.read_exact(&mut [0; PREFACE_BYTES]))
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
