//! Waits until a request has its effect on the nodes. The next command of a script or a lesson then
//! finds what it expects.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::super::CliError;
use super::super::client::{Client, Host, fetch, within};
use super::super::cluster::health::ready;
use super::cluster::POLL_INTERVAL;
use super::control::ask;
use super::request::ControlRequest;
use super::state::{DevNodeRow, DevState, STOPPING};
use crate::rest::cluster::{ClusterBody, MemberBody};
use crate::types::NodeNum;

/// The timeout of one check of one node.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A condition on every running node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Settled {
    /// The node has the state with this serial number, or a later one.
    Informed(u64),
    /// The node is also ready, and reaches every running node to which its link has no fault.
    Connected(u64),
    /// The node has noticed that this one has ended.
    Missing(u16),
}

impl Settled {
    /// Waits for the condition, and returns the state in which it was true.
    ///
    /// # Errors
    /// [`CliError::Unavailable`] after `limit`. The text says what is missing.
    pub(super) async fn wait(self, dir: &Path, limit: Duration) -> Result<DevState, CliError> {
        let (client, deadline) = (Client::new(), Instant::now() + limit);
        loop {
            let state = ask(dir, &ControlRequest::Ls).await?;
            let Err(missing) = self.check_all(&client, &state).await else { return Ok(state) };
            if Instant::now() >= deadline {
                let seconds = limit.as_secs();
                return Err(CliError::Unavailable(format!("after {seconds} s, {missing}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_all(self, client: &Client, state: &DevState) -> Result<(), String> {
        let stopping = state.nodes.iter().find(|row| row.state == STOPPING);
        if let (Self::Connected(_), Some(row)) = (self, stopping) {
            return Err(format!("n{} has not stopped", row.node));
        }
        for row in state.running() {
            let host = Host::of(row.http.clone());
            let check = Box::pin(self.check(client, &host, row, state));
            let checked = within(CHECK_TIMEOUT, &host, check).await;
            checked.map_err(|error| format!("n{}: {error}", row.node))?;
        }
        Ok(())
    }

    async fn check(
        self,
        client: &Client,
        host: &Host,
        row: &DevNodeRow,
        state: &DevState,
    ) -> Result<(), CliError> {
        let not_yet = |what: String| Err(CliError::Unavailable(what));
        if let Self::Informed(serial) | Self::Connected(serial) = self
            && fetch::<DevState>(client, host, "/dev").await?.serial < serial
        {
            return not_yet("it does not know the faults yet".into());
        }
        if let Self::Informed(_) = self {
            return Ok(());
        }
        let cluster: ClusterBody = fetch(client, host, "/cluster").await?;
        let member = |node: u16| cluster.members.iter().find(|m| m.id == NodeNum(node).into());
        if let Self::Missing(node) = self {
            let is_noticed = member(node).is_none_or(|member| !member.reachable);
            return if is_noticed {
                Ok(())
            } else {
                not_yet(format!("it still counts on n{node}"))
            };
        }
        let me = NodeNum(row.node);
        // A node with a wrong clock may never be ready.
        if state.faults.clock_ms(me) == 0 {
            ready(client, host, CHECK_TIMEOUT).await?;
        }
        let is_back = |member: &MemberBody| member.reachable && member.liveness == "alive";
        let mut peers = state.running().filter(|row| state.faults.is_clear(me, NodeNum(row.node)));
        match peers.find(|row| !member(row.node).is_none_or(is_back)) {
            Some(row) => not_yet(format!("it does not reach n{}", row.node)),
            None => Ok(()),
        }
    }
}
