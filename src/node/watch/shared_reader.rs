//! A single reader of all keys, whose feed is shared by the node's watches. It makes the load on
//! the members independent of the number of watches.
//!
//! The feed receives every write in the cluster, so with more than 16 members, it starts only when
//! watches reach half of the per-client reader limit.
//!
//! Invariant: it runs only while watches need it, and never waits for a client.

use std::sync::Arc;
use std::time::Duration;

use a3_types::WatchFilter;
use a3_types::limits::{CHANGES_PAGE_BYTES_MAX, CHANGES_PER_PAGE_MAX};
use bytes::Bytes;
use tokio::time::Instant;

use super::feed::{Feed, FeedEnd, ReaderProgress};
use super::pacing::pause_after_batch;
use super::reader::{LogReader, POLL_TIMEOUT};
use super::{WatchEnd, Watches};

/// The longest time for which changes are gathered before they are published.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// The reader stops once its feed has had no subscribers for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) enum SharedReader {
    #[default]
    Stopped,
    Starting,
    Running(Arc<Feed>),
}

impl Watches {
    /// Returns the shared feed if it is running. Otherwise, starts it and returns `None`.
    pub(super) fn shared_feed(self: &Arc<Self>) -> Option<Arc<Feed>> {
        let mut shared = self.shared_reader.lock();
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
        let all_keys = WatchFilter::Prefix(Bytes::new());
        let deadline = Instant::now() + START_TIMEOUT;
        if let Ok(mut reader) =
            LogReader::start(&self, all_keys, POLL_TIMEOUT, None, deadline).await
        {
            reader.machine.track_duplicates();
            let bytes_max = self.memory.feed_bytes(self.member_count());
            let feed = Feed::new(progress(&reader), Some(bytes_max));
            *self.shared_reader.lock() = SharedReader::Running(Arc::clone(&feed));

            feed.close(match publish_changes(reader, &feed).await {
                Err(WatchEnd::Stalled) => FeedEnd::Final(WatchEnd::Stalled),
                // Each watch uses its own cursor to find out whether it can continue.
                Ok(()) | Err(WatchEnd::Gone(_)) => FeedEnd::Detached,
            });
        }

        *self.shared_reader.lock() = SharedReader::Stopped;
    }
}

/// Publishes changes in batches, until the reader fails or no watch is left.
async fn publish_changes(mut reader: LogReader, feed: &Feed) -> Result<(), WatchEnd> {
    let mut changes = Vec::new();
    let mut repeats = Vec::new();
    let mut last_used_at = Instant::now();
    let mut next_batch_at = Instant::now();

    while last_used_at.elapsed() < IDLE_TIMEOUT {
        let deadline =
            if changes.is_empty() { Instant::now() + POLL_TIMEOUT } else { next_batch_at };
        changes.extend(reader.next_changes(deadline).await?);
        repeats.extend(reader.machine.take_duplicates());

        let pending = changes.iter().chain(repeats.iter().map(|(change, _)| change));
        let key_bytes: usize = pending.map(|change| change.key.as_bytes().len()).sum();
        let is_full = key_bytes >= CHANGES_PAGE_BYTES_MAX || changes.len() >= CHANGES_PER_PAGE_MAX;
        if changes.is_empty() || is_full || Instant::now() >= next_batch_at {
            let watches_woken = feed.publish(&repeats, &changes, progress(&reader));
            if !changes.is_empty() {
                let pause = pause_after_batch(changes.len() as u64, watches_woken);
                next_batch_at = Instant::now() + pause.min(PAUSE_MAX);
            }
            changes.clear();
            repeats.clear();
        }

        if feed.has_subscribers() {
            last_used_at = Instant::now();
        }
    }
    Ok(())
}

fn progress(reader: &LogReader) -> ReaderProgress {
    ReaderProgress {
        cursor: Arc::new(reader.machine.cursor()),
        busy_members: reader.machine.members_with_recent_changes(reader.now_ms()),
        last_sequence: reader.machine.last_sequence(),
    }
}
