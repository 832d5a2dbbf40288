//! The middleware that every request passes through.
//!
//! A single layer does all of the following, so that a request pays for one boxed future instead of
//! ten:
//! - It assigns a request ID, limits the size of the URI and headers, and sheds load.
//! - It checks the host name ([`super::hosts`]), the origin ([`super::sites`]), the access token
//!   and the cluster ([`super::cluster_id`]).
//! - It records metrics, renders problems, and turns a panic in a handler into a 500.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_node::kv::request::Outcome;
use a3_node::{Node, trace};
use a3_ports::Entropy;
use a3_types::Trace;
use a3_types::trace::is_traceparent;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use tokio::time::Instant;
use tracing::Instrument;

use super::access::{AccessCheck, WaitedResponse};
use super::audit::AuditLog;
use super::cluster_id::ClusterMatch;
use super::hosts::{HostAllowlist, check_host, request_authority};
use super::metrics::Metrics;
use super::prefix::ProxyPrefix;
use super::request_ids::{RequestIdGenerator, X_REQUEST_ID};
use super::sites::{allow_origin, is_allowed, is_safe_method, listed_origin};
use crate::http::options::{HEADERS_BYTES_MAX, Options, URI_BYTES_MAX};
use crate::http::problem::{Code, Problem};
use crate::http::request::permit::RequestPermit;
use crate::http::request::sender::ConnectionAddresses;
use crate::http::request::shares::{Requester, Share, SharedLimit};
use crate::http::traces::{RecentTraces, record_response};

static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The default content security policy. It prevents clickjacking by forbidding other sites to embed
/// this node's pages in a frame.
const NO_FRAMING_POLICY: &str = "frame-ancestors 'none'";

/// Marks a request with both Content-Length and Transfer-Encoding. A proxy and this node might
/// disagree about where its body ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConflictingLengths;

/// Marks a plaintext request from another machine to a node that requires TLS.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingTls;

/// Marks the response to a request with a valid access token.
#[derive(Clone, Copy, Debug)]
pub(super) struct AuthenticatedResponse;

/// Gives a streaming handler access to the request ID, so that it can report errors mid-stream. The
/// handler attaches a clone to its response, and the middleware fills in the ID.
#[derive(Clone, Debug, Default)]
pub(in crate::http) struct RequestIdCell(Arc<OnceLock<HeaderValue>>);

impl RequestIdCell {
    pub(in crate::http) fn get(&self) -> &str {
        self.0.get().and_then(|id| id.to_str().ok()).unwrap_or_default()
    }
}

pub(in crate::http) struct Middleware {
    request_ids: RequestIdGenerator,
    metrics: Metrics,
    request_limit: Arc<SharedLimit>,
    /// How long a request may wait for a permit when the node is at its request limit. Rejecting
    /// the request immediately would only make the client retry immediately.
    permit_timeout: Duration,
    cors_origins: Vec<HeaderValue>,
    allowed_hosts: HostAllowlist,
    /// Verifies access tokens. `None` if the cluster does not require them.
    access_check: Option<AccessCheck>,
    audit_log: AuditLog,
    traces: Option<Arc<RecentTraces>>,
    node: Option<Arc<Node>>,
}

impl Middleware {
    pub(in crate::http) fn new(
        entropy: &dyn Entropy,
        options: &Options,
        access_check: Option<AccessCheck>,
    ) -> Self {
        Self {
            request_ids: RequestIdGenerator::new(entropy),
            metrics: Metrics::default(),
            request_limit: SharedLimit::new(options.memory.requests),
            permit_timeout: options.request_timeout,
            cors_origins: options
                .cors_origins
                .iter()
                .filter_map(|origin| HeaderValue::from_str(origin).ok())
                .collect(),
            allowed_hosts: HostAllowlist::new(&options.hosts, &options.own_names),
            access_check,
            audit_log: AuditLog::default(),
            traces: None,
            node: None,
        }
    }

    pub(in crate::http) fn with_traces(self, traces: &Arc<RecentTraces>) -> Self {
        Self { traces: Some(Arc::clone(traces)), ..self }
    }

    pub(in crate::http) fn with_node(self, node: &Arc<Node>) -> Self {
        Self { node: Some(Arc::clone(node)), ..self }
    }

    /// Waits until the client may start another request. `client` is `None` for requests that need
    /// no permit.
    async fn acquire_permit(
        &self,
        client: Option<Requester>,
        started_at: Instant,
    ) -> Result<Option<Share>, Problem> {
        let Some(client) = client else { return Ok(None) };
        let permit = self.request_limit.reserve(&client, 1, started_at + self.permit_timeout).await;
        permit.map(Some).ok_or_else(|| Problem::from_code(Code::Overloaded))
    }

    /// Validates the request line and the headers.
    fn check_head(&self, request: &Request) -> Result<(), Problem> {
        check_head_size(request)?;
        if request.extensions().get::<MissingTls>().is_some()
            && !is_health_check(request.uri().path())
        {
            return Err(Problem::from_code(Code::NeedsHttps));
        }
        if request.extensions().get::<ConflictingLengths>().is_some() {
            return Err(Problem::new(
                Code::BadRequest,
                "the request has both Content-Length and Transfer-Encoding; send only one of them",
            ));
        }

        check_host(request)?;
        let local = ConnectionAddresses::from_request(request).map(|addresses| addresses.local);
        if let Some(host) = request_authority(request)
            .and_then(|authority| self.allowed_hosts.unknown_host(authority, local))
        {
            let detail =
                format!("unrecognized host name {host}; to allow it, add it to HTTP_HOSTS");
            return Err(Problem::new(Code::UnknownHost, detail));
        }

        if !is_allowed(request, &self.cors_origins) {
            return Err(Problem::from_code(Code::CrossSite));
        }
        Ok(())
    }
}

fn check_head_size(request: &Request) -> Result<(), Problem> {
    if request.uri().path_and_query().is_some_and(|uri| uri.as_str().len() > URI_BYTES_MAX) {
        return Err(Problem::from_code(Code::UriTooLong));
    }

    let header_bytes: usize = request
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len())
        .sum();
    if header_bytes > HEADERS_BYTES_MAX {
        return Err(Problem::from_code(Code::HeadersTooLarge));
    }
    Ok(())
}

/// Whether requests for the path count toward the limit of concurrent requests. Health checks must
/// not depend on load, and metrics matter most when a node is overloaded. Watches have a limit and
/// a queue of their own, in which thousands of them may wait after a node has died.
fn needs_permit(path: &str) -> bool {
    !is_health_check(path) && !matches!(path, "/metrics" | "/watch")
}

/// Whether the path is a health check, which load balancers may request without TLS.
pub(super) fn is_health_check(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz")
}

/// A guard that counts one request as in progress.
struct InFlightGuard<'a>(&'a Middleware);

impl<'a> InFlightGuard<'a> {
    fn enter(middleware: &'a Middleware) -> Self {
        middleware.metrics.increment_in_flight();
        Self(middleware)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.metrics.decrement_in_flight();
    }
}

/// Returns the trace context to send to other nodes. It is omitted unless the client supplied an ID
/// or this node logs requests, because adding the ID to every message would noticeably increase the
/// traffic for small writes.
fn request_trace(
    request: &Request,
    id: &HeaderValue,
    traceparent: Option<&HeaderValue>,
) -> Option<Arc<Trace>> {
    if traceparent.is_none()
        && !request.headers().contains_key(&X_REQUEST_ID)
        && !trace::is_logging_enabled()
    {
        return None;
    }

    let traceparent = traceparent.and_then(|value| value.to_str().ok());
    Trace::new(id.to_str().ok()?, traceparent).map(Arc::new)
}

/// The middleware as a layer of the router.
pub(in crate::http) async fn layer(
    State(middleware): State<Arc<Middleware>>,
    request: Request,
    next: Next,
) -> Response {
    handle(&middleware, request, |request| next.run(request)).await
}

/// Admits a request, runs its `handler`, and completes the response.
pub(in crate::http) async fn handle<F: Future<Output = Response>>(
    middleware: &Middleware,
    mut request: Request,
    handler: impl FnOnce(Request) -> F,
) -> Response {
    let started_at = Instant::now();
    let _in_flight = InFlightGuard::enter(middleware);
    let method = request.method().clone();
    let context = RequestContext::new(middleware, request.headers());

    // The span adds the request ID to log lines. With logging disabled, it costs only an atomic
    // load.
    let trace = request_trace(&request, &context.id, context.traceparent.as_ref());
    let span = trace::span(trace.as_deref());
    let trace = trace::child_of(&span, trace);

    // Decide whether the request is allowed.
    let mut verdict = middleware.check_head(&request);
    let mut holder = None;
    let mut audit_entry = None;
    if let Some(access) = &middleware.access_check {
        verdict = verdict.and_then(|()| access.check(&mut request, &mut holder));
        audit_entry =
            middleware.audit_log.begin(&request, &context.id, holder.as_ref(), verdict.is_ok());
    }
    let had_token = verdict.is_ok() && holder.is_some();

    // A client that has been turned away does not learn the cluster's ID.
    let mut cluster_match = ClusterMatch::Accepted;
    if verdict.is_ok() {
        let own_cluster = || middleware.node.as_ref()?.cluster_id();
        cluster_match = ClusterMatch::of(request.headers(), own_cluster);
        verdict = cluster_match.check();
    }

    // Run the handler as soon as the node has capacity for it.
    let client = needs_permit(request.uri().path())
        .then(|| Requester::from_extensions(request.extensions()));
    let permit = match verdict {
        Ok(()) => middleware.acquire_permit(client, started_at).await,
        Err(problem) => Err(problem),
    };
    let mut response = match permit {
        Ok(permit) => {
            let _permit = RequestPermit::hand_over(permit, &mut request);
            let traces = middleware.traces.as_ref();
            let recorder = traces.and_then(|traces| traces.begin(&request, &context.id));

            // Pin this large future first, so that the wrappers below hold a reference instead of a
            // copy.
            let handling = pin!(handler(request));
            let response =
                AssertUnwindSafe(trace::with_recorder(trace, recorder.clone(), handling))
                    .catch_unwind()
                    .instrument(span)
                    .await
                    .unwrap_or_else(|_| panic_response(&method));
            if let Some(recorder) = recorder {
                record_response(&recorder, &response);
            }
            response
        }
        Err(problem) => problem.into_response(),
    };

    // The remaining steps apply to every response, even if the request was rejected before it
    // reached the handler.
    if let Some(access) = &middleware.access_check
        && let Some(holder) = holder
    {
        response = access.record_usage(&holder, &method, response);
        response = access.enforce_token_validity(holder, response);
    }
    render_error(&mut response, &method, &context.id, &middleware.metrics);
    if had_token {
        response.extensions_mut().insert(AuthenticatedResponse);
    }
    context.adapt_to_origin_and_proxy(response.headers_mut());
    if let Some(entry) = &mut audit_entry {
        entry.record_response(&mut response);
    }
    add_default_headers(&method, response.headers_mut());
    cluster_match.add_header(response.headers_mut());
    context.add_ids(&mut response);

    // A long poll is slow on purpose, and would distort the latency histogram.
    let has_waited = response.extensions().get::<WaitedResponse>().is_some();
    let latency = (!has_waited).then(|| started_at.elapsed());
    middleware.metrics.on_response(&method, response.status(), latency);
    response
}

/// The parts of a request that are still needed after the handler has consumed it.
struct RequestContext<'a> {
    id: HeaderValue,
    traceparent: Option<HeaderValue>,
    proxy_prefix: Option<ProxyPrefix>,
    /// The request's origin, if it is listed in CORS_ORIGINS.
    origin: Option<&'a HeaderValue>,
}

impl<'a> RequestContext<'a> {
    fn new(middleware: &'a Middleware, headers: &HeaderMap) -> Self {
        let traceparent = headers.get(&TRACEPARENT);
        Self {
            id: middleware.request_ids.get_or_generate(headers),
            traceparent: traceparent.filter(|value| is_traceparent(value.as_bytes())).cloned(),
            proxy_prefix: ProxyPrefix::from_request(headers),
            origin: listed_origin(headers, &middleware.cors_origins),
        }
    }

    /// Adds the CORS headers, and prepends the proxy's path prefix to links.
    fn adapt_to_origin_and_proxy(&self, headers: &mut HeaderMap) {
        if let Some(origin) = self.origin {
            allow_origin(origin, headers);
        }
        if let Some(prefix) = &self.proxy_prefix {
            prefix.apply(headers);
        }
    }

    /// Labels the response with the request ID and the client's `traceparent`.
    fn add_ids(self, response: &mut Response) {
        if let Some(RequestIdCell(cell)) = response.extensions_mut().remove() {
            cell.get_or_init(|| self.id.clone());
        }

        response.headers_mut().insert(X_REQUEST_ID.clone(), self.id);
        if let Some(traceparent) = self.traceparent {
            response.headers_mut().insert(TRACEPARENT.clone(), traceparent);
        }
    }
}

fn add_default_headers(method: &Method, headers: &mut HeaderMap) {
    if is_safe_method(method) {
        headers
            .entry(CONTENT_SECURITY_POLICY)
            .or_insert(HeaderValue::from_static(NO_FRAMING_POLICY));
    }

    // Without this header, a shared cache could serve a stale response for days.
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

/// Returns the response for a handler that panicked. A write may or may not have been applied.
fn panic_response(method: &Method) -> Response {
    let mut problem = Problem::from_code(Code::Internal);
    if !is_safe_method(method) {
        problem = problem.with_outcome(Outcome::Unknown);
    }
    problem.into_response()
}

/// If the response is an error, renders its problem as the body and logs it.
fn render_error(response: &mut Response, method: &Method, id: &HeaderValue, metrics: &Metrics) {
    let status = response.status();
    if status == StatusCode::METHOD_NOT_ALLOWED && *method == Method::OPTIONS {
        // OPTIONS has no handler. The router's 405 response already lists the allowed methods, so
        // just turn it into a 204.
        *response.status_mut() = StatusCode::NO_CONTENT;
        response.headers_mut().remove(CONTENT_LENGTH);
        return;
    }
    if !status.is_client_error() && !status.is_server_error() {
        return;
    }

    let id = id.to_str().unwrap_or_default();
    let mut problem = Problem::from_response(response);
    if !is_safe_method(method) {
        // A write that reached the replicas already has an outcome in its error. Any other write
        // failed earlier, so it was not applied.
        problem = problem.with_default_outcome(Outcome::NotApplied);
    }
    problem.render(id, response);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));

    if problem.code() == Code::Overloaded {
        metrics.count_shed_request();
    }
    match problem.code() {
        Code::Internal => {
            tracing::error!(request_id = id, %method, "request failed with an internal error")
        }
        code => {
            let code = code.kind().name;
            tracing::debug!(request_id = id, %method, code, "{}", problem.detail())
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::memory::MemoryPlan;
    use axum::body::Body;
    use axum::http::Version;

    use super::*;

    fn middleware(origins: &[&str]) -> Middleware {
        struct Zero;
        impl Entropy for Zero {
            fn u64(&self) -> u64 {
                0xabc << 16
            }
        }
        let cors_origins = origins.iter().map(|o| (*o).to_owned()).collect();
        Middleware::new(
            &Zero,
            &Options {
                cors_origins,
                memory: MemoryPlan { requests: 2, ..MemoryPlan::LARGEST },
                ..Options::default()
            },
            None,
        )
    }

    fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request {
        let request = http::Request::builder().method(method).uri(path);
        headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value))
            .body(Body::empty())
            .unwrap()
    }

    fn rejection(
        middleware: &Middleware,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Option<Code> {
        middleware.check_head(&request(method, path, headers)).err().map(|p| p.code())
    }

    #[test]
    fn request_needs_exactly_one_valid_host() {
        let middleware = middleware(&[]);
        assert_eq!(rejection(&middleware, "GET", "/", &[("host", "a:1")]), None);
        assert_eq!(rejection(&middleware, "GET", "/", &[("host", "[::1]:80")]), None);
        assert_eq!(rejection(&middleware, "GET", "http://other/", &[("host", "a")]), None);

        for hosts in [
            &[][..],
            &[("host", "a"), ("host", "a")],
            &[("host", "")],
            &[("host", "a/b")],
            &[("host", "u@a")],
        ] {
            assert_eq!(
                rejection(&middleware, "GET", "/", hosts),
                Some(Code::BadRequest),
                "{hosts:?}"
            );
        }
    }

    #[test]
    fn only_health_checks_of_other_machines_work_without_tls() {
        let refused = |path: &str| {
            let mut request = request("GET", path, &[("host", "a")]);
            request.extensions_mut().insert(MissingTls);
            middleware(&[]).check_head(&request).err().map(|problem| problem.code())
        };

        assert_eq!([refused("/livez"), refused("/readyz")], [None, None]);
        for path in ["/kv/a", "/metrics", "/", "/livez/x"] {
            assert_eq!(refused(path), Some(Code::NeedsHttps), "{path}");
        }
    }

    #[test]
    fn uri_and_headers_have_size_limits() {
        let middleware = middleware(&[]);
        let host = ("host", "a");

        let path = format!("/{}", "p".repeat(URI_BYTES_MAX - 1));
        assert_eq!(rejection(&middleware, "GET", &path, &[host]), None);
        assert_eq!(
            rejection(&middleware, "GET", &format!("{path}p"), &[host]),
            Some(Code::UriTooLong)
        );

        let long = "v".repeat(HEADERS_BYTES_MAX);
        assert_eq!(
            rejection(&middleware, "GET", "/", &[host, ("x", &long)]),
            Some(Code::HeadersTooLarge)
        );
    }

    #[test]
    fn only_configured_origins_may_write() {
        let middleware = middleware(&["https://ok.example"]);
        let of = |origin| {
            rejection(&middleware, "PUT", "/kv/a", &[("host", "a:8001"), ("origin", origin)])
        };
        assert_eq!(
            [of("https://ok.example"), of("https://evil.example")],
            [None, Some(Code::CrossSite)]
        );
    }

    #[test]
    fn dns_rebinding_requests_are_rejected() {
        let middleware = middleware(&[]);
        let headers = [("host", "evil.example:8001"), ("origin", "http://evil.example:8001")];
        for method in ["GET", "PUT", "POST", "DELETE"] {
            let mut request = request(method, "/kv/a", &headers);
            let local = "127.0.0.1:8001".parse().unwrap();
            request.extensions_mut().insert(ConnectionAddresses { local, client: local.ip() });

            let problem = middleware.check_head(&request).unwrap_err();
            assert_eq!(problem.code(), Code::UnknownHost, "{method}");
            assert!(problem.detail().contains("host name evil.example"), "{}", problem.detail());
        }
    }

    #[test]
    fn same_origin_is_recognized_over_http_2() {
        let middleware = middleware(&[]);
        let of = |origin| {
            let mut request = request("PUT", "http://a:8001/kv/a", &[("origin", origin)]);
            *request.version_mut() = Version::HTTP_2;
            middleware.check_head(&request).err().map(|p| p.code())
        };
        assert_eq!([of("http://a:8001"), of("http://b:8001")], [None, Some(Code::CrossSite)]);
    }

    #[tokio::test(start_paused = true)]
    async fn excess_requests_wait_and_are_rejected_except_probes_and_watches() {
        let middleware = middleware(&[]);
        let status = async |(path, takes_ms)| {
            let handler = async |_| {
                tokio::time::sleep(Duration::from_millis(takes_ms)).await;
                StatusCode::OK.into_response()
            };
            handle(&middleware, request("GET", path, &[("host", "a")]), handler).await.status()
        };

        let requests = [("/a", 900), ("/b", 5000), ("/c", 900), ("/d", 0), ("/livez", 0)];
        let statuses = futures_util::future::join_all(requests.map(status)).await;
        assert_eq!(statuses, [200, 200, 200, 503, 200]);

        let queued_watches = [("/watch", 5000), ("/watch", 5000), ("/watch", 5000), ("/a", 0)];
        let statuses = futures_util::future::join_all(queued_watches.map(status)).await;
        assert_eq!(statuses, [200; 4]);
    }

    #[test]
    fn request_id_is_generated_when_missing_or_invalid() {
        let middleware = middleware(&[]);
        let of = |id: &str| {
            middleware
                .request_ids
                .get_or_generate(request("GET", "/", &[("x-request-id", id)]).headers())
        };
        assert_eq!(of("abc-1"), "abc-1");
        assert_eq!(of("a b"), "000000000abc000000000001");
        assert_eq!(of(&"x".repeat(129)), "000000000abc000000000002");
        assert_eq!(
            middleware.request_ids.get_or_generate(&HeaderMap::new()),
            "000000000abc000000000003"
        );
    }

    #[test]
    fn client_request_id_and_trace_are_passed_to_other_nodes() {
        let id = HeaderValue::from_static("abc-1");
        let parent =
            HeaderValue::from_static("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");

        let none = request("GET", "/", &[]);
        assert_eq!(
            request_trace(&none, &id, None),
            None,
            "the id was generated, and tracing is off"
        );

        let with_client_id =
            request_trace(&request("GET", "/", &[("x-request-id", "abc-1")]), &id, None).unwrap();
        assert_eq!((with_client_id.request_id(), with_client_id.traceparent()), ("abc-1", None));

        let traced = request_trace(&none, &id, Some(&parent)).unwrap();
        assert_eq!(traced.traceparent(), parent.to_str().ok());
    }
}
