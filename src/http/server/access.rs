//! Authenticates and authorizes requests by their access token.
//!
//! Invariants:
//! - Any request that [`Permission::for_request`] does not recognize requires an administrator.
//! - Results are never filtered silently. A client that asks for more than it may see gets a 403.
//! - A token must stay valid for the whole request, including its body and a streamed response.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use a3_node::Node;
use a3_ports::metrics::{self, Counter, SeriesByName};
use a3_protocol::access::TokenRejection;
use a3_types::{AccessToken, Grants, WarningCause};
use axum::body::{Body, HttpBody};
use axum::http::{Method, Request, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use super::credentials::extract_token;
use super::sites::{is_browser, is_safe_method};
use super::token_usage::TokenCounters;
use crate::http::problem::{Code, Problem};
use crate::http::request::key::{key_bytes, raw_key};
use crate::http::request::parameter::PREFIX;
use crate::http::request::query::parameters;
use crate::http::request::sender::{TokenHolder, not_allowed_problem};
use crate::security::TokenSigner;

/// Maximum number of tokens in the cache of verified signatures.
const CACHED_TOKENS_MAX: usize = 1024;

metrics::table! {
    WITHOUT_TOKEN: Counter = "a3_http_requests_without_token_total",
        "Number of requests served without an access token because `HTTP_INSECURE` is set.";
}

parameters! {
    /// The only query parameter that affects which keys a request can access.
    PrefixParameter {
        prefix: Bytes = PREFIX, "The key prefix.";
    }
}

/// Extracts the `prefix` parameter from a query.
pub(super) fn prefix_from_query(query: Option<&str>) -> Option<Bytes> {
    PrefixParameter::read(query).0.prefix
}

/// The permission that a request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Permission<'a> {
    Public,
    /// Any token except a metrics-only one. The handler checks access to individual keys.
    AnyToken,
    Metrics,
    Read(Cow<'a, [u8]>),
    /// Reading all keys with this prefix.
    ReadPrefix(Cow<'a, [u8]>),
    Write(Cow<'a, [u8]>),
    Admin,
}

impl<'a> Permission<'a> {
    fn for_request(method: &Method, path: &'a str, query: Option<&str>) -> Self {
        // A CORS preflight cannot carry a token, and reveals nothing.
        if *method == Method::OPTIONS {
            return Self::Public;
        }

        let is_read = is_safe_method(method);
        if raw_key(path).is_some() {
            return match key_bytes(path) {
                Ok(key) if is_read => Self::Read(key),
                Ok(key) => Self::Write(key),
                // The handler will reject this key anyway.
                Err(_) => Self::AnyToken,
            };
        }

        let is_under = |prefix: &str| path.starts_with(prefix);
        match path {
            "/batch" | "/import" => Self::AnyToken,
            _ if !is_read => Self::Admin,
            "/" | "/livez" | "/readyz" | "/openapi.json" | "/docs" => Self::Public,
            _ if ["/console/", "/swagger-ui", "/problems/"].into_iter().any(is_under) => {
                Self::Public
            }
            "/metrics" => Self::Metrics,
            "/kv" | "/watch" | "/export" | "/traces" => {
                Self::ReadPrefix(prefix_from_query(query).unwrap_or_default().to_vec().into())
            }
            // With query parameters, the response may reveal any key, so require access to all
            // keys.
            "/cluster/convergence" if query.is_some() => Self::ReadPrefix(Cow::default()),
            "/hints" | "/tombstones" | "/cluster" => Self::AnyToken,
            _ if ["/cluster/", "/operations", "/traces/"].into_iter().any(is_under) => {
                Self::AnyToken
            }
            _ => Self::Admin,
        }
    }

    fn is_granted(&self, grants: &Grants) -> bool {
        match self {
            Self::Public => true,
            Self::AnyToken => grants.may_see_cluster(),
            Self::Metrics => grants.metrics || grants.admin,
            Self::Read(prefix) | Self::ReadPrefix(prefix) => grants.may_read(prefix),
            Self::Write(prefix) => grants.may_write(prefix),
            Self::Admin => grants.admin,
        }
    }

    /// What a token without this permission may not do.
    fn action(&self) -> &'static str {
        match self {
            Self::Public | Self::AnyToken => {
                "make this request, which requires the read, write or admin permission"
            }
            Self::Metrics => "read the metrics",
            Self::Read(_) => "read this key",
            Self::ReadPrefix(prefix) if prefix.is_empty() => "read all keys",
            Self::ReadPrefix(_) => "read all keys with this prefix",
            Self::Write(_) => "write this key",
            Self::Admin => "make this request, which requires the admin permission",
        }
    }
}

/// Verifies access tokens, enforces their permissions and tracks their usage.
pub(in crate::http) struct AccessCheck {
    signer: TokenSigner,
    node: Arc<Node>,
    /// Whether requests without a token are allowed, too.
    is_token_optional: bool,
    requests_without_token: Counter,
    /// The counters of each token name. Tokens of an unknown CA must not get here.
    usage: SeriesByName<TokenCounters>,
    /// Caches signature checks. It is keyed by the token's SHA-256, because comparing the secret
    /// itself would allow a timing attack.
    verified_tokens: Mutex<BTreeMap<Vec<u8>, Arc<AccessToken>>>,
}

impl AccessCheck {
    pub(in crate::http) fn new(
        signer: TokenSigner,
        node: Arc<Node>,
        is_token_optional: bool,
    ) -> Self {
        let without_token = metrics::counter(WITHOUT_TOKEN, &[]);
        Self {
            signer,
            node,
            is_token_optional,
            requests_without_token: without_token,
            usage: SeriesByName::new(TokenCounters::new),
            verified_tokens: Mutex::default(),
        }
    }

    /// Decodes a token. Returns `None` unless this cluster signed it.
    fn verify(&self, text: &str) -> Option<Arc<AccessToken>> {
        let sha256 = digest(&SHA256, text.as_bytes());
        if let Some(token) = self.verified_tokens.lock().get(sha256.as_ref()) {
            return Some(Arc::clone(token));
        }

        let token = Arc::new(self.signer.verify(text)?);
        let mut verified_tokens = self.verified_tokens.lock();
        if verified_tokens.len() >= CACHED_TOKENS_MAX {
            verified_tokens.clear();
        }
        verified_tokens.insert(sha256.as_ref().to_vec(), Arc::clone(&token));
        Some(token)
    }

    /// Authorizes a request. If the token's signature is valid, `holder` is set even when the
    /// request is rejected, so that the audit log can identify the client.
    pub(super) fn check(
        &self,
        request: &mut Request<Body>,
        holder: &mut Option<TokenHolder>,
    ) -> Result<(), Problem> {
        self.check_token(request, holder).map_err(|problem| {
            let may_use_basic =
                raw_key(request.uri().path()).is_some() && !is_browser(request.headers());
            if may_use_basic { problem.with_basic_challenge() } else { problem }
        })
    }

    fn check_token(
        &self,
        request: &mut Request<Body>,
        holder: &mut Option<TokenHolder>,
    ) -> Result<(), Problem> {
        let uri = request.uri();
        let permission = Permission::for_request(request.method(), uri.path(), uri.query());
        if permission == Permission::Public {
            return Ok(());
        }

        let token = match extract_token(request)? {
            Some(text) => self.verify(&text).ok_or_else(|| self.refuse_unverified(&text))?,
            // `/tokens` always requires a token. Otherwise, anyone could create one now and keep
            // their access after tokens become mandatory.
            None if self.is_token_optional && !uri.path().starts_with("/tokens") => {
                self.requests_without_token.increment(1);
                return Ok(());
            }
            None => return Err(Problem::from_code(Code::NeedsToken)),
        };

        let holder = holder.insert(TokenHolder(token));
        self.node
            .access()
            .check(&holder.0)
            .map_err(|reason| self.refuse_verified(holder, reason))?;
        if !permission.is_granted(&holder.0.grants) {
            return Err(not_allowed_problem(&holder.0, permission.action()));
        }

        request.extensions_mut().insert(holder.clone());
        if !request.body().is_end_stream() {
            let body = TokenCheckedBody {
                body: std::mem::take(request.body_mut()),
                node: Arc::clone(&self.node),
                token_holder: holder.clone(),
                counters: self.usage.get(&holder.0.name),
            };
            *request.body_mut() = Body::new(body);
        }
        Ok(())
    }

    fn refuse_verified(&self, holder: &TokenHolder, reason: TokenRejection) -> Problem {
        if let Some(cause) = reason.warning_cause() {
            self.record_refusal(&holder.0, cause);
        }
        holder.rejection_problem(reason)
    }

    /// Refuses a token whose signature is invalid. Its claims may be forged, so the refusal counts
    /// only if the list has a token with this ID whose signature can no longer be verified.
    fn refuse_unverified(&self, text: &str) -> Problem {
        let claims = TokenSigner::unverified_claims(text);
        let listed = claims.and_then(|claims| self.node.access().find_unrevoked(&claims.id));
        let Some(token) = listed.filter(|token| self.signer.has_retired_ca(token)) else {
            return Problem::invalid_token(
                "the access token was not issued by this cluster, or is incomplete",
            );
        };

        self.record_refusal(&token, WarningCause::TokenOfRetiredCa);
        Problem::invalid_token("the access token was signed by a CA that is no longer trusted")
    }

    fn record_refusal(&self, token: &AccessToken, cause: WarningCause) {
        self.usage.get(&token.name).refusals.increment(1);
        self.node.access().record_use(token, Some(cause));
    }

    /// Adds the request and the size of its response to the token's usage metrics.
    pub(super) fn record_usage(
        &self,
        holder: &TokenHolder,
        method: &Method,
        response: Response,
    ) -> Response {
        // Only the response tells whether the token had the permission, because some handlers check
        // that for each key. `check_token` has recorded all other refusals.
        if is_forbidden(&response) {
            self.record_refusal(&holder.0, WarningCause::TokenNotAllowed);
        } else if response.status() != StatusCode::UNAUTHORIZED {
            self.node.access().record_use(&holder.0, None);
        }

        let counters = self.usage.get(&holder.0.name);
        counters.requests.increment(1);
        if *method == Method::HEAD {
            return response;
        }

        if let Some(bytes) = response.body().size_hint().exact() {
            counters.bytes_sent.increment(bytes);
            return response;
        }

        let count = move |frame: Frame<Bytes>| {
            counters.bytes_sent.increment(data_bytes(&frame));
            frame
        };
        response.map(|body| Body::new(body.map_frame(count)))
    }

    /// Makes a long poll or a stream fail if the client's token expires or is revoked in the
    /// meantime.
    pub(super) fn enforce_token_validity(
        &self,
        holder: TokenHolder,
        response: Response,
    ) -> Response {
        let is_long_poll = response.extensions().get::<LongPollResponse>().is_some();
        if is_long_poll && let Err(reason) = self.node.access().check(&holder.0) {
            let mut response = holder.rejection_problem(reason).into_response();
            response.extensions_mut().insert(WaitedResponse);
            return response;
        }

        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let node = Arc::clone(&self.node);
        let rejection = async move { node.access().wait_until_invalid(&holder.0).await };
        response.map(|body| abort_on_rejection(rejection, body))
    }
}

/// Streams `body` until `rejection` resolves. The stream then ends with an error, so that the
/// client cannot mistake a truncated response for a complete one.
fn abort_on_rejection(
    rejection: impl Future<Output = TokenRejection> + Send + 'static,
    body: Body,
) -> Body {
    let state = Some((BodyStream::new(body), Box::pin(rejection)));
    let frames = stream::unfold(state, async |state| {
        let (mut body, mut rejection) = state?;
        tokio::select! {
            biased;
            reason = &mut rejection => Some((Err(axum::Error::new(reason)), None)),
            frame = body.next() => Some((frame?, Some((body, rejection)))),
        }
    });
    Body::new(StreamBody::new(frames))
}

fn data_bytes(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

/// A request body that fails once the client's token is no longer valid. Otherwise, a client could
/// send the headers before a revocation and decide what to write afterward.
struct TokenCheckedBody {
    body: Body,
    node: Arc<Node>,
    token_holder: TokenHolder,
    counters: Arc<TokenCounters>,
}

impl HttpBody for TokenCheckedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            self.counters.bytes_received.increment(data_bytes(frame));
        }
        match self.node.access().check(&self.token_holder.0) {
            Ok(()) => Poll::Ready(frame),
            Err(reason) => Poll::Ready(Some(Err(axum::Error::new(reason)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Marks the response to a batch in which at least one operation was denied because the access
/// token lacked permission.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct PartlyForbiddenBatch;

/// Whether the request, or a part of it, was denied for lack of permission.
pub(super) fn is_forbidden(response: &Response) -> bool {
    response.status() == StatusCode::FORBIDDEN
        || response.extensions().get::<PartlyForbiddenBatch>().is_some()
}

/// Marks the response to a request that has asked to wait, which is excluded from latency metrics.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct WaitedResponse;

/// Marks the response to a long poll, which is withheld if the token has ended in the meantime.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct LongPollResponse;

#[cfg(test)]
mod tests {
    use super::*;

    fn permission<'a>(method: &str, target: &'a str) -> Permission<'a> {
        let (path, query) = match target.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (target, None),
        };
        Permission::for_request(&method.parse().unwrap(), path, query)
    }

    #[test]
    fn permission_depends_on_the_key_or_prefix() {
        let orders = || Cow::from(b"orders/");
        assert_eq!(permission("GET", "/kv/orders%2F"), Permission::Read(orders()));
        assert_eq!(permission("HEAD", "/kv/orders/"), Permission::Read(orders()));
        for method in ["PUT", "PATCH", "DELETE"] {
            assert_eq!(permission(method, "/kv/orders/"), Permission::Write(orders()));
        }

        for path in ["/kv", "/watch", "/export"] {
            let with_prefix = format!("{path}?x=1&prefix=orders%2F&cursor=abc");
            assert_eq!(permission("GET", &with_prefix), Permission::ReadPrefix(orders()));
            assert_eq!(permission("GET", path), Permission::ReadPrefix(Cow::default()));
            let doubled = format!("{path}?prefix=orders%2F&prefix=");
            assert_ne!(permission("GET", &doubled), Permission::Public);
        }
    }

    #[test]
    fn unknown_requests_need_an_administrator() {
        for (method, path) in
            [("GET", "/new"), ("POST", "/cluster"), ("DELETE", "/hints"), ("GET", "/tokens")]
        {
            assert_eq!(permission(method, path), Permission::Admin, "{method} {path}");
        }
    }
}
