//! Ensures that a request is served by the intended cluster, and that its response comes from a
//! node.
//!
//! A proxy may answer by itself, with a sign-in page or with its own 404. Such a response must not
//! pass for a value, a missing key or a failed condition. The client packages apply the same rule.

use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Method, Request};

use super::test_clusters::{self, TEST_CLUSTER_ID_VARIABLE};
use super::{Host, build_request};
use crate::rest::problem::A3_CLUSTER;
use crate::toolkit::CliError;

/// The status with which a node refuses a request that names another cluster.
const MISDIRECTED: u16 = 421;

/// One attempt to send a request to one address.
pub(super) struct Call<'a> {
    pub(super) method: &'a Method,
    pub(super) host: &'a Host,
    pub(super) address: &'a str,
    pub(super) path: &'a str,
}

impl Call<'_> {
    /// Builds the request. If only some clusters may serve it, it names them.
    pub(super) fn request<B>(
        &self,
        mut headers: HeaderMap,
        body: B,
    ) -> Result<Request<B>, CliError> {
        if let Some(ids) = self.test_cluster_ids().or_else(|| self.host.pinned_cluster()) {
            let value = HeaderValue::try_from(ids).map_err(|_| {
                CliError::Configuration(format!("{TEST_CLUSTER_ID_VARIABLE} must list cluster IDs"))
            })?;
            headers.insert(A3_CLUSTER, value);
        }
        build_request(self.method.clone(), self.address, self.path, headers, body)
    }

    /// # Errors
    /// Fails if the response would pass for a result although no node sent it, or if the node
    /// refused a test's write.
    pub(super) fn check_response(&self, status: u16, headers: &HeaderMap) -> Result<(), CliError> {
        // A proxy's other errors, such as a 502, are handled like those of a node.
        let looks_like_result = status < 400 || matches!(status, 404 | 405 | 412 | 501);
        if looks_like_result && !self.is_from_node(status, headers) {
            return Err(self.wrong_address_error(status));
        }

        let is_wrong_cluster = status == MISDIRECTED && headers.contains_key(A3_CLUSTER);
        if is_wrong_cluster && self.test_cluster_ids().is_some() {
            return Err(test_clusters::refusal(self.address));
        }
        Ok(())
    }

    /// Returns the only clusters that may serve this call, if it is a write during tests.
    fn test_cluster_ids(&self) -> Option<String> {
        if self.method.is_safe() || self.host.is_explicit() { None } else { test_clusters::ids() }
    }

    /// Returns the path without the query, if the call is about a single key.
    fn key_path(&self) -> Option<&str> {
        self.path.split('?').next().filter(|path| path.starts_with("/kv/"))
    }

    fn is_from_node(&self, status: u16, headers: &HeaderMap) -> bool {
        // Every response of a node has this header, but so do those of some other servers.
        if !headers.contains_key("x-request-id") {
            return false;
        }

        let content_type = headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        if status >= 400 {
            content_type.starts_with(b"application/problem+json")
        } else if self.key_path().is_some() {
            headers.contains_key("a3-version")
        } else {
            status < 300 && !content_type.starts_with(b"text/html")
        }
    }

    fn wrong_address_error(&self, status: u16) -> CliError {
        let has_encoded_slash = self.key_path().is_some_and(|path| path.contains("%2F"));
        let advice = if has_encoded_slash && status == 404 {
            "a proxy may reject the %2F in this key's path; Apache needs `AllowEncodedSlashes \
             NoDecode` and `nocanon`"
        } else {
            "check the address, and whether a proxy or a sign-in page answers instead of a node"
        };

        let address = self.address;
        CliError::Failed(format!(
            "{address} is not the API of a3.store (status {status})\n  {advice}"
        ))
    }
}
