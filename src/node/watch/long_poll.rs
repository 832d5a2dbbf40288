//! Long polls: reads that wait for a new result.

use std::sync::Arc;
use std::time::Duration;

use a3_types::{Key, Version, WatchFilter};
use tokio::time::{Instant, sleep_until};

use super::reader::{LogReader, WAIT};
use super::{WatchEnd, Watches};
use crate::kv::request::{Failure, ReadResult};
use crate::shared::backoff::Backoff;

/// Pause before a watch that could not start is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval between reads while a replica is silent. This node may be the one that is cut off, and
/// the read then fails.
const READ_INTERVAL: Duration = Duration::from_secs(3);
/// Pause before a read that did not find the reported change yet is repeated. It doubles with each
/// such read.
const REREADS: Backoff = Backoff { first: Duration::from_millis(10), max: Duration::from_secs(1) };

impl Watches {
    /// Reads until the result is new, `until` has passed or `stops` returns true. Then returns the
    /// last result. `read` reads once. Between two reads it waits for a change of the key. A
    /// replica may report a change before the others store it, so a read that returns an older
    /// version is repeated.
    ///
    /// # Errors
    /// A read failed.
    pub async fn wait<R>(
        self: &Arc<Self>,
        key: &Key,
        (until, timeout): (Instant, Duration),
        is_new: impl Fn(&ReadResult) -> bool,
        stops: impl Fn() -> bool,
        read: impl Fn() -> R,
    ) -> Result<ReadResult, Failure>
    where
        R: Future<Output = Result<ReadResult, Failure>>,
    {
        let mut watching: Option<LogReader> = None;
        let (mut reported, mut pauses) = (None, 0);
        loop {
            let found = read().await?;
            if is_new(&found) || stops() || Instant::now() >= until {
                return Ok(found);
            }
            let version = found.record.as_ref().map(|record| record.version);
            // No value stays in memory during the wait.
            drop(found);
            if version < reported {
                sleep_until(until.min(Instant::now() + REREADS.after(pauses))).await;
                pauses += 1;
                continue;
            }
            pauses = 0;
            match &mut watching {
                Some(watch) => match self.next_version(watch, until, &stops).await {
                    Ok(version) => reported = reported.max(version),
                    Err(_) => watching = None,
                },
                None => {
                    // The key is read again once the watch is active, as the watch reports only
                    // later changes.
                    let deadline = until.min(Instant::now() + timeout);
                    let watched = (WatchFilter::One(key.clone()), WAIT);
                    watching = LogReader::begin(self, watched, None, deadline).await.ok();
                    if watching.is_none() {
                        sleep_until(until.min(Instant::now() + RETRY_PAUSE)).await;
                    }
                }
            }
        }
    }

    /// Returns the newest version that a change reports. Returns `None` if it is time for a read
    /// without a change.
    async fn next_version(
        &self,
        reader: &mut LogReader,
        until: Instant,
        stops: impl Fn() -> bool,
    ) -> Result<Option<Version>, WatchEnd> {
        let began = Instant::now();
        while !stops() && Instant::now() < until {
            let changes = reader.next(until).await.map_err(|end| self.counted(end))?;
            self.changes_sent.increment(changes.len() as u64);
            let version = changes.iter().map(|change| change.version).max();
            if version.is_some() || reader.has_silent_member() && began.elapsed() >= READ_INTERVAL {
                return Ok(version);
            }
        }
        Ok(None)
    }
}
