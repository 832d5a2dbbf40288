//! Checkpoints: a thread of its own copies the write-ahead log into the database in steps,
//! so that no commit has to. It also measures the disk, and gives free space back.
//!
//! Invariants:
//! - The log stays below its limit. Past half of it, the checkpointer blocks commits (by the gate
//!   of the counters), copies the rest and restarts the log. A writer that reaches the limit before
//!   that waits. The checkpointer waits for readers, too, whose snapshots are short.
//! - Up to that limit the log's file keeps its length: a sync after overwriting has less metadata
//!   than after growing. It is never empty, which the next start would take for a lost log.
//! - A failed sync stops the store here, too. A full disk only delays the checkpoint.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::log;
use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, ErrorCode};

use super::database::batch_error::{BatchError, is_damage};
use super::database::connection;
use super::database::files::lacks_quota;
use super::database::migrations::KNOWN;
use super::database::wal::{CheckpointMode, WalStatus, checkpoint};
use super::disk_space::free_pages::Reclaim;
use super::disk_space::{Disk, DiskUsage};
use super::index::counters::Counters;
use super::status::StoreStatus;
use super::threads;

/// Bytes of the log that one step copies. Many, so that a page that changes often is copied once.
const STEP_BYTES: u64 = 16 * 1024 * 1024;
/// How long a writer at the limit waits for the log to restart, before it exceeds the limit. Only a
/// long snapshot, or a disk that is too slow for the writes, takes that long.
const LIMIT_WAIT: Duration = Duration::from_secs(2);
/// After this long without a step the rest of the log is copied, too.
const IDLE: Duration = Duration::from_secs(1);
/// The pause between two steps that give space back.
const RECLAIM_PAUSE: Duration = Duration::from_millis(250);
/// A file that is almost empty is written again, which also reduces its length. Its pages in use
/// must be at most this many bytes, and the free ones at least twice as many.
const REWRITE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// How often a backup tries to complete a checkpoint. Each attempt may wait for readers.
const SNAPSHOT_ATTEMPTS: usize = 50;

#[derive(Default)]
struct CheckpointSignal {
    due: bool,
    wrote: bool,
    /// The bytes that the last step could not copy. While a snapshot is held, more attempts only
    /// take time, so the next step counts from here.
    left_bytes: u64,
    /// How often the log restarted.
    restarts: u64,
    /// The log could not restart in time, as a snapshot of it is held. Then no writer waits again.
    pinned: bool,
    closing: bool,
}

/// The state that the writer and the checkpointer share.
pub(crate) struct Checkpointer {
    signal: Mutex<CheckpointSignal>,
    wake: Condvar,
    restarted: Condvar,
    status: Arc<StoreStatus>,
    counters: Arc<Counters>,
    pub(crate) disk: Disk,
}

impl Checkpointer {
    pub(crate) fn new(status: Arc<StoreStatus>, counters: Arc<Counters>, disk: Disk) -> Self {
        let checkpointer = Self {
            signal: Mutex::default(),
            wake: Condvar::new(),
            restarted: Condvar::new(),
            status,
            counters,
            disk,
        };
        checkpointer.publish_sizes();
        checkpointer
    }

    /// Called after a commit. Wakes the checkpointer if a step is due, and waits for
    /// it at the limit.
    pub(crate) fn wrote(&self, conn: &Connection) {
        self.status.wrote();
        let Ok((_, log)) = checkpoint(conn, &CheckpointMode::Noop) else { return };
        let mut signal = self.signal.lock();
        let limit = self.disk.log_limit();
        let at_limit = log.bytes() >= limit && !signal.pinned;
        signal.wrote = true;
        signal.due |=
            at_limit || log.waiting_bytes() >= signal.left_bytes + STEP_BYTES.min(limit / 4);
        if signal.due {
            self.wake.notify_one();
        }
        if at_limit {
            let before = signal.restarts;
            let waited = self.restarted.wait_while_for(
                &mut signal,
                |signal| signal.restarts == before && !signal.pinned,
                LIMIT_WAIT,
            );
            if waited.timed_out() {
                drop(signal);
                self.mark_pinned(log);
            }
        }
    }

    /// Lets the writer go on, although the log cannot restart.
    fn mark_pinned(&self, log: WalStatus) {
        let was_pinned = std::mem::replace(&mut self.signal.lock().pinned, true);
        self.restarted.notify_one();
        if !was_pinned {
            log::warn!(
                bytes = log.bytes(),
                "the write-ahead log may exceed its limit, because a reader uses an old snapshot"
            );
        }
    }

    pub(crate) fn close(&self) {
        self.signal.lock().closing = true;
        self.wake.notify_one();
    }

    /// Runs until [`Self::close`]; the writer has stopped by then. Returns whether the database has
    /// everything that is in the log. SQLite deletes the log when the last connection closes.
    pub(crate) fn run(&self, conn: &Connection, file: &File) -> bool {
        let (mut reclaim, mut pause, mut may_rewrite) = (Reclaim::default(), IDLE, true);
        while let Some(has_written) = self.wait(pause) {
            if !self.status.writable() {
                continue;
            }
            let usage = self.disk.measure(conn, &self.status);
            self.disk.keep_spare(&usage);
            let is_too_long = usage.log > self.disk.log_limit() / 4 * 5;
            if has_written || is_too_long {
                self.step(conn, is_too_long);
            }
            pause = IDLE;
            if may_rewrite && !has_written && is_worth_rewriting(&usage) {
                may_rewrite = self.between_commits(conn, || self.rewrite(conn)).unwrap_or(true);
            } else if reclaim.is_due(&usage) {
                self.between_commits(conn, || reclaim.step(file, &usage));
                pause = RECLAIM_PAUSE;
            }
            self.publish_sizes();
        }

        // A checkpoint into a database that was just replaced must not count as a clean stop.
        self.disk.check_files(&self.status);
        let last = self.attempt(conn, &CheckpointMode::Passive);
        let checkpointed = last.is_some_and(|(blocked, log)| !blocked && log.waiting_bytes() == 0);
        if !self.status.may_checkpoint() {
            connection::leave_log(conn);
        }
        checkpointed
    }

    /// Waits until a step is due, or for a pause. Returns whether anything was written, or `None`
    /// when closing.
    fn wait(&self, pause: Duration) -> Option<bool> {
        let mut signal = self.signal.lock();
        self.wake.wait_while_for(&mut signal, |signal| !signal.closing && !signal.due, pause);
        // A step that was due leaves the last commits in the log.
        let has_written = std::mem::take(&mut signal.due) || std::mem::take(&mut signal.wrote);
        (!signal.closing).then_some(has_written)
    }

    fn step(&self, conn: &Connection, is_too_long: bool) {
        let Some((_, log)) = self.attempt(conn, &CheckpointMode::Passive) else { return };
        self.signal.lock().left_bytes = log.waiting_bytes();
        if is_too_long {
            self.between_commits(conn, || self.shorten_log(conn));
        } else if log.bytes() >= self.disk.log_limit() / 2 {
            self.between_commits(conn, || ());
        }
    }

    /// Restarts the log, and runs `then` before the next commit. The database file then has all
    /// commits, and no reader has an older snapshot. Returns `None` if a reader prevents this.
    fn between_commits<T>(&self, conn: &Connection, then: impl FnOnce() -> T) -> Option<T> {
        // Another pass, so that little is left to copy while the writer waits.
        let (_, log) = self.attempt(conn, &CheckpointMode::Passive)?;
        if log.waiting_bytes() > 0 && self.signal.lock().pinned {
            return None;
        }
        let _gate = self.counters.gate();
        let (is_blocked, log) = self.attempt(conn, &CheckpointMode::Restart)?;
        if is_blocked {
            // Otherwise each further attempt would make commits wait for the same reader.
            if log.waiting_bytes() > self.disk.log_limit() / 4 {
                self.mark_pinned(log);
            }
            return None;
        }
        let mut signal = self.signal.lock();
        (signal.restarts, signal.pinned, signal.left_bytes) = (signal.restarts + 1, false, 0);
        self.restarted.notify_one();
        drop(signal);
        Some(then())
    }

    /// SQLite cuts the log's file with the first commit after a restart, so this makes one.
    fn shorten_log(&self, conn: &Connection) {
        let cut = conn
            .pragma_update(None, "journal_size_limit", (self.disk.log_limit() / 2) as i64)
            .and_then(|()| conn.pragma_update(None, "user_version", KNOWN));
        self.after_commit(cut);
    }

    /// Returns `false` for a database with a damaged page, which cannot be written again.
    fn rewrite(&self, conn: &Connection) -> bool {
        let result = conn.execute_batch("PRAGMA temp_store = MEMORY; VACUUM");
        let is_damaged = result.as_ref().is_err_and(|error| {
            is_damage(error) || error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
        });
        if !is_damaged {
            self.after_commit(result);
        }
        !is_damaged
    }

    fn after_commit(&self, result: rusqlite::Result<()>) {
        match result {
            Ok(()) => self.signal.lock().wrote = true,
            Err(error) => self.on_error(&error),
        }
    }

    /// Opens a snapshot on a connection that may write. Until it ends, the database file has
    /// exactly this snapshot. Returns `None` if other readers prevent this.
    pub(crate) fn hold_file(&self, conn: &Connection) -> Option<rusqlite::Result<()>> {
        let begin = || conn.execute_batch("BEGIN; SELECT count(*) FROM sqlite_schema");
        (0..SNAPSHOT_ATTEMPTS).find_map(|_| {
            self.between_commits(conn, begin).or_else(|| {
                // The checkpointer may have the lock, and SQLite does not wait for that one.
                threads::pause(RECLAIM_PAUSE / 4);
                None
            })
        })
    }

    /// Returns whether another connection kept the checkpoint from completing, and the state of the
    /// log. Returns `None` after an error; the next step tries again.
    fn attempt(&self, conn: &Connection, mode: &CheckpointMode) -> Option<(bool, WalStatus)> {
        // After a failed sync, the next one may succeed although the pages are lost.
        if !self.status.may_checkpoint() {
            return None;
        }
        match checkpoint(conn, mode) {
            Ok(done) => {
                self.status.metrics.checkpoints.increment(1);
                Some(done)
            }
            Err(error) => {
                self.on_error(&error);
                None
            }
        }
    }

    fn on_error(&self, error: &rusqlite::Error) {
        match BatchError::of(error) {
            BatchError::Busy => {}
            BatchError::Full => self.status.disk_full(),
            _ if lacks_quota(error, &self.disk.database) => self.status.disk_full(),
            _ => drop(self.status.fail(format!("checkpoint: {error}"))),
        }
    }

    fn publish_sizes(&self) {
        let DiskUsage { length, allocated, log, .. } = self.disk.files();
        self.counters.measured(length.min(allocated), log);
    }
}

fn is_worth_rewriting(usage: &DiskUsage) -> bool {
    usage.live <= REWRITE_BYTES_MAX
        && usage.length >= usage.live + 2 * REWRITE_BYTES_MAX
        && usage.free > 2 * usage.live
}
