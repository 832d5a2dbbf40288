//! Creates a backup of a database that is in use.
//!
//! A pooled connection copies the database (`VACUUM INTO`). The backup's own thread then verifies
//! and hashes the copy, and sends it in chunks. If there is no space for a copy, the thread reads
//! the live database file instead (`prepare_in_place`).
//!
//! Invariants:
//! - The copy is unlinked before its first byte is sent, so nothing remains if this process or the
//!   client dies. A copy left by an earlier crash is deleted at startup (`startup::data_dir`).
//! - A backup is aborted if its client disconnects or the store closes.
//! - The copy always leaves some disk space free for client writes.
//! - Only one backup runs at a time. It counts as running until its last chunk has been read.
//!
//! Caveat: a snapshot is held while the pages are copied or, for an in-place backup, until they are
//! sent. The write-ahead log may outgrow its size limit during that time.

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::metrics::{self, Counter, Gauge};
use a3_ports::{Backup, BackupError, StoreError};
use a3_types::{BackupMetadata, Epoch, Identity, TokenSeed};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::{Condvar, Mutex};
use ring::digest::{Context, SHA256};
use rusqlite::{Connection, ErrorCode, OpenFlags};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::in_place::SnapshotPages;
use super::verify::{self, InvalidBackup};
use crate::checkpoint::Checkpointer;
use crate::database::batch_error::indicates_damage;
use crate::database::connection::{self, Role};
use crate::database::files::{filesystem_space, is_quota_exhausted};
use crate::database::schema::{self, SCHEMA_VERSION};
use crate::disk_space;
use crate::pool::ReadPool;
use crate::startup::data_dir::remove_temp_copy;
use crate::startup::page_check;
use crate::status::StoreStatus;
use crate::tables::singletons;
use crate::threads::{pause, spawn};

/// The disk space that a backup copy must leave free for client writes, which take priority.
const FREE_DISK_RESERVE_BYTES: u64 = 16 * 1024 * 1024;
/// How many SQLite VM instructions run between cancellation checks. This is a few thousand rows.
const INSTRUCTIONS_PER_CANCEL_CHECK: i32 = 10_000;
const CHUNK_BYTES: usize = 128 * 1024;
/// How many chunks are buffered for the client.
const BUFFERED_CHUNKS_MAX: usize = 8;
/// How often a backup with a full buffer checks whether it can send again or the store is closing.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(crate) struct Backups {
    is_busy: AtomicBool,
    is_closing: Arc<AtomicBool>,
    /// Whether a backup may still be using the database. The store cannot close while this is set.
    is_using_database: Mutex<bool>,
    finished: Condvar,
}

/// The parts of the store that a backup needs.
pub(crate) struct BackupSource {
    pub(crate) read_pool: Arc<ReadPool>,
    pub(crate) checkpointer: Arc<Checkpointer>,
    /// The live database file.
    pub(crate) file: Arc<File>,
    /// The path for the temporary copy, inside the data directory.
    pub(crate) copy_path: PathBuf,
    pub(crate) identity: Identity,
    pub(crate) is_secured: bool,
}

impl Backups {
    /// Starts a backup on its own thread. The future resolves once the backup is verified and ready
    /// to stream, and dropping it before then cancels the backup.
    pub(crate) fn start(
        self: &Arc<Self>,
        source: BackupSource,
        status: &Arc<StoreStatus>,
    ) -> BoxFuture<'static, Result<Backup, BackupError>> {
        let reject = |error| std::future::ready(Err(error)).boxed();
        if self.is_busy.swap(true, Ordering::SeqCst) {
            return reject(BackupError::Busy);
        }
        *self.is_using_database.lock() = true;

        let (sender, receiver) = oneshot::channel();
        let cancellation = Arc::new(BackupCancellation {
            client_gone: AtomicBool::new(false),
            store_closing: Arc::clone(&self.is_closing),
        });
        let permit = BackupPermit(Arc::clone(self));
        let waiter = BackupWaiter(Arc::clone(&cancellation));

        let now_ms = status.now().wall_ms;
        let is_full = status.is_full();
        let handle = spawn("a3-backup", status, move || {
            let job = BackupJob {
                source,
                cancellation,
                now_ms,
                is_disk_full: is_full,
                started_at: Instant::now(),
                metrics: Metrics::new(),
            };
            job.run(permit, sender);
        });
        if let Err(error) = handle {
            return reject(backup_error(format!("cannot start a thread for the backup: {error}")));
        }

        async move {
            let _waiter = waiter;
            receiver.await.unwrap_or_else(|_| Err(backup_error("the backup was canceled")))
        }
        .boxed()
    }

    fn finish(&self) {
        *self.is_using_database.lock() = false;
        self.finished.notify_all();
    }

    /// Aborts a running backup, and waits until it has closed the database.
    pub(crate) fn close(&self) {
        self.is_closing.store(true, Ordering::SeqCst);
        let mut running = self.is_using_database.lock();
        while *running {
            self.finished.wait(&mut running);
        }
    }
}

/// The permit to run a backup. Dropping it allows the next backup to start.
struct BackupPermit(Arc<Backups>);

impl Drop for BackupPermit {
    fn drop(&mut self) {
        self.0.finish();
        self.0.is_busy.store(false, Ordering::SeqCst);
    }
}

/// Whether a backup should be aborted.
struct BackupCancellation {
    client_gone: AtomicBool,
    store_closing: Arc<AtomicBool>,
}

impl BackupCancellation {
    fn is_cancelled(&self) -> bool {
        self.client_gone.load(Ordering::Relaxed) || self.store_closing.load(Ordering::Relaxed)
    }
}

/// Held on behalf of the waiting client. Dropping it cancels the backup.
struct BackupWaiter(Arc<BackupCancellation>);

impl Drop for BackupWaiter {
    fn drop(&mut self) {
        self.0.client_gone.store(true, Ordering::Relaxed);
    }
}

metrics::table! {
    BACKUPS: Counter = "a3_backups_total",
        "Backups of this node, by result. A backup counts as `done` once it has been verified.",
        result: &["done", "failed"];
    BACKUP_LAST: Gauge = "a3_backup_last_success_timestamp_seconds",
        "Unix time at which the last verified backup began; 0 if there has been none since \
         startup.";
    BACKUP_SECONDS: Gauge = "a3_backup_duration_seconds",
        "Time taken to prepare the last verified backup for sending, in seconds; 0 if there has \
         been none since startup.";
    BACKUP_BYTES: Gauge = "a3_backup_bytes",
        "Size of the last verified backup, in bytes; 0 if there has been none since startup.";
}

struct Metrics {
    successes: Counter,
    failures: Counter,
    last_success: Gauge,
    duration_seconds: Gauge,
    bytes: Gauge,
}

impl Metrics {
    fn new() -> Self {
        Self {
            last_success: metrics::gauge(BACKUP_LAST, &[]),
            duration_seconds: metrics::gauge(BACKUP_SECONDS, &[]),
            bytes: metrics::gauge(BACKUP_BYTES, &[]),
            successes: metrics::counter(BACKUPS, &[("result", "done")]),
            failures: metrics::counter(BACKUPS, &[("result", "failed")]),
        }
    }
}

struct BackupJob {
    source: BackupSource,
    cancellation: Arc<BackupCancellation>,
    now_ms: u64,
    is_disk_full: bool,
    started_at: Instant,
    metrics: Metrics,
}

type ChunkSender = mpsc::Sender<io::Result<Bytes>>;

struct Digest {
    bytes: u64,
    sha256: Vec<u8>,
}

struct VerifiedBackup {
    metadata: BackupMetadata,
    digest: Digest,
    contents: Contents,
}

/// The bytes of a verified backup.
enum Contents {
    /// A temporary copy that has already been unlinked. It can still be sent after the store
    /// closes.
    TemporaryCopy(File),
    InPlace(Box<SnapshotPages>),
}

impl BackupJob {
    fn run(&self, permit: BackupPermit, client: oneshot::Sender<Result<Backup, BackupError>>) {
        match self.prepare() {
            Ok(VerifiedBackup { metadata: about, digest: Digest { bytes, sha256 }, contents }) => {
                self.report_success(bytes);

                let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
                // The client may have stopped waiting.
                if client.send(Ok(Backup { about, bytes, sha256, chunks })).is_ok() {
                    send_chunks(permit, contents, bytes, &sender);
                }
            }
            Err(error) => {
                self.metrics.failures.increment(1);
                tracing::warn!(%error, "cannot create a backup");

                // Release the permit first, because the client may retry immediately.
                drop(permit);
                let _ = client.send(Err(error));
            }
        }
    }

    /// Backs up through a temporary copy if possible, and in place otherwise.
    fn prepare(&self) -> Result<VerifiedBackup, BackupError> {
        remove_temp_copy(&self.source.copy_path);
        let result = match self.prepare_copy() {
            Err(error) if self.may_succeed_in_place(&error) => {
                tracing::info!(%error, "cannot make a copy; backing up the database file directly");
                remove_temp_copy(&self.source.copy_path);
                self.prepare_in_place()
            }
            result => result,
        };

        // Unlink the copy even on success. It remains readable through the open file handle.
        remove_temp_copy(&self.source.copy_path);
        result
    }

    /// A copy needs disk space. It also fails if a user has added a table that is named `backup`,
    /// or whose definition needs a function that our build of SQLite lacks.
    fn may_succeed_in_place(&self, copy_error: &BackupError) -> bool {
        if matches!(copy_error, BackupError::DiskFull(_)) {
            return true;
        }
        !self.cancellation.is_cancelled()
            && matches!(self.source.read_pool.read_detached(schema::has_additions), Ok(Ok(true)))
    }

    fn report_success(&self, bytes: u64) {
        self.metrics.successes.increment(1);
        self.metrics.last_success.set(self.now_ms as f64 / 1e3);
        self.metrics.duration_seconds.set(self.started_at.elapsed().as_secs_f64());
        self.metrics.bytes.set(bytes as f64);
        tracing::info!(bytes, took = ?self.started_at.elapsed(), "created and verified a backup");
    }

    fn prepare_copy(&self) -> Result<VerifiedBackup, BackupError> {
        self.check_capacity()?;
        self.copy_database()?;

        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn =
            Connection::open_with_flags(&self.source.copy_path, flags).map_err(sqlite_error)?;
        // The copy needs no journal or syncs, because it is deleted after a crash anyway.
        conn.execute_batch(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA trusted_schema = OFF",
        )
        .map_err(sqlite_error)?;

        let metadata = self.verify(&conn)?;
        super::write_metadata(&conn, &metadata).map_err(sqlite_error)?;
        conn.close().map_err(|(_, error)| sqlite_error(error))?;

        let mut file = File::open(&self.source.copy_path).map_err(backup_error)?;
        let digest = self.hash(&mut file)?;
        file.rewind().map_err(backup_error)?;
        Ok(VerifiedBackup { metadata, digest, contents: Contents::TemporaryCopy(file) })
    }

    fn prepare_in_place(&self) -> Result<VerifiedBackup, BackupError> {
        let conn =
            connection::open(self.database_path(), Role::Checkpointer).map_err(backup_error)?;
        let Some(snapshot) = self.source.checkpointer.open_checkpointed_snapshot(&conn) else {
            let reason = "there is not enough disk space for a copy, and the write-ahead log \
                          cannot be checkpointed; free some space, or stop other processes that \
                          are reading the database";
            return Err(BackupError::DiskFull(reason.into()));
        };
        snapshot.map_err(sqlite_error)?;
        let metadata = self.verify(&conn)?;

        let file = Arc::clone(&self.source.file);
        let description = super::encode_metadata_page(&metadata);
        let mut pages = SnapshotPages::new(conn, file, description).map_err(backup_error)?;
        let digest = self.hash(&mut pages)?;
        pages.position = 0;
        Ok(VerifiedBackup { metadata, digest, contents: Contents::InPlace(Box::new(pages)) })
    }

    fn database_path(&self) -> &Path {
        &self.source.checkpointer.disk.database_path
    }

    /// Returns how much disk space must remain free after the copy is made.
    fn free_bytes_min(&self) -> u64 {
        self.source.checkpointer.disk.measure_files().reserve_bytes() + FREE_DISK_RESERVE_BYTES
    }

    fn check_capacity(&self) -> Result<(), BackupError> {
        if self.is_disk_full {
            return Err(BackupError::DiskFull("the disk is full".into()));
        }

        let live =
            self.source.read_pool.read_detached(disk_space::live_bytes).map_err(store_error)?;
        let required_bytes = live.map_err(sqlite_error)? + self.free_bytes_min();
        let (_, free) = filesystem_space(self.database_path()).map_err(backup_error)?;
        if free < required_bytes {
            let reason =
                format!("a backup copy needs {required_bytes} bytes, but only {free} are free");
            return Err(BackupError::DiskFull(reason));
        }
        Ok(())
    }

    /// Copies the database, giving up if the backup is canceled or disk space runs low.
    fn copy_database(&self) -> Result<(), BackupError> {
        let cancellation = Arc::clone(&self.cancellation);
        let database = self.database_path().to_owned();
        let free_min = self.free_bytes_min();
        let is_out_of_space = Arc::new(AtomicBool::new(false));
        let out_of_space_flag = Arc::clone(&is_out_of_space);
        let should_stop = move || {
            let lacks_space = filesystem_space(&database).is_ok_and(|(_, free)| free < free_min);
            out_of_space_flag.fetch_or(lacks_space, Ordering::Relaxed);
            lacks_space || cancellation.is_cancelled()
        };

        let copy = self
            .source
            .copy_path
            .to_str()
            .ok_or_else(|| backup_error("DATA_DIR is not valid UTF-8"))?;
        let copy = copy.to_owned();
        let result = self.source.read_pool.read_detached(move |conn| {
            // With a memory map, the whole file would count toward the process's memory usage.
            conn.pragma_update(None, "mmap_size", 0)?;
            conn.progress_handler(INSTRUCTIONS_PER_CANCEL_CHECK, Some(should_stop))?;
            conn.execute("VACUUM INTO ?1", [copy])
        });
        let Err(error) = result.map_err(store_error)? else { return Ok(()) };

        let was_interrupted = error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted);
        if is_quota_exhausted(&error, self.database_path()) {
            Err(BackupError::DiskFull("the disk quota was exhausted during the backup".into()))
        } else if was_interrupted && is_out_of_space.load(Ordering::Relaxed) {
            Err(BackupError::DiskFull("the disk filled up during the backup".into()))
        } else {
            Err(sqlite_error(error))
        }
    }

    /// Verifies every page and row, and returns the backup's metadata.
    fn verify(&self, conn: &Connection) -> Result<BackupMetadata, BackupError> {
        let cancellation = Arc::clone(&self.cancellation);
        conn.progress_handler(
            INSTRUCTIONS_PER_CANCEL_CHECK,
            Some(move || cancellation.is_cancelled()),
        )
        .map_err(sqlite_error)?;

        let Identity { node, instance, cluster: Some(cluster), .. } = self.source.identity else {
            return Err(BackupError::NotReady("the node has not joined a cluster yet".into()));
        };

        if let Some(reason) = page_check::check_contents(conn, true).map_err(sqlite_error)? {
            return Err(BackupError::Damaged(reason));
        }
        let topology =
            singletons::load_topology(conn).map_err(|e| BackupError::Damaged(e.to_string()))?;
        let rows =
            verify::verify_rows(conn, TokenSeed::for_cluster(cluster)).map_err(
                |error| match error {
                    InvalidBackup::Damaged(reason) => BackupError::Damaged(reason),
                    InvalidBackup::Sqlite(error) => sqlite_error(error),
                },
            )?;

        Ok(BackupMetadata {
            node,
            instance,
            cluster,
            epoch: topology.map_or(Epoch(0), |topology| topology.epoch),
            taken_ms: self.now_ms,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            schema: SCHEMA_VERSION,
            rows,
            secured: self.source.is_secured,
        })
    }

    fn hash(&self, file: &mut impl Read) -> Result<Digest, BackupError> {
        let mut sha256 = Context::new(&SHA256);
        let mut bytes = 0;
        let mut buffer = vec![0; CHUNK_BYTES];

        loop {
            let read = file.read(&mut buffer).map_err(backup_error)?;
            if read == 0 {
                break;
            }
            if self.cancellation.is_cancelled() {
                return Err(backup_error("the backup was canceled"));
            }
            sha256.update(&buffer[..read]);
            bytes += read as u64;
        }

        Ok(Digest { bytes, sha256: sha256.finish().as_ref().to_vec() })
    }
}

/// Streams the backup in chunks, until all `bytes` are sent or the client disconnects. The file is
/// closed before the permit is released, since the next backup needs the disk space.
fn send_chunks(permit: BackupPermit, contents: Contents, mut bytes: u64, chunks: &ChunkSender) {
    let needs_store = matches!(contents, Contents::InPlace(_));
    let mut file: Box<dyn Read> = match contents {
        Contents::TemporaryCopy(file) => Box::new(file),
        Contents::InPlace(pages) => pages,
    };
    if !needs_store {
        permit.0.finish();
    }

    let last_chunk = loop {
        let mut buffer = vec![0; bytes.min(CHUNK_BYTES as u64) as usize];
        bytes -= buffer.len() as u64;
        let chunk = file.read_exact(&mut buffer).map(|()| Bytes::from(buffer));
        if bytes == 0 || chunk.is_err() {
            break chunk;
        }

        // Poll until the channel has capacity, because a blocking send to a slow client could keep
        // the store from closing.
        let is_closing = || needs_store && permit.0.is_closing.load(Ordering::Relaxed);
        while chunks.capacity() == 0 && !chunks.is_closed() && !is_closing() {
            pause(POLL_INTERVAL);
        }
        if is_closing() || chunks.try_send(chunk).is_err() {
            break Err(io::Error::other("the store is closing"));
        }
    };

    // The client may start another backup as soon as it has the last chunk, and closing a large
    // unlinked file takes a while. Clean up before sending that chunk.
    drop(file);
    drop(permit);
    let _ = chunks.blocking_send(last_chunk);
}

fn backup_error(error: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(error.to_string())
}

fn store_error(error: StoreError) -> BackupError {
    match error {
        StoreError::Damaged(reason) => BackupError::Damaged(reason),
        other => backup_error(other),
    }
}

fn sqlite_error(error: rusqlite::Error) -> BackupError {
    match error.sqlite_error_code() {
        Some(ErrorCode::OperationInterrupted) => backup_error("the backup was canceled"),
        Some(ErrorCode::DiskFull) => {
            BackupError::DiskFull("the disk filled up during the backup".into())
        }
        _ if indicates_damage(&error) => BackupError::Damaged(error.to_string()),
        _ => backup_error(error),
    }
}
