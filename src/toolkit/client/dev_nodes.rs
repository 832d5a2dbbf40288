//! Looks up the REST addresses of the nodes in a running `a3 dev` cluster.

use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::toolkit::client::credentials::use_dev_cluster;
use crate::toolkit::client::host::DEFAULT_ADDRESS;
use crate::toolkit::dev_control::marker::marked_clusters;
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::{
    DEV_DIR_ENV_VAR, find_cluster_dir, request_state, running_clusters,
};
use crate::toolkit::dev_control::state::DevState;
use crate::toolkit::{CliError, output};

/// How long a command without `--host` waits for `a3 dev` to list its nodes. The limit is needed
/// because `a3 dev` does not reply while it is starting up.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The most addresses to suggest for `A3_HOST`. Three allow for failover and still fit on a line.
pub(crate) const SUGGESTED_HOSTS_MAX: usize = 3;

/// Returns the address of a node in the cluster that [`find_cluster_dir`] locates.
///
/// # Errors
/// Fails if the node does not exist or is not running.
pub(crate) async fn address_of(node: u16) -> Result<String, CliError> {
    // The errors from `find_cluster_dir` suggest `--dir`, which only `a3 dev` commands accept, so
    // replace them with our own.
    let dir = find_cluster_dir().await.map_err(|error| match error {
        CliError::Usage(_) => CliError::Usage(format!(
            "more than one a3 dev is running, so n{node} is ambiguous; use its address from \
             a3 dev ls --dir DIR"
        )),
        _ => CliError::Unavailable(format!(
            "n{node} refers to an a3 dev node, but a3 dev is not running; start it, or use an \
             address such as localhost:8001"
        )),
    })?;
    use_dev_cluster(&dir);

    let state = request_state(&dir, &ControlRequest::Ls).await?;
    let reason = match state.node(node) {
        Ok(row) if row.pid.is_some() => return Ok(row.http_address.clone()),
        Ok(row) if row.has_left => {
            format!("n{node} has left the cluster; a3 dev ls lists the remaining nodes")
        }
        Ok(_) => format!("n{node} is not running; start it with a3 dev start {node}"),
        Err(_) => format!("a3 dev has no node n{node}; a3 dev ls lists its nodes"),
    };
    Err(CliError::Unavailable(reason))
}

/// Returns the addresses of the running nodes in the cluster selected by `A3_DEV_DIR`.
///
/// # Errors
/// Fails if that cluster is not running, so that the request cannot go to another one by accident.
pub(crate) async fn addresses_in_dir(dir: &Path) -> Result<Vec<String>, CliError> {
    let state = request_state(dir, &ControlRequest::Ls).await.map_err(|error| {
        CliError::Unavailable(format!("{error}; start it, unset {DEV_DIR_ENV_VAR}, or use --host"))
    })?;

    // If this cluster includes the default address, keep using `CLUSTER_CA` and `A3_TOKEN`, so that
    // a command authenticates the same way with or without `A3_DEV_DIR`.
    if let Some(addresses) = running_addresses(&state, DEFAULT_ADDRESS) {
        return Ok(addresses);
    }

    use_dev_cluster(dir);
    Ok(state.running_nodes().map(|row| row.http_address.clone()).collect())
}

/// Returns the addresses of the running nodes, if `address` belongs to one of this user's `a3 dev`
/// clusters that were started without `--dir`.
pub(crate) async fn addresses_of_cluster_at(address: &str) -> Option<Vec<String>> {
    let dirs = running_clusters(&std::env::temp_dir()).await.ok()?;
    let requests =
        dirs.iter().map(|dir| timeout(REPLY_TIMEOUT, request_state(dir, &ControlRequest::Ls)));
    let replies = join_all(requests).await;
    let mut clusters = replies.into_iter().filter_map(|reply| reply.ok()?.ok());
    clusters.find_map(|state| running_addresses(&state, address))
}

/// Warns if this user runs `a3 dev`, but not at `address`. On a shared machine, that address is
/// then likely to be someone else's.
///
/// The warning is printed once, however often the command retries. It is suppressed with `-o json`,
/// where stderr must contain only JSON.
pub(crate) fn warn_if_own_cluster_bypassed(address: &str) {
    static WARNING: Once = Once::new();

    let clusters = marked_clusters(&std::env::temp_dir());
    let Some(own_cluster) = clusters.first() else { return };
    if output::is_json_requested() || clusters.iter().flatten().any(|own| own == address) {
        return;
    }

    let hosts = own_cluster[..own_cluster.len().min(SUGGESTED_HOSTS_MAX)].join(",");
    let warning = format!(
        "a3: warning: using {address}, which is not part of your a3 dev cluster\n  \
         to use your own cluster: export A3_HOST={hosts}"
    );
    WARNING.call_once(|| output::print_note(&warning));
}

/// Returns the addresses of the running dev nodes, or `None` if `address` is not part of the dev
/// cluster. Such an address may belong to a production node that is down, and writes meant for that
/// node must not fail over to a test cluster.
fn running_addresses(state: &DevState, address: &str) -> Option<Vec<String>> {
    let has_address = state.nodes.iter().any(|row| row.http_address == address);
    has_address.then(|| state.running_nodes().map(|row| row.http_address.clone()).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn running_nodes_are_listed_only_if_the_address_belongs_to_their_cluster() {
        let row = |(state, node): (&str, u16)| {
            let http = format!("h:{node}");
            let row = json!({"node": node, "state": state, "http": http, "mesh": "",
                "data_dir": "", "log": "", "left": false});
            serde_json::from_value(row).unwrap()
        };
        let nodes = ["stopped", "paused", "running", "running"].into_iter().zip(1..).map(row);
        let state = DevState { nodes: nodes.collect(), ..DevState::default() };

        assert_eq!(running_addresses(&state, "h:1"), Some(vec!["h:3".into(), "h:4".into()]));
        assert_eq!(running_addresses(&state, "h:9"), None);
    }
}
