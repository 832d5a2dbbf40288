//! The operator's interface to repair: convergence and tombstone reports, and manual repairs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_types::{CompareDepth, NodeNum, PurgeStatus};
use tokio::time::Instant;
use uuid::Uuid;

use super::{MemberTombstones, RepairRequest, TombstonesView};
use crate::Node;
use crate::repair::anti_entropy::agreement::ConvergenceView;
use crate::repair::anti_entropy::{AntiEntropy, RoundError};
use crate::repair::operations::{OperationProgress, OperationState, OperationView};
use crate::shared::event_log::EventKind;
use crate::shared::health::PeerHealthTable;

/// How many manual repairs may be in progress. More are rejected, since they would only queue up.
pub(crate) const CONCURRENT_REPAIRS_MAX: usize = 4;

/// How long a repair waits for an unreachable peer, which may have just restarted or may only have
/// stalled for a moment.
const PEER_RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a repair did not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RepairRefused {
    #[error("the node has not joined a cluster yet")]
    NoCluster,
    #[error("{CONCURRENT_REPAIRS_MAX} repairs are already running on this node; try again later")]
    TooManyRunning,
}

impl Node {
    /// Asks every pair of members to compare their data. Returns `None` if this node has no
    /// topology yet.
    pub async fn convergence(&self, depth: CompareDepth) -> Option<ConvergenceView> {
        self.anti_entropy.convergence(depth).await
    }

    /// Starts a repair of the slots that this node shares with its peers.
    ///
    /// # Errors
    /// See [`RepairRefused`]. Nothing was started.
    pub fn repair(&self, request: RepairRequest) -> Result<OperationView, RepairRefused> {
        let ring = self.parts.routing.ring().ok_or(RepairRefused::NoCluster)?;
        let peers = self.anti_entropy.peers_sharing_slots(&ring);
        if self.operations.running_count() >= CONCURRENT_REPAIRS_MAX {
            return Err(RepairRefused::TooManyRunning);
        }

        let me = self.identity.node;
        let id = self.parts.entropy.uuid();
        let now_ms = self.parts.clock.wall_ms();
        let (view, progress) = self.operations.begin(id, "repair", request.dry_run, now_ms);
        let kind = if request.dry_run { "repair dry run" } else { "repair" };
        let text = format!("started a {kind} at a client's request: {id}");
        self.parts.events.record(me, EventKind::Repair, text);

        let parts = self.parts.clone();
        let driver = Arc::clone(&self.anti_entropy);
        let operations = Arc::clone(&self.operations);
        self.parts.spawn.spawn(Box::pin(async move {
            let state = run_repair(&driver, &parts.health, &peers, &request, &progress).await;

            let text = format!("finished {kind} {id}: {}", outcome_text(&state));
            parts.events.record(me, EventKind::Repair, text);
            operations.end(id, state, parts.clock.wall_ms());
        }));
        Ok(view)
    }

    /// Returns every member's tombstone statistics, and the members that are blocking the purge.
    /// Returns `None` if this node has no topology yet.
    pub async fn tombstones(&self) -> Option<TombstonesView> {
        let statuses = self.purge.statuses().await?;

        let mut waiting_for = BTreeMap::new();
        let mut members = Vec::with_capacity(statuses.len());
        for (node, status) in statuses {
            members.push(member_tombstones(node, status.as_ref().ok()));
            match status {
                Ok(status) => waiting_for.extend(status.waiting_for),
                Err(reason) => {
                    waiting_for.insert(node, reason);
                }
            }
        }

        if members.iter().filter_map(|member| member.tombstones).sum::<u64>() == 0 {
            // There is nothing to purge, so nobody is blocking anything.
            waiting_for.clear();
        }

        Some(TombstonesView {
            asked: self.identity.node,
            members,
            waiting_for: waiting_for.into_iter().collect(),
        })
    }

    /// Returns this node's running and recently finished operations, newest first.
    pub fn operations(&self) -> Vec<OperationView> {
        self.operations.views()
    }

    pub fn operation(&self, id: Uuid) -> Option<OperationView> {
        self.operations.view(id)
    }

    /// Aborts an operation, keeping the records that it has already copied. Has no effect on one
    /// that has finished, and returns `None` if there is no such operation.
    pub fn abort_operation(&self, id: Uuid) -> Option<OperationView> {
        self.operations.abort(id)
    }
}

fn member_tombstones(node: NodeNum, status: Option<&PurgeStatus>) -> MemberTombstones {
    MemberTombstones {
        node,
        tombstones: status.map(|status| status.tombstones),
        oldest_ms: status.map(|status| status.oldest_ms).filter(|ms| *ms > 0),
        purged: status.map(|status| status.purged),
        raised_ms: status.map(|status| status.raised_ms).filter(|ms| *ms > 0),
    }
}

fn outcome_text(state: &OperationState) -> &str {
    match state {
        OperationState::Running => "running",
        OperationState::Done => "done",
        OperationState::Aborted => "aborted",
        OperationState::Failed(reason) => reason,
    }
}

/// Runs a round with each peer in turn. If one fails, the others are still repaired, but the
/// operation is reported as failed.
async fn run_repair(
    driver: &AntiEntropy,
    health: &PeerHealthTable,
    peers: &[NodeNum],
    request: &RepairRequest,
    progress: &OperationProgress,
) -> OperationState {
    let mut failures = Vec::new();
    progress.set_peer_count(peers.len() as u64);

    for (peer, peers_tried) in peers.iter().zip(1..) {
        let deadline = Instant::now() + PEER_RETURN_TIMEOUT;
        // An abort can be ignored here, because the round below will report it.
        progress.unless_aborted(health.wait_until_reachable(*peer, deadline)).await;

        let result = if request.dry_run {
            driver.compare(*peer, CompareDepth::Keys, &request.chunks, progress).await.map(drop)
        } else {
            driver.repair(*peer, &request.chunks, progress).await
        };
        match result {
            Ok(()) => {}
            Err(RoundError::Aborted) => return OperationState::Aborted,
            Err(error) => failures.push(format!("{peer}: {error}")),
        }

        // Count the peer even if its round failed early, to keep the progress estimate accurate.
        if progress.compared_peers() < peers_tried {
            progress.add_peer(0);
        }
    }

    // The rounds trust the stored hashes, which do not reflect damage to the rows behind them.
    let is_full_repair = !request.dry_run && request.chunks.is_empty();
    if is_full_repair && progress.unless_aborted(driver.scrub_members(progress)).await.is_none() {
        return OperationState::Aborted;
    }

    if failures.is_empty() {
        OperationState::Done
    } else {
        OperationState::Failed(failures.join("; "))
    }
}
