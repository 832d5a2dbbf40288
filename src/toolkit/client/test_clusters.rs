//! Keeps a command that runs during tests from changing any cluster but a test cluster.
//!
//! `A3_HOST` cannot do that alone, because a `.env` file or an older process may bring back the
//! address of real data. So each write names the test clusters, and any other cluster refuses it.
//! The client packages follow the same rule.

use crate::toolkit::CliError;

/// Lists the IDs of the clusters that tests may write to, separated by commas.
pub(crate) const TEST_CLUSTER_ID_VARIABLE: &str = "A3_TEST_CLUSTER_ID";
/// The value of that variable while tests are running, but no test cluster is.
const NO_CLUSTER: &str = "none";

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the IDs of the clusters that may be written to, or `None` unless tests are running.
pub(super) fn ids() -> Option<String> {
    // Playwright starts its web server before any code that could start a test cluster.
    variable(TEST_CLUSTER_ID_VARIABLE)
        .or_else(|| variable("PLAYWRIGHT_TEST").map(|_| NO_CLUSTER.to_owned()))
}

/// Returns the error for a write that the node at `address` has refused.
pub(super) fn refusal(address: &str) -> CliError {
    CliError::Failed(format!(
        "refusing to write to {address} during tests, because it is not a test cluster\n  \
         run the tests with `a3 dev -- COMMAND` and leave A3_HOST as it sets it, or pass --host"
    ))
}
