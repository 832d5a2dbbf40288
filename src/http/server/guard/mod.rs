//! Deadlines of a connection below HTTP.
//!
//! hyper's own header timeout cannot be used. It also runs while a kept-alive connection is idle,
//! so five seconds for a head would also be five seconds of keep-alive. And it does not run before
//! the HTTP version is known. It is therefore off, and this stream fails a read that has waited too
//! long:
//! - The header timeout limits the time from connecting to the first request, and from the first
//!   byte of a head to its end.
//! - Between requests, a connection may be idle for longer.
//! - During a request there is no read deadline, because the body has its own (`request::body`).
//!   After its first request, an HTTP/2 connection has none at all: pings find a dead peer.
//! - The write timeout limits how long a client may take nothing of its response. The connection is
//!   not idle meanwhile.
//!
//! The stream also keeps the raw head. hyper drops a Content-Length next to a Transfer-Encoding
//! before any other code can see it. Such a request must be rejected, because two readers would see
//! two different bodies. Only the first of several pipelined requests is checked, but hyper closes
//! the connection after such a request in any case.
//!
//! If a response may have left a request body unread, the stream closes in two steps. Otherwise the
//! system would reset the connection, and the client might lose the response.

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

/// How long, and how many bytes, a closing connection is still read, so that the client can read
/// its response.
pub(super) const LINGER: Duration = Duration::from_secs(2);
pub(super) const LINGER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How much of a head is checked, and how much of its buffer a connection keeps, in bytes.
const HEAD_BYTES_MAX: usize = URI_BYTES_MAX + HEADERS_BYTES_MAX;
const HEAD_BYTES_KEPT: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionDeadlines {
    pub(super) header: Duration,
    pub(super) idle: Duration,
    pub(super) write: Duration,
}

/// The requests of one connection, as far as the stream must know them.
#[derive(Debug)]
pub(super) struct Traffic {
    opened: Instant,
    /// When the last request ended, in milliseconds since `opened`.
    ended_ms: AtomicU64,
    had_token: AtomicBool,
    started: AtomicU64,
    ended: AtomicU64,
    multiplexed: AtomicBool,
    /// The last response may have left a request body unread.
    unread: AtomicBool,
    /// The bytes read since the last request ended: a head, and maybe more.
    head: Mutex<Vec<u8>>,
}

impl Default for Traffic {
    fn default() -> Self {
        let (ended_ms, had_token, started, ended, multiplexed, unread, head) = Default::default();
        Self {
            opened: Instant::now(),
            ended_ms,
            had_token,
            started,
            ended,
            multiplexed,
            unread,
            head,
        }
    }
}

impl Traffic {
    /// Returns for how long no request was in progress.
    pub(super) fn idle_time(&self, now: Instant) -> Duration {
        let ended = self.opened + Duration::from_millis(self.ended_ms.load(Ordering::Relaxed));
        if self.is_busy() { Duration::ZERO } else { now.saturating_duration_since(ended) }
    }

    pub(super) fn on_token(&self) {
        self.had_token.store(true, Ordering::Relaxed);
    }

    /// Whether any request had a valid access token.
    pub(super) fn had_token(&self) -> bool {
        self.had_token.load(Ordering::Relaxed)
    }

    pub(super) fn begin(self: &Arc<Self>, multiplexed: bool) -> UnderWay {
        if multiplexed {
            self.multiplexed.store(true, Ordering::Relaxed);
        }
        self.started.fetch_add(1, Ordering::Relaxed);
        UnderWay(Arc::clone(self))
    }

    /// Whether a request is in progress.
    fn is_busy(&self) -> bool {
        self.started.load(Ordering::Relaxed) != self.ended.load(Ordering::Relaxed)
    }

    /// Whether the last head has a Content-Length.
    pub(super) fn announced_length(&self) -> bool {
        let head = self.head.lock();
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
        self.unread.store(!success, Ordering::Relaxed);
    }
}

/// One request in progress. Dropping it ends the request.
#[derive(Debug)]
pub(super) struct UnderWay(Arc<Traffic>);

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.ended_ms.store(self.0.opened.elapsed().as_millis() as u64, Ordering::Relaxed);
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedInput {
    /// The first head, or the rest of one.
    Head,
    /// The next request.
    Idle,
}

/// The guarded stream. `S` is a TCP stream outside tests.
#[derive(Debug)]
pub(super) struct GuardedStream<S> {
    stream: S,
    traffic: Arc<Traffic>,
    deadlines: ConnectionDeadlines,
    waiting: ExpectedInput,
    /// The deadline of the expected input.
    read_deadline: Instant,
    /// Fires at `read_deadline` or earlier. It is reset only after it has fired, so that requests
    /// do not pay for timers.
    timer: Pin<Box<Sleep>>,
    seen_requests: u64,
    stalled: Option<Pin<Box<Sleep>>>,
    /// Whether the last flush waited for the client.
    is_flushing: bool,
    closing: Option<Closing>,
}

#[derive(Debug)]
struct Closing {
    until: Pin<Box<Sleep>>,
    bytes: usize,
}

impl<S> GuardedStream<S> {
    pub(super) fn new(stream: S, traffic: Arc<Traffic>, deadlines: ConnectionDeadlines) -> Self {
        let read_deadline = Instant::now() + deadlines.header;
        Self {
            stream,
            traffic,
            deadlines,
            waiting: ExpectedInput::Head,
            read_deadline,
            timer: Box::pin(tokio::time::sleep_until(read_deadline)),
            seen_requests: 0,
            stalled: None,
            is_flushing: false,
            closing: None,
        }
    }

    /// Handles received bytes. They belong to a head, unless a request is in progress.
    fn on_bytes_read(&mut self, bytes: &[u8]) {
        if self.traffic.is_busy() || self.traffic.multiplexed.load(Ordering::Relaxed) {
            return;
        }
        let started = self.traffic.started.load(Ordering::Relaxed);
        let first = self.waiting == ExpectedInput::Idle || started != self.seen_requests;
        if first {
            self.seen_requests = started;
            self.wait_for(ExpectedInput::Head, self.deadlines.header);
        }
        let mut head = self.traffic.head.lock();
        if first {
            head.clear();
            head.shrink_to(HEAD_BYTES_KEPT);
        }
        let space = HEAD_BYTES_MAX.saturating_sub(head.len());
        head.extend_from_slice(bytes.get(..space).unwrap_or(bytes));
    }

    fn wait_for(&mut self, input: ExpectedInput, timeout: Duration) {
        self.waiting = input;
        self.read_deadline = Instant::now() + timeout;
    }

    /// Checks the deadline of a read that has no input. Fails if it has passed.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.traffic.multiplexed.load(Ordering::Relaxed) {
            return Ok(());
        }
        // While a response waits for its client, only the write timeout applies.
        if self.traffic.is_busy() || self.stalled.is_some() {
            // After a response hyper may not read again. Without this timer, nothing would notice
            // an idle connection. It is closed after at most twice its idle timeout.
            while self.timer.as_mut().poll(cx).is_ready() {
                self.timer.as_mut().reset(Instant::now() + self.deadlines.idle);
            }
            return Ok(());
        }
        let started = self.traffic.started.load(Ordering::Relaxed);
        if started != self.seen_requests {
            self.seen_requests = started;
            self.wait_for(ExpectedInput::Idle, self.deadlines.idle);
        }
        // The timer may be too late, if a head began on an idle connection. Or it may be too early,
        // because it is reset lazily.
        if self.timer.deadline() > self.read_deadline {
            self.timer.as_mut().reset(self.read_deadline);
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            if Instant::now() >= self.read_deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the client sent nothing until the timeout",
                ));
            }
            self.timer.as_mut().reset(self.read_deadline);
        }
        Ok(())
    }

    /// Returns the result of a write, or fails if the client has taken nothing for too long.
    fn poll_progress<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.stalled = None;
            if self.waiting == ExpectedInput::Idle {
                // The response is still being sent, even if its request is done. The connection is
                // not idle yet.
                self.read_deadline = Instant::now() + self.deadlines.idle;
            }
            return result;
        }
        let write = self.deadlines.write;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(tokio::time::sleep(write)));
        ready!(stalled.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the client received nothing until the timeout",
        )))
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
        this.poll_progress(cx, result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.poll_progress(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(cx);
        // Only TLS keeps bytes that a flush must wait for. Any other flush is no progress: hyper
        // also flushes when the timer of an idle connection wakes it, and the timer would postpone
        // itself for ever.
        let has_waited = std::mem::replace(&mut this.is_flushing, result.is_pending());
        if has_waited || this.is_flushing { this.poll_progress(cx, result) } else { result }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.closing.is_none() {
            let result = Pin::new(&mut this.stream).poll_shutdown(cx);
            ready!(this.poll_progress(cx, result))?;
            if !this.traffic.unread.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let until = || Closing { until: Box::pin(tokio::time::sleep(LINGER)), bytes: 0 };
        let closing = this.closing.get_or_insert_with(until);
        let mut scratch = [0u8; 16 * 1024];
        while closing.bytes < LINGER_BYTES_MAX {
            let mut buf = ReadBuf::new(&mut scratch);
            match Pin::new(&mut this.stream).poll_read(cx, &mut buf) {
                Poll::Ready(Ok(())) if !buf.filled().is_empty() => {
                    closing.bytes += buf.filled().len()
                }
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => {
                    ready!(closing.until.as_mut().poll(cx));
                    return Poll::Ready(Ok(()));
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
