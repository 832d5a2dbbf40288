//! `/traces`: step-by-step traces of recent requests that were sent with `trace=true`.
//!
//! Invariants:
//! - A node keeps at most [`TRACES_MAX`] traces, no matter what request IDs its clients send.
//! - A client sees only traces of keys that it may read.
//! - Because clients choose the IDs, a trace can only replace another one from the same client.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use a3_node::Node;
use a3_node::trace::{RecordedSteps, Recorder, Recording};
use a3_types::limits::TRACES_MAX;
use a3_types::{Key, NodeNum, TraceStep};
use axum::Json;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Uri};
use axum::response::Response;
use bytes::Bytes;
use parking_lot::Mutex;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::key::{key_from_path, percent_decode};
use super::request::parameter::{FLAG, PREFIX};
use super::request::query::{NoParameters, parameters};
use super::request::sender::TokenHolder;
use super::request::shares::{Requester, RequesterId};
use super::response::A3_STRICT;
use super::{Api, ApiState};
use crate::rest::traces::{TraceBody, TraceStepBody, TracesBody};
use crate::rest::{encode_key, node_names};

pub(super) const TRACE_HELP: &str = "Records a trace of this request without changing the \
    response. To retrieve the trace, call `GET /traces/{id}` on the same node with the response's \
    `X-Request-Id`.";

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(trace))
}

parameters! {
    /// Lets the middleware check for `trace` before the handler parses the whole query.
    TraceParameter {
        trace: bool = FLAG, TRACE_HELP;
    }

    TracesParameters {
        prefix: Bytes = PREFIX,
            "Returns only traces for keys with this percent-encoded prefix. The access token must \
             permit reading all such keys.";
    }
}

/// This node's most recent traces, newest first.
pub(super) struct RecentTraces {
    node: Arc<Node>,
    requests: Mutex<VecDeque<Arc<TracedRequest>>>,
}

#[derive(Debug)]
struct TracedRequest {
    id: String,
    sender: RequesterId,
    node: NodeNum,
    method: Method,
    key: Key,
    started_ms: u64,
    recording: Recording,
}

impl RecentTraces {
    pub(super) fn new(node: Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node, requests: Mutex::default() })
    }

    /// Starts tracing a request if it has `trace=true`.
    pub(super) fn begin(&self, request: &Request, id: &HeaderValue) -> Option<Arc<Recorder>> {
        if !wants_trace(request) {
            return None;
        }
        let key = key_from_path(request.uri().path()).ok()?;
        let id = id.to_str().ok()?.to_owned();

        let node = self.node.identity().node;
        let recorder = Recorder::new(node);
        self.insert(TracedRequest {
            id,
            sender: Requester::from_extensions(request.extensions()).name(),
            node,
            method: request.method().clone(),
            key,
            started_ms: self.node.wall_ms(),
            recording: recorder.recording(),
        });
        Some(recorder)
    }

    fn insert(&self, request: TracedRequest) {
        let mut requests = self.requests.lock();
        requests.retain(|older| older.id != request.id || older.sender != request.sender);
        requests.truncate(TRACES_MAX - 1);
        requests.push_front(Arc::new(request));
    }

    fn matching_traces(&self, matches: impl Fn(&TracedRequest) -> bool) -> Vec<Arc<TracedRequest>> {
        self.requests.lock().iter().filter(|request| matches(request)).cloned().collect()
    }
}

fn wants_trace(request: &Request) -> bool {
    // Skip parsing unless the query might contain `trace`, either literally or percent-encoded.
    let Some(query) = request.uri().query() else { return false };
    if !query.contains("trace") && !query.contains('%') {
        return false;
    }

    // Trace only the methods that read or write a key. In particular, exclude OPTIONS, which does
    // not require an access token.
    let uses_key = matches!(
        *request.method(),
        Method::GET | Method::HEAD | Method::PUT | Method::PATCH | Method::DELETE
    );
    uses_key && TraceParameter::read(Some(query)).0.trace == Some(true)
}

/// Adds the response to a request's trace. Call this before the middleware renders an error, which
/// removes the [`Problem`] from the response.
pub(super) fn record_response(recorder: &Recorder, response: &Response) {
    let problem = response.extensions().get::<Problem>().map(|problem| problem.code().kind().name);
    let is_sloppy = response.headers().get(&A3_STRICT).is_some_and(|strict| strict == "false");
    let detail = match problem.or(is_sloppy.then_some("not strict")) {
        Some(remark) => format!("sent to the client: {remark}"),
        None => "sent to the client".to_owned(),
    };
    recorder.record_response(response.status().as_u16(), &detail);
}

/// List recent traces
///
/// Returns the traces of the last 64 requests with `trace=true` that this node coordinated.
#[utoipa::path(
    get, path = "/traces", operation_id = "listTraces", tag = "observe",
    params(TracesParameters),
    responses((status = 200, description = "The traces, with their steps.", body = TracesBody)),
)]
async fn list(State(api): Api, uri: Uri) -> Result<Json<TracesBody>, Problem> {
    let (params, query) = TracesParameters::read(uri.query());
    query.finish()?;

    let prefix = params.prefix.unwrap_or_default();
    let requests =
        api.traces.matching_traces(|request| request.key.as_bytes().starts_with(&prefix));
    Ok(Json(TracesBody { traces: requests.iter().map(|request| request.to_document()).collect() }))
}

/// Get a trace
///
/// Returns the steps that the coordinator recorded for a request sent with `trace=true`, including
/// messages, replies and quorum counts. Some steps happen after the client receives its response,
/// so poll until `complete` is true. The access token must permit reading the key.
#[utoipa::path(
    get, path = "/traces/{id}", operation_id = "getTrace", tag = "observe",
    params(
        ("id" = String, Path, description = "The `X-Request-Id` of the request, percent-encoded."),
    ),
    responses((status = 200, description = "The trace.", body = TraceBody)),
)]
async fn trace(
    State(api): Api,
    _: NoParameters,
    request: Parts,
) -> Result<Json<TraceBody>, Problem> {
    let id = request.uri.path().strip_prefix("/traces/").unwrap_or_default();
    let id = percent_decode(id.as_bytes()).unwrap_or_default();
    let holder = TokenHolder::from_extensions(&request.extensions);
    let sender = Requester::from_extensions(&request.extensions).name();
    let check_access =
        |key| holder.as_ref().map_or(Ok(()), |holder| holder.check_key_access(key, false));

    // Several clients may have used this ID. Prefer the client's own trace, and otherwise the
    // newest one that it may read.
    let candidates = api.traces.matching_traces(|traced| *traced.id.as_bytes() == *id);
    let traced = candidates
        .iter()
        .min_by_key(|traced| (traced.sender != sender, check_access(&traced.key).is_err()));
    let traced = traced.ok_or_else(|| Problem::from_code(Code::NoSuchTrace))?;

    check_access(&traced.key)?;
    Ok(Json(traced.to_document()))
}

impl TracedRequest {
    fn to_document(&self) -> TraceBody {
        let RecordedSteps { steps, dropped, status, is_complete } = self.recording.read();
        let participants = steps.iter().flat_map(|step| [Some(step.node), step.peer]).flatten();
        let others: BTreeSet<NodeNum> = participants.filter(|node| *node != self.node).collect();
        let (key, key_base64) = encode_key(self.key.as_bytes());

        TraceBody {
            id: self.id.clone(),
            node: self.node.into(),
            method: self.method.to_string(),
            key: key.into_owned(),
            key_base64,
            started_ms: self.started_ms,
            status,
            complete: is_complete,
            dropped_steps: dropped,
            nodes: node_names([&self.node].into_iter().chain(&others)),
            steps: steps.into_iter().map(step_document).collect(),
        }
    }
}

fn step_document(TraceStep { at_us, node, kind, peer, label, detail }: TraceStep) -> TraceStepBody {
    TraceStepBody {
        at_us,
        node: node.into(),
        kind: kind.as_str().to_owned(),
        peer: peer.map(Into::into),
        label,
        detail,
    }
}
