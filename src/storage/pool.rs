//! The pool of connections for all but point reads: scans, exports, scrubs and backups.
//!
//! One thread takes connections from `deadpool-sqlite` and starts the reads in the order of their
//! arrival. They run on the blocking threads of a runtime that this thread owns. See
//! docs/internals/09-storage.md.
//!
//! Invariants:
//! - A read opens its snapshot after it was submitted. So it sees every write that was
//!   acknowledged before.
//! - All connections are read-only. None of them can copy the log into the database.
//! - All connections are closed when [`PoolThread::run`] returns. SQLite deletes the log only when
//!   the last connection closes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use a3_ports::{StoreError, StoreFuture};
use deadpool_sqlite::{Config, Hook, HookError, Object, Pool, PoolError, Runtime};
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use rusqlite::Connection;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::TaskTracker;

use super::database::batch_error::is_damage;
use super::database::connection::{self, Role};
use super::database::migrations::MigrationError;
use super::metrics::{Metrics, damaged};
use super::query::chunks::ChunkedScan;
use super::status::StoreStatus;

/// Queues reads for the pool.
pub(crate) struct ReadPool {
    /// `None` once the pool is closed.
    queue: Mutex<Option<mpsc::UnboundedSender<PooledRead>>>,
}

pub(crate) struct PoolThread {
    pool: Pool,
    queue: mpsc::UnboundedReceiver<PooledRead>,
    status: Arc<StoreStatus>,
}

struct PooledRead {
    run: ReadTask,
    lease: Lease,
}

/// Gets a connection or the reason why there is none, and sends its own result.
type ReadTask = Box<dyn FnOnce(Result<&Connection, StoreError>, &Metrics) + Send>;

/// Whether a read gives its connection back.
#[derive(Clone, Copy)]
enum Lease {
    /// It returns to the pool.
    Returned,
    /// It leaves the pool at once, and is closed after the read. The pool opens another one.
    Detached,
}

impl ReadPool {
    /// Returns a pool of at most `size` connections, and the state of the thread that serves it.
    pub(crate) fn new(
        database: PathBuf,
        role: Role,
        size: usize,
        status: Arc<StoreStatus>,
    ) -> io::Result<(Self, PoolThread)> {
        // `deadpool-sqlite` opens a path for writing, and creates a missing file. So it opens an
        // empty database in memory, and this hook replaces that connection.
        let open = Hook::sync_fn(move |pooled, _| {
            let conn = connection::open(&database, role).map_err(|error| match error {
                MigrationError::Sqlite(error) => HookError::Backend(error),
                newer => HookError::message(newer.to_string()),
            })?;
            *pooled.lock().map_err(|poisoned| HookError::message(poisoned.to_string()))? = conn;
            Ok(())
        });
        let Ok(builder) = Config::new(":memory:").builder(Runtime::Tokio1);
        let pool = builder.max_size(size).post_create(open).build().map_err(io::Error::other)?;
        let (sender, queue) = mpsc::unbounded_channel();
        Ok((Self { queue: Mutex::new(Some(sender)) }, PoolThread { pool, queue, status }))
    }

    /// Queues a short read. Other reads may wait for its connection.
    pub(crate) fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection, &Metrics) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreFuture<T> {
        let result = self.submit(Lease::Returned, read);
        result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
    }

    /// Runs a read that may take minutes, and may change the settings of its connection. Blocks
    /// the calling thread.
    pub(crate) fn read_detached<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let result = self.submit(Lease::Detached, |conn, _| Ok(read(conn)));
        result.blocking_recv().unwrap_or(Err(StoreError::Closing))
    }

    /// After closing, the read is dropped, and with it the sender of its result.
    fn submit<T: Send + 'static>(
        &self,
        lease: Lease,
        read: impl FnOnce(&Connection, &Metrics) -> Result<T, StoreError> + Send + 'static,
    ) -> oneshot::Receiver<Result<T, StoreError>> {
        let (caller, result) = oneshot::channel();
        let run: ReadTask = Box::new(move |conn, metrics| {
            // The caller may have stopped waiting.
            let _ = caller.send(conn.and_then(|conn| read(conn, metrics)));
        });
        if let Some(queue) = &*self.queue.lock() {
            let _ = queue.send(PooledRead { run, lease });
        }
        result
    }

    /// Rejects later reads. The thread ends after those that are queued.
    pub(crate) fn close(&self) {
        self.queue.lock().take();
    }

    /// Reads the next chunk of a scan. Returns `false` after the last one.
    pub(crate) async fn next_chunk<S: ChunkedScan + Send + 'static>(
        &self,
        mut scan: S,
    ) -> Result<(S, bool), StoreError> {
        self.read(move |conn, metrics| {
            let more = scan.read_chunk(conn, metrics).map_err(|error| damaged(metrics, error))?;
            Ok((scan, more))
        })
        .await
    }

    /// Runs a whole scan. Other reads run between its chunks.
    pub(crate) async fn run_in_chunks<S: ChunkedScan + Send + 'static>(
        &self,
        mut scan: S,
    ) -> Result<S, StoreError> {
        let mut more = true;
        while more {
            (scan, more) = self.next_chunk(scan).await?;
        }
        Ok(scan)
    }
}

impl PoolThread {
    pub(crate) fn run(self) {
        let Self { pool, mut queue, status } = self;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("a3-pool-read")
            // The extra thread is for a detached connection.
            .max_blocking_threads(pool.status().max_size + 1)
            .build();
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => return drop(status.fail(format!("cannot start the pool: {error}"))),
        };
        // The pool is dropped inside the runtime: `deadpool-sqlite` closes each connection on a
        // blocking thread, and panics without a runtime.
        runtime.block_on(async move {
            let reads = TaskTracker::new();
            loop {
                // `get` tests the connection on a blocking thread. It runs before the next read
                // arrives, so that the read does not wait for the test.
                let prepared = pool.get().await;
                let Some(read) = queue.recv().await else { break };
                let conn = if prepared.is_ok() { prepared } else { pool.get().await };
                match conn {
                    Ok(conn) => drop(reads.spawn(run_read(read, conn, status.clone()))),
                    Err(error) => reject(read, error, &status),
                }
            }
            reads.close();
            reads.wait().await;
        });
        // This waits for the blocking threads.
        drop(runtime);
    }
}

async fn run_read(read: PooledRead, conn: Object, status: Arc<StoreStatus>) {
    let shared = status.clone();
    let run = move |conn: &mut Connection| {
        (read.run)(Ok(conn), &shared.metrics);
        shared.stop_if_damaged(&shared.metrics);
    };
    let ran = match read.lease {
        Lease::Returned => conn.interact(run).await,
        Lease::Detached => Object::take(conn).interact(run).await,
    };
    if ran.is_err() {
        status.fail("a read of the pool panicked".into());
    }
}

/// Ends a read that got no connection. A new connection reads the schema, so it may find damage.
fn reject(read: PooledRead, error: PoolError, status: &StoreStatus) {
    let error = match error {
        PoolError::PostCreateHook(HookError::Backend(error)) if is_damage(&error) => {
            damaged(&status.metrics, error)
        }
        other => StoreError::NoConnection(other.to_string()),
    };
    (read.run)(Err(error), &status.metrics);
    status.stop_if_damaged(&status.metrics);
}
