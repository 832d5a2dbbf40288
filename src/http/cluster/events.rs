//! `GET /cluster/events`: streams a cluster snapshot and any new events every second.
//!
//! The stream carries everything that the console shows, so a page needs only one connection. The
//! snapshots double as a heartbeat. The number of streams is limited, and they are closed when the
//! node stops.
//!
//! The console closes the stream while its tab is hidden, because browsers allow only six HTTP/1.1
//! connections per host. Gossip can take 15 s to spread metrics, so the node polls the members
//! every 2 s while a stream is open. Convergence costs one request per pair of nodes, so the
//! console checks it only while that view is open.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::shared::event_log;
use a3_types::{AccessToken, Identity};
use axum::extract::State;
use axum::http::header::VARY;
use axum::http::{HeaderMap, HeaderName};
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::stream::{self, Stream, StreamExt};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::{Interval, MissedTickBehavior, interval};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::problem::{Code, Problem};
use crate::http::request::accept::prefers;
use crate::http::request::query::NoParameters;
use crate::http::request::sender::TokenHolder;
use crate::http::request::shares::{Requester, Share};
use crate::http::response::event_stream::event_stream;
use crate::http::{Api, ApiState, DevPanel};
use crate::rest::cluster::{
    ClusterBody, EventBody, EventsBody, HealthBody, LiveEvent, SnapshotBody,
};
use crate::rest::problem::CheckBody;
use crate::rest::repair::OperationBody;

const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of concurrent streams. Further requests get a 503.
pub(in crate::http) const STREAMS_MAX: usize = 64;
/// Maximum number of operations in a snapshot. The newest are shown.
const SNAPSHOT_OPERATIONS_MAX: usize = 10;

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(events))
}

/// Get cluster events
///
/// Returns the last 1,000 events that the node has seen since startup. Events cover membership and
/// topology changes, repairs, hints and data corruption.
///
/// With `Accept: text/event-stream`, the response is a stream of Server-Sent Events, which you can
/// view with `curl -N`. Every second, a `cluster` message carries a snapshot of the cluster, its
/// health, and the node's hints and operations. Each event is sent once as an `event` message,
/// starting with past events. Send `Last-Event-ID` to skip events that you have already received. A
/// node serves up to 64 streams at a time and closes them when it stops.
#[utoipa::path(
    get,
    path = "/cluster/events",
    operation_id = "getClusterEvents",
    tag = "cluster",
    params((
        "Last-Event-ID" = inline(String),
        Header,
        description = "The `id` of the last event that you received. Invalid values are ignored."
    )),
    responses((
        status = 200,
        description = "The events.",
        content((EventsBody = "application/json"), (LiveEvent = "text/event-stream"))
    )),
)]
async fn events(
    State(api): Api,
    client: Requester,
    holder: Option<Extension<TokenHolder>>,
    headers: HeaderMap,
    _: NoParameters,
) -> Result<Response, Problem> {
    let vary = [(VARY, "accept")];
    if !prefers(&headers, "text/event-stream", "application/json") {
        let events = api.node.events(0).into_iter().map(EventBody::from).collect();
        let body = EventsBody { node: api.node.identity().node.into(), events };
        return Ok((vary, Json(body)).into_response());
    }

    let permit = api.event_stream_limit.try_take(&client, 1);
    let permit =
        permit.ok_or_else(|| Problem::new(Code::Overloaded, "too many event streams are open"))?;

    let run_id = run_id(&api.node.identity());
    let last_event =
        headers.get(&LAST_EVENT_ID).and_then(|id| parse_event_number(id.to_str().ok()?, &run_id));
    let token = holder.map(|Extension(TokenHolder(token))| token);
    let events = live_events(&api, token, last_event.unwrap_or(0), permit);
    Ok((vary, event_stream(events)).into_response())
}

/// Returns an ID that changes whenever the node restarts. Event IDs include it, because event
/// numbers start over at 1 after each restart.
fn run_id(identity: &Identity) -> String {
    format!("{:08x}-{}", identity.instance.0.as_fields().0, identity.generation)
}

/// Extracts the number from an event ID of the form `run_id.number`. Returns `None` if the ID was
/// issued by another node, or before this node last restarted.
fn parse_event_number(id: &str, run_id: &str) -> Option<u64> {
    let (run, number) = id.split_once('.')?;
    if run == run_id { number.parse().ok() } else { None }
}

/// A cluster snapshot. If `a3 dev` started this node, the `dev` field adds the state of the
/// development cluster. That field is not part of the public API.
#[derive(Serialize)]
struct LiveSnapshot {
    #[serde(flatten)]
    snapshot: SnapshotBody,
    #[serde(skip_serializing_if = "Option::is_none")]
    dev: Option<Arc<RawValue>>,
    /// Tells the console who is signed in. It is not part of the public API either.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<OwnToken>,
}

/// The access token with which a stream was opened.
#[derive(Serialize)]
struct OwnToken {
    name: String,
    admin: bool,
    /// The prefixes of the keys that the token may read.
    readable: BTreeSet<String>,
}

impl From<&AccessToken> for OwnToken {
    fn from(token: &AccessToken) -> Self {
        let grants = &token.grants;
        let readable = if grants.admin {
            BTreeSet::from([String::new()])
        } else {
            grants.read.iter().chain(&grants.write).cloned().collect()
        };
        Self { name: token.name.clone(), admin: grants.admin, readable }
    }
}

struct LiveStream {
    node: Arc<Node>,
    dev_panel: Option<Arc<dyn DevPanel>>,
    token: Option<Arc<AccessToken>>,
    ticks: Interval,
    /// The number of the last event that was sent.
    last_event_number: u64,
    _permit: Share,
}

fn live_events(
    api: &ApiState,
    token: Option<Arc<AccessToken>>,
    last_event_number: u64,
    permit: Share,
) -> impl Stream<Item = Result<Event, axum::Error>> + use<> {
    let mut ticks = interval(SNAPSHOT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let live = LiveStream {
        node: Arc::clone(&api.node),
        dev_panel: api.dev_panel.clone(),
        token,
        ticks,
        last_event_number,
        _permit: permit,
    };

    stream::unfold(Some(live), async |live| {
        let mut live = live?;
        live.ticks.tick().await;

        // Check for shutdown before taking the snapshot, so that the final snapshot shows that the
        // node is stopping.
        let is_stopping = live.node.is_stopping();
        let events = live.next_events().await;
        Some((stream::iter(events), (!is_stopping).then_some(live)))
    })
    .flatten()
}

impl LiveStream {
    /// Returns a fresh cluster snapshot, followed by any events that have not been sent yet.
    async fn next_events(&mut self) -> Vec<Result<Event, axum::Error>> {
        self.node.refresh_members();

        let run_id = run_id(&self.node.identity());
        let dev = self.dev_panel.as_ref().map(|panel| panel.state());
        let token = self.token.as_deref().map(OwnToken::from);
        let snapshot = SnapshotBody::from_node(&self.node).await;
        let snapshot = LiveSnapshot { snapshot, dev, token };
        let cluster = Event::default().event("cluster").retry(RECONNECT_DELAY).json_data(snapshot);

        let mut events = vec![cluster];
        for event in self.node.events(self.last_event_number) {
            self.last_event_number = event.number;
            let message = Event::default().event("event").id(format!("{run_id}.{}", event.number));
            events.push(message.json_data(EventBody::from(event)));
        }
        events
    }
}

impl From<event_log::Event> for EventBody {
    fn from(event: event_log::Event) -> Self {
        Self {
            number: event.number,
            at_ms: event.at_ms,
            node: event.node.into(),
            kind: event.kind.as_str().to_owned(),
            text: event.text,
        }
    }
}

impl SnapshotBody {
    async fn from_node(node: &Node) -> Self {
        let health = node.confirmed_health().await;
        let readiness = node.readiness();
        Self {
            node: node.identity().node.into(),
            state: node.state().into(),
            left: node.has_left(),
            at_ms: node.wall_ms(),
            ready: readiness.ready,
            checks: readiness.checks.into_iter().map(CheckBody::from).collect(),
            cluster: node.cluster().map(ClusterBody::from),
            health: health.map(HealthBody::from),
            hints: node.hints().into(),
            operations: node
                .operations()
                .into_iter()
                .take(SNAPSHOT_OPERATIONS_MAX)
                .map(OperationBody::from)
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_id_is_valid_only_for_its_own_node_start() {
        assert_eq!(parse_event_number("00c0ffee-3.17", "00c0ffee-3"), Some(17));
        for other in
            ["", "17", ".17", "00c0ffee-3.", "00c0ffee-3.x", "00c0ffee-4.17", "00c0ffee-3.17.1"]
        {
            assert_eq!(
                parse_event_number(other, "00c0ffee-3"),
                None,
                "{other}: not an id of this start"
            );
        }
    }
}
