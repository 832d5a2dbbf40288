//! Enforces connection timeouts on the byte stream, underneath HTTP.
//!
//! We cannot use hyper's header timeout. It keeps running while a connection is idle, so allowing
//! five seconds for the headers would also limit keep-alive to five seconds. Nor does it run before
//! the HTTP version is known. Instead, [`GuardedStream`] fails any I/O that has waited too long:
//! - The header timeout limits the time from connecting to the first request, and the time that
//!   each *head* (the request line and headers) takes to arrive.
//! - Between requests, the longer idle timeout applies.
//! - During a request there is no read deadline, because the body has its own (`request::body`).
//!   After its first request, an HTTP/2 connection has none at all, because pings detect dead
//!   peers.
//! - The write timeout limits how long a client may go without reading its response. During that
//!   time, the connection does not count as idle.
//!
//! The stream also keeps a copy of the raw head. A request with both Content-Length and
//! Transfer-Encoding could be used for request smuggling and must be rejected, but hyper removes
//! the Content-Length before we can see it. Only the first of several pipelined requests is
//! checked, but hyper closes the connection after such a request in any case.
//!
//! If a request body may still be unread, the stream drains it before closing. Otherwise, the
//! kernel would reset the connection, and the client might lose the response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use crate::http::options::{HEADERS_BYTES_MAX, URI_BYTES_MAX};

/// Limits on how long, and how much, a closing connection keeps reading. Lingering gives the client
/// time to receive its response.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const LINGER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of bytes to keep from the raw request line and headers.
const HEAD_BYTES_MAX: usize = URI_BYTES_MAX + HEADERS_BYTES_MAX;
/// Between requests, the buffer for the request line and headers shrinks back to this capacity.
const HEAD_BUFFER_CAPACITY: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionTimeouts {
    pub(super) header: Duration,
    pub(super) idle: Duration,
    pub(super) write: Duration,
}

/// The request activity on one connection, shared between the HTTP layer and the guarded stream.
#[derive(Debug)]
pub(super) struct ConnectionActivity {
    opened_at: Instant,
    /// When the last request ended, in milliseconds since `opened_at`.
    last_finished_ms: AtomicU64,
    was_authenticated: AtomicBool,
    requests_started: AtomicU64,
    requests_finished: AtomicU64,
    /// Whether the connection uses HTTP/2.
    is_multiplexed: AtomicBool,
    /// Whether the last request may have been answered without its body being read in full.
    may_have_unread_body: AtomicBool,
    /// The bytes read since the last request finished: the next request's headers, and possibly
    /// more.
    head_bytes: Mutex<Vec<u8>>,
}

impl Default for ConnectionActivity {
    fn default() -> Self {
        Self {
            opened_at: Instant::now(),
            last_finished_ms: AtomicU64::new(0),
            was_authenticated: AtomicBool::new(false),
            requests_started: AtomicU64::new(0),
            requests_finished: AtomicU64::new(0),
            is_multiplexed: AtomicBool::new(false),
            may_have_unread_body: AtomicBool::new(false),
            head_bytes: Mutex::default(),
        }
    }
}

impl ConnectionActivity {
    /// Returns how long the connection has been without an active request.
    pub(super) fn idle_time(&self, now: Instant) -> Duration {
        let idle_since =
            self.opened_at + Duration::from_millis(self.last_finished_ms.load(Ordering::Relaxed));
        if self.is_busy() { Duration::ZERO } else { now.saturating_duration_since(idle_since) }
    }

    pub(super) fn mark_authenticated(&self) {
        self.was_authenticated.store(true, Ordering::Relaxed);
    }

    /// Whether any request had a valid access token.
    pub(super) fn was_authenticated(&self) -> bool {
        self.was_authenticated.load(Ordering::Relaxed)
    }

    pub(super) fn begin_request(self: &Arc<Self>, is_multiplexed: bool) -> ActiveRequest {
        if is_multiplexed {
            self.is_multiplexed.store(true, Ordering::Relaxed);
        }
        self.requests_started.fetch_add(1, Ordering::Relaxed);
        ActiveRequest(Arc::clone(self))
    }

    /// Whether a request is in progress.
    fn is_busy(&self) -> bool {
        self.requests_started.load(Ordering::Relaxed)
            != self.requests_finished.load(Ordering::Relaxed)
    }

    /// Whether the most recent request contained a Content-Length header on the wire.
    pub(super) fn has_content_length(&self) -> bool {
        let head = self.head_bytes.lock();
        let mut lines = head
            .split(|b| *b == b'\n')
            .map(<[u8]>::trim_ascii_end)
            .take_while(|line| !line.is_empty());
        lines.any(|line| {
            line.split(|b| *b == b':')
                .next()
                .is_some_and(|name| name.eq_ignore_ascii_case(b"content-length"))
        })
    }

    pub(super) fn on_response(&self, success: bool) {
        self.may_have_unread_body.store(!success, Ordering::Relaxed);
    }
}

/// A guard that marks the connection as busy while a request is in progress.
#[derive(Debug)]
pub(super) struct ActiveRequest(Arc<ConnectionActivity>);

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0
            .last_finished_ms
            .store(self.0.opened_at.elapsed().as_millis() as u64, Ordering::Relaxed);
        self.0.requests_finished.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedInput {
    /// The connection is new, or the headers of a request have started to arrive.
    RequestHead,
    /// The connection is idle.
    NextRequest,
}

/// Wraps a TCP or TLS stream, and fails reads and writes that exceed the connection's timeouts.
#[derive(Debug)]
pub(super) struct GuardedStream<S> {
    stream: S,
    activity: Arc<ConnectionActivity>,
    timeouts: ConnectionTimeouts,
    expected_input: ExpectedInput,
    /// The deadline for the input that the connection is waiting for.
    read_deadline: Instant,
    /// Fires at `read_deadline` or earlier. When the deadline is extended, the timer is not reset
    /// until it fires, which saves a timer update per request.
    read_timer: Pin<Box<Sleep>>,
    /// The value of `ConnectionActivity::requests_started` when the read deadline was last chosen.
    seen_requests: u64,
    /// Runs while a write is blocked because the client is not reading.
    write_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the last flush waited for the client.
    is_flushing: bool,
    linger: Option<LingeringClose>,
}

#[derive(Debug)]
struct LingeringClose {
    timeout: Pin<Box<Sleep>>,
    bytes_read: usize,
}

impl<S> GuardedStream<S> {
    pub(super) fn new(
        stream: S,
        traffic: Arc<ConnectionActivity>,
        deadlines: ConnectionTimeouts,
    ) -> Self {
        let read_deadline = Instant::now() + deadlines.header;
        Self {
            stream,
            activity: traffic,
            timeouts: deadlines,
            expected_input: ExpectedInput::RequestHead,
            read_deadline,
            read_timer: Box::pin(tokio::time::sleep_until(read_deadline)),
            seen_requests: 0,
            write_timer: None,
            is_flushing: false,
            linger: None,
        }
    }

    /// Handles received bytes. If no request is in progress, they are part of the next request's
    /// headers.
    fn on_bytes_read(&mut self, bytes: &[u8]) {
        if self.activity.is_busy() || self.activity.is_multiplexed.load(Ordering::Relaxed) {
            return;
        }

        let requests_started = self.activity.requests_started.load(Ordering::Relaxed);
        let is_new_head = self.expected_input == ExpectedInput::NextRequest
            || requests_started != self.seen_requests;
        if is_new_head {
            self.seen_requests = requests_started;
            self.expect_input(ExpectedInput::RequestHead, self.timeouts.header);
        }

        let mut head = self.activity.head_bytes.lock();
        if is_new_head {
            head.clear();
            head.shrink_to(HEAD_BUFFER_CAPACITY);
        }
        let space = HEAD_BYTES_MAX.saturating_sub(head.len());
        head.extend_from_slice(bytes.get(..space).unwrap_or(bytes));
    }

    fn expect_input(&mut self, input: ExpectedInput, timeout: Duration) {
        self.expected_input = input;
        self.read_deadline = Instant::now() + timeout;
    }

    /// Called when a read would block. Arms the read timer, or fails if the deadline has passed.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.activity.is_multiplexed.load(Ordering::Relaxed) {
            return Ok(());
        }

        // There is no read deadline while a request is running or its response is blocked.
        if self.activity.is_busy() || self.write_timer.is_some() {
            // Keep the timer armed anyway. hyper may not read again after sending the response, so
            // only this timer would detect that the connection has gone idle. The connection is
            // then closed after at most twice the idle timeout.
            while self.read_timer.as_mut().poll(cx).is_ready() {
                self.read_timer.as_mut().reset(Instant::now() + self.timeouts.idle);
            }
            return Ok(());
        }

        let requests_started = self.activity.requests_started.load(Ordering::Relaxed);
        if requests_started != self.seen_requests {
            self.seen_requests = requests_started;
            self.expect_input(ExpectedInput::NextRequest, self.timeouts.idle);
        }

        // Bring the timer in line with the deadline. If the deadline has moved earlier, reset the
        // timer now. If it has moved later, reset the timer only once it fires.
        if self.read_timer.deadline() > self.read_deadline {
            self.read_timer.as_mut().reset(self.read_deadline);
        }
        while self.read_timer.as_mut().poll(cx).is_ready() {
            if Instant::now() >= self.read_deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "timed out waiting for the client to send a request",
                ));
            }
            self.read_timer.as_mut().reset(self.read_deadline);
        }
        Ok(())
    }

    /// Passes on the result of a write, or fails if the client has not read anything for too long.
    fn enforce_write_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.write_timer = None;
            if self.expected_input == ExpectedInput::NextRequest {
                // The handler has finished, but its response is still being sent, so restart the
                // idle timeout.
                self.read_deadline = Instant::now() + self.timeouts.idle;
            }
            return result;
        }

        let timeout = self.timeouts.write;
        let write_timer =
            self.write_timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(write_timer.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "timed out waiting for the client to read the response",
        )))
    }
}

impl<S: AsyncRead + Unpin> GuardedStream<S> {
    /// Discards input until the client closes its side or one of the linger limits is reached.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let linger = self.linger.get_or_insert_with(|| LingeringClose {
            timeout: Box::pin(tokio::time::sleep(LINGER_TIMEOUT)),
            bytes_read: 0,
        });

        let mut scratch = [0u8; 16 * 1024];
        while linger.bytes_read < LINGER_BYTES_MAX {
            let mut buf = ReadBuf::new(&mut scratch);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buf) {
                Poll::Ready(Ok(())) if !buf.filled().is_empty() => {
                    linger.bytes_read += buf.filled().len()
                }
                Poll::Ready(_) => break,
                Poll::Pending => return linger.timeout.as_mut().poll(cx),
            }
        }
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GuardedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        match Pin::new(&mut this.stream).poll_read(cx, buf) {
            Poll::Ready(result) => {
                match buf.filled().get(before..) {
                    Some(bytes) if !bytes.is_empty() => this.on_bytes_read(bytes),
                    _ => {}
                }
                Poll::Ready(result)
            }
            Poll::Pending => match this.poll_deadline(cx) {
                Ok(()) => Poll::Pending,
                Err(error) => Poll::Ready(Err(error)),
            },
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for GuardedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.enforce_write_timeout(cx, result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.enforce_write_timeout(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(cx);

        // Count a flush as progress only if it had to wait for the client, which can only happen
        // with TLS. hyper also flushes whenever the idle timer wakes its task, so counting every
        // flush would postpone the idle timeout forever.
        let has_waited = std::mem::replace(&mut this.is_flushing, result.is_pending());
        if has_waited || this.is_flushing { this.enforce_write_timeout(cx, result) } else { result }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            let result = Pin::new(&mut this.stream).poll_shutdown(cx);
            ready!(this.enforce_write_timeout(cx, result))?;
            if !this.activity.may_have_unread_body.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }

        this.poll_linger(cx).map(Ok)
    }
}

#[cfg(test)]
mod tests;
