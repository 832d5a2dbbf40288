//! Distinguishes a large commit from one that is stuck on a frozen disk.
//!
//! A commit is given time for the bytes that it touches. What it reads and frees is known only as
//! it goes, so its time grows. Otherwise all replicas of a large value would report their disks as
//! frozen when it expires, and reject writes at the same moment.

use std::time::Duration;

use a3_types::limits::transfer_time;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Times the writer's running commit, for other threads to look at.
#[derive(Default)]
pub(crate) struct CommitTimer(Mutex<Option<RunningCommit>>);

struct RunningCommit {
    started_at: Instant,
    bytes: u64,
}

impl CommitTimer {
    /// Starts to time a commit that will touch at least this many bytes.
    pub(crate) fn start(&self, bytes: u64) {
        *self.0.lock() = Some(RunningCommit { started_at: Instant::now(), bytes });
    }

    /// Gives the running commit time for this many bytes in total, unless it already has more.
    pub(super) fn allow_for(&self, bytes: u64) {
        if let Some(commit) = self.0.lock().as_mut() {
            commit.bytes = commit.bytes.max(bytes);
        }
    }

    pub(crate) fn stop(&self) {
        *self.0.lock() = None;
    }

    /// Returns by how much the running commit has exceeded its time, or zero if it is not late.
    pub(crate) fn delay(&self) -> Duration {
        self.0.lock().as_ref().map_or(Duration::ZERO, |commit| {
            commit.started_at.elapsed().saturating_sub(transfer_time(commit.bytes as usize))
        })
    }
}
