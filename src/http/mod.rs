//! The REST API.
//!
//! A handler parses the request, makes one call to the [`Node`] and converts the result. The wire
//! types stay in this module. Every request passes through the middleware, and every error response
//! is a problem document (RFC 9457), except for a 412 whose client asked for the current value.
//!
//! Invariants:
//! - The key is the raw path, decoded exactly once and not normalized (`request::key`).
//! - A request that this version does not support is rejected, never ignored.
//! - Request headers, request bodies, connections and concurrent requests are all subject to limits
//!   and timeouts.
//!
//! Reading order: this file, `server::middleware`, `kv`, `request`, `response`.
//! `server::accept` and `server::guard` manage the underlying connections.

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

pub(crate) use dev_clients::{DEV_LOG_TARGET, DEV_USER_AGENT};
pub(crate) use export_import::{CSV_HEADER, write_line_as_csv_row};
pub use openapi::openapi_json;
pub(crate) use options::TFSTATE_BYTES_MAX;
pub use options::{DevPanel, DevPanelError, Options};
pub(crate) use probes::serve_idle;
pub(crate) use problem::{ProblemKind, problem_kinds};
pub use server::accept::serve;

use a3_node::Node;
use a3_ports::Entropy;
use a3_ports::metrics::Metric;

use crate::security::TokenSigner;
use dev_clients::{ConsoleProbe, DevClientHooks};
use request::body::BodyBudget;
use request::deadline::{A3_DEADLINE, A3_TIME};
use request::shares::SharedLimit;
use response::budget::ResponseBudget;
use server::accept::Handler;
use server::access::AccessCheck;
use server::middleware::{Middleware, handle};

/// All metrics that the HTTP layer records.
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
    body_budget: BodyBudget,
    default_ttls: PrefixRules<Option<a3_types::Ttl>>,
    admission: kv::admission::AdmissionControl,
    response_budget: ResponseBudget,
    request_timeout: Duration,
    render_metrics: RenderMetrics,
    event_stream_limit: Arc<SharedLimit>,
    /// Limits the number of streamed listings and exports.
    listing_limit: Arc<SharedLimit>,
    watch_limit: Arc<SharedLimit>,
    long_poll_limit: Arc<SharedLimit>,
    import_limit: Arc<SharedLimit>,
    /// Signs access tokens. `None` if the cluster does not use tokens.
    token_signer: Option<TokenSigner>,
    traces: Arc<traces::RecentTraces>,
    change_progress: cluster::change::ProgressEstimator,
    /// The connection to `a3 dev`. `None` unless `a3 dev` started this node.
    dev_panel: Option<Arc<dyn DevPanel>>,
}

/// The extractor through which a handler receives the shared state.
type Api = State<Arc<ApiState>>;

/// The whole API of one node.
///
/// Requests that only read or store a value go directly to their handler. The router would find the
/// same handler, but it allocates memory several times for each request.
#[derive(Clone)]
pub struct Service {
    middleware: Arc<Middleware>,
    api: Arc<ApiState>,
    /// Whether CORS is enabled. If so, GET and PUT cannot bypass the router, which adds the CORS
    /// headers.
    has_cors: bool,
    router: Router,
    dev_clients: Option<Arc<DevClientHooks>>,
}

impl Handler for Service {
    async fn handle(&self, request: Request) -> Response {
        let is_http_1 = request.version() <= Version::HTTP_11;
        let hint_request = kv::route::RouteHintRequest::from_request(&request);
        let has_deadline = request.headers().contains_key(&A3_DEADLINE);
        let dev = self.dev_clients.as_ref().and_then(|dev| Some((dev, dev.on_request(&request)?)));
        let probe = self.dev_clients.as_ref().and_then(|_| ConsoleProbe::from_request(&request));

        let mut response = self.route(request).await;

        if let Some((dev, request)) = dev {
            dev.on_response(request, &mut response).await;
        }
        if let Some(probe) = probe {
            probe.answer(self.api.node.cluster_id(), &mut response);
        }
        if let Some(hint_request) = &hint_request {
            hint_request.add_hint(&self.api.node, &mut response);
        }
        if has_deadline {
            response.headers_mut().insert(A3_TIME.clone(), self.api.node.cluster_time_ms().into());
        }
        if is_http_1 && self.api.node.is_draining() {
            // Close the connection, because a load balancer only picks another node when the client
            // reconnects.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl Service {
    async fn route(&self, request: Request) -> Response {
        /// Runs a handler inside the middleware, and returns early from `route` with the response.
        macro_rules! bypass_router {
            ($handler:path) => {{
                let api = State(Arc::clone(&self.api));
                let handler = async |request| $handler(api, request).await.into_response();
                return with_content_length(
                    Box::pin(handle(&self.middleware, request, handler)).await,
                );
            }};
        }

        let path = request.uri().path();
        match (request.method().as_str(), path.starts_with("/kv/")) {
            ("GET", true) if !self.has_cors => bypass_router!(kv::get),
            ("PUT", true) if !self.has_cors => bypass_router!(kv::put),
            // The router only supports the standard methods from RFC 9110.
            ("PROPFIND", true) => bypass_router!(kv::webdav::propfind),
            ("LOCK" | "UNLOCK", _) if path.starts_with("/tfstate/") => {
                bypass_router!(kv::tfstate::lock)
            }
            _ => {}
        }

        let method = request.method().clone();
        let extra_methods = extra_allowed_methods(path);
        let Ok(mut response) = self.router.clone().oneshot(request).await;

        if let Some(allow) = response.headers_mut().get_mut(ALLOW)
            && let Ok(all_methods) =
                HeaderValue::from_bytes(&[allow.as_bytes(), extra_methods].concat())
        {
            *allow = all_methods;
        }
        if response.status() == StatusCode::METHOD_NOT_ALLOWED {
            response::suggest_allowed_methods(&method, &mut response);
            return with_content_length(response);
        }
        response
    }
}

/// Returns the nonstandard methods that `path` supports, formatted as a suffix for the `Allow`
/// header. The router does not know about these methods.
fn extra_allowed_methods(path: &str) -> &'static [u8] {
    match path {
        _ if path.starts_with("/kv/") => b",PROPFIND",
        _ if path.starts_with("/tfstate/") => b",LOCK,UNLOCK",
        _ => b"",
    }
}

/// Adds the Content-Length header if the body's size is known. The router normally does this, and
/// hyper does not always add the header itself.
fn with_content_length(mut response: Response) -> Response {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    response
}

/// Builds the REST API for a node.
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
    let middleware =
        Arc::new(Middleware::new(entropy, options, access).with_traces(&traces).with_node(&node));

    let api = Arc::new(ApiState {
        node,
        body_budget: BodyBudget::new(options),
        default_ttls: options.default_ttls.clone(),
        admission: kv::admission::AdmissionControl::new(options),
        response_budget: ResponseBudget::new(&options.memory),
        request_timeout: options.request_timeout,
        render_metrics,
        event_stream_limit: SharedLimit::new(cluster::events::STREAMS_MAX),
        listing_limit: SharedLimit::new(kv::list_stream::STREAMS_MAX),
        watch_limit: SharedLimit::new(kv::watch::WATCHES_MAX),
        long_poll_limit: SharedLimit::new(kv::LONG_POLLS_MAX.min(options.memory.requests / 2)),
        import_limit: SharedLimit::new(export_import::IMPORTS_MAX),
        token_signer: options.tokens.clone(),
        traces,
        change_progress: cluster::change::ProgressEstimator::default(),
        dev_panel: options.dev.clone(),
    });

    let mut router = router(options).with_state(api.clone());
    let cors = cors_layer(&options.cors_origins);
    let has_cors = cors.is_some();
    if let Some(cors) = cors {
        router = router.layer(cors);
    }

    let layer =
        axum::middleware::from_fn_with_state(Arc::clone(&middleware), server::middleware::layer);
    Service {
        middleware,
        api,
        has_cors,
        router: router.layer(layer),
        dev_clients: DevClientHooks::from_options(options),
    }
}

/// Combines the documented API with the routes that are not in the OpenAPI document.
fn router(options: &Options) -> Router<Arc<ApiState>> {
    let (documented, _) = routes().split_for_parts();
    let mut router = documented.merge(swagger_ui::routes()).merge(console::routes());
    if options.dev.is_some() {
        router = router.merge(dev::routes()).merge(console::dev_routes());
    }
    router
}

/// Returns the routes of the API along with their OpenAPI descriptions.
fn routes() -> OpenApiRouter<Arc<ApiState>> {
    let compressed_routes = OpenApiRouter::new()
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

    // The remaining routes are never compressed: values must be returned exactly as they were
    // stored, watch events must not wait in the compressor's buffer, and backups need their
    // Content-Length.
    OpenApiRouter::with_openapi(openapi::base_document())
        .merge(kv::routes())
        .merge(kv::tfstate::routes())
        .merge(kv::watch::routes())
        .merge(backup::routes())
        .merge(compressed_routes)
}

fn cors_layer(origins: &[String]) -> Option<CorsLayer> {
    let origins: Vec<HeaderValue> =
        origins.iter().filter_map(|origin| HeaderValue::from_str(origin).ok()).collect();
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
