//! Waits until a request has its effect on the nodes. The next command of a script or a lesson then
//! finds what it expects.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use a3_types::{DiskFault, NodeNum};
use tokio::time::{Instant, sleep};

use super::super::CliError;
use super::super::client::{Client, Host, fetch, within};
use super::super::cluster::health::ready;
use super::cluster::POLL_INTERVAL;
use crate::cli::dev_control::request::ControlRequest;
use crate::cli::dev_control::socket::ask;
use crate::cli::dev_control::state::{DevNodeRow, DevState, STOPPING};
use crate::rest::cluster::ClusterBody;
use crate::rest::states::GossipState;

/// The timeout of one check of one node.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that a node is ready, and that it knows and reaches these nodes.
pub(super) async fn ready_with(
    client: &Client,
    host: &Host,
    nodes: &[u16],
) -> Result<(), CliError> {
    ready(client, host, Duration::from_secs(1)).await?;
    let cluster: ClusterBody = fetch(client, host, "/cluster").await?;
    let mut named =
        cluster.members.iter().filter(|m| nodes.iter().any(|n| m.id == NodeNum(*n).into()));
    match named.find(|m| !m.reachable || m.liveness != GossipState::Alive) {
        Some(member) => Err(CliError::Unavailable(format!("it cannot reach {}", member.id))),
        None => Ok(()),
    }
}

/// A condition on every running node.
///
/// It is enough that each part was true once. On a busy machine, nodes often count each other as
/// unreachable for a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settled {
    /// The node has the state with this serial number, or a later one.
    Informed(u64),
    /// The node is ready, and no node is about to stop.
    Ready,
    /// The node reaches each running node to which its link has no fault.
    Connected,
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
        let mut passed = BTreeSet::new();
        loop {
            let state = ask(dir, &ControlRequest::Ls).await?;
            let stopping = state.nodes.iter().find(|row| row.state == STOPPING);
            let mut missing = stopping
                .filter(|_| self == Self::Ready)
                .map(|row| format!("n{} has not stopped", row.node));
            for (row, about) in self.parts(&state) {
                if passed.contains(&(row.node, about)) {
                    continue;
                }
                let host = Host::of(row.http.clone());
                let check = Box::pin(self.check(&client, &host, about));
                match within(CHECK_TIMEOUT, &host, check).await {
                    Ok(()) => drop(passed.insert((row.node, about))),
                    Err(error) => missing = Some(format!("n{}: {error}", row.node)),
                }
            }
            let Some(missing) = missing else { return Ok(state) };
            if Instant::now() >= deadline {
                let seconds = limit.as_secs();
                return Err(CliError::Unavailable(format!("after {seconds} s, {missing}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns each node to ask, and the node that the question is about.
    fn parts(self, state: &DevState) -> Vec<(&DevNodeRow, u16)> {
        let pairs = state.running().flat_map(|row| state.running().map(move |to| (row, to.node)));
        let is_frozen = |node| state.faults.disk(node) == Some(DiskFault::Frozen);
        let applies = |(row, about): &(&DevNodeRow, u16)| {
            let (me, about) = (NodeNum(row.node), NodeNum(*about));
            match self {
                // A node that finishes no write may count as unreachable.
                Self::Connected => {
                    me != about
                        && state.faults.is_clear(me, about)
                        && !is_frozen(me)
                        && !is_frozen(about)
                }
                // A node with a wrong clock or a frozen disk may never be ready.
                Self::Ready => me == about && state.faults.clock_ms(me) == 0 && !is_frozen(me),
                Self::Informed(_) | Self::Missing(_) => me == about,
            }
        };
        pairs.filter(applies).collect()
    }

    async fn check(self, client: &Client, host: &Host, about: u16) -> Result<(), CliError> {
        let member = async |node: u16| {
            let cluster: ClusterBody = fetch(client, host, "/cluster").await?;
            Ok::<_, CliError>(cluster.members.into_iter().find(|m| m.id == NodeNum(node).into()))
        };
        let (is_true, otherwise) = match self {
            Self::Ready => return ready(client, host, CHECK_TIMEOUT).await,
            Self::Informed(serial) => (
                fetch::<DevState>(client, host, "/dev").await?.serial >= serial,
                "it has not applied the faults yet".to_owned(),
            ),
            Self::Connected => (
                // A suspicion may stay if the node that raised it has died.
                member(about).await?.is_none_or(|m| m.reachable && m.liveness != GossipState::Down),
                format!("it cannot reach n{about}"),
            ),
            Self::Missing(node) => (
                member(node).await?.is_none_or(|m| !m.reachable),
                format!("it has not noticed that n{node} is down"),
            ),
        };
        if is_true { Ok(()) } else { Err(CliError::Unavailable(otherwise)) }
    }
}
