//! Server-Sent Events: the one response of all streams of events.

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

/// After this time without an event, a comment is sent. Otherwise a proxy might close the silent
/// connection. Every stream has a heartbeat of its own, which comes earlier.
const COMMENT_AFTER: Duration = Duration::from_secs(15);

const UNBUFFERED: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Like [`event_stream`], for events that are text already. They need a heartbeat of their own.
pub(in crate::http) fn written_events(
    text: impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static,
) -> Response {
    let headers =
        [(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-cache"), (UNBUFFERED, "no")];
    (headers, Body::from_stream(text)).into_response()
}

pub(in crate::http) fn event_stream<E: Into<BoxError>>(
    events: impl Stream<Item = Result<Event, E>> + Send + 'static,
) -> Response {
    let comments = KeepAlive::new().interval(COMMENT_AFTER).text("still here");
    let mut response = Sse::new(events).keep_alive(comments).into_response();
    // Without this header, nginx delays events until it has several kilobytes.
    response.headers_mut().insert(UNBUFFERED, HeaderValue::from_static("no"));
    response
}
