//! Error messages for a node that once formed a single-node cluster and is now configured to run
//! with other nodes. Clusters cannot be merged, so only one of the nodes can keep its data
//! directory.

use a3_node::topology::bootstrap::BootstrapError;
use a3_ports::Store;
use a3_protocol::topology::bootstrap::BootstrapConflict;

use super::ServeError;
use crate::config::Config;

/// Converts a bootstrap error, adding advice if the node already formed a single-node cluster.
pub(super) async fn explain_error(
    error: BootstrapError,
    config: &Config,
    store: &dyn Store,
) -> ServeError {
    if let BootstrapError::Stop(BootstrapConflict::Foreign { there, .. }) = &error
        && let Ok(Some(topology)) = store.topology().await
        && topology.members.len() == 1
    {
        let node = config.node;
        let dir = config.data_dir.display();
        return ServeError::Alone(format!(
            "{node} formed a single-node cluster on an earlier run, and the node at {there} \
             belongs to another cluster. Clusters cannot be merged.\nTo join the other nodes, \
             {node} needs an empty data directory. Move {dir} aside, or set another DATA_DIR. Then \
             start {node} again. To keep its keys, run a3 export --backup on the old a3.db, then \
             a3 import."
        ));
    }

    error.into()
}

/// Warns if the sole member of a cluster is configured to bootstrap a larger one.
pub(super) fn warn_if_cluster_size_ignored(config: &Config) {
    if config.cluster_size > 1 {
        tracing::warn!(
            "CLUSTER_SIZE={} has no effect: {} formed a single-node cluster on an earlier run, \
             with its data in {}. Other nodes can join it, but only with empty data directories",
            config.cluster_size,
            config.node,
            config.data_dir.display()
        );
    }
}
