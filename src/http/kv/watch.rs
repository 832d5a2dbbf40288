//! `/watch`: streams key changes as Server-Sent Events.
//!
//! Invariants:
//! - Every event with an `id` has data, because many clients would otherwise ignore the `id`.
//! - An event's `id` is a cursor that covers this event and all earlier ones, and is valid on any
//!   node. When several events are sent together, only the last one has an `id`. A client that
//!   reconnects with an older `id` receives some changes twice, but misses none.
//! - A stream that may have missed a change closes with a `gone` event. If it closes for any other
//!   reason, the client reconnects, so a node that is cut off can simply close its streams.
//! - At most one update is buffered for a slow client. If it stops reading, the write timeout
//!   eventually disconnects it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::kv::request::FailureKind;
use a3_node::watch::{
    ActiveWatch, Cursor, WatchEnd, WatchError, WatchGone, WatchTimeouts, WatchUpdate,
};
use a3_ports::metrics::{self, Gauge};
use a3_types::{ChangeKind, KeyChange};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, Uri};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, Stream};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::list_documents::{slot_names, write_line};
use super::timeout::{Scope, default_timeout};
use crate::http::problem::{Code, Problem};
use crate::http::request::cursor::{self, CursorKind};
use crate::http::request::parameter::{PREFIX, ParameterKind, TIMEOUT, custom_format};
use crate::http::request::query::parameters;
use crate::http::request::shares::{Requester, Share};
use crate::http::response::event_stream::raw_event_stream;
use crate::http::server::middleware::RequestIdCell;
use crate::http::{Api, ApiState};
use crate::rest::encode_key;
use crate::rest::records::KeyChangeBody;

/// Maximum number of concurrent watches. Any more are rejected with 503.
pub(in crate::http) const WATCHES_MAX: usize = 10_000;
/// How long a new watch may wait while the node is busy sending missed changes to other watches.
/// Waiting is better than failing: when a member dies, all of its clients reconnect at the same
/// time, and a browser never retries after a 503.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(15);
/// How often an idle stream sends its cursor as a heartbeat. Without heartbeats, a client could not
/// tell a paused node from one that has no changes to report.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// How often a stream checks whether the node is stopping.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(watch))
}

parameters! {
    WatchParameters {
        prefix: Bytes = PREFIX, "Watches only keys with this percent-encoded prefix.";
        cursor: Cursor = CURSOR,
            "The `id` of the last event that you received, from any node. The header \
             `Last-Event-ID` overrides it.";
        timeout: Duration = TIMEOUT,
            "How long to wait for the replicas, from 50ms to 60s. The default is the node's \
             REQUEST_TIMEOUT. A busy node may first queue the watch for as long, or by default \
             for 15 s.";
    }
}

const CURSOR: ParameterKind<Cursor> = ParameterKind::new(
    "the `id` of an event received from an earlier watch",
    |text| Cursor::from_bytes(&cursor::decode(CursorKind::Watch, text)?).ok(),
    || custom_format("watch-cursor", "^[A-Za-z0-9_-]{20,7000}$"),
);

/// Watch keys
///
/// Streams key changes as Server-Sent Events. Each `put`, `delete` or `expire` event contains the
/// key and its new version; to get the value, send a long poll with the previous ETag, because a
/// plain read can still return the old one. To try it, run `curl -N localhost:8001/watch`.
///
/// The watch is active as soon as the response starts. For every subsequent write that succeeds at
/// `quorum` or above, it reports either that write or a later version of the same key. Events may
/// be duplicated, and may arrive out of order if a node was unreachable or the client was slow, so
/// compare versions before acting on them.
///
/// Writes at `one` are also reported, unless the nodes that stored them restart first. Failed
/// writes may be reported as well.
///
/// Each event's `id` is a cursor. To resume without missing changes, send it to any node in the
/// `cursor` parameter or the `Last-Event-ID` header (`EventSource` does this automatically). Each
/// node keeps its last 100,000 changes in memory until it restarts. If too few nodes still have the
/// changes since the cursor, a new request returns 410, and an open stream closes with a `gone`
/// event. To recover, start a new watch and then list the keys.
///
/// A `cursor` event is a heartbeat with a new `id` and an empty `key`. It is sent at the start if
/// there is nothing to report, and after every 3 s without changes. If the stream closes or is
/// silent for 7 s, reconnect, preferably to another node. A node that is cut off from its peers
/// closes its streams.
#[utoipa::path(
    get, path = "/watch", operation_id = "watchKeys", tag = "kv",
    params(
        WatchParameters,
        (
            "Last-Event-ID" = inline(String), Header,
            description = "Equivalent to the `cursor` parameter. Browsers send this header when \
             they reconnect."
        ),
    ),
    responses(
        (
            status = 200,
            description = "A stream of change events.",
            content((KeyChangeBody = "text/event-stream")),
        ),
    ),
)]
async fn watch(
    State(api): Api,
    client: Requester,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let (params, query) = WatchParameters::read(uri.query());
    query.finish()?;
    let prefix = params.prefix.unwrap_or_default();
    let cursor = last_event_id(&headers)?.or(params.cursor);

    let Some(permit) = api.watch_limit.try_take(&client, 1) else {
        return Err(Problem::new(Code::Overloaded, "too many watches are open"));
    };
    let watch = start_watch(&api, &client, prefix, cursor, params.timeout).await?;

    let request_id = RequestIdCell::default();
    let events = into_stream(WatchStream {
        node: Arc::clone(&api.node),
        watch,
        request_id: request_id.clone(),
        is_first_update: true,
        last_sent_at: Instant::now(),
        _permit: WatchPermit::new("watch", permit),
    });
    let mut response = raw_event_stream(events);
    response.extensions_mut().insert(request_id);
    Ok(response)
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<Cursor>, Problem> {
    let Some(id) = headers.get(&LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(None) };
    match CURSOR.read(id.as_bytes()) {
        Ok(cursor) => Ok(Some(cursor)),
        Err(reason) => Err(Problem::new(Code::BadRequest, format!("Last-Event-ID: {reason}"))),
    }
}

/// Starts a watch, waiting while the node is busy sending missed changes to other watches.
async fn start_watch(
    api: &ApiState,
    client: &Requester,
    prefix: Bytes,
    cursor: Option<Cursor>,
    timeout: Option<Duration>,
) -> Result<ActiveWatch, Problem> {
    let client_name = format!("{:?}", client.name());
    let timeouts = timeout.map_or_else(|| default_timeouts(api), WatchTimeouts::each);
    api.node.watch(&client_name, prefix, cursor.as_ref(), timeouts).await.map_err(to_problem)
}

fn default_timeouts(api: &ApiState) -> WatchTimeouts {
    WatchTimeouts {
        queue: ADMISSION_TIMEOUT,
        members: default_timeout(api, Scope::Lookup).duration,
    }
}

fn to_problem(error: WatchError) -> Problem {
    match error {
        WatchError::Gone(gone) => watch_gone_problem(gone),
        WatchError::Busy => Problem::new(
            Code::Overloaded,
            "too many watches are catching up on missed changes; try again later",
        ),
        WatchError::Failed { kind: FailureKind::NotReady, .. } => {
            Problem::new(Code::NotReady, FailureKind::NotReady.to_string())
        }
        WatchError::Failed { kind, slots, failed } => {
            let slots = slot_names(slots);
            let detail = format!(
                "{kind}: the watch cannot start because it could miss changes in {} of 256 slots",
                slots.len()
            );
            Problem::new(Code::Unavailable, detail).with_unreachable_slots(slots, failed)
        }
    }
}

fn watch_gone_problem(gone: WatchGone) -> Problem {
    Problem::new(Code::WatchGone, gone.to_string())
}

metrics::table! {
    WATCHES: Gauge = "a3_watches",
        "Number of open client watches and long polls on this node.", kind: &["watch", "long_poll"];
}

/// A permit for a watch or a long poll, counted in the metrics.
pub(super) struct WatchPermit {
    gauge: Gauge,
    _permit: Share,
}

impl WatchPermit {
    pub(super) fn new(kind: &'static str, permit: Share) -> Self {
        let gauge = metrics::gauge(WATCHES, &[("kind", kind)]);
        gauge.increment(1.0);
        Self { gauge, _permit: permit }
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        self.gauge.decrement(1.0);
    }
}

struct WatchStream {
    node: Arc<Node>,
    watch: ActiveWatch,
    /// Included in the final event if the watch fails.
    request_id: RequestIdCell,
    is_first_update: bool,
    last_sent_at: Instant,
    _permit: WatchPermit,
}

/// Events that the connection has not sent yet. The stream produces no more events until these are
/// dropped, so that updates for a slow client do not pile up in the connection's buffer.
struct UnsentEvents {
    text: Bytes,
    _permit: OwnedMutexGuard<()>,
}

impl AsRef<[u8]> for UnsentEvents {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

fn into_stream(watch: WatchStream) -> impl Stream<Item = Result<Bytes, Infallible>> {
    stream::unfold(Some((watch, Arc::new(Mutex::new(())))), async |state| {
        let (mut watch, send_lock) = state?;
        let permit = Arc::clone(&send_lock).lock_owned().await;
        let (text, has_more) = watch.next_events().await?;

        let events = Bytes::from_owner(UnsentEvents { text, _permit: permit });
        Some((Ok(events), has_more.then_some((watch, send_lock))))
    })
}

impl WatchStream {
    /// Returns the next encoded events, and whether more will follow. Returns `None` if the stream
    /// should close without sending anything else.
    async fn next_events(&mut self) -> Option<(Bytes, bool)> {
        loop {
            if self.node.is_stopping() {
                return None;
            }

            let now = Instant::now();
            let deadline = if self.is_first_update { now } else { now + STOP_CHECK_INTERVAL };
            match self.watch.next(deadline).await {
                Ok(update) => {
                    let is_due =
                        self.is_first_update || self.last_sent_at.elapsed() >= HEARTBEAT_INTERVAL;
                    if is_due || !update.changes.is_empty() {
                        self.is_first_update = false;
                        self.last_sent_at = Instant::now();
                        return Some((encode_update(&update), true));
                    }
                }
                Err(WatchEnd::Stalled) => return None,
                Err(WatchEnd::Gone(gone)) => {
                    let body = watch_gone_problem(gone).body(self.request_id.get());
                    let problem = String::from_utf8_lossy(&body);
                    let event = format!("event: gone\ndata: {}\n\n", problem.trim_end());
                    return Some((event.into(), false));
                }
            }
        }
    }
}

/// Encodes an update as Server-Sent Events, with the cursor as the ID of the last one. An update
/// without changes becomes a `cursor` event. Because some clients parse every event as a change,
/// that event contains a placeholder change with an empty key.
fn encode_update(update: &WatchUpdate) -> Bytes {
    let mut text = Vec::new();
    update.changes.write(&mut text, encode_change);
    if text.is_empty() {
        text.extend(b"event: cursor\ndata: {\"key\":\"\",\"version\":\"\"}\n\n");
    }

    if let Some(cursor) = &update.cursor {
        // Insert `retry` and `id` before the blank line that terminates the last event.
        text.pop();
        let id = cursor::encode(CursorKind::Watch, &cursor.to_bytes());
        text.extend(format!("retry: {}\nid: {id}\n\n", RECONNECT_DELAY.as_millis()).as_bytes());
    }

    // Copy into a buffer of the exact size, because a slow client may keep the events in memory for
    // a while.
    Bytes::copy_from_slice(&text)
}

fn encode_change(change: &KeyChange) -> Vec<u8> {
    let (name, expires_at_ms) = match change.kind {
        ChangeKind::Put { expires_at_ms } => ("put", expires_at_ms),
        ChangeKind::Delete => ("delete", None),
        ChangeKind::Expire => ("expire", None),
    };
    let (key, key_base64) = encode_key(change.key.as_bytes());
    let version = change.version.to_string();

    let mut text = format!("event: {name}\ndata: ").into_bytes();
    write_line(&KeyChangeBody { key, key_base64, version, expires_at_ms }, &mut text);
    text.push(b'\n');
    text
}
