//! Implements `REJOIN`, for nodes that run under an orchestrator.
//!
//! An orchestrator restarts any process that exits, so a node that has just left its cluster stays
//! idle until it is stopped. The orchestrator keeps the data directory. If it starts the node again
//! later, we assume that the cluster is being scaled up, and the node joins as a new member. A node
//! that was removed while it was down also joins as a new member.

use a3_node::Node;
use tokio_util::sync::CancellationToken;

use super::{ServeError, ShutdownReason, listen};
use crate::config::Config;
use crate::http;
use crate::system::SystemEntropy;

const IDLE_MESSAGE: &str =
    "this node has left its cluster and can be stopped. It will rejoin the next time it starts\n";

/// Whether the node stopped because it is no longer a member, and is configured to rejoin.
pub(super) fn should_rejoin(config: &Config, outcome: &Result<ShutdownReason, ServeError>) -> bool {
    config.rejoin && outcome.as_ref().is_err_and(ServeError::is_removal)
}

/// If the node is no longer a member and `REJOIN` is set, either idles until stopped or prepares to
/// restart as a new node. Otherwise, returns `outcome` unchanged. The store must already be closed.
pub(super) async fn after_shutdown(
    outcome: Result<ShutdownReason, ServeError>,
    config: &Config,
    node: &Node,
    stop: &CancellationToken,
) -> Result<ShutdownReason, ServeError> {
    if !should_rejoin(config, &outcome) {
        return outcome;
    }

    let witnessed_removal = node.was_joining_or_leaving();
    if witnessed_removal { idle(config, stop).await } else { restart_as_new_node(config) }
}

/// Serves only the liveness probe until the process is asked to stop.
async fn idle(config: &Config, stop: &CancellationToken) -> Result<ShutdownReason, ServeError> {
    let listener = listen("REST", config.http_listen()).await?;
    tracing::info!(node = %config.node, "{}", IDLE_MESSAGE.trim_end());
    stop.run_until_cancelled(http::serve_idle(listener, IDLE_MESSAGE)).await;
    Ok(ShutdownReason::Stopped)
}

/// Resets the data directory so that the next process joins as a new node.
fn restart_as_new_node(config: &Config) -> Result<ShutdownReason, ServeError> {
    let old_database = a3_storage::forget_cluster(&config.data_dir, &SystemEntropy::default())?;
    tracing::warn!(
        "{} is no longer a member, so it is joining as a new node. If it was removed while it was \
         down, its old database may hold the only copies of some keys. To read them: a3 export \
         --backup {}",
        config.node,
        old_database.display()
    );
    Ok(ShutdownReason::Restart)
}
