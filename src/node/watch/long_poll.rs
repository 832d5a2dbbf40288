//! Long polls: reads that wait for a key to change.

use std::sync::Arc;
use std::time::Duration;

use a3_types::{Key, Version, WatchFilter};
use tokio::time::{Instant, sleep_until};

use super::reader::{LogReader, POLL_TIMEOUT};
use super::{WatchEnd, Watches};
use crate::kv::request::{Failure, ReadResult};
use crate::shared::backoff::Backoff;

/// The delay before retrying a watch that could not start.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the key is reread while a replica is not responding to the watch. If this node is cut
/// off from the cluster, the read fails, so the client gets an error instead of waiting in vain.
const READ_INTERVAL: Duration = Duration::from_secs(3);
/// The delay before rereading a key when the last read returned an older version than the watch has
/// reported.
const REREAD_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(10), max_delay: Duration::from_secs(1) };

impl Watches {
    /// Calls `read` until its result is new, the deadline passes or `should_stop` returns true, and
    /// returns the last result. Between reads, it watches the key for changes. `timeout` limits how
    /// long the watch may take to start.
    ///
    /// # Errors
    /// Fails if the key cannot be read.
    pub async fn long_poll<R>(
        self: &Arc<Self>,
        key: &Key,
        deadline: Instant,
        timeout: Duration,
        is_new: impl Fn(&ReadResult) -> bool,
        should_stop: impl Fn() -> bool,
        read: impl Fn() -> R,
    ) -> Result<ReadResult, Failure>
    where
        R: Future<Output = Result<ReadResult, Failure>>,
    {
        let mut reader: Option<LogReader> = None;
        let mut reported_version = None;
        let mut rereads = 0;
        loop {
            let found = read().await?;
            if is_new(&found) || should_stop() || Instant::now() >= deadline {
                return Ok(found);
            }

            let version = found.record.as_ref().map(|record| record.version);
            // Do not hold the value in memory while waiting.
            drop(found);

            // A replica may report a change before the others have stored it, so read again
            // shortly.
            if version < reported_version {
                sleep_until(deadline.min(Instant::now() + REREAD_BACKOFF.delay(rereads))).await;
                rereads += 1;
                continue;
            }
            rereads = 0;

            match &mut reader {
                Some(watch) => match self.next_version(watch, deadline, &should_stop).await {
                    Ok(version) => reported_version = reported_version.max(version),
                    Err(_) => reader = None,
                },
                None => {
                    // A watch reports only later changes, so read the key again once it is active.
                    let start_deadline = deadline.min(Instant::now() + timeout);
                    let filter = WatchFilter::One(key.clone());
                    reader = LogReader::start(self, filter, POLL_TIMEOUT, None, start_deadline)
                        .await
                        .ok();
                    if reader.is_none() {
                        sleep_until(deadline.min(Instant::now() + RETRY_DELAY)).await;
                    }
                }
            }
        }
    }

    /// Waits for changes and returns their newest version. Returns `None` if the caller should read
    /// the key even though no change was reported.
    async fn next_version(
        &self,
        reader: &mut LogReader,
        deadline: Instant,
        should_stop: impl Fn() -> bool,
    ) -> Result<Option<Version>, WatchEnd> {
        let started_at = Instant::now();
        while !should_stop() && Instant::now() < deadline {
            let changes =
                reader.next_changes(deadline).await.map_err(|end| self.record_end(end))?;
            self.changes_sent.increment(changes.len() as u64);

            let version = changes.iter().map(|change| change.version).max();
            if version.is_some()
                || (reader.has_silent_member() && started_at.elapsed() >= READ_INTERVAL)
            {
                return Ok(version);
            }
        }
        Ok(None)
    }
}
