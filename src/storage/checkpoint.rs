//! The checkpointer: a dedicated thread that copies the write-ahead log into the database in steps,
//! so that commits never have to. It also measures disk usage and reclaims free space.
//!
//! Invariants:
//! - The log stays below its size limit. Once it is half full, the checkpointer blocks commits by
//!   holding the commit gate, copies the rest and restarts the log. If the writer reaches the limit
//!   first, it waits. The checkpointer in turn waits for readers, whose snapshots are short-lived.
//! - The log file is not truncated while it is within the limit, because syncing an overwrite takes
//!   fewer metadata updates than syncing an append. The file is never empty, since the next startup
//!   would mistake that for a lost log.
//! - A failed sync stops the store, just as in a commit. A full disk only delays the checkpoint.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, ErrorCode};

use super::database::batch_error::{BatchError, indicates_damage};
use super::database::connection;
use super::database::files::is_quota_exhausted;
use super::database::schema::SCHEMA_VERSION;
use super::database::wal::{CheckpointMode, WalStatus, checkpoint};
use super::disk_space::free_pages::Reclaimer;
use super::disk_space::{Disk, DiskUsage};
use super::index::counters::Counters;
use super::startup::data_dir::FileMarkNote;
use super::status::StoreStatus;
use super::threads;

/// How much the write-ahead log may grow between checkpoints. A large value saves I/O, because a
/// page is copied only once per checkpoint no matter how often it was modified.
const WAL_BYTES_PER_CHECKPOINT: u64 = 16 * 1024 * 1024;
/// How long the writer waits for a full log to restart before it exceeds the limit. A restart only
/// takes this long if a reader holds an old snapshot or the disk cannot keep up.
const WAL_RESTART_TIMEOUT: Duration = Duration::from_secs(2);
/// If no checkpoint has been triggered for this long, the checkpointer copies whatever is left in
/// the log.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between steps while free space is being reclaimed.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(250);
/// An almost empty database is vacuumed to shrink its file. To qualify, it must have at most this
/// many bytes in use, and at least twice this many free.
const VACUUM_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// How many times a backup tries to complete a checkpoint. Each attempt may wait for readers.
const SNAPSHOT_ATTEMPTS: usize = 50;

#[derive(Default)]
struct CheckpointSignal {
    is_due: bool,
    has_new_commits: bool,
    /// The bytes of the log that the last checkpoint could not copy. They do not count toward the
    /// threshold for the next checkpoint, because retrying is pointless while a reader still holds
    /// an old snapshot.
    uncopied_bytes: u64,
    /// How many times the log has restarted.
    log_restarts: u64,
    /// Whether a reader's old snapshot is preventing the write-ahead log from restarting. While
    /// this is set, the writer exceeds the log's size limit instead of waiting.
    is_wal_pinned: bool,
    is_closing: bool,
}

/// The state that the writer and the checkpointer share.
pub(crate) struct Checkpointer {
    signal: Mutex<CheckpointSignal>,
    wakeup: Condvar,
    log_restarted: Condvar,
    status: Arc<StoreStatus>,
    counters: Arc<Counters>,
    pub(crate) disk: Disk,
    file_mark: FileMarkNote,
}

impl Checkpointer {
    pub(crate) fn new(
        status: Arc<StoreStatus>,
        counters: Arc<Counters>,
        disk: Disk,
        file_mark: FileMarkNote,
    ) -> Self {
        let checkpointer = Self {
            signal: Mutex::default(),
            wakeup: Condvar::new(),
            log_restarted: Condvar::new(),
            status,
            counters,
            disk,
            file_mark,
        };
        checkpointer.publish_sizes();
        checkpointer
    }

    /// Wakes the checkpointer if the log has grown enough for a checkpoint. If the log has reached
    /// its size limit, blocks the writer until the log restarts.
    pub(crate) fn on_commit(&self, conn: &Connection) {
        self.status.on_write_success();
        let Ok((_, log)) = checkpoint(conn, &CheckpointMode::Noop) else { return };

        let mut signal = self.signal.lock();
        let limit = self.disk.wal_limit_bytes();
        let at_limit = log.bytes() >= limit && !signal.is_wal_pinned;
        let step_bytes = WAL_BYTES_PER_CHECKPOINT.min(limit / 4);
        signal.has_new_commits = true;
        signal.is_due |= at_limit || log.uncopied_bytes() >= signal.uncopied_bytes + step_bytes;
        if signal.is_due {
            self.wakeup.notify_one();
        }

        if at_limit {
            let restarts_before = signal.log_restarts;
            let wait = self.log_restarted.wait_while_for(
                &mut signal,
                |signal| signal.log_restarts == restarts_before && !signal.is_wal_pinned,
                WAL_RESTART_TIMEOUT,
            );
            if wait.timed_out() {
                drop(signal);
                self.mark_wal_pinned(log);
            }
        }
    }

    /// Records that a reader is preventing the write-ahead log from restarting, and wakes the
    /// writer so that it stops waiting for the restart.
    fn mark_wal_pinned(&self, log: WalStatus) {
        let was_pinned = std::mem::replace(&mut self.signal.lock().is_wal_pinned, true);
        self.log_restarted.notify_one();
        if !was_pinned {
            tracing::warn!(
                bytes = log.bytes(),
                "the write-ahead log may exceed its limit because a reader is holding an old \
                 snapshot"
            );
        }
    }

    pub(crate) fn close(&self) {
        self.signal.lock().is_closing = true;
        self.wakeup.notify_one();
    }

    /// Runs until [`Self::close`], which is called after the writer has stopped. Returns whether
    /// the whole log was copied into the database. SQLite deletes the log when the last connection
    /// closes.
    pub(crate) fn run(&self, conn: &Connection, file: &File) -> bool {
        let mut reclaimer = Reclaimer::default();
        let mut interval = IDLE_INTERVAL;
        let mut may_vacuum = true;

        while let Some(has_written) = self.wait(interval) {
            if !self.status.is_writable() {
                continue;
            }

            let usage = self.disk.measure(conn, &self.status);
            self.disk.ensure_spare_file(&usage);
            let is_too_long = usage.wal_bytes > self.disk.wal_limit_bytes() / 4 * 5;
            if has_written || is_too_long {
                self.step(conn, is_too_long);
            }

            interval = IDLE_INTERVAL;
            if may_vacuum && !has_written && is_worth_vacuuming(&usage) {
                may_vacuum = self.between_commits(conn, || self.vacuum(conn)).unwrap_or(true);
            } else if reclaimer.is_due(&usage) {
                self.between_commits(conn, || reclaimer.punch_next_batch(file, &usage));
                interval = RECLAIM_INTERVAL;
            }
            self.publish_sizes();
        }

        self.final_checkpoint(conn)
    }

    /// Returns whether the whole log was copied into the database.
    fn final_checkpoint(&self, conn: &Connection) -> bool {
        // If the database file was replaced underneath us, this must not count as a clean shutdown.
        self.disk.check_files(&self.status);

        let last = self.try_checkpoint(conn, &CheckpointMode::Passive);
        let checkpointed = last.is_some_and(|(blocked, log)| !blocked && log.uncopied_bytes() == 0);
        if !self.status.may_checkpoint() {
            connection::keep_log_on_close(conn);
        }
        checkpointed
    }

    /// Waits until a checkpoint is due or the timeout expires. Returns whether anything was written
    /// in the meantime, or `None` if the store is closing.
    fn wait(&self, timeout: Duration) -> Option<bool> {
        let mut signal = self.signal.lock();
        self.wakeup.wait_while_for(
            &mut signal,
            |signal| !signal.is_closing && !signal.is_due,
            timeout,
        );

        // A checkpoint triggered by log growth may miss the latest commits, so leave
        // `has_new_commits` set for the next call.
        let has_written =
            std::mem::take(&mut signal.is_due) || std::mem::take(&mut signal.has_new_commits);
        (!signal.is_closing).then_some(has_written)
    }

    fn step(&self, conn: &Connection, is_too_long: bool) {
        let mark = self.status.disk_mark();
        let Some((_, log)) = self.try_checkpoint(conn, &CheckpointMode::Passive) else { return };
        self.signal.lock().uncopied_bytes = log.uncopied_bytes();

        // SQLite syncs the file only if no commit has overtaken the checkpoint, so ask again.
        if let Ok((false, current)) = checkpoint(conn, &CheckpointMode::Noop)
            && current.uncopied_bytes() == 0
        {
            self.file_mark.record(mark);
        }

        if is_too_long {
            self.between_commits(conn, || self.truncate_log(conn));
        } else if log.bytes() >= self.disk.wal_limit_bytes() / 2 {
            self.between_commits(conn, || ());
        }
    }

    /// Restarts the log and runs `action` before the next commit. At that point, the database file
    /// contains every commit and no reader holds an older snapshot. Returns `None` if a reader
    /// prevents the restart.
    fn between_commits<T>(&self, conn: &Connection, action: impl FnOnce() -> T) -> Option<T> {
        // Run a non-blocking checkpoint first, so that little is left to copy while the writer is
        // blocked.
        let (_, log) = self.try_checkpoint(conn, &CheckpointMode::Passive)?;
        if log.uncopied_bytes() > 0 && self.signal.lock().is_wal_pinned {
            return None;
        }

        let _gate = self.counters.commit_lock();
        let (is_blocked, log) = self.try_checkpoint(conn, &CheckpointMode::Restart)?;
        if is_blocked {
            // A reader is holding an old snapshot. Remember that, or every retry would block
            // commits while waiting for the same reader.
            if log.uncopied_bytes() > self.disk.wal_limit_bytes() / 4 {
                self.mark_wal_pinned(log);
            }
            return None;
        }
        self.file_mark.record(self.status.disk_mark());

        let mut signal = self.signal.lock();
        signal.log_restarts += 1;
        signal.is_wal_pinned = false;
        signal.uncopied_bytes = 0;
        self.log_restarted.notify_one();
        drop(signal);

        Some(action())
    }

    /// Makes a no-op commit, because SQLite truncates the log on the first commit after a restart.
    fn truncate_log(&self, conn: &Connection) {
        let result = conn
            .pragma_update(None, "journal_size_limit", (self.disk.wal_limit_bytes() / 2) as i64)
            .and_then(|()| conn.pragma_update(None, "user_version", SCHEMA_VERSION));
        self.on_own_commit(result);
    }

    /// Vacuums the database. Returns `false` if that is impossible because a page is damaged.
    fn vacuum(&self, conn: &Connection) -> bool {
        let result = conn.execute_batch("PRAGMA temp_store = MEMORY; VACUUM");
        let is_damaged = result.as_ref().is_err_and(|error| {
            indicates_damage(error)
                || error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
        });
        if !is_damaged {
            self.on_own_commit(result);
        }
        !is_damaged
    }

    fn on_own_commit(&self, result: rusqlite::Result<()>) {
        match result {
            Ok(()) => self.signal.lock().has_new_commits = true,
            Err(error) => self.on_error(&error),
        }
    }

    /// Opens a snapshot on a read-write connection. As long as the snapshot is open, the database
    /// file matches it exactly. Returns `None` if other readers prevent a full checkpoint.
    pub(crate) fn open_checkpointed_snapshot(
        &self,
        conn: &Connection,
    ) -> Option<rusqlite::Result<()>> {
        let begin = || conn.execute_batch("BEGIN; SELECT count(*) FROM sqlite_schema");
        for _ in 0..SNAPSHOT_ATTEMPTS {
            if let Some(result) = self.between_commits(conn, begin) {
                return Some(result);
            }

            // The checkpointer thread may be running its own checkpoint. SQLite fails immediately
            // in that case, so wait before retrying.
            threads::pause(RECLAIM_INTERVAL / 4);
        }
        None
    }

    /// Runs a checkpoint, and returns whether another connection blocked it, along with the state
    /// of the log. Returns `None` if it fails or checkpoints are disabled.
    fn try_checkpoint(
        &self,
        conn: &Connection,
        mode: &CheckpointMode,
    ) -> Option<(bool, WalStatus)> {
        // Never checkpoint after a failed sync. A later sync could report success even though the
        // operating system has discarded the unwritten pages.
        if !self.status.may_checkpoint() {
            return None;
        }

        match checkpoint(conn, mode) {
            Ok(outcome) => {
                self.status.metrics.checkpoints.increment(1);
                Some(outcome)
            }
            Err(error) => {
                self.on_error(&error);
                None
            }
        }
    }

    fn on_error(&self, error: &rusqlite::Error) {
        match BatchError::from_sqlite(error) {
            BatchError::Busy => {}
            BatchError::DiskFull => self.status.on_disk_full(),
            _ if is_quota_exhausted(error, &self.disk.database_path) => self.status.on_disk_full(),
            _ => drop(self.status.fail(format!("checkpoint failed: {error}"))),
        }
    }

    fn publish_sizes(&self) {
        let DiskUsage { file_length: length, allocated_bytes: allocated, wal_bytes, .. } =
            self.disk.measure_files();
        self.counters.set_file_sizes(length.min(allocated), wal_bytes);
    }
}

fn is_worth_vacuuming(usage: &DiskUsage) -> bool {
    usage.used_bytes <= VACUUM_BYTES_MAX
        && usage.file_length >= usage.used_bytes + 2 * VACUUM_BYTES_MAX
        && usage.free_bytes > 2 * usage.used_bytes
}
