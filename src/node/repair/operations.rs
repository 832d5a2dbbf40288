//! Long-running operations, which people start, follow and abort.
//!
//! The last `REMEMBERED_MAX` of them are kept, in memory only.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use uuid::Uuid;

/// How many operations are kept. The oldest one that has ended is dropped first.
const REMEMBERED_MAX: usize = 100;

/// The progress of rounds with one or several peers, shared by the worker and its observers.
/// Counters only grow.
#[derive(Debug, Default)]
pub struct OperationProgress {
    done: AtomicU64,
    /// The leaves to settle with the peers that were compared so far.
    total: AtomicU64,
    peers: AtomicU64,
    compared: AtomicU64,
    differing: AtomicU64,
    sent: AtomicU64,
    received: AtomicU64,
    bytes: AtomicU64,
    aborted: AtomicBool,
    abort: Notify,
}

impl OperationProgress {
    /// Sets the number of peers. There is one round with each, one after the other.
    pub(crate) fn expect_peers(&self, peers: u64) {
        self.peers.store(peers, Ordering::Relaxed);
    }

    /// Adds a compared peer and the leaves to settle with it. Zero if the peer was unreachable.
    pub(crate) fn expect(&self, leaves: u64) {
        self.total.fetch_add(leaves, Ordering::Relaxed);
        self.compared.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn compared(&self) -> u64 {
        self.compared.load(Ordering::Relaxed)
    }

    /// Returns how many leaves there are to settle, or `None` before the first peer was compared.
    /// Assumes that the remaining peers have as many as the others on average.
    fn total(&self) -> Option<u64> {
        let [total, peers, compared] = [&self.total, &self.peers, &self.compared]
            .map(|counter| counter.load(Ordering::Relaxed));
        (compared > 0).then(|| total * peers.max(compared) / compared)
    }

    pub(crate) fn settled(&self, leaves: u64) {
        self.done.fetch_add(leaves, Ordering::Relaxed);
    }

    pub(crate) fn found(&self, differing: u64) {
        self.differing.fetch_add(differing, Ordering::Relaxed);
    }

    pub(crate) fn sent(&self, records: u64) {
        self.sent.fetch_add(records, Ordering::Relaxed);
    }

    pub(crate) fn received(&self, records: u64) {
        self.received.fetch_add(records, Ordering::Relaxed);
    }

    pub(crate) fn carried(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of records sent and received so far.
    pub(crate) fn moved(&self) -> (u64, u64) {
        (self.sent.load(Ordering::Relaxed), self.received.load(Ordering::Relaxed))
    }

    pub(crate) fn abort(&self) {
        self.aborted.store(true, Ordering::Relaxed);
        self.abort.notify_waiters();
    }

    /// Runs the work until it ends or is aborted. Returns `None` if it was aborted. Requests that
    /// were sent before may still be executed.
    pub(crate) async fn unless_aborted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let abort = self.abort.notified();
        if self.aborted.load(Ordering::Relaxed) {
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
    started: Instant,
    progress: Arc<OperationProgress>,
    /// The final state, and when the operation ended by the wall clock.
    ended: Option<(OperationState, u64)>,
}

impl Operation {
    fn view(&self) -> OperationView {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let progress = &self.progress;
        let running = self.ended.is_none();
        let done = of(&progress.done);
        let total = if running { progress.total() } else { Some(of(&progress.total)) };
        let seconds = match self.ended {
            Some((_, ended_ms)) => ended_ms.saturating_sub(self.started_ms) as f64 / 1000.0,
            None => self.started.elapsed().as_secs_f64(),
        };
        let per_second = if seconds > 0.0 { done as f64 / seconds } else { 0.0 };
        let left = total
            .filter(|_| running && per_second > 0.0)
            .map(|total| total.saturating_sub(done) as f64);
        OperationView {
            id: self.id,
            kind: self.kind,
            state: self.ended.as_ref().map_or(OperationState::Running, |(state, _)| state.clone()),
            started_ms: self.started_ms,
            ended_ms: self.ended.as_ref().map(|(_, at)| *at),
            dry_run: self.dry_run,
            done,
            total,
            differing: of(&progress.differing),
            sent: of(&progress.sent),
            received: of(&progress.received),
            bytes: of(&progress.bytes),
            per_second,
            eta_ms: left.map(|left| (left / per_second * 1000.0) as u64),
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
            started: Instant::now(),
            progress: Arc::clone(&progress),
            ended: None,
        };
        let view = operation.view();
        let mut all = self.0.lock();
        all.push_front(operation);
        if all.len() > REMEMBERED_MAX
            && let Some(oldest) = all.iter().rposition(|o| o.ended.is_some())
        {
            all.remove(oldest);
        }
        (view, progress)
    }

    pub(crate) fn running(&self) -> usize {
        self.0.lock().iter().filter(|o| o.ended.is_none()).count()
    }

    pub(crate) fn end(&self, id: Uuid, state: OperationState, wall_ms: u64) {
        if let Some(operation) = self.0.lock().iter_mut().find(|o| o.id == id) {
            operation.ended = Some((state, wall_ms.max(operation.started_ms)));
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
        let all = self.0.lock();
        let operation = all.iter().find(|o| o.id == id)?;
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

/// A long-running operation of this node. Kept in memory only: a restart forgets it. Anti-entropy
/// continues a repair that was interrupted.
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
    /// Leaves compared so far, and in total. The total is an estimate while some peers were not
    /// compared yet.
    pub done: u64,
    pub total: Option<u64>,
    /// Records that differ, records sent to peers, and records received from them.
    pub differing: u64,
    pub sent: u64,
    pub received: u64,
    /// Bytes of those records and of the compared lists, in both directions. In a dry run, the
    /// records are an estimate.
    pub bytes: u64,
    /// Leaves compared per second since the start.
    pub per_second: f64,
    /// The remaining time at that rate, in milliseconds. `None` if unknown.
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
        progress.expect_peers(2);
        progress.expect(40);
        progress.settled(10);
        tokio::time::advance(std::time::Duration::from_secs(5)).await;
        let view = operations.view(id).unwrap();
        assert_eq!(
            (view.done, view.total, view.eta_ms),
            (10, Some(80), Some(35_000)),
            "the estimate takes the other peer for equal"
        );
        progress.settled(30);
        assert_eq!(operations.view(id).unwrap().eta_ms, Some(5_000), "between two peers");
        progress.expect(0);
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
        assert_eq!(operations.views().len(), REMEMBERED_MAX);
        assert_eq!(
            operations.view(Uuid::from_u128(0)).map(|o| o.state),
            Some(OperationState::Running)
        );
        assert!(
            operations.view(Uuid::from_u128(150)).is_some()
                && operations.view(Uuid::from_u128(1)).is_none()
        );
        assert_eq!(operations.running(), 1);
    }
}
