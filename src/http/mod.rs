//! REST for clients and people.
//!
//! A handler parses the request, makes one call of the [`Node`] and converts the result. The wire
//! types stay in this module. Every request passes the middleware. Every response without success
//! is a problem (RFC 9457), except for a 412 whose client prefers the value itself.
//!
//! Invariants:
//! - The key is the raw path, decoded exactly once and not normalized (`request::key`).
//! - A request that this version does not support is rejected, never ignored.
//! - The head, the body, connections and concurrent requests all have a limit and a deadline.
//!
//! Reading order: this file, `server::middleware`, `kv`, `request`, `response`.
//! `server::accept` and `server::guard` handle what lies below HTTP.

mod backup;
mod cluster;
mod console;
mod dev;
mod dev_clients;
mod export_import;
mod kv;
mod openapi;
mod options;
mod probes;
mod problem;
mod request;
mod response;
mod server;
mod swagger_ui;
mod tokens;
mod traces;

use std::sync::Arc;
use std::time::Duration;

use a3_types::PrefixRules;
use axum::Router;
use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, CONNECTION, CONTENT_LENGTH};
use axum::http::{HeaderValue, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use tower::ServiceExt;
use tower_http::compression::CompressionLayer;
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, CorsLayer, ExposeHeaders};
use utoipa_axum::router::OpenApiRouter;

pub use dev_clients::{DEV_LOG_TARGET, DEV_USER_AGENT};
pub use openapi::openapi_json;
pub use options::{DevPanel, DevPanelError, Options, STATE_BYTES_MAX};
pub use probes::serve_idle;
pub use problem::{About, problem_kinds};
pub use server::accept::serve;

use a3_node::Node;
use a3_ports::Entropy;
use a3_ports::metrics::Metric;

use crate::security::TokenSigner;
use dev_clients::DevClients;
use request::body::BodyBudget;
use request::deadline::{A3_DEADLINE, A3_TIME};
use request::shares::SharedLimit;
use response::budget::ResponseBudget;
use server::accept::Handler;
use server::access::AccessCheck;
use server::middleware::{Middleware, handle};

/// The tables of all files of this layer that record metrics.
pub const METRIC_TABLES: &[&[Metric]] = &[
    server::metrics::METRICS,
    server::accept::METRICS,
    server::access::METRICS,
    server::token_usage::METRICS,
    kv::watch::METRICS,
];

/// Renders the metrics in Prometheus' text format.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// The state that all handlers share.
struct ApiState {
    node: Arc<Node>,
    bodies: BodyBudget,
    default_ttls: PrefixRules<Option<a3_types::Ttl>>,
    admission: kv::admission::AdmissionControl,
    responses: ResponseBudget,
    request_timeout: Duration,
    render_metrics: RenderMetrics,
    streams: Arc<SharedLimit>,
    /// The limit of streams of keys, including exports.
    listings: Arc<SharedLimit>,
    watches: Arc<SharedLimit>,
    long_polls: Arc<SharedLimit>,
    imports: Arc<SharedLimit>,
    /// Signs access tokens. `None` if clients need none.
    tokens: Option<TokenSigner>,
    traces: Arc<traces::RecentTraces>,
    change_progress: cluster::change::ProgressEstimator,
    /// `None` unless `a3 dev` started this node.
    dev: Option<Arc<dyn DevPanel>>,
}

/// The shared state as an argument of a handler.
type Api = State<Arc<ApiState>>;

/// The whole API of one node.
///
/// Requests that only read or store a value go directly to their handler. The router would find the
/// same handler, but it allocates memory several times for each request.
#[derive(Clone)]
pub struct Service {
    middleware: Arc<Middleware>,
    api: Arc<ApiState>,
    /// Whether pages of other origins may use the API. The router adds the headers for them.
    has_cors: bool,
    router: Router,
    dev: Option<Arc<DevClients>>,
}

impl Handler for Service {
    async fn handle(&self, request: Request) -> Response {
        let is_http_1 = request.version() <= Version::HTTP_11;
        let question = kv::route::RouteQuestion::of(&request);
        let has_deadline = request.headers().contains_key(&A3_DEADLINE);
        let dev = self.dev.as_ref().and_then(|dev| Some((dev, dev.on_request(&request)?)));
        let mut response = self.route(request).await;
        if let Some((dev, request)) = dev {
            dev.on_response(request, &mut response).await;
        }
        question.inspect(|question| question.answer(&self.api.node, &mut response));
        if has_deadline {
            response.headers_mut().insert(A3_TIME.clone(), self.api.node.cluster_time_ms().into());
        }
        if is_http_1 && self.api.node.is_draining() {
            // A load balancer chooses another node only for a new connection.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl Service {
    async fn route(&self, request: Request) -> Response {
        /// Runs a handler inside the middleware.
        macro_rules! directly {
            ($handler:path) => {{
                let api = State(Arc::clone(&self.api));
                let handler = async |request| $handler(api, request).await.into_response();
                return with_length(Box::pin(handle(&self.middleware, request, handler)).await);
            }};
        }
        let path = request.uri().path();
        match (request.method().as_str(), path.starts_with("/kv/")) {
            ("GET", true) if !self.has_cors => directly!(kv::get),
            ("PUT", true) if !self.has_cors => directly!(kv::put),
            // The router knows only the methods of RFC 9110.
            ("PROPFIND", true) => directly!(kv::webdav::propfind),
            ("LOCK" | "UNLOCK", _) if path.starts_with("/tfstate/") => directly!(kv::tfstate::lock),
            _ => {}
        }
        let (method, unrouted) = (request.method().clone(), unrouted_methods(path));
        let Ok(mut response) = self.router.clone().oneshot(request).await;
        if let Some(allow) = response.headers_mut().get_mut(ALLOW)
            && let Ok(all) = HeaderValue::from_bytes(&[allow.as_bytes(), unrouted].concat())
        {
            *allow = all;
        }
        if response.status() == StatusCode::METHOD_NOT_ALLOWED {
            response::name_allowed_methods(&method, &mut response);
            return with_length(response);
        }
        response
    }
}

/// Returns the end of the header `Allow`: the methods of this path that the router does not know.
fn unrouted_methods(path: &str) -> &'static [u8] {
    match path {
        _ if path.starts_with("/kv/") => b",PROPFIND",
        _ if path.starts_with("/tfstate/") => b",LOCK,UNLOCK",
        _ => b"",
    }
}

/// Sets the Content-Length, as the router does. hyper sets it only in some cases.
fn with_length(mut response: Response) -> Response {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    response
}

/// Returns the whole API of one node.
pub fn service(
    node: Arc<Node>,
    entropy: &dyn Entropy,
    options: &Options,
    render_metrics: RenderMetrics,
) -> Service {
    let access = options
        .tokens
        .clone()
        .map(|signer| AccessCheck::new(signer, Arc::clone(&node), options.allows_plain));
    let traces = traces::RecentTraces::new(Arc::clone(&node));
    let middleware = Arc::new(Middleware::new(entropy, options, access).with_traces(&traces));
    let api = Arc::new(ApiState {
        node,
        bodies: BodyBudget::new(options),
        default_ttls: options.default_ttls.clone(),
        admission: kv::admission::AdmissionControl::new(options),
        responses: ResponseBudget::new(&options.memory),
        request_timeout: options.request_timeout,
        render_metrics,
        streams: SharedLimit::new(cluster::events::STREAMS_MAX),
        listings: SharedLimit::new(kv::list_stream::STREAMS_MAX),
        watches: SharedLimit::new(kv::watch::WATCHES_MAX),
        long_polls: SharedLimit::new(kv::LONG_POLLS_MAX.min(options.memory.requests / 2)),
        imports: SharedLimit::new(export_import::IMPORTS_MAX),
        tokens: options.tokens.clone(),
        traces,
        change_progress: cluster::change::ProgressEstimator::default(),
        dev: options.dev.clone(),
    });
    let (documented, _) = routes().split_for_parts();
    let mut router = documented.merge(swagger_ui::routes()).merge(console::routes());
    if options.dev.is_some() {
        router = router.merge(dev::routes()).merge(console::dev_routes());
    }
    let router = router.with_state(api.clone());
    let (router, has_cors) = match cors(&options.cors_origins) {
        Some(cors) => (router.layer(cors), true),
        None => (router, false),
    };
    let layer =
        axum::middleware::from_fn_with_state(Arc::clone(&middleware), server::middleware::layer);
    Service { middleware, api, has_cors, router: router.layer(layer), dev: DevClients::of(options) }
}

/// Returns all routes with their descriptions. Values are returned as they were stored, so they are
/// never compressed. Neither are backups, because their response has a Content-Length.
fn routes() -> OpenApiRouter<Arc<ApiState>> {
    let described = OpenApiRouter::new()
        .merge(kv::list::routes())
        .merge(kv::batch::routes())
        .merge(export_import::routes())
        .merge(cluster::routes())
        .merge(cluster::change::routes())
        .merge(cluster::events::routes())
        .merge(cluster::convergence::routes())
        .merge(cluster::operations::routes())
        .merge(cluster::tombstones::routes())
        .merge(tokens::routes())
        .merge(traces::routes())
        .merge(probes::routes())
        .merge(openapi::routes())
        .layer(CompressionLayer::new());
    // Watches are not compressed either. Compression would delay an event until there are enough
    // bytes.
    OpenApiRouter::with_openapi(openapi::base())
        .merge(kv::routes())
        .merge(kv::tfstate::routes())
        .merge(kv::watch::routes())
        .merge(backup::routes())
        .merge(described)
}

fn cors(origins: &[String]) -> Option<CorsLayer> {
    let origins: Vec<HeaderValue> =
        origins.iter().filter_map(|o| HeaderValue::from_str(o).ok()).collect();
    if origins.is_empty() {
        return None;
    }
    let layer = CorsLayer::new()
        .allow_origin(AllowOrigin::list(origins))
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(ExposeHeaders::list(response::EXPOSED_HEADERS.iter().cloned()))
        .max_age(Duration::from_secs(600));
    Some(layer)
}
