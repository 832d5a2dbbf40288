//! Keeps a command that runs during tests from changing any cluster but a test cluster.
//!
//! `A3_HOST` cannot do that alone, because a `.env` file or an older process may bring back the
//! address of real data. The client packages follow the same rule.

use a3_storage::read_identity;
use a3_types::ClusterId;
use http_body_util::Full;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue};

use super::membership::Index;
use super::{Client, Host, RESPONSE_TIMEOUT, build_request, with_timeout};
use crate::rest::problem::A3_CLUSTER;
use crate::toolkit::CliError;
use crate::toolkit::dev_control::socket::{UNLISTED_DIR_PREFIX, dir_from_env};

/// Lists the IDs of the clusters that tests may write to, separated by commas.
pub(crate) const TEST_CLUSTER_ID_VARIABLE: &str = "A3_TEST_CLUSTER_ID";
/// The value of that variable while tests are running, but no test cluster is.
const NO_CLUSTER: &str = "none";

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn is_under_playwright() -> bool {
    // Older versions mark their web server only with these three settings.
    let marks = [("BROWSER", "none"), ("FORCE_COLOR", "1"), ("DEBUG_COLORS", "1")];
    variable("PLAYWRIGHT_TEST").is_some()
        || marks.into_iter().all(|(name, value)| variable(name).as_deref() == Some(value))
}

/// Returns `None` unless tests are running.
fn test_cluster_ids() -> Option<String> {
    // Playwright starts its web server before any code that could start a test cluster.
    let ids = variable(TEST_CLUSTER_ID_VARIABLE)
        .or_else(|| is_under_playwright().then(|| NO_CLUSTER.to_owned()))?;

    match temporary_cluster_id() {
        Some(id) => Some(format!("{ids},{id}")),
        None => Some(ids),
    }
}

/// Returns the ID of the temporary cluster in `A3_DEV_DIR`. The test clusters of the packages up to
/// release 0.12.0 are missing from [`TEST_CLUSTER_ID_VARIABLE`].
fn temporary_cluster_id() -> Option<ClusterId> {
    let dir = dir_from_env()?;
    if !dir.file_name()?.to_str()?.starts_with(UNLISTED_DIR_PREFIX) {
        return None;
    }
    read_identity(&dir.join("node1")).ok()??.cluster
}

impl Client {
    /// Returns the headers for a request to `address`. During tests, those of a write name the test
    /// clusters, unless the user has passed `--host`.
    ///
    /// # Errors
    /// Fails if the request must not be sent, or if the node does not respond.
    pub(super) async fn confine_to_test_clusters(
        &self,
        method: &Method,
        host: &Host,
        address: &str,
        mut headers: HeaderMap,
    ) -> Result<HeaderMap, CliError> {
        if method.is_safe() || host.is_explicit() {
            return Ok(headers);
        }
        let Some(ids) = test_cluster_ids() else { return Ok(headers) };

        // Asking first also protects nodes up to release 0.12.0, which ignore the header.
        if let Some(actual) = self.cluster_at(host, address).await?
            && !ids.split(',').any(|id| id == actual)
        {
            return Err(CliError::Failed(format!(
                "refusing to write to {address} during tests, because it is not a test cluster\n  \
                 run the tests with `a3 dev -- COMMAND` and leave A3_HOST as it sets it, or pass \
                 --host"
            )));
        }

        let value = HeaderValue::try_from(ids).map_err(|_| {
            CliError::Configuration(format!("{TEST_CLUSTER_ID_VARIABLE} must list cluster IDs"))
        })?;
        headers.insert(A3_CLUSTER, value);
        Ok(headers)
    }

    /// Returns `None` if the response does not name a cluster.
    async fn cluster_at(&self, host: &Host, address: &str) -> Result<Option<String>, CliError> {
        let request = build_request(Method::GET, address, "/", HeaderMap::new(), Full::default())?;
        let response = with_timeout(RESPONSE_TIMEOUT, host, self.exchange(address, request))
            .await
            // The write itself has not been sent, so its outcome is not in doubt.
            .map_err(|error| CliError::Unreachable(error.to_string()))?;

        let index: Option<Index> = serde_json::from_slice(&response.body).ok();
        Ok(index.and_then(|index| index.cluster_id))
    }
}
