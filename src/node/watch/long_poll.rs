//! Long polls: reads that wait for a new result.

use std::sync::Arc;
use std::time::Duration;

use a3_types::{Key, Version, WatchFilter};
use tokio::time::{Instant, sleep_until};

use super::{ActiveWatch, WatchGone, Watches};
use crate::kv::request::{Failure, ReadResult};
use crate::shared::backoff::Backoff;

/// Pause before a watch that could not start is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval between checks whether to stop.
const STOP_CHECK_EVERY: Duration = Duration::from_secs(1);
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
        let mut watching: Option<ActiveWatch> = None;
        let (mut reported, mut pauses) = (None, 0);
        loop {
            let found = read().await?;
            if is_new(&found) || stops() || Instant::now() >= until {
                return Ok(found);
            }
            if found.record.map(|record| record.version) < reported {
                sleep_until(until.min(Instant::now() + REREADS.after(pauses))).await;
                pauses += 1;
                continue;
            }
            pauses = 0;
            match &mut watching {
                Some(watch) => match next_version(watch, until, &stops).await {
                    Ok(version) => reported = reported.max(version),
                    Err(_) => watching = None,
                },
                None => {
                    // The key is read again once the watch is active, as the watch reports only
                    // later changes.
                    let deadline = until.min(Instant::now() + timeout);
                    watching = self.begin(WatchFilter::One(key.clone()), None, deadline).await.ok();
                    if watching.is_none() {
                        sleep_until(until.min(Instant::now() + RETRY_PAUSE)).await;
                    }
                }
            }
        }
    }
}

/// Returns the newest version that a change reports, or `None` at `until` or when `stops` returns
/// true.
async fn next_version(
    watching: &mut ActiveWatch,
    until: Instant,
    stops: impl Fn() -> bool,
) -> Result<Option<Version>, WatchGone> {
    while !stops() && Instant::now() < until {
        let update = watching.next(until.min(Instant::now() + STOP_CHECK_EVERY)).await?;
        if let Some(version) = update.changes.iter().map(|change| change.version).max() {
            return Ok(Some(version));
        }
    }
    Ok(None)
}
