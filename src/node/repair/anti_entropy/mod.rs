//! Anti-entropy: replicas compare their data in the background and exchange the newer records.
//!
//! Read repair fixes only the keys that are read, and hinted handoff only the writes that left a
//! hint. Anti-entropy catches the rest. For example, if a node is down for so long that its hints
//! are dropped, the next comparison still finds every record that it has missed.
//!
//! Every `ANTI_ENTROPY_INTERVAL`, with jitter, this node runs a *round* with each higher-numbered
//! peer that shares slots with it, so each pair is covered once. It also runs a round shortly
//! after a peer comes back. A round descends the Merkle trees
//! ([`a3_protocol::repair::hashtree`]), lists the contents of the leaves that differ, and copies
//! the newer records. It works in batches until all of those leaves are in sync, and pauses between
//! batches if clients are being served (`shared::throttle`).
//!
//! Invariants:
//! - Only one round at a time changes data. A few read-only rounds ([`CompareDepth`]) may run
//!   alongside it.
//! - Records are copied as ordinary `Write`s, so the receiver applies its normal version checks.
//! - A round stays within one epoch, because the peer rejects requests from any other.
//! - Moving slots are left out. Their new replicas catch up by a slot transfer, and rounds compare
//!   the slots again after the topology change.

pub mod agreement;
mod early_scrub;
mod equal_check;
mod key_list;
mod round;
mod scrub;
mod serve;
mod snapshot;
mod task;
mod write_result;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::time::Duration;

use a3_ports::metrics::{self, Counter, DIRECTIONS, Gauge};
use a3_ports::{PeerError, PeerReply, PeerRequest, StoreError};
use a3_protocol::repair::hashtree;
use a3_protocol::topology::ring::Ring;
use a3_types::limits::{DIFFERING_KEYS_BYTES_MAX, DIFFERING_KEYS_MAX};
use a3_types::text::pluralize;
use a3_types::{CompareDepth, Epoch, Key, NodeNum, PairConvergence, SlotSet};
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::parts::NodeParts;
use crate::repair::anti_entropy::agreement::ConvergenceView;
use crate::repair::operations::OperationProgress;
use crate::shared::event_log::EventKind;
use agreement::AgreementHistory;
use task::RoundTask;

/// Bounds for how long to wait before syncing with a peer that has come back. The delay lets hinted
/// handoff go first, and its jitter keeps several nodes from sending the peer the same records.
const RECOVERED_PEER_SYNC_DELAY_MIN: Duration = Duration::from_secs(5);
const RECOVERED_PEER_SYNC_DELAY_MAX: Duration = Duration::from_secs(15);
/// Timeout for a comparison of chunk hashes, whether it runs on this node or on a peer.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a comparison that goes down to individual keys.
const COMPARE_KEYS_TIMEOUT: Duration = Duration::from_secs(300);
/// How many pairs of members a convergence report queries concurrently.
const CONCURRENT_PAIRS: usize = 4;
/// How many read-only rounds may run concurrently on this node.
const CONCURRENT_COMPARISONS: usize = 4;

/// Why a round or a comparison stopped early. The records copied up to that point are kept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoundError {
    #[error("{0}")]
    Peer(#[from] PeerError),
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("the peer is at epoch {theirs}, but this node is at epoch {ours}")]
    OtherEpoch { ours: Epoch, theirs: Epoch },
    #[error("a replica rejected a record: {0}")]
    Refused(String),
    #[error("aborted")]
    Aborted,
    #[error("the node has not joined a cluster yet")]
    NoCluster,
    #[error("this node is being rebuilt")]
    Rebuilding,
}

/// Runs rounds, comparisons and scrubs.
pub struct AntiEntropy {
    parts: NodeParts,
    /// Ensures that only one round at a time modifies data.
    repair_lock: AsyncMutex<()>,
    comparison_permits: Semaphore,
    /// When the last scrub finished, in Unix milliseconds, or 0 if none has.
    last_scrub_ms: AtomicU64,
    /// The slots that are waiting for an early scrub.
    suspect_slots: Mutex<SlotSet>,
    /// Where the next manual repair starts to search for damage.
    next_slot_to_search: AtomicU8,
    history: AgreementHistory,
    metrics: Metrics,
    /// The number of client requests that this node had served when it last replied to an
    /// anti-entropy request. If the count has grown since then, we ask the peer to slow down.
    last_request_count: AtomicU64,
}

impl AntiEntropy {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            repair_lock: AsyncMutex::new(()),
            comparison_permits: Semaphore::new(CONCURRENT_COMPARISONS),
            last_scrub_ms: AtomicU64::new(0),
            suspect_slots: Mutex::new(SlotSet::NONE),
            next_slot_to_search: AtomicU8::new(0),
            history: AgreementHistory::default(),
            metrics: Metrics::new(),
            last_request_count: AtomicU64::new(0),
        })
    }

    pub fn start(self: &Arc<Self>) {
        let spawn = &self.parts.spawn;
        let rounds = Arc::clone(self);
        let scrub = Arc::clone(self);
        let early_scrub = Arc::clone(self);
        spawn.spawn(Box::pin(async move { rounds.round_loop().await }));
        spawn.spawn(Box::pin(async move { scrub.scrub_loop().await }));
        spawn.spawn(Box::pin(async move { early_scrub.early_scrub_loop().await }));
    }

    async fn round_loop(&self) {
        let mut returns = self.parts.health.follow_recoveries();
        let mut handled_returns = returns.get();
        let interval = self.parts.options.anti_entropy_interval;
        let mut next = Instant::now() + self.parts.with_jitter(interval);

        loop {
            tokio::select! {
                biased;
                () = sleep_until(next) => {
                    self.run_rounds(|peer| peer > self.parts.me).await;
                    next = Instant::now() + self.parts.with_jitter(interval);
                }
                () = returns.changed() => {
                    sleep(self.recovered_peer_sync_delay()).await;
                    let current = returns.get();
                    // Sync with every peer that came back, even one with a lower node number, which
                    // would normally start the round. A peer that has just restarted never saw us
                    // as down, so it would wait for its next scheduled round.
                    self.run_rounds(|peer| current.get(&peer) != handled_returns.get(&peer)).await;
                    handled_returns = current;
                }
            }
        }
    }

    /// Runs one round with each reachable peer that shares slots with us and matches `include`.
    async fn run_rounds(&self, include: impl Fn(NodeNum) -> bool) {
        let Some(ring) = self.parts.routing.ring() else { return };
        for peer in self.peers_sharing_slots(&ring).into_iter().filter(|peer| include(*peer)) {
            if self.check_ready(peer).is_ok() {
                let progress = OperationProgress::default();
                // A failure has already been logged and counted, and the next round will try again.
                let _ = self.run_and_report(&RoundTask::new(peer, &progress)).await;
            }
        }
    }

    /// Fails early if we already know that a round with `peer` cannot succeed.
    fn check_ready(&self, peer: NodeNum) -> Result<(), RoundError> {
        if self.parts.routing.is_rebuilding() {
            return Err(RoundError::Rebuilding);
        }
        if !self.parts.health.is_reachable(peer) {
            return Err(PeerError::Unreachable.into());
        }
        Ok(())
    }

    fn recovered_peer_sync_delay(&self) -> Duration {
        let spread_ms =
            (RECOVERED_PEER_SYNC_DELAY_MAX - RECOVERED_PEER_SYNC_DELAY_MIN).as_millis() as u64;
        RECOVERED_PEER_SYNC_DELAY_MIN + Duration::from_millis(self.parts.entropy.below(spread_ms))
    }

    /// Returns the members that share a slot with this node, in order.
    pub(crate) fn peers_sharing_slots(&self, ring: &Ring) -> Vec<NodeNum> {
        let others =
            ring.topology().members.iter().map(|m| m.node).filter(|node| *node != self.parts.me);
        others
            .filter(|node| !hashtree::shared_slots(ring, self.parts.me, *node).is_empty())
            .collect()
    }

    /// Waits for any running repair, then runs one round with `peer`. An empty `chunks` selects all
    /// chunks.
    ///
    /// The caller expects the replicas to be in sync afterward. So unlike a background round, this
    /// one also covers recent writes, and slots whose hashes are being recomputed.
    ///
    /// # Errors
    /// See [`RoundError`].
    pub(crate) async fn repair(
        &self,
        peer: NodeNum,
        chunks: &[u8],
        progress: &OperationProgress,
    ) -> Result<(), RoundError> {
        let defaults = RoundTask::new(peer, progress);
        let task = RoundTask { include_unhashed: true, include_recent: true, chunks, ..defaults };
        self.run_and_report(&task).await
    }

    /// Runs a round that modifies data, and reports its result in the metrics and the logs.
    async fn run_and_report(&self, task: &RoundTask<'_>) -> Result<(), RoundError> {
        let RoundTask { peer, progress, .. } = *task;
        let (sent_before, received_before) = progress.sent_and_received();
        let result = progress
            .unless_aborted(self.run_exclusive(task))
            .await
            .unwrap_or(Err(RoundError::Aborted));

        let (sent_after, received_after) = progress.sent_and_received();
        let sent = sent_after - sent_before;
        let received = received_after - received_before;
        self.metrics.record_round(&result, sent + received, self.parts.clock.wall_ms());

        match &result {
            Ok(_) => self.log_success(peer, sent, received),
            Err(error) => self.log_failure(peer, error),
        }
        result.map(|_| ())
    }

    fn log_success(&self, peer: NodeNum, sent: u64, received: u64) {
        if sent + received == 0 {
            tracing::debug!(target: "a3::events", "anti-entropy with {peer}: in sync");
            return;
        }

        let sent = pluralize(sent, "record");
        tracing::debug!(
            target: "a3::events",
            "anti-entropy with {peer}: {sent} sent, {received} received"
        );
        self.record_event(format!(
            "repaired differences with {peer}: sent {sent}, received {}",
            pluralize(received, "record")
        ));
    }

    fn log_failure(&self, peer: NodeNum, error: &RoundError) {
        tracing::debug!(target: "a3::events", "anti-entropy with {peer} stopped early: {error}");
        if *error != RoundError::Aborted {
            self.record_event(format!("could not compare its copies with {peer}: {error}"));
        }
    }

    fn record_event(&self, text: String) {
        self.parts.events.record(self.parts.me, EventKind::Repair, text);
    }

    async fn run_exclusive(&self, task: &RoundTask<'_>) -> Result<PairConvergence, RoundError> {
        let _guard = self.repair_lock.lock().await;
        self.check_ready(task.peer)?;
        self.run_round(task).await
    }

    /// Compares this node with `peer`, without repairing anything.
    pub(crate) async fn compare(
        &self,
        peer: NodeNum,
        depth: CompareDepth,
        chunks: &[u8],
        progress: &OperationProgress,
    ) -> Result<PairConvergence, RoundError> {
        let comparison = async {
            // The semaphore is never closed. The permit is returned at the end of the block.
            let _permit = self.comparison_permits.acquire().await;
            self.check_ready(peer)?;
            let defaults = RoundTask::new(peer, progress);
            let task = RoundTask {
                depth,
                should_repair: false,
                include_unhashed: true,
                chunks,
                ..defaults
            };
            self.run_round(&task).await
        };
        progress.unless_aborted(comparison).await.unwrap_or(Err(RoundError::Aborted))
    }

    async fn compare_with_timeout(
        &self,
        peer: NodeNum,
        depth: CompareDepth,
    ) -> Result<PairConvergence, RoundError> {
        let progress = OperationProgress::default();
        let comparison = timeout(compare_timeout(depth), self.compare(peer, depth, &[], &progress));
        comparison.await.unwrap_or(Err(PeerError::TimedOut.into()))
    }

    /// Asks every pair of members to compare their data. Returns `None` if this node has not joined
    /// a cluster yet.
    pub(crate) async fn convergence(&self, depth: CompareDepth) -> Option<ConvergenceView> {
        let ring = self.parts.routing.ring()?;
        let members: Vec<NodeNum> = ring.topology().members.iter().map(|m| m.node).collect();
        let scrubs = stream::iter(members).map(|node| self.fetch_last_scrub(node));
        let scrubs = scrubs.buffered(CONCURRENT_PAIRS).collect().await;

        let results = stream::iter(replica_pairs(&ring)).map(|(one, other)| async move {
            (one, other, self.compare_pair(one, other, depth).await)
        });
        let mut results = std::pin::pin!(results.buffered(CONCURRENT_PAIRS));

        let mut pairs = Vec::new();
        let mut budget = KeyBudget::default();
        while let Some((one, other, mut result)) = results.next().await {
            if let Ok(result) = &mut result {
                // Truncate the key list. Clients can detect the truncation, because `differing`
                // still holds the full count.
                result.keys.retain(|key| budget.try_add(key));
            }
            pairs.push((one, other, result));
        }

        let moving = ring.topology().moving_slots().count();
        Some(ConvergenceView { asked: self.parts.me, pairs, moving, scrubs })
    }

    /// Asks node `one` to compare its data with node `other`, and swaps their roles if that fails.
    /// The lower-numbered node is asked first, because it runs anti-entropy for the pair and has
    /// the results of earlier comparisons.
    async fn compare_pair(
        &self,
        one: NodeNum,
        other: NodeNum,
        depth: CompareDepth,
    ) -> Result<PairConvergence, String> {
        match self.fetch_convergence(one, other, depth).await {
            Ok(convergence) => Ok(convergence),
            Err(first) if one == self.parts.me => Err(first),
            Err(first) => self
                .fetch_convergence(other, one, depth)
                .await
                .map_err(|second| format!("{one}: {first}; {other}: {second}")),
        }
    }

    async fn fetch_convergence(
        &self,
        node: NodeNum,
        with: NodeNum,
        depth: CompareDepth,
    ) -> Result<PairConvergence, String> {
        if node == self.parts.me {
            return self.compare_with_timeout(with, depth).await.map_err(|error| error.to_string());
        }

        let request = PeerRequest::Converge { with, look: depth };
        self.ask_peer(node, request, compare_timeout(depth)).await
    }

    /// Sends one of the requests that are answered with a [`PairConvergence`].
    async fn ask_peer(
        &self,
        peer: NodeNum,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<PairConvergence, String> {
        if !self.parts.health.is_reachable(peer) {
            return Err(PeerError::Unreachable.to_string());
        }

        match self.parts.call_member(peer, request, timeout).await {
            Ok(PeerReply::Convergence(convergence)) => Ok(*convergence),
            Ok(_) => Err("it sent an unexpected reply".into()),
            Err(error) => Err(error.to_string()),
        }
    }
}

fn compare_timeout(depth: CompareDepth) -> Duration {
    if depth == CompareDepth::Chunks { COMPARE_TIMEOUT } else { COMPARE_KEYS_TIMEOUT }
}

/// How many more keys one reply may contain.
struct KeyBudget {
    keys_left: usize,
    bytes: usize,
}

impl Default for KeyBudget {
    fn default() -> Self {
        Self { keys_left: DIFFERING_KEYS_MAX, bytes: DIFFERING_KEYS_BYTES_MAX }
    }
}

impl KeyBudget {
    /// Charges the key to the budget. Returns `false` if it, or any earlier key, did not fit.
    fn try_add(&mut self, key: &Key) -> bool {
        let bytes = key.as_bytes().len();
        if self.keys_left == 0 || self.bytes < bytes {
            self.keys_left = 0;
            return false;
        }

        self.keys_left -= 1;
        self.bytes -= bytes;
        true
    }
}

/// Returns the pairs of members that share slots, each once, in order.
fn replica_pairs(ring: &Ring) -> Vec<(NodeNum, NodeNum)> {
    let nodes = || ring.topology().members.iter().map(|member| member.node);
    let mut pairs = Vec::new();
    for one in nodes() {
        for other in nodes().filter(|other| *other > one) {
            if !hashtree::shared_slots(ring, one, other).is_empty() {
                pairs.push((one, other));
            }
        }
    }
    pairs
}

metrics::table! {
    ROUNDS: Counter = "a3_anti_entropy_rounds_total",
        "Anti-entropy rounds started by this node, by result.",
        result: &["in_step", "repaired", "failed"];
    ROUND_KEYS: Counter = "a3_anti_entropy_keys_total",
        "Records exchanged in anti-entropy rounds that this node started, by direction.",
        direction: DIRECTIONS;
    ROUND_LAST_SUCCESS: Gauge = "a3_anti_entropy_last_success_timestamp_seconds",
        "Unix time of the last completed anti-entropy round; 0 if none has completed yet.";
    SCRUB_LAST_SUCCESS: Gauge = "a3_scrub_last_success_timestamp_seconds",
        "Unix time of the last completed scrub; 0 if none has completed since startup.";
}

#[derive(Debug)]
struct Metrics {
    rounds_in_sync: Counter,
    rounds_repaired: Counter,
    rounds_failed: Counter,
    records_sent: Counter,
    records_received: Counter,
    last_success: Gauge,
    last_scrub: Gauge,
}

impl Metrics {
    fn new() -> Self {
        let rounds = |result| metrics::counter(ROUNDS, &[("result", result)]);
        let keys = |direction| metrics::counter(ROUND_KEYS, &[("direction", direction)]);
        Self {
            rounds_in_sync: rounds("in_step"),
            rounds_repaired: rounds("repaired"),
            rounds_failed: rounds("failed"),
            records_sent: keys("sent"),
            records_received: keys("received"),
            last_success: metrics::gauge(ROUND_LAST_SUCCESS, &[]),
            last_scrub: metrics::gauge(SCRUB_LAST_SUCCESS, &[]),
        }
    }

    fn record_round(
        &self,
        result: &Result<PairConvergence, RoundError>,
        copied: u64,
        wall_ms: u64,
    ) {
        match result {
            Ok(_) => {
                let rounds = if copied == 0 { &self.rounds_in_sync } else { &self.rounds_repaired };
                rounds.increment(1);
                self.last_success.set(wall_ms as f64 / 1000.0);
            }
            Err(_) => self.rounds_failed.increment(1),
        }
    }
}
