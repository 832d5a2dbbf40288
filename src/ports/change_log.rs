//! The change log: the recent changes of a store, in memory, numbered in the order of its commits.
//!
//! The store adds changes, and the node reads them; both share one log.
//!
//! Invariants:
//! - A change is added after it is on disk, and before it is acknowledged.
//! - Numbers are only valid in one life of the node, and begin at 1. A reader with a position from
//!   another life learns this from its page.
//! - The log has the last [`CHANGES_MAX`] changes, or as many as fit into its limit of bytes.
//!   Older changes are removed.

use std::collections::VecDeque;

use a3_types::limits::{CHANGES_BYTES_MAX, CHANGES_PAGE_MAX};
use a3_types::{ChangesPage, KeyChange, LogPosition, WatchFilter};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Limit of changes in the log.
pub const CHANGES_MAX: usize = 100_000;
/// The memory of a change besides its key, in bytes.
const CHANGE_BYTES: usize = 160;
/// Limit of changes examined for one page. This takes about 50 µs, and the writer may wait for it.
const LOOKED_MAX: usize = 4_096;

#[derive(Debug, Default)]
struct ChangeBuffer {
    changes: VecDeque<KeyChange>,
    bytes: usize,
    /// The node sets it when it starts.
    bytes_max: Option<usize>,
    /// The number of the newest change.
    head: u64,
}

impl ChangeBuffer {
    fn trim(&mut self) {
        while self.changes.len() > CHANGES_MAX || self.bytes_max.is_some_and(|max| self.bytes > max)
        {
            let Some(oldest) = self.changes.pop_front() else { break };
            self.bytes -= oldest.key.as_bytes().len() + CHANGE_BYTES;
        }
    }
}

/// The recent changes of a store, for watches.
#[derive(Default)]
pub struct ChangeLog {
    boot: u64,
    kept: Mutex<ChangeBuffer>,
    added: Notify,
}

impl ChangeLog {
    /// Returns the log of one life of the node, which `boot` identifies.
    pub fn new(boot: u64) -> Self {
        Self { boot, ..Self::default() }
    }

    /// Sets the limit of its memory.
    pub fn limit_to(&self, bytes: usize) {
        let mut kept = self.kept.lock();
        kept.bytes_max = Some(bytes);
        kept.trim();
    }

    pub fn add(&self, changes: impl IntoIterator<Item = KeyChange>) {
        let mut kept = self.kept.lock();
        let before = kept.head;
        for change in changes {
            kept.head += 1;
            kept.bytes += change.key.as_bytes().len() + CHANGE_BYTES;
            kept.changes.push_back(change);
            kept.trim();
        }
        let grew = kept.head > before;
        drop(kept);
        if grew {
            self.added.notify_waiters();
        }
    }

    /// Removes all changes. They are no news to any watch.
    pub fn forget(&self) {
        let mut kept = self.kept.lock();
        (kept.changes, kept.bytes) = (VecDeque::new(), 0);
    }

    /// Returns the position of the newest change.
    pub fn head(&self) -> LogPosition {
        LogPosition { boot: self.boot, seq: self.kept.lock().head }
    }

    /// Returns a page of the changes after a position that match the filter. If one key is watched,
    /// the page has only its last change.
    pub fn page(&self, from: Option<LogPosition>, watched: &WatchFilter) -> ChangesPage {
        let mut page = self.look(from, |change| watched.matches(&change.key));
        if let WatchFilter::One(_) = watched {
            page.changes.drain(..page.changes.len().saturating_sub(1));
        }
        page
    }

    /// Returns a page of all changes after a position.
    pub fn all(&self, from: LogPosition) -> ChangesPage {
        self.look(Some(from), |_| true)
    }

    fn look(
        &self,
        from: Option<LogPosition>,
        mut wanted: impl FnMut(&KeyChange) -> bool,
    ) -> ChangesPage {
        let kept = self.kept.lock();
        let forgotten = kept.head - kept.changes.len() as u64;
        let at = |seq| LogPosition { boot: self.boot, seq };
        let reaching = from
            .filter(|from| from.boot == self.boot && (forgotten..=kept.head).contains(&from.seq));
        let Some(from) = reaching else {
            return ChangesPage { at: at(kept.head), ..ChangesPage::default() };
        };
        let (mut changes, mut bytes, mut seq) = (Vec::new(), 0, from.seq);
        // The difference is at most the number of changes in the log, which is small.
        let behind = usize::try_from(from.seq - forgotten).unwrap_or(usize::MAX);
        for change in kept.changes.range(behind.min(kept.changes.len())..).take(LOOKED_MAX) {
            if wanted(change) {
                if changes.len() == CHANGES_PAGE_MAX || bytes >= CHANGES_BYTES_MAX {
                    break;
                }
                bytes += change.key.as_bytes().len();
                changes.push(change.clone());
            }
            seq += 1;
        }
        ChangesPage { changes, at: at(seq), reaches: true, more: seq < kept.head }
    }

    /// Waits until the log has a change after that number, in this life.
    pub async fn grown(&self, beyond: u64) {
        loop {
            let added = self.added.notified();
            tokio::pin!(added);
            // A change that is added from here on wakes this task.
            added.as_mut().enable();
            if self.kept.lock().head > beyond {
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
        log.forget();
        assert!(
            !log.page(from(3, 1), &everything()).reaches
                && log.page(from(3, 2), &everything()).reaches
        );
        log.add([change("c")]);
        assert_eq!(names(&log.page(from(3, 2), &everything())), ["c"]);
    }

    #[test]
    fn log_and_its_pages_have_size_limits() {
        let log = ChangeLog::new(1);
        log.add((0..CHANGES_MAX + 10).map(|n| change(format!("k{n}"))));
        assert!(!log.page(from(1, 9), &everything()).reaches);
        let (mut at, mut received) = (LogPosition { boot: 1, seq: 10 }, 0);
        loop {
            let page = log.all(at);
            assert!(page.reaches && page.changes.len() <= CHANGES_PAGE_MAX && page.at > at);
            assert_eq!(page.changes[0].key.to_string(), format!("k{}", at.seq));
            (at, received) = (page.at, received + page.changes.len());
            if !page.more {
                break;
            }
        }
        assert_eq!(received, CHANGES_MAX);
        let none = log.page(from(1, 10), &WatchFilter::Prefix(Bytes::from_static(b"x")));
        assert_eq!((none.changes.len(), none.at.seq, none.more), (0, 10 + LOOKED_MAX as u64, true));
        log.limit_to(100 * (1024 + CHANGE_BYTES));
        log.add((0..200).map(|n| change(format!("{n:01024}"))));
        assert_eq!(log.kept.lock().changes.len(), 100);
    }

    #[tokio::test]
    async fn new_change_wakes_a_waiting_reader() {
        let log = ChangeLog::new(1);
        let waiting = log.grown(0);
        tokio::pin!(waiting);
        assert!(futures_util::poll!(&mut waiting).is_pending());
        log.add([]);
        assert!(futures_util::poll!(&mut waiting).is_pending(), "nothing was added");
        log.add([change("a")]);
        assert!(futures_util::poll!(&mut waiting).is_ready());
        log.grown(0).await;
    }
}
