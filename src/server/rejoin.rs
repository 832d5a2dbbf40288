//! A former member with `REJOIN`. An orchestrator restarts every process that exits, and keeps its
//! directory for a later scale-up. So the node that has just left stays idle until it is stopped.
//! A start then means that it is wanted again, and it joins as a new node. So does a node that was
//! removed while it was away.

use a3_node::Node;
use a3_node::topology::bootstrap::BootstrapError;
use a3_protocol::topology::bootstrap::BootstrapConflict;
use tokio_util::sync::CancellationToken;

use super::{Ended, ServeError, listen};
use crate::config::Config;
use crate::http;
use crate::system::SystemEntropy;

const IDLE: &str =
    "this node has left its cluster, and may be stopped. At its next start, it joins again\n";

/// Whether the node ends because it is no member any more, and is to join again.
pub(super) fn applies(config: &Config, ended: &Result<Ended, ServeError>) -> bool {
    let Err(ServeError::Founding(BootstrapError::Stop(conflict))) = ended else { return false };
    config.rejoin && matches!(conflict, BootstrapConflict::Removed { .. })
}

/// Returns how the process ends, after the node has ended that way and its store is closed.
pub(super) async fn follow(
    ended: Result<Ended, ServeError>,
    config: &Config,
    node: &Node,
    stop: &CancellationToken,
) -> Result<Ended, ServeError> {
    match node.was_transient() {
        _ if !applies(config, &ended) => ended,
        true => idle(config, stop).await,
        false => start_anew(config),
    }
}

/// Answers only the probe of liveness, until a stop request.
async fn idle(config: &Config, stop: &CancellationToken) -> Result<Ended, ServeError> {
    let listener = listen("REST", config.http_listen()).await?;
    tracing::info!(node = %config.node, "{}", IDLE.trim_end());
    stop.run_until_cancelled(http::serve_idle(listener, IDLE)).await;
    Ok(Ended::Stopped)
}

/// Prepares the directory for a start as a new node.
fn start_anew(config: &Config) -> Result<Ended, ServeError> {
    let old = a3_storage::forget_cluster(&config.data_dir, &SystemEntropy::default())?;
    tracing::warn!(
        "{} had left its cluster, and joins as a new node. If it was removed while it was down, \
         its old database may have the last copies of keys. To read them: a3 export --backup {}",
        config.node,
        old.display()
    );
    Ok(Ended::StartAgain)
}
