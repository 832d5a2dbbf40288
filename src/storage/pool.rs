//! The connection pool for every read except point reads: scans, exports, scrubs and backups.
//!
//! One thread takes connections from `deadpool-sqlite` and starts the reads in the order of their
//! arrival. They run on the blocking threads of a runtime that this thread owns. See
//! docs/internals/09-storage.md.
//!
//! Point reads keep their own threads, which serve many requests from one snapshot.
//!
//! Invariants:
//! - A read opens its snapshot only after it is submitted, so it sees every write that had been
//!   acknowledged by then.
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
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::task::TaskTracker;

use super::database::batch_error::indicates_damage;
use super::database::connection::{self, Role};
use super::metrics::{Metrics, read_error};
use super::query::chunks::ChunkedScan;
use super::status::StoreStatus;

/// Queues reads for the pool.
pub(crate) struct ReadPool {
    /// `None` once the pool is closed.
    queue: Mutex<Option<mpsc::UnboundedSender<PooledRead>>>,
    /// Limits the slow reads in the queue to one per connection.
    slow_read_permits: Arc<Semaphore>,
}

pub(crate) struct PoolThread {
    pool: Pool,
    queue: mpsc::UnboundedReceiver<PooledRead>,
    status: Arc<StoreStatus>,
}

struct PooledRead {
    run: ReadTask,
    connection_use: ConnectionUse,
}

/// Receives a connection, or the error from opening one, and sends its result to the caller.
type ReadTask = Box<dyn FnOnce(Result<&Connection, StoreError>, &Metrics) + Send>;

/// How a read uses its connection.
#[derive(Clone, Copy)]
enum ConnectionUse {
    /// The connection returns to the pool after the read.
    Borrowed,
    /// The connection leaves the pool immediately and is closed after the read. The pool opens a
    /// replacement.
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
        // `deadpool-sqlite` always opens its path for writing and creates the file if it is
        // missing. To avoid that, give it an in-memory database and swap the connection in this
        // hook.
        let open = Hook::sync_fn(move |pooled, _| {
            let conn = connection::open(&database, role).map_err(HookError::Backend)?;
            *pooled.lock().map_err(|poisoned| HookError::message(poisoned.to_string()))? = conn;
            Ok(())
        });

        let Ok(builder) = Config::new(":memory:").builder(Runtime::Tokio1);
        let pool = builder.max_size(size).post_create(open).build().map_err(io::Error::other)?;
        let (sender, queue) = mpsc::unbounded_channel();
        let slow_read_permits = Arc::new(Semaphore::new(size));
        Ok((
            Self { queue: Mutex::new(Some(sender)), slow_read_permits },
            PoolThread { pool, queue, status },
        ))
    }

    /// Queues a short read. Other reads may wait for its connection.
    pub(crate) fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection, &Metrics) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreFuture<T> {
        let result = self.submit(ConnectionUse::Borrowed, read);
        result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
    }

    /// Like [`Self::read`], for a read that may take many milliseconds. Such reads wait outside
    /// the queue, so that a short read never has to wait for more than one of them.
    pub(crate) async fn read_slow<T: Send + 'static>(
        self: Arc<Self>,
        read: impl FnOnce(&Connection, &Metrics) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let permit = Arc::clone(&self.slow_read_permits).acquire_owned().await;
        self.read(move |conn, metrics| {
            let _permit = permit;
            read(conn, metrics)
        })
        .await
    }

    /// Runs a read that may take minutes, and may change the settings of its connection. Blocks
    /// the calling thread.
    pub(crate) fn read_detached<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let result = self.submit(ConnectionUse::Detached, |conn, _| Ok(read(conn)));
        result.blocking_recv().unwrap_or(Err(StoreError::Closing))
    }

    /// Queues a read, and returns a channel for its result. If the pool is closed, the channel
    /// closes without a result.
    fn submit<T: Send + 'static>(
        &self,
        connection_use: ConnectionUse,
        read: impl FnOnce(&Connection, &Metrics) -> Result<T, StoreError> + Send + 'static,
    ) -> oneshot::Receiver<Result<T, StoreError>> {
        let (caller, result) = oneshot::channel();
        let run: ReadTask = Box::new(move |conn, metrics| {
            // A read whose caller has stopped waiting would only delay the others.
            if !caller.is_closed() {
                let _ = caller.send(conn.and_then(|conn| read(conn, metrics)));
            }
        });

        if let Some(queue) = &*self.queue.lock() {
            let _ = queue.send(PooledRead { run, connection_use });
        }
        result
    }

    /// Rejects further reads. The thread exits once the queued ones have finished.
    pub(crate) fn close(&self) {
        self.queue.lock().take();
    }

    /// Reads the next chunk of a scan. Returns the scan, and whether it has more chunks.
    pub(crate) async fn next_chunk<S: ChunkedScan + Send + 'static>(
        &self,
        mut scan: S,
    ) -> Result<(S, bool), StoreError> {
        self.read(move |conn, metrics| {
            let has_more =
                scan.read_chunk(conn, metrics).map_err(|error| read_error(metrics, error))?;
            Ok((scan, has_more))
        })
        .await
    }

    /// Runs a whole scan. Other reads run between its chunks.
    pub(crate) async fn run_in_chunks<S: ChunkedScan + Send + 'static>(
        &self,
        mut scan: S,
    ) -> Result<S, StoreError> {
        let mut has_more = true;
        while has_more {
            (scan, has_more) = self.next_chunk(scan).await?;
        }
        Ok(scan)
    }
}

impl PoolThread {
    pub(crate) fn run(self) {
        let Self { pool, mut queue, status } = self;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("a3-pool-read")
            // Allow one thread per pooled connection, plus one for a long read
            // (`ConnectionUse::Detached`).
            .max_blocking_threads(pool.status().max_size + 1)
            .build();
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => {
                status.fail(format!("cannot start the connection pool: {error}"));
                return;
            }
        };

        // The pool is dropped inside the runtime: `deadpool-sqlite` closes each connection on a
        // blocking thread, and panics without a runtime.
        runtime.block_on(async move {
            let reads = TaskTracker::new();
            loop {
                // `get` health-checks the connection on a blocking thread. Call it before the next
                // read arrives, so that the read does not have to wait for the check.
                let prefetched = pool.get().await;
                let Some(read) = queue.recv().await else { break };
                let conn = if prefetched.is_ok() { prefetched } else { pool.get().await };
                match conn {
                    Ok(conn) => drop(reads.spawn(run_read(read, conn, status.clone()))),
                    Err(error) => reject(read, error, &status),
                }
            }

            reads.close();
            reads.wait().await;
        });

        // Dropping the runtime waits for its blocking threads.
        drop(runtime);
    }
}

async fn run_read(read: PooledRead, conn: Object, status: Arc<StoreStatus>) {
    let task_status = status.clone();
    let run = move |conn: &mut Connection| {
        (read.run)(Ok(conn), &task_status.metrics);
        task_status.stop_if_damaged(&task_status.metrics);
    };

    let result = match read.connection_use {
        ConnectionUse::Borrowed => conn.interact(run).await,
        ConnectionUse::Detached => Object::take(conn).interact(run).await,
    };
    if result.is_err() {
        status.fail("a read in the connection pool panicked".into());
    }
}

/// Fails a read because no connection could be opened. Opening one reads the schema, so the cause
/// may be a damaged database.
fn reject(read: PooledRead, error: PoolError, status: &StoreStatus) {
    let error = match error {
        PoolError::PostCreateHook(HookError::Backend(error)) if indicates_damage(&error) => {
            read_error(&status.metrics, error)
        }
        other => StoreError::NoConnection(other.to_string()),
    };

    (read.run)(Err(error), &status.metrics);
    status.stop_if_damaged(&status.metrics);
}
