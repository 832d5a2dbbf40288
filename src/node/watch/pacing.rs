//! How long to gather changes before passing them on.
//!
//! Each batch of changes costs a message to every receiver. A lone change should not wait, but
//! under load, small batches would take CPU time from the writes. So a batch is sent at once, and is
//! followed by a pause that grows with its size and its audience.

use std::time::Duration;

/// Above about 2,000 changes per second, each pause gathers more changes than the one before, until
/// it reaches the caller's limit.
const PAUSE_MICROS_PER_CHANGE: u64 = 500;
/// About the time that it takes to write an event to a socket.
const PAUSE_MICROS_PER_WATCH: u64 = 10;

/// Returns the pause in whole milliseconds, because timers are no finer than that.
pub(super) fn pause_after_batch(changes: u64, watches: u64) -> Duration {
    let micros = changes * PAUSE_MICROS_PER_CHANGE + watches * PAUSE_MICROS_PER_WATCH;
    Duration::from_millis(micros / 1000)
}
