//! Timeouts and cleanup for individual HTTP/2 streams.
//!
//! For HTTP/1, the connection's guard takes care of this. However, it cannot see individual HTTP/2
//! streams, and must not close a connection that other requests share. The rules are:
//! - If a client stops reading a streamed response, the stream fails after the write timeout. The
//!   response may be holding something that others need, such as the backup lock.
//! - An unread request body is drained for a short time. Otherwise, hyper resets the stream right
//!   after the response. RFC 9113, section 8.1, allows that, but curl 7.88 then drops the response.
//! - The response to `HEAD` has no body. hyper only strips it for HTTP/1.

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
use crate::http::server::guard::{LINGER_BYTES_MAX, LINGER_TIMEOUT};

/// Streamed responses are sent in pieces of this size, each of which has its own write timeout.
const PIECE_BYTES_MAX: usize = 64 * 1024;

/// A piece of a response or an error. `None` marks the successful end of the response.
type ResponsePiece = Option<Result<Bytes, axum::Error>>;

/// The state that is shared by all of a server's HTTP/2 streams.
#[derive(Clone, Debug)]
pub(super) struct Http2StreamContext {
    pub(super) tasks: ConnectionTasks,
    pub(super) write_timeout: Duration,
    /// Counts the streams that exceeded the write timeout.
    pub(super) timeout_counter: Counter,
}

/// What must be remembered about an HTTP/2 request until its response is ready.
pub(super) struct GuardedRequest {
    stream_context: Http2StreamContext,
    is_head: bool,
    unread_body: oneshot::Receiver<Body>,
}

impl Http2StreamContext {
    pub(super) fn guard_request(&self, request: &mut Request<Body>) -> GuardedRequest {
        let (sender, unread_body) = oneshot::channel();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = Body::new(ReclaimableBody { body, return_to: Some(sender) });
        GuardedRequest {
            stream_context: self.clone(),
            is_head: request.method() == Method::HEAD,
            unread_body,
        }
    }

    /// Pumps the body through a separate task that enforces the write timeout. The body cannot do
    /// this itself, because hyper stops polling it while the client's flow-control window is full.
    fn with_write_timeout(self, body: Body) -> Body {
        let (pieces, mut receiver) = mpsc::channel(1);
        self.tasks.clone().execute(async move {
            tokio::select! {
                biased;
                () = pieces.closed() => {}
                _ = self.send_all(body, &pieces) => {}
            }
        });

        // If the channel closes before the task has sent `None` to mark the end of the body, report
        // a timeout.
        let timed_out = || Some(Err(axum::Error::new(io::Error::from(io::ErrorKind::TimedOut))));
        Body::from_stream(stream::poll_fn(move |cx| {
            receiver.poll_recv(cx).map(|piece| piece.unwrap_or_else(timed_out))
        }))
    }

    /// Sends the body to the channel piece by piece. Returns `None` if the client stopped reading
    /// before the end.
    async fn send_all(&self, body: Body, pieces: &mpsc::Sender<ResponsePiece>) -> Option<()> {
        let mut chunks = body.into_data_stream();
        loop {
            let chunk = match chunks.next().await {
                Some(Ok(chunk)) => chunk,
                end => return self.send(end, pieces).await,
            };
            for piece in chunk.chunks(PIECE_BYTES_MAX) {
                // Copy the piece instead of slicing it. A stream that times out holds on to its
                // unsent pieces, and a slice would keep the whole chunk in memory.
                self.send(Some(Ok(Bytes::copy_from_slice(piece))), pieces).await?;
            }
        }
    }

    async fn send(&self, piece: ResponsePiece, pieces: &mpsc::Sender<ResponsePiece>) -> Option<()> {
        let Ok(result) = timeout(self.write_timeout, pieces.send(piece)).await else {
            self.timeout_counter.increment(1);
            return None;
        };
        result.ok()
    }
}

impl GuardedRequest {
    pub(super) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        if let Ok(unread_body) = self.unread_body.try_recv() {
            self.stream_context.tasks.execute(async {
                timeout(LINGER_TIMEOUT, discard_body(unread_body)).await.unwrap_or(())
            });
        }

        response.map(|body| match body.size_hint().exact() {
            _ if self.is_head => Body::empty(),
            Some(_) => body,
            None => self.stream_context.with_write_timeout(body),
        })
    }
}

async fn discard_body(body: Body) {
    let mut chunks = body.into_data_stream();
    let mut bytes = 0;
    while let Some(Ok(chunk)) = chunks.next().await {
        bytes += chunk.len();
        if bytes > LINGER_BYTES_MAX {
            // Stop reading but keep the stream open, so that flow control holds the client back.
            std::future::pending::<()>().await;
        }
    }
}

/// A request body that hands its unread remainder back to the server when the handler drops it.
struct ReclaimableBody {
    body: Body,
    return_to: Option<oneshot::Sender<Body>>,
}

impl HttpBody for ReclaimableBody {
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

impl Drop for ReclaimableBody {
    fn drop(&mut self) {
        if let Some(return_to) = self.return_to.take()
            && !self.body.is_end_stream()
        {
            // Handing the body back fails if the response has already started. In that case, hyper
            // resets the stream after sending the response.
            let _ = return_to.send(std::mem::take(&mut self.body));
        }
    }
}
