//! Tells a client where its next request for a key saves a hop, if it asks with `A3-Route: true`.
//!
//! The response names nodes, and no addresses. A client thus sends its token only to addresses that
//! its user has chosen, and proxies need no rewriting.

use a3_node::Node;
use a3_types::Key;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;

use crate::http::request::key::key_of_path;

static A3_ROUTE: HeaderName = HeaderName::from_static("a3-route");
static A3_NODE: HeaderName = HeaderName::from_static("a3-node");
static A3_HOME: HeaderName = HeaderName::from_static("a3-home");

pub(in crate::http) struct RouteQuestion {
    key: Key,
    is_read: bool,
}

impl RouteQuestion {
    pub(in crate::http) fn of(request: &Request) -> Option<Self> {
        request.headers().get(&A3_ROUTE).filter(|value| *value == "true")?;
        let key = key_of_path(request.uri().path()).ok()?;
        // Not OPTIONS, which needs no token.
        match request.method().as_str() {
            "GET" | "HEAD" => Some(Self { key, is_read: true }),
            "PUT" | "PATCH" | "DELETE" => Some(Self { key, is_read: false }),
            _ => None,
        }
    }

    /// Adds the headers to a response that the replicas have decided. Others may go to a stranger.
    pub(in crate::http) fn answer(&self, node: &Node, response: &mut Response) {
        if is_decided(response.status())
            && let Some((me, home)) = node.route(&self.key, self.is_read)
        {
            for (name, node) in [(&A3_NODE, me), (&A3_HOME, home)] {
                let value = HeaderValue::try_from(node.to_string());
                response.headers_mut().extend(value.map(|value| (name.clone(), value)));
            }
        }
    }
}

/// Whether the replicas have decided a response with this status.
pub(in crate::http) fn is_decided(status: StatusCode) -> bool {
    status.is_success()
        || [StatusCode::NOT_MODIFIED, StatusCode::NOT_FOUND, StatusCode::PRECONDITION_FAILED]
            .contains(&status)
}
