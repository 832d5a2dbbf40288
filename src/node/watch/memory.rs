//! The memory of watches: the parts of one limit, and the turns that clients take for a reader.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use a3_protocol::watch::{REPORTED_BYTES_MAX, ReportedVersions};
use a3_types::limits::{CHANGES_BYTES_MAX, CHANGES_PAGE_MAX};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const MIB: usize = 1024 * 1024;
/// With less, too few watches could begin at a time. More would be of no use.
const WATCH_BYTES_MIN: usize = 8 * MIB;
const WATCH_BYTES_MAX: usize = 1024 * MIB;
/// A page of changes, with the message that brought it.
const PAGE_BYTES: usize = CHANGES_BYTES_MAX + CHANGES_PAGE_MAX * 160;
/// The reported versions that each reader may keep, however much the others have.
const REPORTED_BYTES_MIN: usize = 64 * 1024;
/// A request of a member that waits for a change.
const REQUEST_BYTES: usize = 2 * 1024;

/// The parts of the limit, in sixteenths.
const LOG_PART: usize = 6;
const READERS_PART: usize = 4;
const FEED_PART: usize = 3;
const REPORTED_PART: usize = 2;
const REQUESTS_PART: usize = 1;

pub(super) struct WatchMemory {
    sixteenth: usize,
    /// Bytes for the watches' own readers, and for their reported versions above the minimum.
    readers: Arc<Semaphore>,
    reported: Arc<Semaphore>,
    /// By the client's name, and whether it resumes. A new watch has nothing to catch up with, and
    /// does not wait behind those that have.
    lines: Mutex<BTreeMap<(String, bool), Weak<Line>>>,
    waiting: Count,
}

/// The readers of one client.
struct Line {
    /// Only its holder waits for the memory of all clients, so that clients take turns.
    permit: tokio::sync::Mutex<()>,
    share: Arc<Semaphore>,
}

/// The memory of one reader. Dropping it gives it back.
pub(super) struct ReaderMemory {
    fixed: OwnedSemaphorePermit,
    share: OwnedSemaphorePermit,
    reported: OwnedSemaphorePermit,
    _line: Arc<Line>,
}

impl WatchMemory {
    pub(super) fn new(bytes: usize) -> Self {
        let sixteenth = bytes.clamp(WATCH_BYTES_MIN, WATCH_BYTES_MAX) / 16;
        Self {
            sixteenth,
            readers: Arc::new(Semaphore::new(READERS_PART * sixteenth)),
            reported: Arc::new(Semaphore::new(REPORTED_PART * sixteenth)),
            lines: Mutex::default(),
            waiting: Count::default(),
        }
    }

    pub(super) fn log_bytes(&self) -> usize {
        LOG_PART * self.sixteenth
    }

    /// Returns the limit of the changes in the shared feed: its part, less its reader.
    pub(super) fn feed_bytes(&self, members: usize) -> usize {
        let reader = members * PAGE_BYTES + REPORTED_BYTES_MAX;
        (FEED_PART * self.sixteenth).saturating_sub(reader).max(self.sixteenth)
    }

    pub(super) fn requests_max(&self) -> usize {
        REQUESTS_PART * self.sixteenth / REQUEST_BYTES
    }

    /// Returns how many readers one client can have.
    pub(super) fn readers_max(&self, members: usize) -> usize {
        self.share_bytes() / self.reader_bytes(members)
    }

    fn share_bytes(&self) -> usize {
        READERS_PART * self.sixteenth / 4 * 3
    }

    /// One reader fits, however large the cluster is.
    fn reader_bytes(&self, members: usize) -> usize {
        (members * PAGE_BYTES + REPORTED_BYTES_MIN).min(self.share_bytes())
    }

    /// Whether a watch waits for the memory of a reader.
    pub(super) fn is_wanted(&self) -> bool {
        self.waiting.get() > 0
    }

    /// Waits for the memory of a reader of so many logs.
    pub(super) async fn for_reader(
        &self,
        client: &str,
        resumes: bool,
        members: usize,
    ) -> Option<ReaderMemory> {
        let bytes = u32::try_from(self.reader_bytes(members)).ok()?;
        let (line, _waiting) = (self.line((client.to_owned(), resumes)), self.waiting.enter());
        let _permit = line.permit.lock().await;
        Some(ReaderMemory {
            share: Arc::clone(&line.share).acquire_many_owned(bytes).await.ok()?,
            fixed: Arc::clone(&self.readers).acquire_many_owned(bytes).await.ok()?,
            reported: Arc::clone(&self.reported).try_acquire_many_owned(0).ok()?,
            _line: Arc::clone(&line),
        })
    }

    fn line(&self, name: (String, bool)) -> Arc<Line> {
        let mut lines = self.lines.lock();
        lines.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(self.share_bytes()));
            let line = Arc::new(Line { permit: tokio::sync::Mutex::default(), share });
            lines.retain(|_, line| line.strong_count() > 0);
            lines.insert(name, Arc::downgrade(&line));
            line
        })
    }

    #[cfg(test)]
    pub(super) fn readers_in_use(&self, members: usize) -> usize {
        let used = READERS_PART * self.sixteenth - self.readers.available_permits();
        used / self.reader_bytes(members)
    }
}

impl ReaderMemory {
    /// Takes the memory that these versions need. If there is none, drops the oldest ones.
    pub(super) fn fit(&mut self, reported: &mut ReportedVersions) {
        let taken = REPORTED_BYTES_MIN + self.reported.num_permits();
        let more = u32::try_from(reported.bytes().saturating_sub(taken)).unwrap_or(u32::MAX);
        match Arc::clone(self.reported.semaphore()).try_acquire_many_owned(more) {
            Ok(more) => self.reported.merge(more),
            Err(_) => reported.shrink_to(taken),
        }
    }

    /// Gives back all but the memory of these versions.
    pub(super) fn keep_only(&mut self, reported: &ReportedVersions) {
        let kept = reported.bytes().min(REPORTED_BYTES_MIN);
        for permit in [&mut self.fixed, &mut self.share] {
            drop(permit.split(permit.num_permits().saturating_sub(kept)));
        }
    }
}

/// The number of its entries that have not been dropped.
#[derive(Default)]
pub(super) struct Count(Arc<AtomicUsize>);

pub(super) struct Counted(Arc<AtomicUsize>);

impl Count {
    pub(super) fn enter(&self) -> Counted {
        self.0.fetch_add(1, Ordering::Relaxed);
        Counted(Arc::clone(&self.0))
    }

    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
