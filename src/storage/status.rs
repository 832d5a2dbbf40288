//! The status that all threads of a store share: whether it writes, and the node's time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use tokio::time::Instant;

use super::engine::BatchTime;
use super::metrics::Metrics;
use crate::ports::{Clock, StoreError};
use crate::types::limits::transfer_time;
use crate::types::{DiskFault, Hlc};

/// The places in [`StoreStatus::full`].
const FAILED_WRITE: usize = 0;
const WATERMARK: usize = 1;

pub(super) struct StoreStatus {
    pub(super) metrics: Metrics,
    clock: Arc<dyn Clock>,
    /// The node's hybrid time, as of the last `set_time`.
    time: AtomicU64,
    /// The number of marks on disk; see `protocol::repair::rollback`.
    mark: AtomicU64,
    failure: watch::Sender<Option<StoreError>>,
    /// Whether a write has failed for lack of space, and whether the watermark is reached.
    full: [AtomicBool; 2],
    fault: Mutex<Option<DiskFault>>,
    fault_changed: Condvar,
    /// When the running commit should have ended, by its size.
    commit_due: Mutex<Option<Instant>>,
    /// Whether other members have these records. Then a damaged database is rebuilt, not served.
    replaceable: AtomicBool,
    damage: OnceLock<String>,
}

impl StoreStatus {
    pub(super) fn new(clock: Arc<dyn Clock>, mark: u64) -> Self {
        let metrics = Metrics::new();
        metrics.writable.set(1.0);
        let time = AtomicU64::new(Hlc::from_ms(clock.wall_ms()).0);
        let (failure, replaceable, damage) =
            (watch::Sender::new(None), AtomicBool::new(false), OnceLock::new());
        Self {
            metrics,
            clock,
            time,
            mark: AtomicU64::new(mark),
            failure,
            full: Default::default(),
            fault: Mutex::new(None),
            fault_changed: Condvar::new(),
            commit_due: Mutex::new(None),
            replaceable,
            damage,
        }
    }

    pub(super) fn set_time(&self, now: Hlc) {
        self.time.store(now.0, Ordering::Relaxed);
    }

    pub(super) fn mark(&self) -> u64 {
        self.mark.load(Ordering::Acquire)
    }

    /// Notes that this mark is on disk.
    pub(super) fn marked(&self, mark: u64) {
        self.mark.store(mark, Ordering::Release);
    }

    pub(super) fn hlc(&self) -> Hlc {
        Hlc(self.time.load(Ordering::Relaxed))
    }

    pub(super) fn now(&self) -> BatchTime {
        BatchTime { hlc: self.hlc(), wall_ms: self.clock.wall_ms() }
    }

    /// Stops all writing until the next start. Returns the error of the first
    /// failure, which all callers get.
    pub(super) fn fail(&self, reason: String) -> StoreError {
        let mut error = StoreError::Failed(reason);
        self.failure.send_if_modified(|failure| match failure {
            Some(first) => {
                error = first.clone();
                false
            }
            None => {
                tracing::error!(%error, "the store stops writing");
                *failure = Some(error.clone());
                true
            }
        });
        self.metrics.writable.set(0.0);
        error
    }

    pub(super) fn set_replaceable(&self, replaceable: bool) {
        self.replaceable.store(replaceable, Ordering::Relaxed);
    }

    /// Stops the store if one of its threads found a damaged page and other members have the
    /// records. The next start sets the database aside. Without other members, the readable rows
    /// stay served.
    pub(super) fn stop_if_damaged(&self, metrics: &Metrics) {
        if let Some(page) = metrics.page() {
            self.stop_for_damage(page);
        }
    }

    /// Stops the store because of this `damage`, if other members have the records.
    pub(super) fn stop_for_damage(&self, damage: &str) {
        if self.replaceable.load(Ordering::Relaxed) && self.damage.set(damage.to_owned()).is_ok() {
            self.fail(format!("the database is damaged ({damage}); at the next start it is moved aside and rebuilt"));
        }
    }

    /// Returns the damage because of which the database must not be opened again.
    pub(super) fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    pub(super) fn failure(&self) -> Option<StoreError> {
        self.failure.borrow().clone()
    }

    pub(super) fn writable(&self) -> bool {
        self.failure.borrow().is_none()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<StoreError>> {
        self.failure.subscribe()
    }

    /// Notes that a commit of this many bytes begins now, or with `None` that it has ended.
    pub(super) fn set_commit(&self, bytes: Option<usize>) {
        let due = |bytes| Instant::now() + transfer_time(bytes);
        *self.commit_due.lock() = bytes.map(due);
    }

    pub(super) fn commit_delay(&self) -> Duration {
        self.commit_due.lock().map_or(Duration::ZERO, |due| due.elapsed())
    }

    pub(super) fn fault(&self) -> Option<DiskFault> {
        *self.fault.lock()
    }

    pub(super) fn set_fault(&self, fault: Option<DiskFault>) {
        let before = std::mem::replace(&mut *self.fault.lock(), fault);
        self.fault_changed.notify_all();
        if before != fault && [before, fault].contains(&Some(DiskFault::Full)) {
            self.set_watermark(fault == Some(DiskFault::Full));
        }
    }

    pub(super) fn wait_while_frozen(&self) {
        let is_frozen = |fault: &mut _| *fault == Some(DiskFault::Frozen);
        self.fault_changed.wait_while(&mut self.fault.lock(), is_frozen);
    }

    pub(super) fn is_full(&self) -> bool {
        self.full.iter().any(|flag| flag.load(Ordering::Relaxed))
    }

    /// Notes that a write has failed for lack of space.
    pub(super) fn disk_full(&self) {
        self.set_full(FAILED_WRITE, true);
    }

    pub(super) fn wrote(&self) {
        self.set_full(FAILED_WRITE, false);
    }

    pub(super) fn set_watermark(&self, is_reached: bool) {
        if self.set_full(WATERMARK, is_reached) && !is_reached {
            // There may be no write that could show the new room.
            self.set_full(FAILED_WRITE, false);
        }
    }

    /// Sets one of the two flags, and reports a change of the state. Returns whether it changed.
    fn set_full(&self, flag: usize, to: bool) -> bool {
        let was_full = self.is_full();
        if self.full[flag].swap(to, Ordering::Relaxed) == to {
            return false;
        }
        self.metrics.writable.set(f64::from(self.writable() && !self.is_full()));
        match (was_full, self.is_full()) {
            (false, true) => {
                tracing::error!("the disk is full; values are rejected until there is space")
            }
            (true, false) => tracing::info!("the disk has space again; writes are accepted"),
            _ => {}
        }
        true
    }
}
