//! [`SqliteStore`] opens and closes the database and its threads. The submodules implement its
//! ports by queuing each request for the thread that serves it.

mod hashtree;
mod hints;
mod key_list;
mod node_state;
mod purge;
mod records;
mod repair_reads;
mod transfer;

use std::fs::File;
use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use a3_ports::{ChangeLog, Clock, CommitObserver, Entropy, StoreFuture, ValuePool};
use a3_types::{DiskFault, Identity, PrefixRules, TokenSeed, WarningCause};
use parking_lot::Mutex;
use rusqlite::{Connection, InterruptHandle};

use super::backup::Backups;
use super::checkpoint::Checkpointer;
use super::database::connection::{self, Role};
use super::database::open_error::OpenError;
use super::disk_space::Disk;
use super::engine::{CommitTimer, Engine, Mutation, MutationOutcome};
use super::index::cache::RecordCache;
use super::index::counters::Counters;
use super::index::recount;
use super::index::result_log::{self, ResultLog};
use super::pool::{PoolThread, ReadPool};
use super::reader::{ReadQueue, ReaderThread};
use super::startup::data_dir::{DataDir, DatabaseProblem};
use super::startup::{self, Options, page_check};
use super::status::StoreStatus;
use super::tables::floors::FloorTable;
use super::tables::singletons;
use super::threads::{join, spawn};
use super::write_queue::{WriteQueue, submit_mutation};
use super::writer::WriterThread;

const READERS_MAX: usize = 4;

/// Returns the number of reader threads: one for every two CPUs. One reader can serve reads faster
/// than the node submits them, so extra threads would mostly add wakeup overhead. This is also the
/// size of the connection pool, which limits scans to half of the CPUs.
fn reader_count() -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get() / 2).clamp(1, READERS_MAX)
}

/// A node's database, and the threads that serve it.
pub struct SqliteStore {
    pub(crate) write_queue: Arc<WriteQueue>,
    read_queue: Arc<ReadQueue>,
    value_pool: Arc<ValuePool>,
    pub(crate) read_pool: Arc<ReadPool>,
    status: Arc<StoreStatus>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) floors: Arc<FloorTable>,
    pub(crate) cache: Arc<RecordCache>,
    result_log: Arc<ResultLog>,
    change_log: Arc<ChangeLog>,
    commit_observer: Arc<OnceLock<Arc<dyn CommitObserver>>>,
    commit_timer: Arc<CommitTimer>,
    identity: Arc<Mutex<Identity>>,
    checkpointer: Arc<Checkpointer>,
    backups: Arc<Backups>,
    /// What is wrong with the real database, if this is a scratch store.
    problem: Option<DatabaseProblem>,
    startup_warnings: Vec<WarningCause>,
    threads: Mutex<Option<Threads>>,
}

/// The store's threads, in the order in which they stop.
struct Threads {
    writer: JoinHandle<()>,
    readers: Vec<JoinHandle<()>>,
    read_pool: JoinHandle<()>,
    recounter: JoinHandle<()>,
    page_checker: Option<(InterruptHandle, JoinHandle<()>)>,
    /// The checkpointer thread. On exit, it returns the store's last open connection and whether
    /// the whole log was checkpointed.
    checkpointer: JoinHandle<(Connection, bool)>,
    /// The database file. It must outlive all connections, because closing it would release
    /// SQLite's POSIX locks on the same file.
    file: Arc<File>,
    /// Holds the directory lock, which is released last.
    dir: Arc<DataDir>,
}

impl SqliteStore {
    /// Opens the data directory, creates any missing files, increments the identity's generation
    /// and starts the store's threads.
    ///
    /// Blocks on disk I/O. The metrics recorder must already be installed.
    pub fn open(
        options: Options,
        clock: Arc<dyn Clock>,
        entropy: &dyn Entropy,
    ) -> Result<Arc<Self>, OpenError> {
        let dir = Arc::new(DataDir::open(&options.data_dir)?);
        let (identity, engine, pages) = startup::open(&dir, &options, clock.wall_ms(), entropy)?;
        // Startup may have switched to a scratch database.
        let database = dir.database_path();
        let mut engine = engine
            .with_cache(options.cache_bytes_max)
            .with_result_log(options.memory.result_index_bytes / result_log::ENTRY_BYTES);

        let connect =
            |role| connection::open(&database, role).map_err(|e| OpenError::sqlite(&database, &e));
        let conns = Connections {
            readers: (0..reader_count())
                .map(|_| connect(pages.reader_role))
                .collect::<Result<_, _>>()?,
            recounter: connect(Role::UnmappedReader)?,
            checkpointer: connect(Role::Checkpointer)?,
            page_checker: if pages.pages_checked {
                None
            } else {
                Some(connect(Role::UnmappedReader)?)
            },
        };

        let mark = singletons::load_disk_mark(&engine.conn)
            .map_err(|e| OpenError::damaged(&database, &e))?;
        let file_mark = dir.new_file_mark_note(&identity);
        if !pages.had_log {
            file_mark.record(mark);
        }

        let status = Arc::new(StoreStatus::new(clock, mark));
        status.set_has_other_replicas(identity.has_peers());
        engine.metrics.share_damaged_keys_with(&status.metrics);

        let counters = engine.counters.clone();
        let change_log = Arc::new(ChangeLog::new(entropy.u64()));
        engine.set_change_log(&change_log);

        let disk = Disk::new(database.clone(), dir.wal_path(), options.wal_bytes_max);
        disk.measure(&engine.conn, &status);
        let checkpointer = Checkpointer::new(status.clone(), counters.clone(), disk, file_mark);

        let io_error = |source| OpenError::Io { path: database.clone(), source };
        let (pool, pool_thread) =
            ReadPool::new(database.clone(), pages.reader_role, reader_count(), status.clone())
                .map_err(io_error)?;

        let store = Self {
            write_queue: Arc::new(WriteQueue::new(options.memory.write_queue_bytes)),
            value_pool: ValuePool::new(options.memory.read_bytes),
            read_queue: Arc::default(),
            read_pool: Arc::new(pool),
            status,
            counters,
            floors: engine.floors.clone(),
            cache: engine.cache.clone(),
            result_log: engine.result_log.clone(),
            commit_observer: engine.commit_observer.clone(),
            commit_timer: engine.commit_timer.clone(),
            change_log,
            identity: Arc::new(Mutex::new(identity)),
            checkpointer: Arc::new(checkpointer),
            backups: Arc::default(),
            problem: dir.problem().cloned(),
            startup_warnings: dir.warnings(),
            threads: Mutex::new(None),
        };

        let threads = store
            .start_threads(engine, conns, pool_thread, dir, options.watermarks)
            .map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => OpenError::Threads(error),
                _ => io_error(error),
            })?;
        *store.threads.lock() = Some(threads);
        Ok(Arc::new(store))
    }

    /// Returns what opening the store has revealed about earlier runs, such as a lost database.
    pub fn startup_warnings(&self) -> &[WarningCause] {
        &self.startup_warnings
    }

    fn start_threads(
        &self,
        engine: Engine,
        conns: Connections,
        read_pool: PoolThread,
        dir: Arc<DataDir>,
        watermarks: PrefixRules<u8>,
    ) -> io::Result<Threads> {
        let readers = conns.readers.into_iter().map(|conn| self.spawn_reader(conn));
        let readers = readers.collect::<io::Result<_>>()?;
        let read_pool = spawn("a3-pool", &self.status, move || read_pool.run())?;
        let recounter = self.spawn_recounter(conns.recounter)?;
        let walker = conns.page_checker.map(|conn| self.spawn_page_checker(conn)).transpose()?;

        let file = Arc::new(File::options().read(true).write(true).open(dir.database_path())?);
        let checkpointer = self.spawn_checkpointer(conns.checkpointer, Arc::clone(&file))?;

        let writer = WriterThread {
            watermarks,
            engine,
            queue: self.write_queue.clone(),
            value_pool: self.value_pool.clone(),
            status: self.status.clone(),
            checkpointer: self.checkpointer.clone(),
        };
        let writer = spawn("a3-writer", &self.status, move || writer.run())?;

        Ok(Threads {
            writer,
            readers,
            read_pool,
            recounter,
            page_checker: walker,
            checkpointer,
            file,
            dir,
        })
    }

    fn spawn_reader(&self, conn: Connection) -> io::Result<JoinHandle<()>> {
        let reader = ReaderThread {
            conn,
            queue: self.read_queue.clone(),
            counters: self.counters.clone(),
            floors: self.floors.clone(),
            cache: self.cache.clone(),
            value_pool: self.value_pool.clone(),
            status: self.status.clone(),
            identity: self.identity.clone(),
        };
        spawn("a3-reader", &self.status, move || reader.run())
    }

    fn spawn_recounter(&self, conn: Connection) -> io::Result<JoinHandle<()>> {
        let counters = self.counters.clone();
        let identity = self.identity.clone();
        let status = self.status.clone();

        spawn("a3-counter", &self.status, move || {
            let on_error = |error: &rusqlite::Error| {
                status.metrics.record_page_error(error);
                status.stop_if_damaged(&status.metrics);
            };
            recount::run(&conn, &counters, || token_seed(&identity.lock()), on_error);
        })
    }

    fn spawn_page_checker(
        &self,
        conn: Connection,
    ) -> io::Result<(InterruptHandle, JoinHandle<()>)> {
        let interrupt = conn.get_interrupt_handle();
        let status = self.status.clone();
        let walker = spawn("a3-walker", &self.status, move || page_check::run(&conn, &status))?;
        Ok((interrupt, walker))
    }

    fn spawn_checkpointer(
        &self,
        conn: Connection,
        file: Arc<File>,
    ) -> io::Result<JoinHandle<(Connection, bool)>> {
        let checkpointer = self.checkpointer.clone();
        spawn("a3-checkpointer", &self.status, move || {
            let checkpointed = checkpointer.run(&conn, &file);
            (conn, checkpointed)
        })
    }

    /// Finishes queued work, checkpoints the log, stops the threads and unlocks the directory,
    /// blocking until all of that is done. Later requests are rejected as not ready, and a second
    /// call does nothing.
    pub fn close(&self) {
        let Some(threads) = self.threads.lock().take() else { return };
        self.status.set_fault(None);
        self.backups.close();
        self.write_queue.close();
        join(threads.writer);

        // Clear the cache, so that later reads reach the closed queue and are rejected.
        self.cache.clear();
        self.read_queue.close();
        for reader in threads.readers {
            join(reader);
        }
        self.read_pool.close();
        join(threads.read_pool);

        self.counters.stop_recounts();
        join(threads.recounter);
        if let Some((interrupt, walker)) = threads.page_checker {
            interrupt.interrupt();
            join(walker);
        }

        self.checkpointer.close();
        let last_conn = join(threads.checkpointer);
        let damage = self.status.damage();
        if self.status.may_checkpoint() || damage.is_some() {
            // If the checkpointer thread panicked, record the shutdown as unclean.
            let checkpointed = last_conn.as_ref().is_some_and(|(_, checkpointed)| *checkpointed);
            if let Err(error) =
                threads.dir.record_close(&self.identity.lock(), checkpointed, damage)
            {
                tracing::warn!(%error, "cannot record the shutdown in the identity file");
                // The next startup will assume a crash, and must find the log.
                if let Some((conn, _)) = &last_conn {
                    connection::keep_log_on_close(conn);
                }
            }
        }

        // Closing the last connection deletes the log. The identity file must record the clean
        // shutdown first, or a crash in between would look like a lost log.
        drop(last_conn);
        drop(threads.file);
        drop(threads.dir);
    }

    /// Returns the memory budget for large values being read, which is shared with the mesh.
    pub fn read_value_pool(&self) -> Arc<ValuePool> {
        Arc::clone(&self.value_pool)
    }

    /// Injects or clears a disk fault for `a3 dev`.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.status.set_fault(fault);
    }

    /// Registers an observer for all future changes to records and hints. Only the first call has
    /// any effect.
    pub fn set_commit_observer(&self, observer: Arc<dyn CommitObserver>) {
        self.commit_observer.get_or_init(|| observer);
    }

    pub(crate) fn mutate(&self, mutation: Mutation) -> StoreFuture<MutationOutcome> {
        submit_mutation(&self.write_queue, mutation)
    }
}

struct Connections {
    readers: Vec<Connection>,
    recounter: Connection,
    checkpointer: Connection,
    /// The connection for the background page check, or `None` if no such check is needed.
    page_checker: Option<Connection>,
}

/// Returns the seed for hashing keys to tokens, or `None` until the node belongs to a cluster.
pub(crate) fn token_seed(identity: &Identity) -> Option<TokenSeed> {
    identity.cluster.map(TokenSeed::for_cluster)
}

impl Drop for SqliteStore {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for SqliteStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SqliteStore")
            .field("identity", &*self.identity.lock())
            .finish_non_exhaustive()
    }
}
