//! Long-running operations that an operator can start, monitor and abort.
//!
//! The last `OPERATIONS_MAX` of them are kept, in memory only.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use uuid::Uuid;

/// How many operations are kept. Beyond that, the oldest finished one is dropped.
const OPERATIONS_MAX: usize = 100;

/// The progress of a repair, shared between the task that runs it and those that report on it. The
/// counters never decrease.
#[derive(Debug, Default)]
pub(crate) struct OperationProgress {
    leaves_synced: AtomicU64,
    /// The number of leaves to sync, counting only the peers that have been compared so far.
    leaves_total: AtomicU64,
    peers: AtomicU64,
    compared_peers: AtomicU64,
    difference_count: AtomicU64,
    records_sent: AtomicU64,
    records_received: AtomicU64,
    bytes: AtomicU64,
    is_aborted: AtomicBool,
    abort_signal: Notify,
}

impl OperationProgress {
    /// Sets how many peers the operation will run a round with.
    pub(crate) fn set_peer_count(&self, peers: u64) {
        self.peers.store(peers, Ordering::Relaxed);
    }

    /// Records that one more peer has been compared, and adds its differing `leaves` to the total
    /// work.
    pub(crate) fn add_peer(&self, leaves: u64) {
        self.leaves_total.fetch_add(leaves, Ordering::Relaxed);
        self.compared_peers.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn compared_peers(&self) -> u64 {
        self.compared_peers.load(Ordering::Relaxed)
    }

    /// Estimates the total number of leaves to sync by extrapolating from the peers compared so
    /// far. Returns `None` until the first peer has been compared.
    fn estimated_total(&self) -> Option<u64> {
        let total = self.leaves_total.load(Ordering::Relaxed);
        let peers = self.peers.load(Ordering::Relaxed);
        let compared_peers = self.compared_peers();
        (compared_peers > 0).then(|| total * peers.max(compared_peers) / compared_peers)
    }

    pub(crate) fn add_completed_leaves(&self, leaves: u64) {
        self.leaves_synced.fetch_add(leaves, Ordering::Relaxed);
    }

    pub(crate) fn add_differences(&self, differing: u64) {
        self.difference_count.fetch_add(differing, Ordering::Relaxed);
    }

    pub(crate) fn add_sent(&self, records: u64) {
        self.records_sent.fetch_add(records, Ordering::Relaxed);
    }

    pub(crate) fn add_received(&self, records: u64) {
        self.records_received.fetch_add(records, Ordering::Relaxed);
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of records sent and received so far.
    pub(crate) fn sent_and_received(&self) -> (u64, u64) {
        (self.records_sent.load(Ordering::Relaxed), self.records_received.load(Ordering::Relaxed))
    }

    pub(crate) fn abort(&self) {
        self.is_aborted.store(true, Ordering::Relaxed);
        self.abort_signal.notify_waiters();
    }

    /// Runs `work` to completion, or returns `None` if the operation is aborted first. Requests
    /// that are already in flight may still be executed.
    pub(crate) async fn unless_aborted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let abort = self.abort_signal.notified();
        if self.is_aborted.load(Ordering::Relaxed) {
            return None;
        }

        tokio::select! {
            biased;
            () = abort => None,
            done = work => Some(done),
        }
    }
}

#[derive(Debug)]
struct Operation {
    id: Uuid,
    kind: &'static str,
    dry_run: bool,
    started_ms: u64,
    started_at: Instant,
    progress: Arc<OperationProgress>,
    /// The final state, and the Unix time in milliseconds at which it was reached.
    outcome: Option<(OperationState, u64)>,
}

impl Operation {
    fn view(&self) -> OperationView {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let progress = &self.progress;
        let running = self.outcome.is_none();
        let done = load(&progress.leaves_synced);
        let total =
            if running { progress.estimated_total() } else { Some(load(&progress.leaves_total)) };

        let seconds = match self.outcome {
            Some((_, ended_ms)) => ended_ms.saturating_sub(self.started_ms) as f64 / 1000.0,
            None => self.started_at.elapsed().as_secs_f64(),
        };
        let per_second = if seconds > 0.0 { done as f64 / seconds } else { 0.0 };
        let eta_ms = if running && per_second > 0.0 {
            total.map(|total| (total.saturating_sub(done) as f64 / per_second * 1000.0) as u64)
        } else {
            None
        };

        OperationView {
            id: self.id,
            kind: self.kind,
            state: self
                .outcome
                .as_ref()
                .map_or(OperationState::Running, |(state, _)| state.clone()),
            started_ms: self.started_ms,
            ended_ms: self.outcome.as_ref().map(|(_, at)| *at),
            dry_run: self.dry_run,
            done,
            total,
            differing: load(&progress.difference_count),
            sent: load(&progress.records_sent),
            received: load(&progress.records_received),
            bytes: load(&progress.bytes),
            per_second,
            eta_ms,
        }
    }
}

/// The long-running operations of this node.
#[derive(Debug, Default)]
pub struct Operations(Mutex<VecDeque<Operation>>);

impl Operations {
    /// Adds a running operation.
    pub(crate) fn begin(
        &self,
        id: Uuid,
        kind: &'static str,
        dry_run: bool,
        wall_ms: u64,
    ) -> (OperationView, Arc<OperationProgress>) {
        let progress = Arc::new(OperationProgress::default());
        let operation = Operation {
            id,
            kind,
            dry_run,
            started_ms: wall_ms,
            started_at: Instant::now(),
            progress: Arc::clone(&progress),
            outcome: None,
        };
        let view = operation.view();

        let mut operations = self.0.lock();
        operations.push_front(operation);
        if operations.len() > OPERATIONS_MAX
            && let Some(oldest) = operations.iter().rposition(|o| o.outcome.is_some())
        {
            operations.remove(oldest);
        }
        (view, progress)
    }

    pub(crate) fn running_count(&self) -> usize {
        self.0.lock().iter().filter(|o| o.outcome.is_none()).count()
    }

    pub(crate) fn end(&self, id: Uuid, state: OperationState, wall_ms: u64) {
        if let Some(operation) = self.0.lock().iter_mut().find(|o| o.id == id) {
            operation.outcome = Some((state, wall_ms.max(operation.started_ms)));
        }
    }

    /// Returns all operations, newest first.
    pub(crate) fn views(&self) -> Vec<OperationView> {
        self.0.lock().iter().map(Operation::view).collect()
    }

    pub(crate) fn view(&self, id: Uuid) -> Option<OperationView> {
        self.0.lock().iter().find(|o| o.id == id).map(Operation::view)
    }

    /// Aborts an operation at its next step.
    pub(crate) fn abort(&self, id: Uuid) -> Option<OperationView> {
        let operations = self.0.lock();
        let operation = operations.iter().find(|o| o.id == id)?;
        operation.progress.abort();
        Some(operation.view())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationState {
    Running,
    Done,
    Failed(String),
    Aborted,
}

/// A snapshot of a long-running operation. Operations do not survive a restart, but regular
/// anti-entropy eventually finishes the work of an interrupted repair.
#[derive(Clone, Debug, PartialEq)]
pub struct OperationView {
    pub id: Uuid,
    /// The kind of operation: `repair`.
    pub kind: &'static str,
    pub state: OperationState,
    pub started_ms: u64,
    /// Unix milliseconds. `None` while the operation runs.
    pub ended_ms: Option<u64>,
    pub dry_run: bool,
    /// The number of Merkle tree leaves processed so far, out of `total`. The total is an estimate
    /// until the operation reaches its last peer.
    pub done: u64,
    pub total: Option<u64>,
    /// The number of records that differ between this node and its peers.
    pub differing: u64,
    /// The number of records sent to peers.
    pub sent: u64,
    /// The number of records received from peers.
    pub received: u64,
    /// The bytes of records and version lists transferred in both directions. A dry run estimates
    /// the size of the records.
    pub bytes: u64,
    /// Leaves compared per second since the start.
    pub per_second: f64,
    /// The estimated time until completion in milliseconds, or `None` if unknown.
    pub eta_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn remaining_time_is_estimated_from_the_rate() {
        let operations = Operations::default();
        let id = Uuid::from_u128(1);
        let (view, progress) = operations.begin(id, "repair", false, 1_000);
        assert_eq!((view.state, view.total, view.eta_ms), (OperationState::Running, None, None));

        progress.set_peer_count(2);
        progress.add_peer(40);
        progress.add_completed_leaves(10);
        tokio::time::advance(std::time::Duration::from_secs(5)).await;
        let view = operations.view(id).unwrap();
        assert_eq!(
            (view.done, view.total, view.eta_ms),
            (10, Some(80), Some(35_000)),
            "the estimate assumes that the second peer has as many leaves as the first"
        );

        progress.add_completed_leaves(30);
        assert_eq!(operations.view(id).unwrap().eta_ms, Some(5_000), "between two peers");

        progress.add_peer(0);
        let view = operations.view(id).unwrap();
        assert_eq!((view.done, view.total, view.eta_ms), (40, Some(40), Some(0)));

        operations.end(id, OperationState::Done, 6_000);
        let view = operations.view(id).unwrap();
        assert_eq!(
            (view.state, view.ended_ms, view.eta_ms),
            (OperationState::Done, Some(6_000), None)
        );
        assert!(operations.abort(Uuid::from_u128(2)).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn abort_cancels_pending_work() {
        let progress = Arc::new(OperationProgress::default());
        let waiting = progress.unless_aborted(std::future::pending::<()>());
        let aborting = async { progress.abort() };
        assert_eq!(futures_util::future::join(waiting, aborting).await.0, None);
        assert_eq!(
            progress.unless_aborted(std::future::ready(1)).await,
            None,
            "no work starts after an abort"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_ended_operation_is_dropped_first() {
        let operations = Operations::default();
        operations.begin(Uuid::from_u128(0), "repair", false, 0);
        for n in 1..=150u128 {
            operations.begin(Uuid::from_u128(n), "repair", false, 0);
            operations.end(Uuid::from_u128(n), OperationState::Done, 0);
        }

        assert_eq!(operations.views().len(), OPERATIONS_MAX);
        assert_eq!(
            operations.view(Uuid::from_u128(0)).map(|o| o.state),
            Some(OperationState::Running)
        );
        assert!(operations.view(Uuid::from_u128(150)).is_some());
        assert!(operations.view(Uuid::from_u128(1)).is_none());
        assert_eq!(operations.running_count(), 1);
    }
}
