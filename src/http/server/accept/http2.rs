//! The rules for one request on a connection of HTTP/2.
//!
//! With HTTP/1, the guard of the connection enforces them. It cannot see a single stream of HTTP/2,
//! and must not close a connection that other requests share.
//! - A client that takes nothing of a streamed response loses it after the write timeout. The
//!   response may hold something that others wait for, such as the right to make a backup.
//! - The rest of an unread request body is read for a moment. Otherwise hyper resets the stream
//!   directly after the response. RFC 9113, section 8.1, allows that, but curl 7.88 then drops the
//!   response.
//! - The response to `HEAD` has no body. hyper leaves it out only with HTTP/1.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use a3_ports::metrics::Counter;
use axum::body::{Body, HttpBody};
use axum::http::{Method, Request, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use hyper::body::{Frame, SizeHint};
use hyper::rt::Executor as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::ConnectionTasks;
use crate::http::server::guard::{LINGER, LINGER_BYTES_MAX};

/// The part of a response that a client must take within the write timeout, in bytes.
const PIECE_BYTES_MAX: usize = 64 * 1024;

/// A piece of a response, or the error that ends it. `None` is its normal end.
type ResponsePiece = Option<Result<Bytes, axum::Error>>;

/// The parts that all streams of a server share.
#[derive(Clone, Debug)]
pub(super) struct StreamRules {
    pub(super) tasks: ConnectionTasks,
    pub(super) write_timeout: Duration,
    pub(super) timed_out: Counter,
}

/// A request that waits for its response.
pub(super) struct GuardedRequest {
    rules: StreamRules,
    is_head: bool,
    unread: oneshot::Receiver<Body>,
}

impl StreamRules {
    pub(super) fn guard(&self, request: &mut Request<Body>) -> GuardedRequest {
        let (sender, unread) = oneshot::channel();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = Body::new(ReturningBody { body, return_to: Some(sender) });
        GuardedRequest { rules: self.clone(), is_head: request.method() == Method::HEAD, unread }
    }

    /// Returns a body with the same bytes, which a task produces. The body itself could not notice
    /// a timeout, because hyper does not poll it while the client's window is used up.
    fn with_write_timeout(self, body: Body) -> Body {
        let (pieces, mut received) = mpsc::channel(1);
        self.tasks.clone().execute(async move {
            tokio::select! {
                biased;
                () = pieces.closed() => {}
                _ = self.send_all(body, &pieces) => {}
            }
        });
        let timed_out = || Some(Err(axum::Error::new(io::Error::from(io::ErrorKind::TimedOut))));
        Body::from_stream(stream::poll_fn(move |cx| {
            received.poll_recv(cx).map(|piece| piece.unwrap_or_else(timed_out))
        }))
    }

    /// Returns `None` if the client did not take all of the body.
    async fn send_all(&self, body: Body, pieces: &mpsc::Sender<ResponsePiece>) -> Option<()> {
        let mut chunks = body.into_data_stream();
        loop {
            let chunk = match chunks.next().await {
                Some(Ok(chunk)) => chunk,
                end => return self.send(end, pieces).await,
            };
            for piece in chunk.chunks(PIECE_BYTES_MAX) {
                // A stream that timed out keeps its last pieces. A slice would keep a whole page.
                self.send(Some(Ok(Bytes::copy_from_slice(piece))), pieces).await?;
            }
        }
    }

    async fn send(&self, piece: ResponsePiece, pieces: &mpsc::Sender<ResponsePiece>) -> Option<()> {
        let sent = timeout(self.write_timeout, pieces.send(piece)).await;
        sent.inspect_err(|_| self.timed_out.increment(1)).ok()?.ok()
    }
}

impl GuardedRequest {
    pub(super) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        if let Ok(unread) = self.unread.try_recv() {
            self.rules
                .tasks
                .execute(async { timeout(LINGER, discard(unread)).await.unwrap_or(()) });
        }
        response.map(|body| match body.size_hint().exact() {
            _ if self.is_head => Body::empty(),
            Some(_) => body,
            None => self.rules.with_write_timeout(body),
        })
    }
}

async fn discard(body: Body) {
    let (mut chunks, mut bytes) = (body.into_data_stream(), 0);
    while let Some(Ok(chunk)) = chunks.next().await {
        bytes += chunk.len();
        if bytes > LINGER_BYTES_MAX {
            // The stream stays open, and its window stops the client.
            std::future::pending::<()>().await;
        }
    }
}

/// A request body that returns its unread rest when a handler drops it.
struct ReturningBody {
    body: Body,
    return_to: Option<oneshot::Sender<Body>>,
}

impl HttpBody for ReturningBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ReturningBody {
    fn drop(&mut self) {
        if let Some(return_to) = self.return_to.take().filter(|_| !self.body.is_end_stream()) {
            // This fails once the response has begun. hyper then resets the stream at its end.
            let _ = return_to.send(std::mem::take(&mut self.body));
        }
    }
}
