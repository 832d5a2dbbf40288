//! The status that all threads of a store share: whether it writes, and the node's time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_ports::{Clock, StoreError, log};
use a3_types::limits::transfer_time;
use a3_types::{DiskFault, Hlc};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use tokio::time::Instant;

use super::engine::BatchTime;
use super::metrics::Metrics;

/// The places in [`StoreStatus::full`].
const FAILED_WRITE: usize = 0;
const WATERMARK: usize = 1;

pub(crate) struct StoreStatus {
    pub(crate) metrics: Metrics,
    clock: Arc<dyn Clock>,
    /// The node's hybrid time, as of the last `set_time`.
    time: AtomicU64,
    /// The number of marks on disk; see `protocol::repair::rollback`.
    mark: AtomicU64,
    failure: watch::Sender<Option<StoreError>>,
    /// Whether the log may still be copied into the database.
    may_checkpoint: AtomicBool,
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
    pub(crate) fn new(clock: Arc<dyn Clock>, mark: u64) -> Self {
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
            may_checkpoint: AtomicBool::new(true),
            full: Default::default(),
            fault: Mutex::new(None),
            fault_changed: Condvar::new(),
            commit_due: Mutex::new(None),
            replaceable,
            damage,
        }
    }

    pub(crate) fn set_time(&self, now: Hlc) {
        self.time.store(now.0, Ordering::Relaxed);
    }

    pub(crate) fn mark(&self) -> u64 {
        self.mark.load(Ordering::Acquire)
    }

    /// Notes that this mark is on disk.
    pub(crate) fn marked(&self, mark: u64) {
        self.mark.store(mark, Ordering::Release);
    }

    pub(crate) fn hlc(&self) -> Hlc {
        Hlc(self.time.load(Ordering::Relaxed))
    }

    pub(crate) fn now(&self) -> BatchTime {
        BatchTime { hlc: self.hlc(), wall_ms: self.clock.wall_ms() }
    }

    /// Stops commits and checkpoints until the next start. Returns the error of the first
    /// failure, which all callers get.
    pub(crate) fn fail(&self, reason: String) -> StoreError {
        self.may_checkpoint.store(false, Ordering::Release);
        self.stop_writing(reason)
    }

    /// Like [`Self::fail`], but does not forbid the checkpoint at shutdown.
    pub(crate) fn stop_writing(&self, reason: String) -> StoreError {
        let mut error = StoreError::Failed(reason);
        self.failure.send_if_modified(|failure| match failure {
            Some(first) => {
                error = first.clone();
                false
            }
            None => {
                log::error!(%error, "the store stops writing");
                *failure = Some(error.clone());
                true
            }
        });
        self.metrics.writable.set(0.0);
        error
    }

    pub(crate) fn set_replaceable(&self, replaceable: bool) {
        self.replaceable.store(replaceable, Ordering::Relaxed);
    }

    /// Stops the store if one of its threads found a damaged page and other members have the
    /// records. The next start sets the database aside. Without other members, the readable rows
    /// stay served.
    pub(crate) fn stop_if_damaged(&self, metrics: &Metrics) {
        if let Some(page) = metrics.page() {
            self.stop_for_damage(page);
        }
    }

    /// Stops the store because of this `damage`, if other members have the records.
    pub(crate) fn stop_for_damage(&self, damage: &str) {
        if self.replaceable.load(Ordering::Relaxed) && self.damage.set(damage.to_owned()).is_ok() {
            self.fail(format!("the database is damaged ({damage}); at the next start it is moved aside and rebuilt"));
        }
    }

    /// Returns the damage because of which the database must not be opened again.
    pub(crate) fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    pub(crate) fn failure(&self) -> Option<StoreError> {
        self.failure.borrow().clone()
    }

    pub(crate) fn writable(&self) -> bool {
        self.failure.borrow().is_none()
    }

    pub(crate) fn may_checkpoint(&self) -> bool {
        self.may_checkpoint.load(Ordering::Acquire)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<StoreError>> {
        self.failure.subscribe()
    }

    /// Notes that a commit of this many bytes begins now, or with `None` that it has ended.
    pub(crate) fn set_commit(&self, bytes: Option<usize>) {
        let due = |bytes| Instant::now() + transfer_time(bytes);
        *self.commit_due.lock() = bytes.map(due);
    }

    pub(crate) fn commit_delay(&self) -> Duration {
        self.commit_due.lock().map_or(Duration::ZERO, |due| due.elapsed())
    }

    pub(crate) fn fault(&self) -> Option<DiskFault> {
        *self.fault.lock()
    }

    pub(crate) fn set_fault(&self, fault: Option<DiskFault>) {
        let before = std::mem::replace(&mut *self.fault.lock(), fault);
        self.fault_changed.notify_all();
        if before != fault && [before, fault].contains(&Some(DiskFault::Full)) {
            self.set_watermark(fault == Some(DiskFault::Full));
        }
    }

    pub(crate) fn wait_while_frozen(&self) {
        let is_frozen = |fault: &mut _| *fault == Some(DiskFault::Frozen);
        self.fault_changed.wait_while(&mut self.fault.lock(), is_frozen);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.full.iter().any(|flag| flag.load(Ordering::Relaxed))
    }

    /// Notes that a write has failed for lack of space.
    pub(crate) fn disk_full(&self) {
        self.set_full(FAILED_WRITE, true);
    }

    pub(crate) fn wrote(&self) {
        self.set_full(FAILED_WRITE, false);
    }

    pub(crate) fn set_watermark(&self, is_reached: bool) {
        if self.set_full(WATERMARK, is_reached) && !is_reached {
            // There may be no write that could show the new space.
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
                log::error!("the disk is full; values are rejected until there is space")
            }
            (true, false) => log::info!("the disk has space again; writes are accepted"),
            _ => {}
        }
        true
    }
}
