//! The endpoints for liveness, readiness and metrics, and the index at `/`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::Serialize;
use tokio::net::TcpListener;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::parameter::FLAG;
use super::request::query::{NoParameters, parameters};
use super::{Api, ApiState, console};
use crate::rest::NodeName;
use crate::rest::problem::{A3_MAJORITY, CheckBody, ReadyBody};

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new()
        .routes(routes!(index))
        .routes(routes!(livez))
        .routes(routes!(readyz))
        .routes(routes!(metrics))
}

const NO_STORE: [(HeaderName, &str); 1] = [(CACHE_CONTROL, "no-store")];

/// Serves HTTP for a process that is not running a node. `/livez` succeeds, and every other request
/// fails with `reason`. Never returns.
pub(crate) async fn serve_idle(listener: TcpListener, reason: &'static str) {
    let refuse = async move || (StatusCode::SERVICE_UNAVAILABLE, [(CONNECTION, "close")], reason);
    let routes = Router::new().route("/livez", get(async move || reason)).fallback(refuse);
    let _ = axum::serve(listener, routes).await;
}

/// An index of the API.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Index)]
struct IndexBody {
    #[schema(example = "a3.store")]
    name: &'static str,
    /// The version of a3.
    version: &'static str,
    /// The node that served this request.
    node: NodeName,
    #[schema(format = "uuid")]
    instance: String,
    /// The cluster ID. Null until the node has joined or bootstrapped one.
    #[schema(format = "uuid")]
    cluster_id: Option<String>,
    /// Whether the cluster has a CA and therefore supports access tokens.
    secured: bool,
    links: Links,
}

/// Paths relative to this node's address.
#[derive(Debug, Serialize, ToSchema)]
struct Links {
    kv: &'static str,
    cluster: &'static str,
    health: &'static str,
    ring: &'static str,
    placement: &'static str,
    convergence: &'static str,
    events: &'static str,
    operations: &'static str,
    hints: &'static str,
    tombstones: &'static str,
    live: &'static str,
    ready: &'static str,
    metrics: &'static str,
    openapi: &'static str,
    swagger_ui: &'static str,
}

const LINKS: Links = Links {
    kv: "/kv/{key}",
    cluster: "/cluster",
    health: "/cluster/health",
    ring: "/cluster/ring",
    placement: "/cluster/placement?key={key}",
    convergence: "/cluster/convergence",
    events: "/cluster/events",
    operations: "/operations",
    hints: "/hints",
    tombstones: "/tombstones",
    live: "/livez",
    ready: "/readyz?verbose",
    metrics: "/metrics",
    openapi: "/openapi.json",
    swagger_ui: "/swagger-ui/",
};

/// Get the index
///
/// Returns the name of the node and the most important paths. Browsers (`Accept: text/html`) get
/// the console.
#[utoipa::path(
    get, path = "/", operation_id = "getIndex", tag = "observe",
    responses(
        (
            status = 200,
            description = "The index.",
            content((IndexBody = "application/json"), (String = "text/html")),
        ),
    ),
)]
async fn index(State(api): Api, headers: HeaderMap, _: NoParameters) -> Result<Response, Problem> {
    if console::prefers_html(&headers) {
        return Ok(console::page_response(&headers, api.dev_panel.is_some()));
    }

    let identity = api.node.identity();
    let index = IndexBody {
        name: "a3.store",
        version: env!("CARGO_PKG_VERSION"),
        node: identity.node.into(),
        instance: identity.instance.to_string(),
        cluster_id: identity.cluster.map(|id| id.to_string()),
        secured: api.token_signer.is_some(),
        links: LINKS,
    };
    Ok(([(VARY, "accept")], Json(index)).into_response())
}

/// The result of a liveness check.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Liveness)]
struct LiveBody {
    /// Always true. A process that is not alive does not reply.
    live: bool,
}

/// Check liveness
///
/// Returns 200 if the process is alive, regardless of the state of its disk or of other nodes.
#[utoipa::path(
    get, path = "/livez", operation_id = "getLiveness", tag = "observe",
    responses((status = 200, description = "Alive.", body = LiveBody)),
)]
async fn livez(_: NoParameters) -> Result<impl IntoResponse, Problem> {
    Ok((NO_STORE, Json(LiveBody { live: true })))
}

parameters! {
    ReadinessParameters {
        verbose: bool = FLAG,
            "Includes the result of each check. `?verbose` is short for `?verbose=true`.";
        majority: bool = FLAG,
            "Also fails the check if the node is cut off, meaning that more than half of the \
             members do not reply within a second.";
    }
}

/// Check readiness
///
/// Returns 200 if the node is ready for clients and 503 otherwise. A node is ready when its storage
/// is open, it belongs to a cluster, its clock is not known to be wrong, and it is not shutting
/// down. After startup, it also waits until the live members have reached it. Use `verbose` to see
/// each check.
///
/// Load balancers should set `majority` so that they avoid nodes that are cut off.
#[utoipa::path(
    get, path = "/readyz", operation_id = "getReadiness", tag = "observe",
    params(
        ReadinessParameters,
        (
            "A3-Majority" = String, Header,
            description = "Setting this header to `true` is equivalent to the `majority` \
                parameter."
        ),
    ),
    responses((status = 200, description = "Ready.", body = ReadyBody)),
)]
async fn readyz(
    State(api): Api,
    uri: Uri,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Problem> {
    let (params, query) = ReadinessParameters::read(uri.query());
    query.finish()?;
    let verbose = params.verbose.unwrap_or_default();

    let readiness = api.node.readiness();
    let mut ready = readiness.ready;
    let mut checks = readiness.checks;
    let has_majority_header = headers.get(A3_MAJORITY).is_some_and(|value| value == "true");
    if params.majority.unwrap_or(has_majority_header) {
        let majority = api.node.check_majority().await;
        ready &= majority.ok;
        checks.push(majority);
    }

    let failed: Vec<&str> =
        checks.iter().filter(|check| !check.ok).map(|check| check.name).collect();
    let checks =
        if verbose { checks.into_iter().map(CheckBody::from).collect() } else { Vec::new() };
    if ready {
        Ok((NO_STORE, Json(ReadyBody { ready, checks })))
    } else {
        let detail = format!("the node is waiting for: {}", failed.join(", "));
        Err(Problem::new(Code::NotReady, detail).with_checks(checks))
    }
}

/// Get metrics
///
/// Returns the node's metrics in the Prometheus text format.
#[utoipa::path(
    get, path = "/metrics", operation_id = "getMetrics", tag = "observe",
    responses(
        (status = 200, description = "The metrics.", body = String, content_type = "text/plain"),
    ),
)]
async fn metrics(State(api): Api, _: NoParameters) -> Result<impl IntoResponse, Problem> {
    Ok((
        [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        NO_STORE,
        (api.render_metrics)(),
    ))
}
