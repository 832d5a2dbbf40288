//! A node that started alone, and is then asked to form a cluster with others. Two clusters cannot
//! be merged, so all such nodes but one need an empty data directory.

use a3_node::topology::bootstrap::BootstrapError;
use a3_ports::Store;
use a3_protocol::topology::bootstrap::BootstrapConflict;

use super::ServeError;
use crate::config::Config;

/// Returns the error of a failed start. It names the way out if the node is a cluster of its own.
pub(super) async fn explain(
    error: BootstrapError,
    config: &Config,
    store: &dyn Store,
) -> ServeError {
    if let BootstrapError::Stop(BootstrapConflict::Foreign { there, .. }) = &error
        && let Ok(Some(topology)) = store.topology().await
        && topology.members.len() == 1
    {
        let (node, dir) = (config.node, config.data_dir.display());
        return ServeError::Alone(format!(
            "{node} is a cluster of its own from an earlier start, and the node at {there} belongs \
             to another cluster. Clusters cannot be merged.\nTo join the other nodes, {node} needs \
             an empty data directory. Move {dir} aside, or set another DATA_DIR. Then start {node} \
             again. a3 export --backup reads the keys in its old a3.db, for a3 import."
        ));
    }
    error.into()
}

/// Warns the only member of a cluster if its settings ask for more.
pub(super) fn warn_of_cluster_size(config: &Config) {
    if config.cluster_size > 1 {
        tracing::warn!(
            "CLUSTER_SIZE={} has no effect: {} is a cluster of its own from an earlier start, with \
             its data in {}. Other nodes can join it, but only with empty data directories",
            config.cluster_size,
            config.node,
            config.data_dir.display()
        );
    }
}
