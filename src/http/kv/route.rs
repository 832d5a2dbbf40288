//! Routing hints. A client that sends `A3-Route: true` learns which node it should contact next
//! time to save a network hop.
//!
//! The hints contain node names rather than addresses. That way, a client sends its token only to
//! addresses that its user has configured, and proxies do not have to rewrite anything.

use a3_node::Node;
use a3_types::Key;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;

use crate::http::request::key::key_from_path;

static A3_ROUTE: HeaderName = HeaderName::from_static("a3-route");
static A3_NODE: HeaderName = HeaderName::from_static("a3-node");
static A3_HOME: HeaderName = HeaderName::from_static("a3-home");

pub(in crate::http) struct RouteHintRequest {
    key: Key,
    is_read: bool,
}

impl RouteHintRequest {
    pub(in crate::http) fn from_request(request: &Request) -> Option<Self> {
        if request.headers().get(&A3_ROUTE)? != "true" {
            return None;
        }
        let key = key_from_path(request.uri().path()).ok()?;

        // OPTIONS is excluded because it does not require a token.
        match request.method().as_str() {
            "GET" | "HEAD" => Some(Self { key, is_read: true }),
            "PUT" | "PATCH" | "DELETE" => Some(Self { key, is_read: false }),
            _ => None,
        }
    }

    /// Adds the routing hint headers, but only if the request reached the replicas. A request that
    /// was rejected earlier may come from an unauthenticated client, which must not see the hint.
    pub(in crate::http) fn add_hint(&self, node: &Node, response: &mut Response) {
        if is_replica_result(response.status())
            && let Some((me, home)) = node.route(&self.key, self.is_read)
        {
            for (name, node) in [(&A3_NODE, me), (&A3_HOME, home)] {
                if let Ok(value) = HeaderValue::try_from(node.to_string()) {
                    response.headers_mut().insert(name.clone(), value);
                }
            }
        }
    }
}

/// Whether this status reports a result from the replicas, as opposed to a rejection or a failure.
pub(in crate::http) fn is_replica_result(status: StatusCode) -> bool {
    status.is_success()
        || [StatusCode::NOT_MODIFIED, StatusCode::NOT_FOUND, StatusCode::PRECONDITION_FAILED]
            .contains(&status)
}
