//! Waits until a request has taken effect on the nodes, so that the next command in a script or
//! lesson can rely on it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use a3_node::topology::consensus::DEAD_MEMBER_TIMEOUT;
use a3_types::{DiskFault, NodeNum};
use tokio::time::{Instant, sleep};

use super::cluster::POLL_INTERVAL;
use crate::rest::cluster::ClusterBody;
use crate::rest::states::GossipState;
use crate::toolkit::client::{Client, Host, check_ready, fetch, with_timeout};
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::request_state;
use crate::toolkit::dev_control::state::{DevNodeRow, DevState, STOPPING};
use crate::toolkit::{CliError, output};

/// How long a node may take to respond to a single check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The words in a readiness report that mean that the node is waiting to replace a member.
const REPLACEMENT_STATUS: &str = "waits for the place of another instance";
/// How long a node that has lost its data may take to replace its previous instance and rebuild.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a wait stays silent before it says why a node is not ready.
const SILENT_PERIOD: Duration = Duration::from_secs(5);

/// The time limit for a wait, which is extended if a node turns out to have lost its data.
pub(super) struct WaitDeadline {
    started_at: Instant,
    pub(super) timeout: Duration,
    has_explained: bool,
}

impl WaitDeadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self { started_at: Instant::now(), timeout, has_explained: false }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.started_at.elapsed() >= self.timeout
    }

    /// Tells the user once why a node is still not ready, because it may need their help.
    pub(super) fn note_failure(&mut self, node: u16, error: &CliError) {
        self.extend_for_replacement(node, error);

        let has_reason = matches!(error, CliError::Refused(_));
        if has_reason && !self.has_explained && self.started_at.elapsed() >= SILENT_PERIOD {
            self.has_explained = true;
            output::print_note(&format!("still waiting for n{node}: {error}"));
        }
    }

    /// Allows more time, and tells the user why, if `error` shows that the node is waiting to
    /// replace its previous instance.
    fn extend_for_replacement(&mut self, node: u16, error: &CliError) {
        if self.timeout >= REPLACEMENT_TIMEOUT || !error.to_string().contains(REPLACEMENT_STATUS) {
            return;
        }

        self.timeout = REPLACEMENT_TIMEOUT;
        self.has_explained = true;
        output::print_note(&format!(
            "n{node} has lost its data. Once the previous n{node} has been down for {} s, the new \
             one will take its place and fetch its keys from the other nodes. That needs a \
             majority of intact nodes; without one, put the data back or start over in a new --dir",
            DEAD_MEMBER_TIMEOUT.as_secs()
        ));
    }
}

/// Checks that the node at `host` is ready and can reach all of `nodes`.
pub(super) async fn check_ready_and_connected(
    client: &Client,
    host: &Host,
    nodes: &[u16],
) -> Result<(), CliError> {
    check_ready(client, host, Duration::from_secs(1)).await?;

    let cluster: ClusterBody = fetch(client, host, "/cluster").await?;
    let mut peers =
        cluster.members.iter().filter(|m| nodes.iter().any(|n| m.id == NodeNum(*n).into()));
    match peers.find(|m| !m.reachable || m.liveness != GossipState::Alive) {
        Some(member) => Err(CliError::Unavailable(format!("it cannot reach {}", member.id))),
        None => Ok(()),
    }
}

/// A condition that every running node must meet.
///
/// A check that has passed once is not repeated. Requiring all checks to pass at the same time
/// would be flaky, because nodes on a busy machine often consider each other unreachable for a
/// moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitCondition {
    /// The node has received the state with this serial number, or a later one.
    StateReceived(u64),
    /// The node is ready, and no node is about to stop.
    Ready,
    /// The node can reach every running peer, except over links with an injected fault.
    Connected,
    /// The node has noticed that the given peer is down.
    PeerDown(u16),
}

impl WaitCondition {
    /// Waits until the condition is met, and returns the cluster's state at that point.
    ///
    /// # Errors
    /// Fails with [`CliError::Unavailable`] after `timeout`, with a message that describes a
    /// failing check.
    pub(super) async fn wait(self, dir: &Path, timeout: Duration) -> Result<DevState, CliError> {
        let client = Client::new();
        let mut deadline = WaitDeadline::after(timeout);
        let mut passed = BTreeSet::new();

        loop {
            let state = request_state(dir, &ControlRequest::Ls).await?;
            let mut failure = None;
            if self == Self::Ready
                && let Some(row) = state.nodes.iter().find(|row| row.state == STOPPING)
            {
                failure = Some(format!("n{} has not stopped", row.node));
            }

            for (row, subject) in self.node_pairs_to_check(&state) {
                if passed.contains(&(row.node, subject)) {
                    continue;
                }
                let host = Host::from_address(row.http_address.clone());
                let check = Box::pin(self.check(&client, &host, subject));
                match with_timeout(CHECK_TIMEOUT, &host, check).await {
                    Ok(()) => {
                        passed.insert((row.node, subject));
                    }
                    Err(error) => {
                        deadline.note_failure(row.node, &error);
                        failure = Some(format!("n{}: {error}", row.node));
                    }
                }
            }

            let Some(failure) = failure else { return Ok(state) };
            if deadline.has_passed() {
                let seconds = deadline.timeout.as_secs();
                return Err(CliError::Unavailable(format!("after {seconds} s, {failure}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the checks to run, as pairs of the node to query and the node to ask it about.
    fn node_pairs_to_check(self, state: &DevState) -> Vec<(&DevNodeRow, u16)> {
        let pairs = state
            .running_nodes()
            .flat_map(|row| state.running_nodes().map(move |to| (row, to.node)));
        pairs
            .filter(|(row, subject)| self.applies(state, NodeNum(row.node), NodeNum(*subject)))
            .collect()
    }

    fn applies(self, state: &DevState, node: NodeNum, subject: NodeNum) -> bool {
        let is_frozen = |node| state.faults.disk(node) == Some(DiskFault::Frozen);
        match self {
            // A node whose writes hang may be considered unreachable.
            Self::Connected => {
                node != subject
                    && state.faults.is_link_healthy(node, subject)
                    && !is_frozen(node)
                    && !is_frozen(subject)
            }
            // A node with a skewed clock or a frozen disk may never become ready.
            Self::Ready => {
                node == subject && state.faults.clock_offset_ms(node) == 0 && !is_frozen(node)
            }
            Self::StateReceived(_) | Self::PeerDown(_) => node == subject,
        }
    }

    async fn check(self, client: &Client, host: &Host, subject: u16) -> Result<(), CliError> {
        let member = async |node: u16| {
            let cluster: ClusterBody = fetch(client, host, "/cluster").await?;
            Ok::<_, CliError>(cluster.members.into_iter().find(|m| m.id == NodeNum(node).into()))
        };

        let (is_met, failure) = match self {
            Self::Ready => return check_ready(client, host, CHECK_TIMEOUT).await,
            Self::StateReceived(serial) => (
                fetch::<DevState>(client, host, "/dev").await?.serial >= serial,
                "it has not applied the faults yet".to_owned(),
            ),
            Self::Connected => (
                // A peer that is merely suspected counts as connected, because a suspicion can
                // linger if the node that raised it has died.
                member(subject)
                    .await?
                    .is_none_or(|m| m.reachable && m.liveness != GossipState::Down),
                format!("it cannot reach n{subject}"),
            ),
            Self::PeerDown(node) => (
                member(node).await?.is_none_or(|m| !m.reachable),
                format!("it has not noticed that n{node} is down"),
            ),
        };
        if is_met { Ok(()) } else { Err(CliError::Unavailable(failure)) }
    }
}
