//! Purges tombstones. This is the driver of `protocol::repair::purge`: `attempt` sends each step to
//! the home replicas, and `serve` executes it there. If a step fails, the next attempt starts over.
//!
//! An attempt normally runs every eighth of `GC_GRACE`, and shortly after the return of a member
//! that the purge was waiting for. It raises a floor only if the slot has something old enough to
//! purge. A replica accepts a step only from the node that raises the floor, and rejects a cutoff
//! ahead of its own clock, because a seal can never be lowered.
//!
//! Invariants:
//! - A slot's floor is raised only by its lowest-numbered home replica. That node makes one attempt
//!   at a time, and each attempt stays within one epoch.
//! - A slot enters a step only after every home replica has completed the previous one on disk.
//!   Every member, not just the home replicas, must confirm that it holds no old hints.
//! - All replicas drop tombstones up to the same cutoff, which is chosen once. The request is
//!   retried until every replica has received it, so the replicas do not differ for long.
//!
//! A node that restarts forgets its pending drops. That is harmless, because any remaining
//! tombstone triggers another purge, which drops it.

mod ages;
mod attempt;
mod serve;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::metrics::{self, Counter, Gauge};
use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::repair::purge::ReplicatedFloors;
use a3_protocol::topology::ring::Ring;
use a3_types::{DropRequest, Epoch, NodeNum, PurgeReply, PurgeStatus, PurgeStep, Slot};
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep_until};

use super::anti_entropy::AntiEntropy;
use crate::kv::conditional::ConditionalWrites;
use crate::kv::replica::Replica;
use crate::parts::NodeParts;
use crate::shared::latest::Follower;
use ages::LowestClockHistory;

/// Bounds for the interval between attempts, which is otherwise an eighth of `GC_GRACE`.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const ATTEMPT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// A purge takes several attempts, so we use this shorter interval after startup and while
/// tombstones are overdue.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(60);
/// How long a replica may take for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait after a missing member returns, so that its hints are delivered first.
const PEER_RETURN_DELAY: Duration = Duration::from_secs(10);
/// Timeout for fetching a member's status. It is short because an operator is waiting.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

// Reasons for which a member blocks the purge.
const UNREACHABLE_REASON: &str = "unreachable";
const TOPOLOGY_CHANGE_REASON: &str = "the topology is changing";
const UNEXPECTED_REPLY: &str = "it sent an unexpected reply";

/// How many times each node has become reachable again.
type PeerRecoveryCounts = Follower<BTreeMap<NodeNum, u64>>;

/// Raises purge floors and drops tombstones.
pub(crate) struct Purge {
    parts: NodeParts,
    replica: Arc<Replica>,
    conditional_writes: Arc<ConditionalWrites>,
    anti_entropy: Arc<AntiEntropy>,
    attempt_lock: AsyncMutex<()>,
    replicated_floors: Mutex<ReplicatedFloors>,
    lowest_clock_history: Mutex<LowestClockHistory>,
    pending_drops: Mutex<PendingDrops>,
    status: Mutex<PurgeStatus>,
    metrics: Metrics,
}

/// The requests to drop tombstones that some replica has not confirmed yet.
#[derive(Default)]
struct PendingDrops {
    /// The epoch in which the purge floors were raised. The requests are valid only in this epoch.
    epoch: Epoch,
    requests: BTreeMap<Slot, DropRequest>,
}

impl Purge {
    pub(crate) fn new(
        parts: &NodeParts,
        replica: &Arc<Replica>,
        conditional: &Arc<ConditionalWrites>,
        anti_entropy: &Arc<AntiEntropy>,
    ) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            replica: Arc::clone(replica),
            conditional_writes: Arc::clone(conditional),
            anti_entropy: Arc::clone(anti_entropy),
            attempt_lock: AsyncMutex::new(()),
            replicated_floors: Mutex::default(),
            lowest_clock_history: Mutex::new(LowestClockHistory::new()),
            pending_drops: Mutex::default(),
            status: Mutex::default(),
            metrics: Metrics::new(),
        })
    }

    /// Returns the minimum age at which a tombstone may be purged, in milliseconds.
    fn grace_ms(&self) -> u64 {
        u64::try_from(self.parts.options.gc_grace.as_millis()).unwrap_or(u64::MAX)
    }

    fn attempt_interval(&self) -> Duration {
        (self.parts.options.gc_grace / 8).clamp(ATTEMPT_INTERVAL_MIN, ATTEMPT_INTERVAL_MAX)
    }

    /// Attempts a purge periodically, until the node shuts down.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut returns = self.parts.health.follow_recoveries();
        let mut is_behind = true;

        loop {
            let interval = if is_behind {
                self.attempt_interval().min(CATCH_UP_INTERVAL)
            } else {
                self.attempt_interval()
            };
            let next_attempt = Instant::now() + self.parts.with_jitter(interval);
            tokio::select! {
                biased;
                () = sleep_until(next_attempt) => {}
                () = self.wait_for_blocker_to_return(&mut returns) => {
                    sleep_until(next_attempt.min(Instant::now() + PEER_RETURN_DELAY)).await;
                }
            }

            self.run_once().await;
            is_behind = self.is_overdue();
        }
    }

    /// Whether a tombstone is overdue for purging even though no member is blocking the purge.
    fn is_overdue(&self) -> bool {
        let expected_delay_ms = 2 * self.attempt_interval().as_millis() as u64;
        let due_ms = self.cutoff_for_age(self.grace_ms().saturating_add(expected_delay_ms)).ms();
        let status = self.status.lock();
        status.waiting_for.is_empty() && (1..due_ms).contains(&status.oldest_ms)
    }

    /// Waits for the return of an unreachable member that blocked the last purge attempt.
    async fn wait_for_blocker_to_return(&self, returns: &mut PeerRecoveryCounts) {
        loop {
            returns.changed().await;
            let status = self.status.lock();
            if status
                .waiting_for
                .iter()
                .any(|(node, reason)| self.has_blocker_recovered(*node, reason))
            {
                return;
            }
        }
    }

    fn has_blocker_recovered(&self, blocker: NodeNum, reason: &str) -> bool {
        if reason.starts_with(TOPOLOGY_CHANGE_REASON) {
            return self.parts.routing.topology().is_some_and(|topology| topology.moving.is_none());
        }
        reason == UNREACHABLE_REASON && self.parts.health.is_reachable(blocker)
    }

    /// Runs one purge attempt, and records which members blocked it in the status and metrics.
    async fn run_once(&self) {
        let _guard = self.attempt_lock.lock().await;
        let blocked_reason = self.blocked_reason();
        let Some(ring) = self.parts.routing.ring() else { return };

        let waiting_for = match blocked_reason.or_else(|| topology_change_reason(&ring)) {
            None => self.attempt(&ring).await,
            Some(_) if self.parts.store.totals().tombstones == 0 => BTreeMap::new(),
            Some(reason) => BTreeMap::from([(self.parts.me, reason)]),
        };

        for (node, reason) in &waiting_for {
            tracing::debug!(target: "a3::events", "the purge is waiting for {node}: {reason}");
        }
        self.metrics.blockers.set(waiting_for.len() as f64);
        self.status.lock().waiting_for = waiting_for.into_iter().collect();
    }

    /// Returns why this node currently cannot start a purge, or `None` if it can.
    fn blocked_reason(&self) -> Option<String> {
        if self.parts.clock.excessive_wall_skew_ms().is_some() {
            // With a fast clock, the purge cutoff could lie in the future and block current writes.
            return Some("its clock is wrong".to_owned());
        }

        self.parts.routing.is_rebuilding().then(|| "it is being rebuilt".to_owned())
    }

    /// Returns this node's purge status. The last attempt may have been a while ago, so it omits
    /// members that have come back since then, and a topology change that has finished.
    fn status(&self) -> PurgeStatus {
        let mut status = self.status.lock().clone();
        status.tombstones = self.parts.store.totals().tombstones;
        status.waiting_for.retain(|(node, reason)| !self.has_blocker_recovered(*node, reason));
        status
    }

    /// Returns each member's purge status, or the reason why the status could not be fetched.
    pub(crate) async fn statuses(&self) -> Option<Vec<(NodeNum, Result<PurgeStatus, String>)>> {
        let ring = self.parts.routing.ring()?;
        let members = ring.topology().members.iter().map(|m| m.node);

        let requests = members.map(|node| async move {
            let epoch = self.parts.routing.epoch();
            let status = match self.send_step(node, epoch, PurgeStep::Status, STATUS_TIMEOUT).await
            {
                Ok(PurgeReply::Status(status)) => Ok(status),
                Ok(_) => Err(UNEXPECTED_REPLY.to_owned()),
                Err(reason) => Err(reason),
            };
            (node, status)
        });
        Some(futures_util::future::join_all(requests).await)
    }

    /// Sends one step of the purge protocol to a replica, which may be this node.
    async fn send_step(
        &self,
        node: NodeNum,
        epoch: Epoch,
        step: PurgeStep,
        timeout: Duration,
    ) -> Result<PurgeReply, String> {
        let reply = if node == self.parts.me {
            self.handle_step(self.parts.me, epoch, step).await
        } else if !self.parts.health.is_reachable(node) {
            return Err(UNREACHABLE_REASON.to_owned());
        } else {
            self.parts.call_member(node, PeerRequest::Purge { epoch, step }, timeout).await
        };

        match reply {
            Ok(PeerReply::Purge(PurgeReply::WrongEpoch { epoch: theirs })) => {
                Err(format!("it has a different topology (epoch {theirs})"))
            }
            Ok(PeerReply::Purge(reply)) => Ok(reply),
            Ok(_) => Err(UNEXPECTED_REPLY.to_owned()),
            Err(PeerError::Unreachable) => Err(UNREACHABLE_REASON.to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Describes the topology change in progress, if any. Purging is paused until the change completes.
fn topology_change_reason(ring: &Ring) -> Option<String> {
    Some(format!("{TOPOLOGY_CHANGE_REASON}: {}", ring.topology().describe_pending_change()?))
}

metrics::table! {
    PURGED_TOMBSTONES: Counter = "a3_tombstones_purged_total",
        "Tombstones purged from this node's disk.";
    PURGED_REGISTERS: Counter = "a3_registers_purged_total",
        "Paxos registers purged from this node's disk, either on their own or along with a \
         tombstone.";
    TOMBSTONES_OLDEST: Gauge = "a3_tombstones_oldest_age_seconds",
        "Age of the oldest tombstone that this node is responsible for purging, in seconds, as of \
         the last check; 0 if there is none.";
    TOMBSTONES_WAITING: Gauge = "a3_tombstones_waiting_members",
        "Number of members that prevent this node from purging tombstones, for example because \
         they are down or hold undelivered hints. `GET /tombstones` lists the reasons.";
    FLOOR_LAST_RAISED: Gauge = "a3_floor_last_raised_timestamp_seconds",
        "Unix time at which this node last raised a slot's purge floor; 0 if it has not done so \
         since startup.";
}

#[derive(Debug)]
struct Metrics {
    purged_tombstones: Counter,
    purged_registers: Counter,
    oldest_age: Gauge,
    last_raised: Gauge,
    blockers: Gauge,
}

impl Metrics {
    fn new() -> Self {
        Self {
            purged_tombstones: metrics::counter(PURGED_TOMBSTONES, &[]),
            purged_registers: metrics::counter(PURGED_REGISTERS, &[]),
            oldest_age: metrics::gauge(TOMBSTONES_OLDEST, &[]),
            last_raised: metrics::gauge(FLOOR_LAST_RAISED, &[]),
            blockers: metrics::gauge(TOMBSTONES_WAITING, &[]),
        }
    }
}
