//! An in-memory log of a store's recent changes, numbered in commit order. Watches read from it.
//!
//! The store adds changes, and the node reads them; both share one log.
//!
//! Invariants:
//! - A change is added after it is on disk, and before it is acknowledged.
//! - Sequence numbers restart at 1 whenever the node does. A page tells its reader if the requested
//!   position predates the restart.
//! - The log keeps the last [`CHANGES_MAX`] changes, or fewer if they exceed its memory limit.

use std::collections::VecDeque;

use a3_types::limits::{CHANGES_PAGE_BYTES_MAX, CHANGES_PER_PAGE_MAX};
use a3_types::{ChangesPage, KeyChange, LogPosition, WatchFilter};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of changes in the log.
pub const CHANGES_MAX: usize = 100_000;
/// The memory that a change occupies in addition to its key.
const CHANGE_OVERHEAD_BYTES: usize = 160;
/// The maximum number of changes examined per page. The store cannot add changes during a scan, so
/// this limit keeps each scan to about 50 µs.
const SCANNED_CHANGES_MAX: usize = 4_096;

#[derive(Debug, Default)]
struct ChangeBuffer {
    changes: VecDeque<KeyChange>,
    bytes: usize,
    /// The memory limit. It is `None` until the node calls [`ChangeLog::set_memory_limit`] at
    /// startup.
    bytes_max: Option<usize>,
    /// The sequence number of the newest change.
    newest_sequence: u64,
}

impl ChangeBuffer {
    fn trim(&mut self) {
        while self.changes.len() > CHANGES_MAX || self.bytes_max.is_some_and(|max| self.bytes > max)
        {
            let Some(oldest) = self.changes.pop_front() else { break };
            self.bytes -= oldest.key.as_bytes().len() + CHANGE_OVERHEAD_BYTES;
        }
    }
}

/// The recent changes of a store, for watches.
#[derive(Default)]
pub struct ChangeLog {
    boot_id: u64,
    buffer: Mutex<ChangeBuffer>,
    change_added: Notify,
}

impl ChangeLog {
    /// Creates an empty log. `boot` identifies this run of the node's process.
    pub fn new(boot: u64) -> Self {
        Self { boot_id: boot, ..Self::default() }
    }

    pub fn set_memory_limit(&self, bytes: usize) {
        let mut buffer = self.buffer.lock();
        buffer.bytes_max = Some(bytes);
        buffer.trim();
    }

    pub fn add(&self, changes: impl IntoIterator<Item = KeyChange>) {
        let mut buffer = self.buffer.lock();
        let before = buffer.newest_sequence;
        for change in changes {
            buffer.newest_sequence += 1;
            buffer.bytes += change.key.as_bytes().len() + CHANGE_OVERHEAD_BYTES;
            buffer.changes.push_back(change);
            buffer.trim();
        }

        let grew = buffer.newest_sequence > before;
        drop(buffer);
        if grew {
            self.change_added.notify_waiters();
        }
    }

    /// Discards all buffered changes. Call this only if no watch needs them.
    pub fn clear(&self) {
        let mut buffer = self.buffer.lock();
        buffer.changes = VecDeque::new();
        buffer.bytes = 0;
    }

    /// Returns the position of the newest change.
    pub fn head(&self) -> LogPosition {
        LogPosition { boot: self.boot_id, seq: self.buffer.lock().newest_sequence }
    }

    /// Returns a page of the matching changes after `from`. If only one key is watched, the page is
    /// reduced to its last change.
    pub fn page(&self, from: Option<LogPosition>, watched: &WatchFilter) -> ChangesPage {
        let mut page = self.scan(from, |change| watched.matches(&change.key));
        if let WatchFilter::One(_) = watched {
            page.changes.drain(..page.changes.len().saturating_sub(1));
        }
        page
    }

    /// Returns a page of all changes after a position.
    pub fn unfiltered_page(&self, from: LogPosition) -> ChangesPage {
        self.scan(Some(from), |_| true)
    }

    fn scan(
        &self,
        from: Option<LogPosition>,
        mut is_wanted: impl FnMut(&KeyChange) -> bool,
    ) -> ChangesPage {
        let buffer = self.buffer.lock();
        let last_evicted = buffer.newest_sequence - buffer.changes.len() as u64;
        let at = |seq| LogPosition { boot: self.boot_id, seq };
        let valid_position = from.filter(|from| {
            from.boot == self.boot_id && (last_evicted..=buffer.newest_sequence).contains(&from.seq)
        });
        let Some(from) = valid_position else {
            return ChangesPage { at: at(buffer.newest_sequence), ..ChangesPage::default() };
        };

        // The offset is at most the length of the log, so the conversion cannot fail.
        let offset = usize::try_from(from.seq - last_evicted).unwrap_or(usize::MAX);
        let unread = buffer.changes.range(offset.min(buffer.changes.len())..);

        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut seq = from.seq;
        for change in unread.take(SCANNED_CHANGES_MAX) {
            if is_wanted(change) {
                if changes.len() == CHANGES_PER_PAGE_MAX || bytes >= CHANGES_PAGE_BYTES_MAX {
                    break;
                }
                bytes += change.key.as_bytes().len();
                changes.push(change.clone());
            }
            seq += 1;
        }

        ChangesPage { changes, at: at(seq), reaches: true, more: seq < buffer.newest_sequence }
    }

    /// Waits until the log contains a change with a sequence number above `beyond`.
    pub async fn wait_for_change_after(&self, beyond: u64) {
        loop {
            let added = self.change_added.notified();
            tokio::pin!(added);
            // Register for notifications before checking the log, so that no change is missed.
            added.as_mut().enable();
            if self.buffer.lock().newest_sequence > beyond {
                return;
            }
            added.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{ChangeKind, Key, Version};
    use bytes::Bytes;

    use super::*;

    fn change(key: impl Into<Bytes>) -> KeyChange {
        KeyChange {
            key: Key::new(key).unwrap(),
            version: Version::default(),
            kind: ChangeKind::Delete,
        }
    }

    fn from(boot: u64, seq: u64) -> Option<LogPosition> {
        Some(LogPosition { boot, seq })
    }

    fn everything() -> WatchFilter {
        WatchFilter::Prefix(Bytes::new())
    }

    fn names(page: &ChangesPage) -> Vec<String> {
        page.changes.iter().map(|change| change.key.to_string()).collect()
    }

    #[test]
    fn page_has_the_watched_changes_after_a_position() {
        let log = ChangeLog::new(3);
        log.add(["a1", "b1", "a2", "b2", "b1"].map(change));

        let page = log.page(from(3, 1), &WatchFilter::Prefix(Bytes::from_static(b"a")));
        assert_eq!(
            (names(&page), page.at.seq, page.reaches, page.more),
            (vec!["a2".to_owned()], 5, true, false)
        );

        let one = log.page(from(3, 0), &WatchFilter::One(Key::new("b1").unwrap()));
        assert_eq!(names(&one), ["b1"]);

        let end = log.page(from(3, 5), &everything());
        assert_eq!((end.changes.len(), end.at.seq, end.reaches, end.more), (0, 5, true, false));
    }

    #[test]
    fn page_reports_a_position_that_the_log_does_not_reach() {
        let log = ChangeLog::new(3);
        log.add(["a", "b"].map(change));

        for place in [None, from(2, 1), from(4, 1), from(3, 3)] {
            let page = log.page(place, &everything());
            assert_eq!(
                (page.changes.len(), page.at, page.reaches),
                (0, LogPosition { boot: 3, seq: 2 }, false),
                "{place:?}"
            );
        }

        log.clear();
        assert!(!log.page(from(3, 1), &everything()).reaches);
        assert!(log.page(from(3, 2), &everything()).reaches);

        log.add([change("c")]);
        assert_eq!(names(&log.page(from(3, 2), &everything())), ["c"]);
    }

    #[test]
    fn log_and_its_pages_have_size_limits() {
        let log = ChangeLog::new(1);
        log.add((0..CHANGES_MAX + 10).map(|n| change(format!("k{n}"))));
        assert!(!log.page(from(1, 9), &everything()).reaches);

        let mut at = LogPosition { boot: 1, seq: 10 };
        let mut received = 0;
        loop {
            let page = log.unfiltered_page(at);
            assert!(page.reaches);
            assert!(page.changes.len() <= CHANGES_PER_PAGE_MAX);
            assert!(page.at > at);
            assert_eq!(page.changes[0].key.to_string(), format!("k{}", at.seq));

            at = page.at;
            received += page.changes.len();
            if !page.more {
                break;
            }
        }
        assert_eq!(received, CHANGES_MAX);

        let none = log.page(from(1, 10), &WatchFilter::Prefix(Bytes::from_static(b"x")));
        assert_eq!(
            (none.changes.len(), none.at.seq, none.more),
            (0, 10 + SCANNED_CHANGES_MAX as u64, true)
        );

        log.set_memory_limit(100 * (1024 + CHANGE_OVERHEAD_BYTES));
        log.add((0..200).map(|n| change(format!("{n:01024}"))));
        assert_eq!(log.buffer.lock().changes.len(), 100);
    }

    #[tokio::test]
    async fn new_change_wakes_a_waiting_reader() {
        let log = ChangeLog::new(1);
        let waiting = log.wait_for_change_after(0);
        tokio::pin!(waiting);
        assert!(futures_util::poll!(&mut waiting).is_pending());

        log.add([]);
        assert!(futures_util::poll!(&mut waiting).is_pending(), "nothing was added");

        log.add([change("a")]);
        assert!(futures_util::poll!(&mut waiting).is_ready());
        log.wait_for_change_after(0).await;
    }
}
