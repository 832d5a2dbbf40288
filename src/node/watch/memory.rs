//! Divides the memory budget for watches between its uses, and shares it fairly between clients.
//!
//! When its share is full, the change log drops its oldest changes, a watch waits for a reader, and
//! the shared feed sends slow watches back to readers of their own. Without memory for reported
//! versions, changes may arrive twice or out of order. Without memory for waiting requests, those
//! are rejected, and long polls reread instead.
//!
//! The feed's reader and one other always run, even beyond their share. When memory is short, a
//! watch loses its reader if its client has consumed nothing for 300 ms or has kept it waiting for
//! 3 s, and closes if it gets no new one within 3 s. One client may hold three quarters of the
//! readers, separately for new and resumed watches, because many programs may share an address.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use a3_protocol::watch::{REPORTED_KEYS_BYTES_MAX, ReportedVersions};
use a3_types::limits::{CHANGES_PAGE_BYTES_MAX, CHANGES_PER_PAGE_MAX};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const MIB: usize = 1024 * 1024;
/// Bounds for the memory budget. A smaller one would allow too few watches, and a larger one would
/// go unused.
const WATCH_BYTES_MIN: usize = 8 * MIB;
const WATCH_BYTES_MAX: usize = 1024 * MIB;
/// The estimated memory used by one page of changes, including the network message that carried it.
const PAGE_BYTES: usize = CHANGES_PAGE_BYTES_MAX + CHANGES_PER_PAGE_MAX * 160;
/// The minimum memory that each reader gets for remembering which versions it has reported.
const REPORTED_VERSIONS_BYTES_MIN: usize = 64 * 1024;
/// The memory used by one request that is waiting for a change.
const BYTES_PER_WAITING_REQUEST: usize = 2 * 1024;

// How the budget is divided, in sixteenths.
const LOG_SHARE: usize = 6;
const READERS_SHARE: usize = 4;
const FEED_SHARE: usize = 3;
const REPORTED_VERSIONS_SHARE: usize = 2;
const REQUESTS_SHARE: usize = 1;

pub(super) struct WatchMemory {
    unit_bytes: usize,
    /// One permit per byte that is available to dedicated readers.
    reader_budget: Arc<Semaphore>,
    /// One permit per byte of extra memory that readers may use to remember reported versions.
    reported_versions_budget: Arc<Semaphore>,
    /// The queues in which readers wait for memory, keyed by client name and whether the watch is
    /// resuming. New watches queue separately, so that they do not wait behind watches with a
    /// backlog.
    client_queues: Mutex<BTreeMap<(String, bool), Weak<ClientQueue>>>,
    waiters: LiveCount,
}

/// The queue in which one client's readers wait for memory.
struct ClientQueue {
    /// A reader must hold this lock to wait for the global memory pool. Each client thus has at
    /// most one waiter there, so clients are served round-robin.
    waiter_lock: tokio::sync::Mutex<()>,
    /// Limits how much of the pool this client may use.
    client_quota: Arc<Semaphore>,
}

/// The memory reserved for one reader, which is released on drop.
pub(super) struct ReaderMemory {
    base_memory: OwnedSemaphorePermit,
    client_quota: OwnedSemaphorePermit,
    reported_versions_memory: OwnedSemaphorePermit,
    _queue: Arc<ClientQueue>,
}

impl WatchMemory {
    pub(super) fn new(bytes: usize) -> Self {
        let sixteenth = bytes.clamp(WATCH_BYTES_MIN, WATCH_BYTES_MAX) / 16;
        Self {
            unit_bytes: sixteenth,
            reader_budget: Arc::new(Semaphore::new(READERS_SHARE * sixteenth)),
            reported_versions_budget: Arc::new(Semaphore::new(REPORTED_VERSIONS_SHARE * sixteenth)),
            client_queues: Mutex::default(),
            waiters: LiveCount::default(),
        }
    }

    pub(super) fn log_bytes(&self) -> usize {
        LOG_SHARE * self.unit_bytes
    }

    /// Returns the shared feed's capacity: the feed's part of the budget, minus the memory that the
    /// shared reader uses.
    pub(super) fn feed_bytes(&self, members: usize) -> usize {
        let reader = members * PAGE_BYTES + REPORTED_KEYS_BYTES_MAX;
        (FEED_SHARE * self.unit_bytes).saturating_sub(reader).max(self.unit_bytes)
    }

    pub(super) fn requests_max(&self) -> usize {
        REQUESTS_SHARE * self.unit_bytes / BYTES_PER_WAITING_REQUEST
    }

    /// Returns how many readers one client can have.
    pub(super) fn readers_max(&self, members: usize) -> usize {
        self.client_quota_bytes() / self.reader_bytes(members)
    }

    fn client_quota_bytes(&self) -> usize {
        READERS_SHARE * self.unit_bytes / 4 * 3
    }

    /// Returns how much memory to reserve for one reader. It is capped at one client's share, so
    /// that a reader can start even in a very large cluster.
    fn reader_bytes(&self, members: usize) -> usize {
        (members * PAGE_BYTES + REPORTED_VERSIONS_BYTES_MIN).min(self.client_quota_bytes())
    }

    /// Whether any watch is waiting for reader memory.
    pub(super) fn has_waiters(&self) -> bool {
        self.waiters.get() > 0
    }

    /// Waits for enough memory to read the logs of `members` nodes.
    pub(super) async fn reserve_for_reader(
        &self,
        client: &str,
        is_resuming: bool,
        members: usize,
    ) -> Option<ReaderMemory> {
        let bytes = u32::try_from(self.reader_bytes(members)).ok()?;
        let queue = self.queue((client.to_owned(), is_resuming));

        let _waiting = self.waiters.enter();
        let _permit = queue.waiter_lock.lock().await;
        Some(ReaderMemory {
            client_quota: Arc::clone(&queue.client_quota).acquire_many_owned(bytes).await.ok()?,
            base_memory: Arc::clone(&self.reader_budget).acquire_many_owned(bytes).await.ok()?,
            reported_versions_memory: Arc::clone(&self.reported_versions_budget)
                .try_acquire_many_owned(0)
                .ok()?,
            _queue: Arc::clone(&queue),
        })
    }

    fn queue(&self, key: (String, bool)) -> Arc<ClientQueue> {
        let mut queues = self.client_queues.lock();
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }

        let client_quota = Arc::new(Semaphore::new(self.client_quota_bytes()));
        let queue =
            Arc::new(ClientQueue { waiter_lock: tokio::sync::Mutex::default(), client_quota });
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }

    #[cfg(test)]
    pub(super) fn readers_in_use(&self, members: usize) -> usize {
        let used = READERS_SHARE * self.unit_bytes - self.reader_budget.available_permits();
        used / self.reader_bytes(members)
    }
}

impl ReaderMemory {
    /// Grows the reservation to cover `reported`. If the pool is exhausted, evicts the oldest
    /// versions from `reported` instead.
    pub(super) fn resize_for(&mut self, reported: &mut ReportedVersions) {
        let reserved_bytes =
            REPORTED_VERSIONS_BYTES_MIN + self.reported_versions_memory.num_permits();
        let extra =
            u32::try_from(reported.bytes().saturating_sub(reserved_bytes)).unwrap_or(u32::MAX);
        match Arc::clone(self.reported_versions_memory.semaphore()).try_acquire_many_owned(extra) {
            Ok(extra) => self.reported_versions_memory.merge(extra),
            Err(_) => reported.shrink_to(reserved_bytes),
        }
    }

    /// Releases everything except the memory that `reported` needs.
    pub(super) fn shrink_to_fit(&mut self, reported: &ReportedVersions) {
        let kept_bytes = reported.bytes().min(REPORTED_VERSIONS_BYTES_MIN);
        for permit in [&mut self.base_memory, &mut self.client_quota] {
            drop(permit.split(permit.num_permits().saturating_sub(kept_bytes)));
        }
    }
}

/// Counts how many [`CountGuard`]s currently exist.
#[derive(Default)]
pub(super) struct LiveCount(Arc<AtomicUsize>);

pub(super) struct CountGuard(Arc<AtomicUsize>);

impl LiveCount {
    pub(super) fn enter(&self) -> CountGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        CountGuard(Arc::clone(&self.0))
    }

    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
