//! The one reader of all keys whose feed the watches of a node share. A change then costs the
//! members the same, however many watches there are.
//!
//! Invariant: it runs only while watches use it or ask for it, and never waits for a client.

use std::sync::Arc;
use std::time::Duration;

use a3_types::WatchFilter;
use a3_types::limits::{CHANGES_BYTES_MAX, CHANGES_PAGE_MAX};
use bytes::Bytes;
use tokio::time::Instant;

use super::feed::{Feed, FeedEnd, Progress};
use super::reader::{LogReader, WAIT};
use super::{WatchEnd, Watches};

/// Under load, changes are gathered for this long. Each batch costs each of its watches a write.
const GATHER: Duration = Duration::from_millis(20);
/// The reader ends when its feed has had no subscriber for this long.
const UNUSED_FOR: Duration = Duration::from_secs(10);
/// How long it may take to begin.
const START_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) enum SharedReader {
    #[default]
    Stopped,
    Starting,
    Running(Arc<Feed>),
}

impl Watches {
    /// Returns the shared feed. Returns `None` until it is active, and starts it.
    pub(super) fn shared_feed(self: &Arc<Self>) -> Option<Arc<Feed>> {
        let mut shared = self.shared.lock();
        match &*shared {
            SharedReader::Running(feed) => return Some(Arc::clone(feed)),
            SharedReader::Starting => {}
            SharedReader::Stopped => {
                *shared = SharedReader::Starting;
                self.parts.spawn.spawn(Box::pin(Arc::clone(self).run_shared_reader()));
            }
        }
        None
    }

    async fn run_shared_reader(self: Arc<Self>) {
        let everything = (WatchFilter::Prefix(Bytes::new()), WAIT);
        let deadline = Instant::now() + START_TIMEOUT;
        if let Ok(mut reader) = LogReader::begin(&self, everything, None, deadline).await {
            reader.machine.keep_repeats();
            let feed = Feed::new(progress(&reader), Some(self.memory.feed_bytes(self.members())));
            *self.shared.lock() = SharedReader::Running(Arc::clone(&feed));
            feed.end(match follow(reader, &feed).await {
                Err(WatchEnd::Stalled) => FeedEnd::Final(WatchEnd::Stalled),
                // Each watch finds out by its own cursor whether it can continue.
                Ok(()) | Err(WatchEnd::Gone(_)) => FeedEnd::Detached,
            });
        }
        *self.shared.lock() = SharedReader::Stopped;
    }
}

/// Passes on the changes of the reader, until it ends or no watch is left.
async fn follow(mut reader: LogReader, feed: &Feed) -> Result<(), WatchEnd> {
    let (mut changes, mut repeats) = (Vec::new(), Vec::new());
    let (mut used, mut next_batch) = (Instant::now(), Instant::now());
    while used.elapsed() < UNUSED_FOR {
        let until = if changes.is_empty() { Instant::now() + WAIT } else { next_batch };
        changes.extend(reader.next(until).await?);
        repeats.extend(reader.machine.take_repeats());
        let gathered = changes.iter().chain(repeats.iter().map(|(change, _)| change));
        let key_bytes: usize = gathered.map(|change| change.key.as_bytes().len()).sum();
        let is_full = key_bytes >= CHANGES_BYTES_MAX || changes.len() >= CHANGES_PAGE_MAX;
        if changes.is_empty() || is_full || Instant::now() >= next_batch {
            if !changes.is_empty() {
                next_batch = Instant::now() + GATHER;
            }
            feed.publish(&repeats, &changes, progress(&reader));
            changes.clear();
            repeats.clear();
        }
        if feed.is_used() {
            used = Instant::now();
        }
    }
    Ok(())
}

fn progress(reader: &LogReader) -> Progress {
    Progress {
        cursor: Arc::new(reader.machine.cursor()),
        busy_members: reader.machine.busy_members(reader.now_ms()),
        reports: reader.machine.reports(),
    }
}
