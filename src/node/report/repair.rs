//! Repair, as people see it: the state of the copies, and repairs to start, follow and abort.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_types::{CompareDepth, NodeNum};
use tokio::time::Instant;
use uuid::Uuid;

use super::{MemberTombstones, RepairRequest, TombstonesView};
use crate::Node;
use crate::repair::anti_entropy::agreement::ConvergenceView;
use crate::repair::anti_entropy::{AntiEntropy, RoundError};
use crate::repair::operations::{OperationProgress, OperationState, OperationView};
use crate::shared::event_log::EventKind;
use crate::shared::health::PeerHealthTable;

/// How many repairs may run at once. Further ones would only wait, and are rejected.
pub const REPAIRS_MAX: usize = 4;

/// How long a repair waits for a peer that is unreachable at its turn. The peer may have just
/// returned, or have stalled for a moment.
const RETURN_WAIT: Duration = Duration::from_secs(5);

/// Why a repair did not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RepairRefused {
    #[error("the node has not joined a cluster yet")]
    NoCluster,
    #[error("{REPAIRS_MAX} repairs are already running on this node; try again later")]
    TooMany,
}

impl Node {
    /// Has each pair of members compare their copies now. `None` before there is a topology.
    pub async fn convergence(&self, depth: CompareDepth) -> Option<ConvergenceView> {
        self.anti_entropy.convergence(depth).await
    }

    /// Starts a repair of the slots that this node shares with its peers.
    ///
    /// # Errors
    /// See [`RepairRefused`]. Nothing was started.
    pub fn repair(&self, request: RepairRequest) -> Result<OperationView, RepairRefused> {
        let ring = self.parts.routing.ring().ok_or(RepairRefused::NoCluster)?;
        let peers = self.anti_entropy.partners(&ring);
        if self.operations.running() >= REPAIRS_MAX {
            return Err(RepairRefused::TooMany);
        }
        let (clock, operations) = (Arc::clone(&self.parts.clock), Arc::clone(&self.operations));
        let id = self.parts.entropy.uuid();
        let (view, progress) = operations.begin(id, "repair", request.dry_run, clock.wall_ms());
        let (driver, health) = (Arc::clone(&self.anti_entropy), Arc::clone(&self.parts.health));
        let (events, me) = (Arc::clone(&self.parts.events), self.identity.node);
        let what = if request.dry_run { "dry run of a repair" } else { "repair" };
        events.note(me, EventKind::Repair, format!("started a {what} for a client: {}", view.id));
        self.parts.spawn.spawn(Box::pin(async move {
            let state = run(&driver, &health, &peers, &request, &progress).await;
            events.note(
                me,
                EventKind::Repair,
                format!("ended the {what} {id}: {}", outcome_text(&state)),
            );
            operations.end(id, state, clock.wall_ms());
        }));
        Ok(view)
    }

    /// Returns the tombstones of every member, and the members that block their purge. `None`
    /// before there is a topology.
    pub async fn tombstones(&self) -> Option<TombstonesView> {
        let statuses = self.purge.statuses().await?;
        let nonzero = |n: u64| Some(n).filter(|n| *n > 0);
        let mut waiting_for = BTreeMap::new();
        let mut members = Vec::with_capacity(statuses.len());
        for (node, status) in statuses {
            members.push(match status {
                Ok(status) => {
                    waiting_for.extend(status.waiting_for);
                    MemberTombstones {
                        node,
                        tombstones: Some(status.tombstones),
                        oldest_ms: nonzero(status.oldest_ms),
                        purged: Some(status.purged),
                        raised_ms: nonzero(status.raised_ms),
                    }
                }
                Err(why) => {
                    waiting_for.insert(node, why);
                    MemberTombstones {
                        node,
                        tombstones: None,
                        oldest_ms: None,
                        purged: None,
                        raised_ms: None,
                    }
                }
            });
        }
        if members.iter().filter_map(|member| member.tombstones).sum::<u64>() == 0 {
            // Without tombstones, no member can block their purge.
            waiting_for.clear();
        }
        Some(TombstonesView {
            asked: self.identity.node,
            members,
            waiting_for: waiting_for.into_iter().collect(),
        })
    }

    /// Returns this node's running operations and the last hundred that ended, newest first.
    pub fn operations(&self) -> Vec<OperationView> {
        self.operations.views()
    }

    pub fn operation(&self, id: Uuid) -> Option<OperationView> {
        self.operations.view(id)
    }

    /// Aborts an operation. Records that it has copied stay. Returns `None` if there is no such
    /// operation. An operation that has ended is not changed.
    pub fn abort(&self, id: Uuid) -> Option<OperationView> {
        self.operations.abort(id)
    }
}

fn outcome_text(state: &OperationState) -> &str {
    match state {
        OperationState::Running => "running",
        OperationState::Done => "done",
        OperationState::Aborted => "aborted",
        OperationState::Failed(why) => why,
    }
}

/// Repairs with one peer after the other. If a peer fails, the others are still repaired, but the
/// operation fails and names the peer.
async fn run(
    driver: &AntiEntropy,
    health: &PeerHealthTable,
    peers: &[NodeNum],
    request: &RepairRequest,
    progress: &OperationProgress,
) -> OperationState {
    let mut failed = Vec::new();
    progress.expect_peers(peers.len() as u64);
    for (peer, compared) in peers.iter().zip(1..) {
        let deadline = Instant::now() + RETURN_WAIT;
        // The round reports an abort.
        progress.unless_aborted(health.wait_until_reachable(*peer, deadline)).await;
        let result = if request.dry_run {
            driver.compare(*peer, CompareDepth::Keys, &request.chunks, progress).await.map(drop)
        } else {
            driver.repair(*peer, &request.chunks, true, progress).await
        };
        match result {
            Ok(()) => {}
            Err(RoundError::Aborted) => return OperationState::Aborted,
            Err(stop) => failed.push(format!("{peer}: {stop}")),
        }
        if progress.compared() < compared {
            progress.expect(0);
        }
    }
    if failed.is_empty() { OperationState::Done } else { OperationState::Failed(failed.join("; ")) }
}
