//! Creates a backup of a database that is in use.
//!
//! A connection of the pool copies the database (`VACUUM INTO`). A thread of the backup verifies
//! and hashes the copy, and sends it in chunks.
//!
//! Invariants:
//! - The copy's name is deleted before its first byte is sent, so nothing remains if this process
//!   or the client dies. The next start deletes a copy that a crash left (`data_dir`).
//! - A backup is aborted if its client is gone, if the store closes, or before it uses the last
//!   [`RESERVE_BYTES`] of the disk.
//! - Only one backup runs at a time, until its last chunk was read: each needs the space of the
//!   whole database.
//!
//! Caveat: one snapshot is held while pages are copied (not while they are verified or sent). So
//! the log exceeds its limit by what is written meanwhile, as during a page check. The log's space
//! counts towards the limit of the disk, too.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::{Condvar, Mutex};
use ring::digest::{Context, SHA256};
use rusqlite::{Connection, ErrorCode, OpenFlags};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::verify::{self, InvalidBackup};
use crate::metrics::{self, Counter, Gauge};
use crate::ports::{Backup, BackupError, StoreError};
use crate::storage::engine::batch_error::is_damage;
use crate::storage::engine::singletons;
use crate::storage::files::lacks_quota;
use crate::storage::pool::ReadPool;
use crate::storage::startup::migrations::KNOWN;
use crate::storage::startup::page_check;
use crate::storage::status::StoreStatus;
use crate::storage::threads::thread;
use crate::types::{BackupAbout, Epoch, Identity, TokenSeed};

/// Bytes of the disk that a backup leaves free, since clients' writes need them more.
const RESERVE_BYTES: u64 = 16 * 1024 * 1024;
/// Instructions of SQLite's virtual machine between two checks whether to continue:
/// a few thousand rows.
const CHECK_INTERVAL: i32 = 10_000;
/// Bytes of one chunk, and how many chunks wait for the client.
const CHUNK_BYTES: usize = 128 * 1024;
const CHUNKS_MAX: usize = 4;

/// The backups of one store.
#[derive(Default)]
pub(in crate::storage) struct Backups {
    busy: AtomicBool,
    closing: Arc<AtomicBool>,
    /// Whether a backup reads or writes a database.
    running: Mutex<bool>,
    finished: Condvar,
}

/// The connections, the files and the identity of a backup.
pub(in crate::storage) struct BackupSource {
    pub(in crate::storage) pool: Arc<ReadPool>,
    pub(in crate::storage) database: PathBuf,
    pub(in crate::storage) wal: PathBuf,
    /// The copy, in the same directory. A start deletes it.
    pub(in crate::storage) copy: PathBuf,
    pub(in crate::storage) identity: Identity,
}

impl Backups {
    pub(in crate::storage) fn take(
        self: &Arc<Self>,
        source: BackupSource,
        status: &Arc<StoreStatus>,
    ) -> BoxFuture<'static, Result<Backup, BackupError>> {
        let failed = |error| std::future::ready(Err(error)).boxed();
        if self.busy.swap(true, Ordering::SeqCst) {
            return failed(BackupError::Busy);
        }
        *self.running.lock() = true;
        let (sender, receiver) = oneshot::channel();
        let cancellation = Arc::new(BackupCancellation {
            client_gone: AtomicBool::new(false),
            closing: Arc::clone(&self.closing),
        });
        let (permit, waiter) =
            (BackupPermit(Arc::clone(self)), BackupWaiter(Arc::clone(&cancellation)));
        let now_ms = status.now().wall_ms;
        let started = thread("a3-backup", status, move || {
            let job = BackupJob {
                source,
                cancellation,
                now_ms,
                started_at: Instant::now(),
                metrics: Metrics::new(),
            };
            let result = job.make();
            permit.0.finish();
            // The client may have stopped waiting. The permit is dropped first: a client that sees
            // the end may start the next backup.
            match result {
                Ok((backup, file, chunks)) => {
                    let bytes = backup.bytes;
                    if sender.send(Ok(backup)).is_ok() {
                        send_chunks(permit, file, bytes, &chunks);
                    }
                }
                Err(error) => {
                    drop(permit);
                    drop(sender.send(Err(error)));
                }
            }
        });
        if let Err(error) = started {
            return failed(BackupError::Failed(format!(
                "cannot start a thread for the backup: {error}"
            )));
        }
        async move {
            let _waiter = waiter;
            receiver
                .await
                .unwrap_or_else(|_| Err(BackupError::Failed("the backup was cancelled".into())))
        }
        .boxed()
    }

    fn finish(&self) {
        *self.running.lock() = false;
        self.finished.notify_all();
    }

    /// Aborts a running backup, and waits until it has closed the database. A file that is being
    /// sent has no name and needs no cleanup.
    pub(in crate::storage) fn close(&self) {
        self.closing.store(true, Ordering::SeqCst);
        let mut running = self.running.lock();
        while *running {
            self.finished.wait(&mut running);
        }
    }
}

/// The permit for one backup. Dropping it allows the next one.
struct BackupPermit(Arc<Backups>);

impl Drop for BackupPermit {
    fn drop(&mut self) {
        self.0.finish();
        self.0.busy.store(false, Ordering::SeqCst);
    }
}

/// Whether a backup should be aborted.
struct BackupCancellation {
    client_gone: AtomicBool,
    closing: Arc<AtomicBool>,
}

impl BackupCancellation {
    fn is_cancelled(&self) -> bool {
        self.client_gone.load(Ordering::Relaxed) || self.closing.load(Ordering::Relaxed)
    }
}

/// The client of a backup. Dropping it aborts the backup.
struct BackupWaiter(Arc<BackupCancellation>);

impl Drop for BackupWaiter {
    fn drop(&mut self) {
        self.0.client_gone.store(true, Ordering::Relaxed);
    }
}

metrics::table! {
    BACKUPS: Counter = "a3_backups_total",
        "Backups of this node, by result. A backup is done when it is verified.",
        result: &["done", "failed"];
    BACKUP_LAST: Gauge = "a3_backup_last_success_timestamp_seconds",
        "Start time of the last verified backup, in seconds since 1970; 0 before the first since the start.";
    BACKUP_SECONDS: Gauge = "a3_backup_duration_seconds",
        "Time from the start of the last verified backup until its first byte was sent, in seconds; 0 before the first since the start.";
    BACKUP_BYTES: Gauge = "a3_backup_bytes",
        "Size of the last verified backup, in bytes; 0 before the first since the start.";
}

struct Metrics {
    done: Counter,
    failed: Counter,
    last: Gauge,
    seconds: Gauge,
    bytes: Gauge,
}

impl Metrics {
    fn new() -> Self {
        let result = |result| metrics::counter(BACKUPS, &[("result", result)]);
        let [last, seconds, bytes] =
            [BACKUP_LAST, BACKUP_SECONDS, BACKUP_BYTES].map(|metric| metrics::gauge(metric, &[]));
        Self { done: result("done"), failed: result("failed"), last, seconds, bytes }
    }
}

struct BackupJob {
    source: BackupSource,
    cancellation: Arc<BackupCancellation>,
    now_ms: u64,
    started_at: Instant,
    metrics: Metrics,
}

type Chunks = mpsc::Sender<io::Result<Bytes>>;

impl BackupJob {
    fn make(&self) -> Result<(Backup, File, Chunks), BackupError> {
        let result = self.copy_and_verify();
        // In any case the name is deleted; an open file keeps its contents.
        sweep(&self.source.copy);
        match &result {
            Ok((backup, ..)) => {
                self.metrics.done.increment(1);
                self.metrics.last.set(self.now_ms as f64 / 1e3);
                self.metrics.seconds.set(self.started_at.elapsed().as_secs_f64());
                self.metrics.bytes.set(backup.bytes as f64);
                tracing::info!(bytes = backup.bytes, took = ?self.started_at.elapsed(), "created and verified a backup");
            }
            Err(error) => {
                self.metrics.failed.increment(1);
                tracing::warn!(%error, "cannot create a backup");
            }
        }
        result
    }

    fn copy_and_verify(&self) -> Result<(Backup, File, Chunks), BackupError> {
        sweep(&self.source.copy);
        self.check_room()?;
        self.copy()?;
        let about = self.verify_copy()?;
        let mut file = File::open(&self.source.copy).map_err(failed)?;
        let (bytes, sha256) = self.hash(&mut file)?;
        let (chunks, taken) = mpsc::channel(CHUNKS_MAX);
        Ok((Backup { about, bytes, sha256, chunks: taken }, file, chunks))
    }

    /// Checks the free space. The copy may take as much as the database and its log.
    fn check_room(&self) -> Result<(), BackupError> {
        let length = |path: &Path| fs::metadata(path).map_or(0, |meta| meta.len());
        let needed = length(&self.source.database) + length(&self.source.wal) + RESERVE_BYTES;
        let free = free_bytes(&self.source.database).map_err(failed)?;
        if free < needed {
            let reason = format!(
                "a backup needs {needed} free bytes beside the database, but only {free} are free"
            );
            return Err(BackupError::DiskFull(reason));
        }
        Ok(())
    }

    fn copy(&self) -> Result<(), BackupError> {
        let (cancellation, database) =
            (Arc::clone(&self.cancellation), self.source.database.clone());
        let full = Arc::new(AtomicBool::new(false));
        let found_full = Arc::clone(&full);
        let should_stop = move || {
            let lacks_room = free_bytes(&database).is_ok_and(|free| free < RESERVE_BYTES);
            found_full.fetch_or(lacks_room, Ordering::Relaxed);
            lacks_room || cancellation.is_cancelled()
        };
        let copy = self.source.copy.to_str().ok_or_else(|| failed("DATA_DIR is not UTF-8"))?;
        let copy = copy.to_owned();
        let copied = self.source.pool.read_detached(move |conn| {
            // Otherwise the whole file would count as memory of the process.
            conn.pragma_update(None, "mmap_size", 0)?;
            conn.progress_handler(CHECK_INTERVAL, Some(should_stop))?;
            conn.execute("VACUUM INTO ?1", [copy])
        });
        let copied = copied.map_err(|error| match error {
            StoreError::Damaged(what) => BackupError::Damaged(what),
            other => failed(other),
        })?;
        copied.map(drop).map_err(|error| match error.sqlite_error_code() {
            _ if lacks_quota(&error, &self.source.database) => {
                BackupError::DiskFull("the quota was exhausted during the backup".into())
            }
            Some(ErrorCode::OperationInterrupted) if full.load(Ordering::Relaxed) => {
                BackupError::DiskFull("the disk became full during the backup".into())
            }
            Some(ErrorCode::OperationInterrupted) => failed("the backup was cancelled"),
            _ => of_sqlite(&error),
        })
    }

    /// Verifies every page and row of the copy. Writes its description into it, and returns that.
    fn verify_copy(&self) -> Result<BackupAbout, BackupError> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let sqlite = |error: rusqlite::Error| match error.sqlite_error_code() {
            Some(ErrorCode::OperationInterrupted) => failed("the backup was cancelled"),
            _ => of_sqlite(&error),
        };
        let conn = Connection::open_with_flags(&self.source.copy, flags).map_err(sqlite)?;
        // No journal and no syncs: the next start deletes a copy that a crash left.
        conn.execute_batch(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA trusted_schema = OFF",
        )
        .map_err(sqlite)?;
        let cancellation = Arc::clone(&self.cancellation);
        conn.progress_handler(CHECK_INTERVAL, Some(move || cancellation.is_cancelled()))
            .map_err(sqlite)?;
        let unready = || BackupError::NotReady("the node has not joined a cluster yet".into());
        let Identity { node, instance, cluster, .. } = self.source.identity;
        let cluster = cluster.ok_or_else(unready)?;
        if let Some(what) = page_check::contents(&conn, true).map_err(sqlite)? {
            return Err(BackupError::Damaged(what));
        }
        let topology =
            singletons::topology(&conn).map_err(|e| BackupError::Damaged(e.to_string()))?;
        let rows = verify::rows(&conn, TokenSeed::of(cluster)).map_err(|wrong| match wrong {
            InvalidBackup::Damaged(what) => BackupError::Damaged(what),
            InvalidBackup::Sqlite(error) => sqlite(error),
        })?;
        let about = BackupAbout {
            node,
            instance,
            cluster,
            epoch: topology.map_or(Epoch(0), |topology| topology.epoch),
            taken_ms: self.now_ms,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            schema: KNOWN,
            rows,
        };
        super::describe(&conn, &about).map_err(sqlite)?;
        conn.close().map_err(|(_, error)| sqlite(error))?;
        Ok(about)
    }

    fn hash(&self, file: &mut File) -> Result<(u64, Vec<u8>), BackupError> {
        let (mut sha256, mut bytes) = (Context::new(&SHA256), 0);
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let read = file.read(&mut buffer).map_err(failed)?;
            if read == 0 {
                break;
            }
            if self.cancellation.is_cancelled() {
                return Err(failed("the backup was cancelled"));
            }
            sha256.update(&buffer[..read]);
            bytes += read as u64;
        }
        file.rewind().map_err(failed)?;
        Ok((bytes, sha256.finish().as_ref().to_vec()))
    }
}

/// Sends the `bytes` of the file in chunks, until their end or until the client is gone. The file
/// is closed before the permit is dropped, since the next backup needs its space.
fn send_chunks(permit: BackupPermit, mut file: File, mut bytes: u64, chunks: &Chunks) {
    let last = loop {
        let mut buffer = vec![0; bytes.min(CHUNK_BYTES as u64) as usize];
        bytes -= buffer.len() as u64;
        let chunk = file.read_exact(&mut buffer).map(|()| Bytes::from(buffer));
        if bytes == 0 || chunk.is_err() {
            break chunk;
        }
        if chunks.blocking_send(chunk).is_err() {
            return;
        }
    };
    // A client knows the length, so it sees the end with the last chunk. Closing a large file that
    // has no name takes a while.
    drop(file);
    drop(permit);
    let _ = chunks.blocking_send(last);
}

/// Deletes a copy, and the journal that SQLite may have left beside it.
pub(in crate::storage) fn sweep(copy: &Path) {
    let mut journal = copy.as_os_str().to_owned();
    journal.push("-journal");
    for path in [copy, Path::new(&journal)] {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "cannot delete the remains of a backup");
            }
            _ => {}
        }
    }
}

/// Returns the free bytes of the disk that this process may use.
fn free_bytes(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn failed(error: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(error.to_string())
}

fn of_sqlite(error: &rusqlite::Error) -> BackupError {
    match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => {
            BackupError::DiskFull("the disk became full during the backup".into())
        }
        _ if is_damage(error) => BackupError::Damaged(error.to_string()),
        _ => failed(error),
    }
}
