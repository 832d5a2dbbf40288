//! State shared by all of the store's threads, such as the node's time and whether the store is
//! writable.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use a3_ports::{Clock, StoreError};
use a3_types::{DiskFault, Hlc};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::engine::BatchTime;
use super::metrics::Metrics;

pub(crate) struct StoreStatus {
    pub(crate) metrics: Metrics,
    clock: Arc<dyn Clock>,
    /// The node's hybrid logical clock, as of the last `set_time`.
    hybrid_time: AtomicU64,
    /// The last committed value of the counter that lets peers detect a disk rollback
    /// (`protocol::repair::rollback`).
    disk_mark: AtomicU64,
    failure: watch::Sender<Option<StoreError>>,
    /// Whether the log may still be copied into the database.
    may_checkpoint: AtomicBool,
    /// Whether a write has failed for lack of space.
    is_out_of_space: AtomicBool,
    /// Whether disk usage has reached the level at which values are rejected.
    is_at_watermark: AtomicBool,
    injected_fault: Mutex<Option<DiskFault>>,
    fault_changed: Condvar,
    /// Whether other members also store these records, in which case a damaged database is rebuilt
    /// instead of served.
    has_other_replicas: AtomicBool,
    damage: OnceLock<String>,
}

impl StoreStatus {
    pub(crate) fn new(clock: Arc<dyn Clock>, mark: u64) -> Self {
        let metrics = Metrics::new();
        metrics.writable.set(1.0);

        let hybrid_time = AtomicU64::new(Hlc::from_ms(clock.wall_ms()).0);
        Self {
            metrics,
            clock,
            hybrid_time,
            disk_mark: AtomicU64::new(mark),
            failure: watch::Sender::new(None),
            may_checkpoint: AtomicBool::new(true),
            is_out_of_space: AtomicBool::new(false),
            is_at_watermark: AtomicBool::new(false),
            injected_fault: Mutex::new(None),
            fault_changed: Condvar::new(),
            has_other_replicas: AtomicBool::new(false),
            damage: OnceLock::new(),
        }
    }

    pub(crate) fn set_time(&self, now: Hlc) {
        self.hybrid_time.store(now.0, Ordering::Relaxed);
    }

    pub(crate) fn disk_mark(&self) -> u64 {
        self.disk_mark.load(Ordering::Acquire)
    }

    /// Publishes a newly committed disk mark, the counter that lets peers detect a disk rollback.
    pub(crate) fn set_disk_mark(&self, mark: u64) {
        self.disk_mark.store(mark, Ordering::Release);
    }

    pub(crate) fn hlc(&self) -> Hlc {
        Hlc(self.hybrid_time.load(Ordering::Relaxed))
    }

    pub(crate) fn now(&self) -> BatchTime {
        BatchTime { hlc: self.hlc(), wall_ms: self.clock.wall_ms() }
    }

    /// Stops commits and checkpoints until the node restarts. If the store has already failed,
    /// returns the original error.
    pub(crate) fn fail(&self, reason: String) -> StoreError {
        self.may_checkpoint.store(false, Ordering::Release);
        self.stop_writing(reason)
    }

    /// Like [`Self::fail`], but still allows the checkpoint at shutdown.
    pub(crate) fn stop_writing(&self, reason: String) -> StoreError {
        let mut error = StoreError::Failed(reason);
        self.failure.send_if_modified(|failure| match failure {
            Some(first) => {
                error = first.clone();
                false
            }
            None => {
                tracing::error!(%error, "the store has stopped accepting writes");
                *failure = Some(error.clone());
                true
            }
        });

        self.metrics.writable.set(0.0);
        error
    }

    pub(crate) fn set_has_other_replicas(&self, replaceable: bool) {
        self.has_other_replicas.store(replaceable, Ordering::Relaxed);
    }

    /// Stops the store if one of its threads found a damaged page and other members have the
    /// records. The database is set aside at the next startup. A node without peers keeps serving
    /// whatever rows it can read.
    pub(crate) fn stop_if_damaged(&self, metrics: &Metrics) {
        if let Some(error) = metrics.page_error() {
            self.stop_for_damage(error);
        }
    }

    /// Stops the store so that its damaged database is rebuilt from other members at the next
    /// startup. Does nothing if there are no other replicas.
    pub(crate) fn stop_for_damage(&self, damage: &str) {
        if self.has_other_replicas.load(Ordering::Relaxed)
            && self.damage.set(damage.to_owned()).is_ok()
        {
            self.fail(format!(
                "the database is damaged ({damage}); it will be moved aside and rebuilt when the \
                 node restarts"
            ));
        }
    }

    /// Returns the damage that stopped the store, if any. Such a database must not be reopened.
    pub(crate) fn damage(&self) -> Option<String> {
        self.damage.get().cloned()
    }

    pub(crate) fn failure(&self) -> Option<StoreError> {
        self.failure.borrow().clone()
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.failure.borrow().is_none()
    }

    pub(crate) fn may_checkpoint(&self) -> bool {
        self.may_checkpoint.load(Ordering::Acquire)
    }

    pub(crate) fn subscribe_to_failure(&self) -> watch::Receiver<Option<StoreError>> {
        self.failure.subscribe()
    }

    pub(crate) fn fault(&self) -> Option<DiskFault> {
        *self.injected_fault.lock()
    }

    pub(crate) fn set_fault(&self, fault: Option<DiskFault>) {
        let before = std::mem::replace(&mut *self.injected_fault.lock(), fault);
        self.fault_changed.notify_all();
        if before != fault && [before, fault].contains(&Some(DiskFault::Full)) {
            self.set_watermark_reached(fault == Some(DiskFault::Full));
        }
    }

    pub(crate) fn wait_while_frozen(&self) {
        let is_frozen = |fault: &mut _| *fault == Some(DiskFault::Frozen);
        self.fault_changed.wait_while(&mut self.injected_fault.lock(), is_frozen);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_out_of_space.load(Ordering::Relaxed) || self.is_at_watermark.load(Ordering::Relaxed)
    }

    /// Records that a write has failed for lack of space.
    pub(crate) fn on_disk_full(&self) {
        self.set_full(&self.is_out_of_space, true);
    }

    pub(crate) fn on_write_success(&self) {
        self.set_full(&self.is_out_of_space, false);
    }

    pub(crate) fn set_watermark_reached(&self, is_reached: bool) {
        let has_changed = self.set_full(&self.is_at_watermark, is_reached);
        if has_changed && !is_reached {
            // Space has been freed, so clear the out-of-space flag too. A successful write would
            // also clear it, but there may not be another write.
            self.set_full(&self.is_out_of_space, false);
        }
    }

    /// Sets one of the two flags behind [`Self::is_full`], and logs when the disk fills up or
    /// recovers. Returns whether the flag changed.
    fn set_full(&self, flag: &AtomicBool, value: bool) -> bool {
        let was_full = self.is_full();
        if flag.swap(value, Ordering::Relaxed) == value {
            return false;
        }

        self.metrics.writable.set(f64::from(self.is_writable() && !self.is_full()));
        match (was_full, self.is_full()) {
            (false, true) => {
                tracing::error!("the disk is full; new values are rejected until space is freed")
            }
            (true, false) => tracing::info!("disk space is available again; resuming writes"),
            _ => {}
        }
        true
    }
}
