//! `a3 leave --above`: removes the members with the highest numbers, as a scale-down stops them.
//!
//! Each step fetches the members again, so the command may be interrupted and run again.

use std::time::Duration;

use a3_types::text::counted;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::request::RequestedChange;
use super::{StartChangeArgs, change};
use crate::cli::CliError;
use crate::cli::arguments::NodeArg;
use crate::cli::client::{Client, fetch};
use crate::cli::output::{self, confirmed};
use crate::rest::cluster::ClusterBody;

/// How long rounds may fail in a row. The node that is asked may be the one that has just left.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl StartChangeArgs {
    pub(super) async fn shrink_to(&self, last: u16) -> Result<(), CliError> {
        let cluster: ClusterBody = fetch(&Client::new(), &self.asked.host, "/cluster").await?;
        let leaving = above(&cluster, last);
        let names: Vec<String> = leaving.iter().map(NodeArg::to_string).collect();
        let (staying, copies) = (cluster.members.len() - leaving.len(), usize::from(cluster.rf));
        if !leaving.is_empty() && staying < copies {
            let (members, copies) = (counted(staying, "member"), cluster.rf);
            let why =
                format!("{members} cannot have {copies} copies of each key; no member has left");
            return Err(CliError::Failed(why));
        }
        if !leaving.is_empty() && !self.yes {
            match confirmed(&format!("Remove {} from the cluster?", names.join(", ")))? {
                Some(true) => {}
                Some(false) => return Err(CliError::Failed("the change was not started".into())),
                None => self.output.warn_unconfirmed("starting the change"),
            }
        }
        let mut failing_since = None;
        loop {
            match self.remove_one(last).await {
                Ok(true) => failing_since = None,
                Ok(false) => break,
                Err(error) => {
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    let may_pass = error.is_unavailable() || error.is_not_found();
                    if !may_pass || since.elapsed() >= RETRY_TIMEOUT {
                        return Err(error);
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
        match self.output.is_json() {
            true => output::json(&json!({ "left": names })),
            false => output::line(&format!("no member has a number above {last}")),
        }
    }

    /// Waits for the change in progress, or removes the highest member. Returns whether there was
    /// anything to do.
    async fn remove_one(&self, last: u16) -> Result<bool, CliError> {
        let (client, host) = (Client::new(), &self.asked.host);
        let cluster: ClusterBody = fetch(&client, host, "/cluster").await?;
        let Some(node) = above(&cluster, last).pop() else { return Ok(false) };
        let wanted = RequestedChange::Leave { node };
        let (change, wanted) = match client.get(host, "/cluster/change").await? {
            none if none.status == 404 => (wanted.begin(&client, host).await?, Some(&wanted)),
            pending => (pending.success()?.json()?, None),
        };
        if !self.output.is_json() {
            output::note(&change::summary(&output::read(&change)?));
        }
        change::wait_until_ended(&client, host, &change, wanted).await.map(|_| true)
    }
}

/// Returns the members with a number above `last`, in order.
fn above(cluster: &ClusterBody, last: u16) -> Vec<NodeArg> {
    let nodes = cluster.members.iter().filter_map(|member| member.id.to_string().parse().ok());
    nodes.filter(|node: &NodeArg| node.0 > last).collect()
}
