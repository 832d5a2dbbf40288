//! Checks that a member's advertised address really leads to its cluster.
//!
//! Members advertise the addresses that work in their own network. If the user reaches the cluster
//! through a tunnel or a mapped port, such an address may lead to a different cluster from here.

use serde::Deserialize;

use super::{Client, Host};
use crate::toolkit::CliError;

/// The part of a node's index page that identifies its cluster.
#[derive(Deserialize)]
struct Index {
    /// `None` if the node has not joined a cluster yet.
    cluster_id: Option<String>,
}

impl Client {
    /// Checks that the server at `host` is not a stranger to the cluster with the ID `expected`.
    ///
    /// # Errors
    /// Fails if the server does not respond, rejects our token or belongs to another cluster.
    pub(crate) async fn check_membership(
        &self,
        host: &Host,
        expected: &str,
    ) -> Result<(), CliError> {
        let response = self.get(host, "/").await?;
        if response.status == 401 {
            return Err(CliError::Unavailable(format!(
                "{host}: this node needs other credentials"
            )));
        }

        // A node that is starting or overloaded may be unable to name its cluster. Let it pass, so
        // that the caller's own request finds out what is wrong.
        match serde_json::from_slice(&response.body) {
            Ok(Index { cluster_id: Some(actual) }) => check_cluster_id(host, &actual, expected),
            _ => Ok(()),
        }
    }
}

/// Fails unless the cluster ID that `host` has reported is the expected one.
pub(crate) fn check_cluster_id(host: &Host, actual: &str, expected: &str) -> Result<(), CliError> {
    if actual == expected {
        return Ok(());
    }
    Err(CliError::Unavailable(format!("{host}: from here, this address leads to another cluster")))
}
