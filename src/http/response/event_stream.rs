//! Builds responses that stream Server-Sent Events.

use std::convert::Infallible;
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderName, HeaderValue};
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use bytes::Bytes;
use futures_util::Stream;

/// How often an idle stream sends a comment, so that proxies do not close the connection. This is
/// only a safety net, because every stream has a more frequent heartbeat of its own.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Like [`event_stream`], but for events that are already encoded. The caller must send heartbeats.
pub(in crate::http) fn raw_event_stream(
    text: impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static,
) -> Response {
    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-cache"),
        (X_ACCEL_BUFFERING, "no"),
    ];
    (headers, Body::from_stream(text)).into_response()
}

pub(in crate::http) fn event_stream<E: Into<BoxError>>(
    events: impl Stream<Item = Result<Event, E>> + Send + 'static,
) -> Response {
    let comments = KeepAlive::new().interval(KEEP_ALIVE_INTERVAL).text("still here");
    let mut response = Sse::new(events).keep_alive(comments).into_response();
    // Without this header, nginx holds events back until it has buffered several kilobytes.
    response.headers_mut().insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}
