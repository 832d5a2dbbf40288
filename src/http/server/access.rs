//! Decides by its access token whether a request may continue.
//!
//! Invariants:
//! - A request that [`Needed::of`] does not know needs the permission of an administrator.
//! - Nothing is filtered in silence. A client that may not see all that it asks for gets a 403.
//! - A token counts only while it is valid: also for the body of a request, and for a stream.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use a3_node::Node;
use a3_ports::metrics::{self, Counter};
use a3_types::{AccessToken, Grants};
use axum::body::{Body, HttpBody};
use axum::http::{Method, Request};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};

use super::credentials::token_of;
use super::sites::{is_browser, is_safe};
use super::token_usage::{TokenCounters, TokenUsage};
use crate::http::problem::{Code, Problem};
use crate::http::request::key::{key_bytes, raw_key};
use crate::http::request::parameter::PREFIX;
use crate::http::request::query::parameters;
use crate::http::request::sender::{TokenHolder, not_allowed};
use crate::security::TokenSigner;

/// Maximum number of tokens whose signature is remembered.
const VERIFIED_MAX: usize = 1024;

metrics::table! {
    WITHOUT_TOKEN: Counter = "a3_http_requests_without_token_total",
        "Requests served without an access token because `HTTP_INSECURE` is set.";
}

parameters! {
    /// The one parameter that decides which keys a request concerns.
    PrefixParameter {
        prefix: Bytes = PREFIX, "The first bytes of the keys.";
    }
}

/// Returns the parameter `prefix` of a query.
pub(super) fn prefix_of(query: Option<&str>) -> Option<Bytes> {
    PrefixParameter::read(query).0.prefix
}

/// The permission that a request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Needed<'a> {
    Nothing,
    /// Any token, except one that is only for metrics. Handlers check each key by themselves.
    Any,
    Metrics,
    /// Reading all keys with this prefix.
    Read(Cow<'a, [u8]>),
    Write(Cow<'a, [u8]>),
    Admin,
}

impl<'a> Needed<'a> {
    fn of(method: &Method, path: &'a str, query: Option<&str>) -> Self {
        let is_read = is_safe(method);
        // A preflight has no headers of its own, and learns nothing.
        if *method == Method::OPTIONS {
            return Self::Nothing;
        }
        if raw_key(path).is_some() {
            return match key_bytes(path) {
                Ok(key) if is_read => Self::Read(key),
                Ok(key) => Self::Write(key),
                // The handler rejects the same key.
                Err(_) => Self::Any,
            };
        }
        let is_below = |folder: &str| path.starts_with(folder);
        match path {
            "/batch" | "/import" => Self::Any,
            _ if !is_read => Self::Admin,
            "/" | "/livez" | "/readyz" | "/openapi.json" | "/docs" => Self::Nothing,
            _ if ["/console/", "/swagger-ui", "/problems/"].into_iter().any(is_below) => {
                Self::Nothing
            }
            "/metrics" => Self::Metrics,
            "/kv" | "/watch" | "/export" | "/traces" => {
                Self::Read(prefix_of(query).unwrap_or_default().to_vec().into())
            }
            // With parameters, this names keys.
            "/cluster/convergence" if query.is_some() => Self::Read(Cow::default()),
            "/hints" | "/tombstones" | "/cluster" => Self::Any,
            _ if ["/cluster/", "/operations", "/traces/"].into_iter().any(is_below) => Self::Any,
            _ => Self::Admin,
        }
    }

    fn is_granted(&self, grants: &Grants) -> bool {
        match self {
            Self::Nothing => true,
            Self::Any => grants.may_see_cluster(),
            Self::Metrics => grants.metrics || grants.admin,
            Self::Read(prefix) => grants.may_read(prefix),
            Self::Write(prefix) => grants.may_write(prefix),
            Self::Admin => grants.admin,
        }
    }
}

/// Checks the tokens of requests.
pub(in crate::http) struct AccessCheck {
    signer: TokenSigner,
    node: Arc<Node>,
    /// Whether requests without a token are allowed, too.
    is_optional: bool,
    without_token: Counter,
    usage: TokenUsage,
    /// The tokens whose signature was checked, by the SHA-256 of their text. Searching for the text
    /// itself would take longer the more of it is right.
    verified: Mutex<BTreeMap<Vec<u8>, Arc<AccessToken>>>,
}

impl AccessCheck {
    pub(in crate::http) fn new(signer: TokenSigner, node: Arc<Node>, is_optional: bool) -> Self {
        let without_token = metrics::counter(WITHOUT_TOKEN, &[]);
        Self {
            signer,
            node,
            is_optional,
            without_token,
            usage: TokenUsage::new(),
            verified: Mutex::default(),
        }
    }

    /// Returns the token in a text, if this cluster has signed it.
    fn verify(&self, text: &str) -> Option<Arc<AccessToken>> {
        let sha256 = digest(&SHA256, text.as_bytes());
        if let Some(token) = self.verified.lock().get(sha256.as_ref()) {
            return Some(Arc::clone(token));
        }
        let token = Arc::new(self.signer.verify(text)?);
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(sha256.as_ref().to_vec(), Arc::clone(&token));
        Some(token)
    }

    /// Checks a request. Sets `holder` if this cluster's CA has signed the token, even if it is
    /// rejected. The audit log names that client, too.
    pub(super) fn check(
        &self,
        request: &mut Request<Body>,
        holder: &mut Option<TokenHolder>,
    ) -> Result<(), Problem> {
        self.check_token(request, holder).map_err(|problem| {
            let is_tool = raw_key(request.uri().path()).is_some() && !is_browser(request.headers());
            if is_tool { problem.offer_basic() } else { problem }
        })
    }

    fn check_token(
        &self,
        request: &mut Request<Body>,
        holder: &mut Option<TokenHolder>,
    ) -> Result<(), Problem> {
        let uri = request.uri();
        let needed = Needed::of(request.method(), uri.path(), uri.query());
        if needed == Needed::Nothing {
            return Ok(());
        }
        let token = match token_of(request)? {
            Some(text) => self.verify(&text).ok_or_else(|| {
                Problem::invalid_token(
                    "the access token was not issued by this cluster, or is incomplete",
                )
            })?,
            // A new token would still be valid once all requests need one.
            None if self.is_optional && !uri.path().starts_with("/tokens") => {
                self.without_token.increment(1);
                return Ok(());
            }
            None => return Err(Problem::of(Code::NeedsToken)),
        };
        let holder = holder.insert(TokenHolder(token));
        self.node.access().check(&holder.0).map_err(|why| holder.rejected(why))?;
        if !needed.is_granted(&holder.0.grants) {
            return Err(not_allowed(&holder.0));
        }
        request.extensions_mut().insert(holder.clone());
        if !request.body().is_end_stream() {
            let (body, node) = (std::mem::take(request.body_mut()), Arc::clone(&self.node));
            let (counters, holder) = (self.usage.of(&holder.0.name), holder.clone());
            *request.body_mut() = Body::new(CheckedBody { body, node, holder, counters });
        }
        Ok(())
    }

    /// Counts a request and the body of its response for the token's name.
    pub(super) fn count(
        &self,
        holder: &TokenHolder,
        method: &Method,
        response: Response,
    ) -> Response {
        let counters = self.usage.of(&holder.0.name);
        counters.requests.increment(1);
        if *method == Method::HEAD {
            return response;
        }
        if let Some(bytes) = response.body().size_hint().exact() {
            counters.sent.increment(bytes);
            return response;
        }
        let count = move |frame: Frame<Bytes>| {
            counters.sent.increment(data_bytes(&frame));
            frame
        };
        response.map(|body| Body::new(body.map_frame(count)))
    }

    /// Limits a response to the time in which the token of its client is valid.
    ///
    /// A stream then ends with an error, so that the client does not take it for complete.
    pub(super) fn limit(&self, holder: TokenHolder, response: Response) -> Response {
        let is_long_poll = response.extensions().get::<LongPolled>().is_some();
        if is_long_poll && let Err(why) = self.node.access().check(&holder.0) {
            let mut response = holder.rejected(why).into_response();
            response.extensions_mut().insert(LongPolled);
            return response;
        }
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let node = Arc::clone(&self.node);
        let ended = Box::pin(async move { node.access().ended(&holder.0).await });
        response.map(|body| {
            let frames = Some((BodyStream::new(body), ended));
            Body::new(StreamBody::new(stream::unfold(frames, async |frames| {
                let (mut body, mut ended) = frames?;
                tokio::select! {
                    biased;
                    why = &mut ended => Some((Err(axum::Error::new(why)), None)),
                    frame = body.next() => Some((frame?, Some((body, ended)))),
                }
            })))
        })
    }
}

fn data_bytes(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

/// The body of a request, which fails when the token of its client is no longer valid. Otherwise a
/// client could send the head before a revocation, and decide afterwards what to write.
struct CheckedBody {
    body: Body,
    node: Arc<Node>,
    holder: TokenHolder,
    counters: Arc<TokenCounters>,
}

impl HttpBody for CheckedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            self.counters.received.increment(data_bytes(frame));
        }
        match self.node.access().check(&self.holder.0) {
            Ok(()) => Poll::Ready(frame),
            Err(why) => Poll::Ready(Some(Err(axum::Error::new(why)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Marks the response to a batch of which an operation was refused.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct RefusedInPart;

/// Marks the response to a long poll. Its duration says nothing about the node.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct LongPolled;

#[cfg(test)]
mod tests {
    use super::*;

    fn needed<'a>(method: &str, target: &'a str) -> Needed<'a> {
        let (path, query) = match target.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (target, None),
        };
        Needed::of(&method.parse().unwrap(), path, query)
    }

    #[test]
    fn permission_depends_on_the_key_or_prefix() {
        let orders = || Cow::from(b"orders/");
        assert_eq!(needed("GET", "/kv/orders%2F"), Needed::Read(orders()));
        assert_eq!(needed("HEAD", "/kv/orders/"), Needed::Read(orders()));
        for method in ["PUT", "PATCH", "DELETE"] {
            assert_eq!(needed(method, "/kv/orders/"), Needed::Write(orders()));
        }
        for path in ["/kv", "/watch", "/export"] {
            let with_prefix = format!("{path}?x=1&prefix=orders%2F&cursor=abc");
            assert_eq!(needed("GET", &with_prefix), Needed::Read(orders()));
            assert_eq!(needed("GET", path), Needed::Read(Cow::default()));
            let doubled = format!("{path}?prefix=orders%2F&prefix=");
            assert_ne!(needed("GET", &doubled), Needed::Nothing);
        }
    }

    #[test]
    fn unknown_requests_need_an_administrator() {
        for (method, path) in
            [("GET", "/new"), ("POST", "/cluster"), ("DELETE", "/hints"), ("GET", "/tokens")]
        {
            assert_eq!(needed(method, path), Needed::Admin, "{method} {path}");
        }
    }
}
