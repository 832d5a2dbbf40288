//! The REST addresses of a running `a3 dev`, for the commands that send requests to its nodes.

use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::client::credentials::use_dev_cluster;
use crate::cli::client::host::DEFAULT_ADDRESS;
use crate::cli::dev_control::request::ControlRequest;
use crate::cli::dev_control::socket::{DIR_VARIABLE, ask, find};
use crate::cli::dev_control::state::DevState;

/// How long a command without `--host` waits for `a3 dev`, which does not reply while it starts.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the address of a node of the cluster that [`find`] returns.
///
/// # Errors
/// If there is no such node, or it has no process.
pub(in crate::cli) async fn of_node(node: u16) -> Result<String, CliError> {
    // The errors of `find` recommend --dir, which only the commands of `a3 dev` have.
    let dir = find().await.map_err(|error| match error {
        CliError::Usage(_) => CliError::Usage(format!(
            "more than one a3 dev is running; name n{node} by its address, which a3 dev ls --dir DIR shows"
        )),
        _ => CliError::Unavailable(format!(
            "n{node} means a node of a3 dev, which is not running; start it, or give an address such as localhost:8001"
        )),
    })?;
    use_dev_cluster(&dir);
    let state = ask(&dir, &ControlRequest::Ls).await?;
    let why = match state.node(node) {
        Ok(row) if row.pid.is_some() => return Ok(row.http.clone()),
        Ok(row) if row.left => format!("n{node} has left the cluster; a3 dev ls lists the others"),
        Ok(_) => format!("n{node} is not running; start it with a3 dev start {node}"),
        Err(_) => format!("a3 dev has no node n{node}; a3 dev ls lists its nodes"),
    };
    Err(CliError::Unavailable(why))
}

/// Returns the addresses of the running nodes of the cluster that `A3_DEV_DIR` names.
///
/// # Errors
/// If it does not run. The request must not go to another cluster instead.
pub(in crate::cli) async fn of_named_cluster(dir: &Path) -> Result<Vec<String>, CliError> {
    let state = ask(dir, &ControlRequest::Ls).await.map_err(|error| {
        CliError::Unavailable(format!("{error}; start it, unset {DIR_VARIABLE}, or give --host"))
    })?;
    // At the default address, `CLUSTER_CA` and `A3_TOKEN` count as they do without the variable.
    Ok(running_at(&state, DEFAULT_ADDRESS).unwrap_or_else(|| {
        use_dev_cluster(dir);
        state.running().map(|row| row.http.clone()).collect()
    }))
}

/// Returns the addresses of the running nodes, if this address belongs to `a3 dev`.
pub(in crate::cli) async fn of_cluster_at(address: &str) -> Option<Vec<String>> {
    let state = async { ask(&find().await?, &ControlRequest::Ls).await };
    running_at(&timeout(REPLY_TIMEOUT, state).await.ok()?.ok()?, address)
}

/// A cluster on other ports does not count. The address may belong to a real node that is down, and
/// its writes must not end up in a test cluster.
fn running_at(state: &DevState, address: &str) -> Option<Vec<String>> {
    let has_address = state.nodes.iter().any(|row| row.http == address);
    has_address.then(|| state.running().map(|row| row.http.clone()).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn running_nodes_count_only_for_an_address_of_their_cluster() {
        let row = |(state, node): (&str, u16)| {
            let http = format!("h:{node}");
            let row = json!({"node": node, "state": state, "http": http, "mesh": "",
                "data_dir": "", "log": "", "left": false});
            serde_json::from_value(row).unwrap()
        };
        let nodes = ["stopped", "paused", "running", "running"].into_iter().zip(1..).map(row);
        let state = DevState { nodes: nodes.collect(), ..DevState::default() };
        assert_eq!(running_at(&state, "h:1"), Some(vec!["h:3".into(), "h:4".into()]));
        assert_eq!(running_at(&state, "h:9"), None);
    }
}
