//! The connections that the mesh port accepts.
//!
//! With TLS, only members get past the handshake. Without it, every program that reaches the port
//! can connect. The number of connections is limited, and a connection that does not begin with
//! HTTP/2 is closed. Later, HTTP/2 pings close a connection that does not respond.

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
use super::endpoint::{MeshStream, send_promptly};
use crate::security::{HandshakeError, MemberTls, begins_with_tls};

/// The pause after a connection could not be accepted.
const ACCEPT_REST: Duration = Duration::from_millis(100);
/// The length of the HTTP/2 connection preface (RFC 9113, section 3.4). Pings watch a connection
/// only after the preface.
const GREETING_BYTES: usize = 24;
/// Maximum number of unfinished handshakes from one address. Without it, one stranger could take
/// all connections from the members. A member opens fewer than ten.
const HANDSHAKES_MAX: usize = 128;
/// Minimum time between two warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// The reply to HTTP/2 without TLS: empty `SETTINGS`, then `GOAWAY` with the error code
/// `INADEQUATE_SECURITY` (RFC 9113, sections 6.8 and 7).
const TLS_REQUIRED: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0c";

/// A connection, with its permit for the connection limit.
pub(super) struct AcceptedConnection {
    stream: MeshStream,
    caller: CertifiedInstance,
    /// The number of bytes missing from the preface, and their deadline.
    greeting: Option<(usize, Pin<Box<Sleep>>)>,
    _permit: OwnedSemaphorePermit,
}

/// The instance in the caller's certificate. `None` without TLS.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CertifiedInstance(Option<InstanceId>);

impl CertifiedInstance {
    /// Returns the caller of a request.
    pub(super) fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or_default()
    }

    /// Checks that a message is from the node that the certificate names.
    pub(super) fn check(self, header: &Header) -> Result<(), PeerError> {
        if self.0.is_none_or(|instance| instance == header.instance) {
            return Ok(());
        }
        Err(PeerError::Refused("the sender's certificate names another instance".into()))
    }
}

/// Returns the connections of a listener, at most `options.connections_max` at a time. Further
/// connections are closed at once. Each connection must finish its handshake and send the HTTP/2
/// preface within `options.greeting_timeout`.
pub(super) fn connections(
    listener: TcpListener,
    options: &Options,
) -> impl Stream<Item = io::Result<AcceptedConnection>> + use<> {
    let (max, greeting_timeout) = (options.connections_max, options.greeting_timeout);
    let (tls, warnings) = (options.tls.clone(), Arc::<Warnings>::default());
    let greet = {
        let (warnings, handshakes) = (Arc::clone(&warnings), Arc::<Handshakes>::default());
        move |(stream, peer, permit): (TcpStream, SocketAddr, OwnedSemaphorePermit)| {
            let (tls, warnings) = (tls.clone(), Arc::clone(&warnings));
            let handshake = tls.as_ref().map(|_| handshakes.begin(peer.ip()));
            async move {
                if handshake.as_ref().is_some_and(|handshake| handshake.number > HANDSHAKES_MAX) {
                    let why = format!("{HANDSHAKES_MAX} handshakes of its address are unfinished");
                    warnings.warn(&format!("refused a connection from {peer}: {why}"));
                    return None;
                }
                let deadline = Instant::now() + greeting_timeout;
                let (stream, caller) = match &tls {
                    None => (Either::Left(stream), CertifiedInstance(None)),
                    Some(tls) => match timeout_at(deadline, secure(stream, tls)).await {
                        Ok(Ok(secured)) => secured,
                        // For example, a probe that only connects.
                        Ok(Err(HandshakeError::Failed(error)))
                            if error.kind() == io::ErrorKind::UnexpectedEof =>
                        {
                            return None;
                        }
                        Ok(Err(error)) => {
                            warnings.warn(&format!("refused a connection from {peer}: {error}"));
                            return None;
                        }
                        Err(_) => return None,
                    },
                };
                let greeting = Some((GREETING_BYTES, Box::pin(sleep_until(deadline))));
                Some(Ok(AcceptedConnection { stream, caller, greeting, _permit: permit }))
            }
        }
    };
    accepted(listener, max, warnings).map(greet).buffer_unordered(max).filter_map(ready)
}

/// Accepts connections up to the limit. If no connection can be accepted, for example because no
/// file descriptor is left, the stream pauses. Retrying at once would keep a processor busy.
fn accepted(
    listener: TcpListener,
    max: usize,
    warnings: Arc<Warnings>,
) -> impl Stream<Item = (TcpStream, SocketAddr, OwnedSemaphorePermit)> {
    let permits = Arc::new(Semaphore::new(max));
    stream::unfold(listener, move |listener| {
        let (permits, warnings) = (Arc::clone(&permits), Arc::clone(&warnings));
        async move {
            loop {
                match listener.accept().await {
                    Ok((stream, peer)) => match Arc::clone(&permits).try_acquire_owned() {
                        Ok(permit) => {
                            send_promptly(&stream);
                            return Some(((stream, peer, permit), listener));
                        }
                        Err(_) => warnings.warn(&format!(
                            "refused a connection from {peer}: {max} connections are open on the mesh port"
                        )),
                    },
                    Err(error) => {
                        sleep(ACCEPT_REST).await;
                        warnings
                            .warn(&format!("cannot accept a connection on the mesh port: {error}"));
                    }
                }
            }
        }
    })
}

/// Accepts a member, or any program if this node allows peers without TLS.
async fn secure(
    stream: TcpStream,
    tls: &MemberTls,
) -> Result<(MeshStream, CertifiedInstance), HandshakeError> {
    if begins_with_tls(&stream).await.map_err(HandshakeError::Failed)? {
        let (stream, instance) = tls.accept(stream).await?;
        return Ok((Either::Right(stream), CertifiedInstance(Some(instance))));
    }
    if tls.allows_plain() {
        return Ok((Either::Left(stream), CertifiedInstance(None)));
    }
    refuse_plain(stream).await;
    Err(HandshakeError::NoTls)
}

/// Tells a caller that this port needs TLS, in the words of HTTP/2.
async fn refuse_plain(mut stream: TcpStream) {
    // The caller may be gone already.
    if stream.write_all(TLS_REQUIRED).await.is_ok() && stream.shutdown().await.is_ok() {
        // Closing a connection with unread bytes resets it, and the caller could miss the reply.
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
}

/// The number of unfinished handshakes, by the address of the caller.
#[derive(Debug, Default)]
struct Handshakes(Mutex<BTreeMap<IpAddr, usize>>);

/// A handshake that is counted until it is dropped.
struct CountedHandshake {
    all: Arc<Handshakes>,
    address: IpAddr,
    /// How many handshakes of the address were unfinished when it began, with this one.
    number: usize,
}

impl Handshakes {
    fn begin(self: &Arc<Self>, address: IpAddr) -> CountedHandshake {
        let number = *self.0.lock().entry(address).and_modify(|count| *count += 1).or_insert(1);
        CountedHandshake { all: Arc::clone(self), address, number }
    }
}

impl Drop for CountedHandshake {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        match all.get_mut(&self.address) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(all.remove(&self.address)),
        }
    }
}

/// Logs refusals, but not each of them.
#[derive(Debug, Default)]
struct Warnings(Mutex<Option<Instant>>);

impl Warnings {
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
        let Some((missing, timeout)) = &mut self.greeting else { return read };
        *missing = missing.saturating_sub(buf.filled().len() - before);
        if *missing == 0 {
            self.greeting = None;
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

    const SOON: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn unfinished_handshakes_of_one_address_cannot_take_all_connections() {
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
            for _ in 0..HANDSHAKES_MAX {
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
        let mut accepted = pin!(connections(listener, &options));
        let both = async { tokio::join!(accepted.next(), callers) };
        assert!(timeout(6 * SOON, both).await.unwrap().0.unwrap().is_ok());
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
        let mut accepted = pin!(connections(listener, &options));
        let mut speaks = TcpStream::connect(address).await.unwrap();
        let mut first = accepted.next().await.unwrap().unwrap();
        speaks.write_all(&[b'x'; GREETING_BYTES]).await.unwrap();
        first.read_exact(&mut [0; GREETING_BYTES]).await.unwrap();

        let mut refused = TcpStream::connect(address).await.unwrap();
        assert!(
            timeout(Duration::from_millis(300), accepted.next()).await.is_err(),
            "the limit is reached"
        );
        assert_eq!(
            timeout(SOON, refused.read(&mut [0])).await.unwrap().unwrap_or(0),
            0,
            "it is closed"
        );
        speaks.write_all(b"y").await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), b'y', "the preface timeout no longer applies");

        drop(first);
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(&[b'x'; GREETING_BYTES - 1]).await.unwrap();
        let mut second = accepted.next().await.unwrap().unwrap();
        let cut =
            timeout(SOON, second.read_exact(&mut [0; GREETING_BYTES])).await.unwrap().unwrap_err();
        assert_eq!(cut.kind(), io::ErrorKind::TimedOut);
    }
}
