//! `a3 leave --above`: removes the highest-numbered members before a deployment is scaled down.
//!
//! Each step fetches the members again, so the command may be interrupted and run again.

use std::time::Duration;

use a3_types::text::pluralize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::request::RequestedChange;
use super::{StartChangeArgs, change};
use crate::rest::cluster::ClusterBody;
use crate::toolkit::CliError;
use crate::toolkit::arguments::NodeArg;
use crate::toolkit::client::{Client, fetch};
use crate::toolkit::output::{self, ask_yes_no};

/// How long to keep retrying after a failure. Failures are expected, because the node that we are
/// talking to may be the one that just left.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl StartChangeArgs {
    /// Removes every member numbered above `highest_kept`, after asking for confirmation.
    pub(super) async fn shrink_to(&self, highest_kept: u16) -> Result<(), CliError> {
        let cluster: ClusterBody = fetch(&Client::new(), &self.target.host, "/cluster").await?;
        let leaving = members_above(&cluster, highest_kept);
        let names: Vec<String> = leaving.iter().map(NodeArg::to_string).collect();

        let remaining = cluster.members.len() - leaving.len();
        if !leaving.is_empty() && remaining < usize::from(cluster.rf) {
            return Err(CliError::Failed(format!(
                "{} cannot hold {} copies of each key; no members were removed",
                pluralize(remaining, "member"),
                cluster.rf
            )));
        }

        if !leaving.is_empty() && !self.yes {
            match ask_yes_no(&format!("Remove {} from the cluster?", names.join(", ")))? {
                Some(true) => {}
                Some(false) => return Err(CliError::Failed("the change was not started".into())),
                None => self.output.warn_unconfirmed("starting the change"),
            }
        }

        self.remove_members_above(highest_kept).await?;

        if self.output.is_json() {
            output::print_json(&json!({ "left": names }))
        } else {
            output::print_line(&format!("no member has a number above {highest_kept}"))
        }
    }

    /// Removes members one at a time, retrying after transient failures.
    async fn remove_members_above(&self, highest_kept: u16) -> Result<(), CliError> {
        let mut failing_since = None;
        loop {
            match self.remove_highest_member(highest_kept).await {
                Ok(true) => failing_since = None,
                Ok(false) => return Ok(()),
                Err(error) => {
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    let is_transient = error.is_unavailable() || error.is_not_found();
                    if !is_transient || since.elapsed() >= RETRY_TIMEOUT {
                        return Err(error);
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Removes the highest-numbered member, or waits for a change that is already in progress.
    /// Returns false if no members are left to remove.
    async fn remove_highest_member(&self, highest_kept: u16) -> Result<bool, CliError> {
        let client = Client::new();
        let host = &self.target.host;
        let cluster: ClusterBody = fetch(&client, host, "/cluster").await?;
        let Some(node) = members_above(&cluster, highest_kept).pop() else { return Ok(false) };

        let leave = RequestedChange::Leave { node };
        let response = client.get(host, "/cluster/change").await?;
        let (change, requested) = if response.status == 404 {
            (leave.begin(&client, host).await?, Some(&leave))
        } else {
            (response.error_for_status()?.json()?, None)
        };

        if !self.output.is_json() {
            output::print_note(&change::summary(&output::from_json(&change)?));
        }
        change::wait_until_finished(&client, host, &change, requested).await?;
        Ok(true)
    }
}

/// Returns the members with a number above `highest_kept`, in order.
fn members_above(cluster: &ClusterBody, highest_kept: u16) -> Vec<NodeArg> {
    let nodes = cluster.members.iter().filter_map(|member| member.id.to_string().parse().ok());
    nodes.filter(|node: &NodeArg| node.0 > highest_kept).collect()
}
