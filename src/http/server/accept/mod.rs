//! Accepts and serves connections, and shuts them down gracefully.
//!
//! A request is lost if its connection closes while the client is sending it, so shutdown takes
//! three steps:
//! 1. For a while, the node adds `Connection: close` to every response, which makes active clients
//!    move to other nodes on their own.
//! 2. The listener closes.
//! 3. Idle connections close. HTTP/2 reports which requests it has accepted (GOAWAY).
//!
//! Caveat: hyper itself rejects a request line or header that it cannot parse, and more than 100
//! header fields. It sends a bare 400, 414 or 431 before any code of this crate sees the request.

mod admission;
mod http2;

use std::error::Error;
use std::io;
use std::iter::successors;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use a3_ports::metrics::{self, Counter};
use a3_types::memory::MemoryPlan;
use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::http::{HeaderValue, Request, Response, Version};
use futures_util::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::guard::{ActiveRequest, ConnectionActivity, ConnectionTimeouts, GuardedStream};
use super::middleware::{AuthenticatedResponse, ConflictingLengths, MissingTls, is_health_check};
use crate::http::options::{HEADERS_BYTES_MAX, Options, URI_BYTES_MAX};
use crate::http::request::sender::ConnectionAddresses;
use crate::security::{RestTls, TlsStream, begins_with_tls};
use admission::{ConnectionAdmission, ConnectionPermit};
use http2::{GuardedRequest, Http2StreamContext};

/// The size of hyper's buffer for the request line and headers. It is larger than our own limits,
/// so that most oversized requests get a problem document rather than hyper's bare error.
const HEAD_BUFFER_BYTES: usize = 4 * (HEADERS_BYTES_MAX + URI_BYTES_MAX);
/// Maximum number of concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 256;
/// How many canceled requests an HTTP/2 connection may have queued, as it does after a pause. Any
/// more close it, which fails its other requests. A canceled request frees its stream for the next
/// caller, so every stream can contribute one for each of the client's timeouts.
const CANCELED_REQUESTS_MAX: usize = 32 * STREAMS_MAX as usize;
/// HTTP/2 flow-control windows, large enough to send a typical value without a window update.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The HTTP/2 stream and connection windows for a node with little memory. They are small because
/// hyper buffers up to a full window of body data for a request that is waiting for memory.
const LOW_MEMORY_WINDOW_BYTES: (u32, u32) = (64 * 1024, 1024 * 1024);
/// How much unsent data the kernel may buffer for a slow client. The default is several megabytes,
/// all of which count against the cgroup's memory limit.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 32 * 1024;
/// How often an HTTP/2 peer is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// The pause after a failed accept, which usually means that we are out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Minimum time between two warnings of the same kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of connections to accept just before the listener closes. This covers the
/// kernel's backlog, plus some that arrive in the meantime.
const BACKLOG_CONNECTIONS_MAX: usize = 2_048;
/// During shutdown, how long newly accepted connections have to send a request before they are
/// closed as idle.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

const OVERLOADED_RESPONSE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\
    content-type: application/problem+json\r\n\
    retry-after: 1\r\n\
    connection: close\r\n\
    content-length: 143\r\n\
    \r\n\
    {\"type\":\"/problems/overloaded\",\"title\":\"Too many requests\",\"status\":503,\
    \"detail\":\"too many connections\",\"code\":\"overloaded\",\"retryable\":true}\n\n";

metrics::table! {
    HTTP_CONNECTIONS: Gauge = "a3_http_connections", "Number of open HTTP connections.";
    HTTP_CUT: Counter = "a3_http_connections_cut_total",
        "Number of HTTP connections and streams closed after a timeout or rejected because a limit \
         was reached.";
    WITHOUT_TLS: Counter = "a3_http_requests_without_tls_total",
        "Number of remote requests served without TLS because `HTTP_INSECURE` is set.";
}

/// A client connection, either in plaintext or over TLS.
type ClientStream = Either<TcpStream, TlsStream>;

/// Marks a response to be discarded. The server closes the connection or resets the HTTP/2 stream
/// instead of sending it.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the response was discarded by `a3 dev drop`")]
pub(in crate::http) struct LostResponse;

/// The application that the server passes each request to.
pub trait Handler: Clone + Send + Sync + 'static {
    fn handle(&self, request: Request<Body>) -> impl Future<Output = Response<Body>> + Send;
}

/// Serves requests until `shutdown` resolves, and then shuts down gracefully.
///
/// During the [`Options::farewell`] period, the server still handles requests but adds `Connection:
/// close` to every response. It then stops accepting requests, and waits up to [`Options::grace`]
/// for those in progress. Dropping the future aborts all requests immediately.
pub async fn serve(
    listener: TcpListener,
    handler: impl Handler,
    options: &Options,
    shutdown: impl Future<Output = ()>,
) {
    let server = Arc::new(Server::new(handler, options));
    let _guard = server.tasks.abort_signal.clone().drop_guard();
    server.accept(&listener, shutdown).await;

    server.is_shutting_down.store(true, Ordering::Relaxed);
    server.accept(&listener, tokio::time::sleep(options.farewell)).await;
    server.accept_remaining(listener);
    tokio::time::sleep(SHUTDOWN_IDLE_TIMEOUT).await;
    server.stop(options.grace).await;
}

struct Server<H> {
    handler: H,
    connection_builder: Builder<ConnectionTasks>,
    tasks: ConnectionTasks,
    /// Set during shutdown, when each connection is closed after its next response.
    is_shutting_down: Arc<AtomicBool>,
    /// Tells every connection to close once it has finished its current requests.
    drain_signal: CancellationToken,
    admission: Arc<ConnectionAdmission>,
    timeouts: ConnectionTimeouts,
    stream_context: Http2StreamContext,
    tls: Option<Arc<RestTls>>,
    /// Whether other machines may send requests without TLS.
    allows_plaintext: bool,
    plaintext_requests: Counter,
    aborted_connections: Counter,
    frame_warnings: WarningThrottle,
}

/// Keeps a recurring problem from flooding the log.
#[derive(Default)]
struct WarningThrottle(Mutex<Option<Instant>>);

impl WarningThrottle {
    /// Returns true at most once per [`WARNING_INTERVAL`].
    fn is_due(&self) -> bool {
        let mut last_warning = self.0.lock();
        let is_due = last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last_warning = Some(Instant::now());
        }
        is_due
    }
}

impl<H: Handler> Server<H> {
    fn new(handler: H, options: &Options) -> Self {
        let tasks = ConnectionTasks::default();
        let deadlines = ConnectionTimeouts {
            header: options.header_timeout,
            idle: options.idle_timeout,
            write: options.write_timeout,
        };
        let aborted_connections = metrics::counter(HTTP_CUT, &[]);
        let stream_rules = Http2StreamContext {
            tasks: tasks.clone(),
            write_timeout: options.write_timeout,
            timeout_counter: aborted_connections.clone(),
        };

        Self {
            handler,
            stream_context: stream_rules,
            connection_builder: connection_builder(tasks.clone(), options),
            tasks,
            is_shutting_down: Arc::default(),
            drain_signal: CancellationToken::new(),
            admission: ConnectionAdmission::new(
                options.connections_max,
                metrics::gauge(HTTP_CONNECTIONS, &[]),
            ),
            timeouts: deadlines,
            tls: options.tls.clone(),
            allows_plaintext: options.allows_plain,
            plaintext_requests: metrics::counter(WITHOUT_TLS, &[]),
            aborted_connections,
            frame_warnings: WarningThrottle::default(),
        }
    }

    async fn accept(self: &Arc<Self>, listener: &TcpListener, stop: impl Future<Output = ()>) {
        let mut stop = pin!(stop);
        let warnings = WarningThrottle::default();
        loop {
            tokio::select! {
                biased;
                () = &mut stop => break,
                accepted = listener.accept() => match accepted {
                    Ok((stream, peer)) => self.spawn_connection(stream, peer),
                    Err(error) => {
                        if warnings.is_due() {
                            tracing::warn!(%error, "cannot accept a connection");
                        }
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    fn spawn_connection(self: &Arc<Self>, stream: TcpStream, peer: SocketAddr) {
        let Some(permit) = self.admission.admit(peer.ip(), self.drain_signal.child_token()) else {
            self.aborted_connections.increment(1);
            // A plaintext reply would make a TLS client think that this node does not support TLS.
            if self.tls.is_none() {
                // Best effort: never wait for a client that is being turned away.
                let _ = stream.try_write(OVERLOADED_RESPONSE);
            }
            return;
        };

        let server = Arc::clone(self);
        self.tasks.execute(async move { server.serve_connection(stream, peer, &permit).await });
    }

    /// Accepts the connections in the kernel's backlog and closes the listener. Their clients are
    /// already connected, and would otherwise see a reset. This bypasses tokio, which can be slow
    /// to report new connections on a busy node.
    fn accept_remaining(self: &Arc<Self>, listener: TcpListener) {
        let Ok(listener) = listener.into_std() else { return };
        for (stream, peer) in (0..BACKLOG_CONNECTIONS_MAX).map_while(|_| listener.accept().ok()) {
            if let Ok(stream) =
                stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream))
            {
                self.spawn_connection(stream, peer);
            }
        }
    }

    async fn serve_connection(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        permit: &ConnectionPermit,
    ) {
        // This fails only if the connection is already closed.
        let Ok(local) = stream.local_addr() else { return };
        let addresses = ConnectionAddresses { local, client: peer.ip() };

        tune_socket(&stream);

        let stream = match &self.tls {
            None => Either::Left(stream),
            Some(tls) => match self.negotiate_tls(stream, tls, &permit.close_signal).await {
                Some(stream) => stream,
                None => return,
            },
        };
        let is_missing_tls = self.tls.is_some()
            && matches!(stream, Either::Left(_))
            && !is_on_this_machine(peer.ip(), local.ip());

        let traffic = &permit.activity;
        let io = TokioIo::new(GuardedStream::new(stream, Arc::clone(traffic), self.timeouts));
        let is_shutting_down = &self.is_shutting_down;
        let service = service_fn(|mut request: Request<Incoming>| {
            request.extensions_mut().insert(addresses);
            if is_missing_tls {
                self.on_missing_tls(&mut request);
            }
            let mut request = request.map(Body::new);
            let is_http2 = request.version() == Version::HTTP_2;
            let http2 = is_http2.then(|| self.stream_context.guard_request(&mut request));
            respond(
                self.handler.clone(),
                Arc::clone(traffic),
                Arc::clone(is_shutting_down),
                request,
                http2,
            )
        });

        // Serve until the connection closes. On eviction or shutdown, let it finish its current
        // requests first.
        let mut connection = pin!(self.connection_builder.serve_connection(io, service));
        let result = tokio::select! {
            biased;
            result = &mut connection => result,
            () = permit.close_signal.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };

        if let Err(error) = result {
            if is_timeout(&*error) {
                self.aborted_connections.increment(1);
            }
            if has_too_many_frames(&*error) && self.frame_warnings.is_due() {
                tracing::warn!(
                    %peer,
                    "closed an HTTP/2 connection that sent too many tiny frames; an upload should \
                     use a buffer, or HTTP/1.1"
                );
            }
            tracing::debug!(error, "client connection closed with an error");
        }
    }

    /// Handles a plaintext request from another machine. The request is marked for rejection,
    /// unless HTTP_INSECURE allows plaintext, in which case it is only counted.
    fn on_missing_tls(&self, request: &mut Request<Incoming>) {
        if !self.allows_plaintext {
            request.extensions_mut().insert(MissingTls);
        } else if !is_health_check(request.uri().path()) {
            self.plaintext_requests.increment(1);
        }
    }

    /// Peeks at the client's first byte to see whether it speaks TLS, and if so performs the
    /// handshake. Returns `None` if the handshake fails or times out.
    async fn negotiate_tls(
        &self,
        stream: TcpStream,
        tls: &RestTls,
        close: &CancellationToken,
    ) -> Option<ClientStream> {
        let handshake = async {
            if !begins_with_tls(&stream).await? {
                return Ok(Either::Left(stream));
            }
            tls.accept(stream).await.map(Either::Right)
        };

        let handshake = tokio::time::timeout(self.timeouts.header, handshake);
        match close.run_until_cancelled(handshake).await? {
            Ok(Ok(stream)) => Some(stream),
            Ok(Err(error)) => {
                tracing::debug!(%error, "TLS handshake with a client failed");
                None
            }
            Err(_) => {
                self.aborted_connections.increment(1);
                None
            }
        }
    }

    async fn stop(&self, grace: Duration) {
        self.drain_signal.cancel();
        self.tasks.tracker.close();
        if tokio::time::timeout(grace, self.tasks.tracker.wait()).await.is_err() {
            tracing::warn!(
                connections = self.tasks.tracker.len(),
                "closed the remaining client connections during shutdown"
            );
            self.tasks.abort_signal.cancel();
            self.tasks.tracker.wait().await;
        }
    }
}

/// Sets socket options. Errors are ignored, because the options only affect performance.
fn tune_socket(stream: &TcpStream) {
    // Disable Nagle's algorithm, which could delay a response until the previous one is
    // acknowledged.
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
}

/// Runs the handler, and keeps the connection's [`ConnectionActivity`] up to date.
async fn respond(
    handler: impl Handler,
    traffic: Arc<ConnectionActivity>,
    is_shutting_down: Arc<AtomicBool>,
    mut request: Request<Body>,
    http2: Option<GuardedRequest>,
) -> Result<Response<Body>, LostResponse> {
    let active_request = traffic.begin_request(http2.is_some());
    if request.headers().contains_key(TRANSFER_ENCODING) && traffic.has_content_length() {
        request.extensions_mut().insert(ConflictingLengths);
    }

    let mut response = handler.handle(request).await;
    if let Some(lost) = response.extensions().get::<LostResponse>() {
        return Err(*lost);
    }
    traffic.on_response(response.status().is_success());
    if response.extensions().get::<AuthenticatedResponse>().is_some() {
        traffic.mark_authenticated();
    }

    if let Some(request) = http2 {
        return Ok(request.finish(response));
    }
    if is_shutting_down.load(Ordering::Relaxed) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream") {
        response = response.map(|body| keep_active_until_body_ends(body, active_request));
    }
    Ok(response)
}

/// Keeps a request active until `body` ends, so that a quiet event stream does not count as idle.
fn keep_active_until_body_ends(body: Body, request: ActiveRequest) -> Body {
    let mut request = Some(request);
    let finish_request = stream::poll_fn(move |_| {
        request.take();
        Poll::Ready(None)
    });
    Body::new(StreamBody::new(BodyStream::new(body).chain(finish_request)))
}

/// Whether a client runs on this machine. A local client connects either over loopback, or from the
/// very address that it is connecting to.
fn is_on_this_machine(peer: IpAddr, local: IpAddr) -> bool {
    peer == local || peer.to_canonical().is_loopback()
}

/// Whether a connection error was caused by one of our timeouts.
fn is_timeout(error: &(dyn Error + 'static)) -> bool {
    find_causes::<io::Error>(error).any(|cause| cause.kind() == io::ErrorKind::TimedOut)
}

/// Whether h2 gave up on a flood of frames, usually the backlog of an unbuffered upload. It allows
/// for their overhead only up to half of the connection window, which is too costly to enlarge.
fn has_too_many_frames(error: &(dyn Error + 'static)) -> bool {
    find_causes::<h2::Error>(error)
        .any(|cause| cause.is_library() && cause.reason() == Some(h2::Reason::ENHANCE_YOUR_CALM))
}

fn find_causes<'a, E: Error + 'static>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a E> {
    successors(Some(error), |&error| error.source()).filter_map(|error| error.downcast_ref())
}

fn connection_builder(tasks: ConnectionTasks, options: &Options) -> Builder<ConnectionTasks> {
    // hyper also reads bodies through its header buffer, so the buffer can reach its full size on
    // every connection. Use a smaller one if memory is tight.
    let has_ample_memory = options.memory.connections == MemoryPlan::LARGEST.connections;
    let buffer_bytes = if has_ample_memory { HEAD_BUFFER_BYTES } else { HEAD_BUFFER_BYTES / 3 };
    let (stream_window, connection_window) = if has_ample_memory {
        (STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES)
    } else {
        LOW_MEMORY_WINDOW_BYTES
    };

    let mut builder = Builder::new(tasks);
    builder
        .http1()
        .timer(TokioTimer::new())
        // `GuardedStream` enforces the header and idle timeouts instead.
        .header_read_timeout(None)
        .max_buf_size(buffer_bytes);

    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(CANCELED_REQUESTS_MAX)
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window)
        .max_header_list_size(HEAD_BUFFER_BYTES as u32)
        .keep_alive_interval(PING_INTERVAL)
        // Be generous, because a ping can be stuck behind megabytes of data for a slow client.
        .keep_alive_timeout(options.idle_timeout);
    builder
}

/// Tracks the tasks of all connections and HTTP/2 streams, so that shutdown can await or abort
/// them.
#[derive(Clone, Debug, Default)]
struct ConnectionTasks {
    tracker: TaskTracker,
    abort_signal: CancellationToken,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionTasks {
    fn execute(&self, task: F) {
        let abort = self.abort_signal.clone();
        self.tracker.spawn(async move {
            abort.run_until_cancelled(task).await;
        });
    }
}

#[cfg(test)]
mod tests;
