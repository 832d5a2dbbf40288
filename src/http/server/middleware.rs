//! The middleware of every request, whatever its path.
//!
//! A single layer does all of this, so that a request pays for one boxed future and not for ten:
//! - request ids, limits of the head, and load shedding
//! - the rules for host names ([`super::hosts`]) and web pages ([`super::sites`])
//! - metrics, and the rendering of problems. A panic in a handler becomes a 500.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_node::kv::request::Outcome;
use a3_node::trace;
use a3_ports::Entropy;
use a3_types::Trace;
use a3_types::trace::is_traceparent;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use tokio::time::Instant;
use tracing::Instrument;

use super::access::{AccessCheck, LongPolled};
use super::audit::AuditLog;
use super::hosts::{Hosts, authority_of, check_host};
use super::metrics::Metrics;
use super::prefix::ProxyPrefix;
use super::request_ids::{RequestIds, X_REQUEST_ID};
use super::sites::{allow_origin, is_allowed, is_safe, listed_origin};
use crate::http::options::{HEADERS_BYTES_MAX, Options, URI_BYTES_MAX};
use crate::http::problem::{Code, Problem};
use crate::http::request::sender::ConnectionAddresses;
use crate::http::request::shares::{Requester, Share, SharedLimit};
use crate::http::traces::{RecentTraces, record_response};

static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The content security policy of a response that has none of its own.
const UNFRAMED: &str = "frame-ancestors 'none'";

/// Marks a request with both a Content-Length and a Transfer-Encoding. Two readers would see two
/// different bodies.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConflictingLengths;

/// Marks a request that came from another machine without TLS, although this node demands it.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingTls;

/// Marks the response to a request with a valid access token.
#[derive(Clone, Copy, Debug)]
pub(super) struct HadToken;

/// The id of a request, for a handler that still sends events after its response has begun. The
/// handler attaches this to the response, and the middleware sets the id.
#[derive(Clone, Debug, Default)]
pub(in crate::http) struct RequestName(Arc<OnceLock<HeaderValue>>);

impl RequestName {
    pub(in crate::http) fn get(&self) -> &str {
        self.0.get().and_then(|id| id.to_str().ok()).unwrap_or_default()
    }
}

pub(in crate::http) struct Middleware {
    ids: RequestIds,
    metrics: Metrics,
    requests: Arc<SharedLimit>,
    /// How long a request waits at that limit. A client that is rejected at once asks again at
    /// once.
    wait_max: Duration,
    origins: Vec<HeaderValue>,
    hosts: Hosts,
    /// `None` if clients need no access tokens.
    access: Option<AccessCheck>,
    audit: AuditLog,
    traces: Option<Arc<RecentTraces>>,
}

impl Middleware {
    pub(in crate::http) fn new(
        entropy: &dyn Entropy,
        options: &Options,
        access: Option<AccessCheck>,
    ) -> Self {
        Self {
            ids: RequestIds::new(entropy),
            metrics: Metrics::default(),
            requests: SharedLimit::new(options.memory.requests),
            wait_max: options.request_timeout,
            origins: options
                .cors_origins
                .iter()
                .filter_map(|o| HeaderValue::from_str(o).ok())
                .collect(),
            hosts: Hosts::new(&options.hosts, &options.own_names),
            access,
            audit: AuditLog::default(),
            traces: None,
        }
    }

    pub(in crate::http) fn with_traces(self, traces: &Arc<RecentTraces>) -> Self {
        Self { traces: Some(Arc::clone(traces)), ..self }
    }

    /// Waits until the client of an admitted request may have one more. A probe has no client.
    async fn place_of(
        &self,
        client: Result<Option<Requester>, Problem>,
        started: Instant,
    ) -> Result<Option<Share>, Problem> {
        let Some(client) = client? else { return Ok(None) };
        let place = self.requests.take(&client, 1, started + self.wait_max).await;
        place.map(Some).ok_or_else(|| Problem::of(Code::Overloaded))
    }

    /// Decides whether a request may continue, by its head.
    fn admit(&self, request: &Request) -> Result<(), Problem> {
        let headers = request.headers();
        if request.uri().path_and_query().is_some_and(|p| p.as_str().len() > URI_BYTES_MAX) {
            return Err(Problem::of(Code::UriTooLong));
        }
        let bytes: usize =
            headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
        if bytes > HEADERS_BYTES_MAX {
            return Err(Problem::of(Code::HeadersTooLarge));
        }
        if request.extensions().get::<MissingTls>().is_some() && !is_health(request.uri().path()) {
            return Err(Problem::of(Code::NeedsHttps));
        }
        if request.extensions().get::<ConflictingLengths>().is_some() {
            return Err(Problem::new(
                Code::BadRequest,
                "the request has both Content-Length and Transfer-Encoding; send only one of them",
            ));
        }
        check_host(request)?;
        let local = ConnectionAddresses::of(request).map(|addresses| addresses.local);
        if let Some(host) =
            authority_of(request).and_then(|authority| self.hosts.unknown(authority, local))
        {
            let detail = format!(
                "this node does not know the host name {host}; if it is yours, add it to HTTP_HOSTS"
            );
            return Err(Problem::new(Code::UnknownHost, detail));
        }
        if !is_allowed(request, &self.origins) {
            return Err(Problem::of(Code::CrossSite));
        }
        Ok(())
    }
}

/// Liveness must not depend on load, and metrics matter most when a node is overloaded.
fn is_probe(path: &str) -> bool {
    is_health(path) || path == "/metrics"
}

/// Load balancers ask for these two without TLS.
pub(super) fn is_health(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz")
}

/// Counts a request as in progress until it is dropped.
struct InFlight<'a>(&'a Middleware);

impl<'a> InFlight<'a> {
    fn enter(middleware: &'a Middleware) -> Self {
        middleware.metrics.enter();
        Self(middleware)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.metrics.leave();
    }
}

/// Returns the trace that other nodes receive with the request. If the client sent no id, there is
/// a trace only if this node logs lines about requests. Two ids of 24 bytes would noticeably
/// enlarge each write.
fn request_trace(
    request: &Request,
    id: &HeaderValue,
    trace: Option<&HeaderValue>,
) -> Option<Arc<Trace>> {
    if trace.is_none() && !request.headers().contains_key(&X_REQUEST_ID) && !trace::wanted() {
        return None;
    }
    let trace = trace.and_then(|t| t.to_str().ok());
    Trace::new(id.to_str().ok()?, trace).map(Arc::new)
}

/// The middleware as a layer of the router.
pub(in crate::http) async fn layer(
    State(middleware): State<Arc<Middleware>>,
    request: Request,
    next: Next,
) -> Response {
    handle(&middleware, request, |request| next.run(request)).await
}

/// The middleware itself, around the `handler` of a request.
pub(in crate::http) async fn handle<F: Future<Output = Response>>(
    middleware: &Middleware,
    mut request: Request,
    handler: impl FnOnce(Request) -> F,
) -> Response {
    let started = Instant::now();
    let _in_flight = InFlight::enter(middleware);
    let id = middleware.ids.of(request.headers());
    let traceparent =
        request.headers().get(&TRACEPARENT).filter(|t| is_traceparent(t.as_bytes())).cloned();
    let method = request.method().clone();
    let prefix = ProxyPrefix::of(request.headers());
    let origin = listed_origin(request.headers(), &middleware.origins);
    let trace = request_trace(&request, &id, traceparent.as_ref());
    // This span adds the request's id to the log lines of a write. If these lines are off, it costs
    // one atomic load.
    let span = trace::span(trace.as_deref());
    let trace = trace::within(&span, trace);
    let mut admitted = middleware.admit(&request);
    let (mut holder, mut audited) = (None, None);
    if let Some(access) = &middleware.access {
        admitted = admitted.and_then(|()| access.check(&mut request, &mut holder));
        audited = middleware.audit.begin(&request, &id, holder.as_ref(), admitted.is_ok());
    }
    let had_token = admitted.is_ok() && holder.is_some();
    let client = (!is_probe(request.uri().path())).then(|| Requester::of(request.extensions()));
    let mut response = match middleware.place_of(admitted.map(|()| client), started).await {
        Ok(_place) => {
            let traces = middleware.traces.as_ref();
            let recorder = traces.and_then(|all| all.begin(&request, &id));

            // Pinned first, so that the wrappers below do not copy this large future.
            let handling = pin!(handler(request));
            let response = AssertUnwindSafe(trace::recorded(trace, recorder.clone(), handling))
                .catch_unwind()
                .instrument(span)
                .await
                .unwrap_or_else(|_| panicked(&method));
            recorder.inspect(|recorder| record_response(recorder, &response));
            response
        }
        Err(problem) => problem.into_response(),
    };
    if let (Some(access), Some(holder)) = (&middleware.access, holder) {
        response = access.count(&holder, &method, response);
        response = access.limit(holder, response);
    }
    finish(&mut response, &method, &id, &middleware.metrics);
    if had_token {
        response.extensions_mut().insert(HadToken);
    }
    if let Some(origin) = origin {
        allow_origin(origin, response.headers_mut());
    }
    if let Some(prefix) = prefix {
        prefix.apply(response.headers_mut());
    }
    if let Some(request) = &mut audited {
        request.note(&mut response);
    }
    if is_safe(&method) {
        // Keeps pages of other sites from showing a page of this node in a frame and misusing the
        // clicks of its user.
        response
            .headers_mut()
            .entry(CONTENT_SECURITY_POLICY)
            .or_insert(HeaderValue::from_static(UNFRAMED));
    }
    // A shared cache may keep a response without this header, for days after the state has changed.
    response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    if let Some(RequestName(cell)) = response.extensions_mut().remove() {
        cell.get_or_init(|| id.clone());
    }
    response.headers_mut().insert(X_REQUEST_ID.clone(), id);
    if let Some(traceparent) = traceparent {
        response.headers_mut().insert(TRACEPARENT.clone(), traceparent);
    }
    let took = response.extensions().get::<LongPolled>().is_none().then(|| started.elapsed());
    middleware.metrics.on_response(&method, response.status(), took);
    response
}

/// The outcome of a write is unknown after a panic.
fn panicked(method: &Method) -> Response {
    let problem = Problem::of(Code::Internal);
    if is_safe(method) { problem } else { problem.with_outcome(Outcome::Unknown) }.into_response()
}

fn finish(response: &mut Response, method: &Method, id: &HeaderValue, metrics: &Metrics) {
    let status = response.status();
    if status == StatusCode::METHOD_NOT_ALLOWED && *method == Method::OPTIONS {
        *response.status_mut() = StatusCode::NO_CONTENT;
        response.headers_mut().remove(CONTENT_LENGTH);
        return;
    }
    if !status.is_client_error() && !status.is_server_error() {
        return;
    }
    let id = id.to_str().unwrap_or_default();
    let mut problem = Problem::of_response(response);
    if !is_safe(method) {
        // A write that reached the replicas already has an outcome, so this one did not reach them.
        problem = problem.or_outcome(Outcome::NotApplied);
    }
    problem.render(id, response);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if problem.code() == Code::Overloaded {
        metrics.shed();
    }
    match problem.code() {
        Code::Internal => {
            tracing::error!(request_id = id, %method, "a request failed because of a defect in this node")
        }
        code => {
            let code = code.about().name;
            tracing::debug!(request_id = id, %method, code, "{}", problem.detail())
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::memory::MemoryPlan;
    use axum::body::Body;
    use axum::http::{HeaderMap, Version};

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
                memory: MemoryPlan { requests: 2, ..MemoryPlan::AMPLE },
                ..Options::default()
            },
            None,
        )
    }

    fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> Request {
        let request = http::Request::builder().method(method).uri(path);
        headers.iter().fold(request, |r, (n, v)| r.header(*n, *v)).body(Body::empty()).unwrap()
    }

    fn refusal(
        middleware: &Middleware,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> Option<Code> {
        middleware.admit(&request(method, path, headers)).err().map(|p| p.code())
    }

    #[test]
    fn request_needs_exactly_one_valid_host() {
        let middleware = middleware(&[]);
        assert_eq!(refusal(&middleware, "GET", "/", &[("host", "a:1")]), None);
        assert_eq!(refusal(&middleware, "GET", "/", &[("host", "[::1]:80")]), None);
        assert_eq!(refusal(&middleware, "GET", "http://other/", &[("host", "a")]), None);
        for hosts in [
            &[][..],
            &[("host", "a"), ("host", "a")],
            &[("host", "")],
            &[("host", "a/b")],
            &[("host", "u@a")],
        ] {
            assert_eq!(
                refusal(&middleware, "GET", "/", hosts),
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
            middleware(&[]).admit(&request).err().map(|problem| problem.code())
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
        assert_eq!(refusal(&middleware, "GET", &path, &[host]), None);
        assert_eq!(
            refusal(&middleware, "GET", &format!("{path}p"), &[host]),
            Some(Code::UriTooLong)
        );
        let long = "v".repeat(HEADERS_BYTES_MAX);
        assert_eq!(
            refusal(&middleware, "GET", "/", &[host, ("x", &long)]),
            Some(Code::HeadersTooLarge)
        );
    }

    #[test]
    fn only_configured_origins_may_write() {
        let middleware = middleware(&["https://ok.example"]);
        let of = |origin| {
            refusal(&middleware, "PUT", "/kv/a", &[("host", "a:8001"), ("origin", origin)])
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
            let problem = middleware.admit(&request).unwrap_err();
            assert_eq!(problem.code(), Code::UnknownHost, "{method}");
            assert!(problem.detail().contains("host name evil.example"), "{}", problem.detail());
        }
    }

    #[test]
    fn same_origin_is_recognised_over_http_2() {
        let middleware = middleware(&[]);
        let of = |origin| {
            let mut request = request("PUT", "http://a:8001/kv/a", &[("origin", origin)]);
            *request.version_mut() = Version::HTTP_2;
            middleware.admit(&request).err().map(|p| p.code())
        };
        assert_eq!([of("http://a:8001"), of("http://b:8001")], [None, Some(Code::CrossSite)]);
    }

    #[tokio::test(start_paused = true)]
    async fn excess_requests_wait_and_are_rejected_except_probes() {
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
    }

    #[test]
    fn request_id_is_generated_when_missing_or_invalid() {
        let middleware = middleware(&[]);
        let of =
            |id: &str| middleware.ids.of(request("GET", "/", &[("x-request-id", id)]).headers());
        assert_eq!(of("abc-1"), "abc-1");
        assert_eq!(of("a b"), "000000000abc000000000001");
        assert_eq!(of(&"x".repeat(129)), "000000000abc000000000002");
        assert_eq!(middleware.ids.of(&HeaderMap::new()), "000000000abc000000000003");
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
        let named =
            request_trace(&request("GET", "/", &[("x-request-id", "abc-1")]), &id, None).unwrap();
        assert_eq!((named.request_id(), named.traceparent()), ("abc-1", None));
        let traced = request_trace(&none, &id, Some(&parent)).unwrap();
        assert_eq!(traced.traceparent(), parent.to_str().ok());
    }
}
