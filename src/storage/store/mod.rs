//! The [`SqliteStore`]: opens and closes the database and its threads. The files beside this one
//! implement its ports: each request goes to the queue of the thread that serves it.

mod hashtree;
mod hints;
mod node_state;
mod purge;
mod records;
mod transfer;

use std::fs::File;
use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use a3_ports::{ChangeLog, Clock, CommitObserver, Entropy, ReadValues, StoreFuture, log};
use a3_types::{DiskFault, Identity, PrefixRules, TokenSeed};
use parking_lot::Mutex;
use rusqlite::{Connection, InterruptHandle};

use super::backup::Backups;
use super::checkpoint::Checkpointer;
use super::database::connection::{self, Role};
use super::database::open_error::OpenError;
use super::disk_space::Disk;
use super::engine::{Engine, Mutation, MutationOutcome};
use super::index::cache::RecordCache;
use super::index::counters::Counters;
use super::index::recount;
use super::index::result_log::{self, ResultLog};
use super::pool::{PoolThread, ReadPool};
use super::reader::{ReadQueue, ReaderThread};
use super::startup::data_dir::DataDir;
use super::startup::{self, Options, page_check};
use super::status::StoreStatus;
use super::tables::floors::FloorTable;
use super::tables::singletons;
use super::threads::{join, thread};
use super::writer::{WriteQueue, WriterThread, change_through};

/// Limit of reader threads.
const READERS_MAX: usize = 4;

/// Returns the number of readers: one for two processors. One reader serves more than the node's
/// other threads can request. More readers would often sleep, and waking them costs time. The pool
/// has as many connections, so that scans take at most half of the processors.
fn readers() -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get() / 2).clamp(1, READERS_MAX)
}

/// The store of a node, with its threads.
pub struct SqliteStore {
    pub(crate) writes: Arc<WriteQueue>,
    reads: Arc<ReadQueue>,
    values: Arc<ReadValues>,
    pub(crate) pool: Arc<ReadPool>,
    status: Arc<StoreStatus>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) floors: Arc<FloorTable>,
    pub(crate) cache: Arc<RecordCache>,
    result_log: Arc<ResultLog>,
    changes: Arc<ChangeLog>,
    observer: Arc<OnceLock<Arc<dyn CommitObserver>>>,
    identity: Arc<Mutex<Identity>>,
    checkpointer: Arc<Checkpointer>,
    backups: Arc<Backups>,
    threads: Mutex<Option<Threads>>,
}

/// The store's threads, in the order in which they stop.
struct Threads {
    writer: JoinHandle<()>,
    readers: Vec<JoinHandle<()>>,
    pool: JoinHandle<()>,
    counter: JoinHandle<()>,
    walker: Option<(InterruptHandle, JoinHandle<()>)>,
    /// Returns the last connection, and whether the database has everything that is in the log.
    checkpointer: JoinHandle<(Connection, bool)>,
    /// The database. It is closed after the last connection: see `disk_space::free_pages`.
    file: Arc<File>,
    /// Unlocked last.
    dir: Arc<DataDir>,
}

impl SqliteStore {
    /// Opens the directory, creates missing files and starts the store's threads.
    /// Increments the identity's generation. Blocks for a few syncs. The metrics recorder
    /// must be installed before.
    pub fn open(
        options: Options,
        clock: Arc<dyn Clock>,
        entropy: &dyn Entropy,
    ) -> Result<Arc<Self>, OpenError> {
        let dir = Arc::new(DataDir::open(&options.data_dir)?);
        let database = dir.database();
        let (identity, engine, pages) = startup::open(&dir, &options, clock.wall_ms(), entropy)?;
        let mut engine = engine
            .with_cache(options.cache_bytes_max)
            .with_result_log(options.memory.result_index_bytes / result_log::ENTRY_BYTES);
        let failed = |e| OpenError::migration(&database, e);
        let connect = |role| connection::open(&database, role).map_err(failed);
        let conns = Connections {
            readers: (0..readers()).map(|_| connect(pages.reader)).collect::<Result<_, _>>()?,
            counter: connect(Role::UnmappedReader)?,
            checkpointer: connect(Role::Checkpointer)?,
            walker: if pages.are_checked { None } else { Some(connect(Role::UnmappedReader)?) },
        };
        let mark = singletons::mark(&engine.conn).map_err(|e| OpenError::damaged(&database, &e))?;
        let status = Arc::new(StoreStatus::new(clock, mark));
        status.set_replaceable(identity.has_peers());
        let (counters, floors) = (engine.counters.clone(), engine.floors.clone());
        let changes = Arc::new(ChangeLog::new(entropy.u64()));
        engine.set_change_log(&changes);
        let disk = Disk::new(database.clone(), dir.wal(), options.wal_bytes_max);
        disk.measure(&engine.conn, &status);
        let checkpointer = Checkpointer::new(status.clone(), counters.clone(), disk);
        let io_error = |source| OpenError::Io { path: database.clone(), source };
        let (pool, pool_thread) =
            ReadPool::new(database.clone(), pages.reader, readers(), status.clone())
                .map_err(io_error)?;
        let store = Self {
            writes: Arc::new(WriteQueue::new(options.memory.write_queue_bytes)),
            values: ReadValues::new(options.memory.read_bytes),
            reads: Arc::default(),
            pool: Arc::new(pool),
            status,
            counters,
            floors,
            cache: engine.cache.clone(),
            result_log: engine.result_log.clone(),
            observer: engine.observer.clone(),
            changes,
            identity: Arc::new(Mutex::new(identity)),
            checkpointer: Arc::new(checkpointer),
            backups: Arc::default(),
            threads: Mutex::new(None),
        };
        let threads =
            store.start(engine, conns, pool_thread, dir, options.watermarks).map_err(io_error)?;
        *store.threads.lock() = Some(threads);
        Ok(Arc::new(store))
    }

    fn start(
        &self,
        engine: Engine,
        conns: Connections,
        pool: PoolThread,
        dir: Arc<DataDir>,
        watermarks: PrefixRules<u8>,
    ) -> io::Result<Threads> {
        let status = &self.status;
        let mut readers = Vec::new();
        for conn in conns.readers {
            let (queue, counters, floors) =
                (self.reads.clone(), self.counters.clone(), engine.floors.clone());
            let (status, identity) = (self.status.clone(), self.identity.clone());
            let (cache, values) = (self.cache.clone(), self.values.clone());
            let reader =
                ReaderThread { conn, queue, counters, floors, cache, values, status, identity };
            readers.push(thread("a3-reader", &self.status, move || reader.run())?);
        }
        let pool = thread("a3-pool", status, move || pool.run())?;
        let (counters, identity, counter_conn) =
            (self.counters.clone(), self.identity.clone(), conns.counter);
        let counter_status = status.clone();
        let counter = thread("a3-counter", status, move || {
            let failed = |error: &rusqlite::Error| {
                counter_status.metrics.record_damage(error);
                counter_status.stop_if_damaged(&counter_status.metrics);
            };
            recount::run(&counter_conn, &counters, || seed_of(&identity.lock()), failed);
        })?;
        let walk = |conn: Connection| {
            let (interrupt, shared) = (conn.get_interrupt_handle(), status.clone());
            thread("a3-walker", status, move || page_check::run(&conn, &shared))
                .map(|walker| (interrupt, walker))
        };
        let walker = conns.walker.map(walk).transpose()?;
        let (checkpointer, conn) = (self.checkpointer.clone(), conns.checkpointer);
        let file = Arc::new(File::options().read(true).write(true).open(dir.database())?);
        let database = Arc::clone(&file);
        let checkpointing = thread("a3-checkpointer", status, move || {
            let checkpointed = checkpointer.run(&conn, &database);
            (conn, checkpointed)
        })?;
        let writer = WriterThread {
            watermarks,
            engine,
            queue: self.writes.clone(),
            values: self.values.clone(),
            status: status.clone(),
            checkpointer: self.checkpointer.clone(),
        };
        let writer = thread("a3-writer", status, move || writer.run())?;
        Ok(Threads {
            writer,
            readers,
            pool,
            counter,
            walker,
            checkpointer: checkpointing,
            file,
            dir,
        })
    }

    /// Finishes queued work, checkpoints the log, stops the threads and unlocks the
    /// directory. Rejects later requests as not ready. Blocks until all of this is done; a
    /// second call does nothing.
    pub fn close(&self) {
        let Some(threads) = self.threads.lock().take() else { return };
        self.status.set_fault(None);
        self.backups.close();
        self.writes.close();
        join(threads.writer);
        // Later reads must miss, so that the closed queue rejects them.
        self.cache.clear();
        self.reads.close();
        for reader in threads.readers {
            join(reader);
        }
        self.pool.close();
        join(threads.pool);
        self.counters.stop_recounts();
        join(threads.counter);
        if let Some((interrupt, walker)) = threads.walker {
            interrupt.interrupt();
            join(walker);
        }
        self.checkpointer.close();
        let last = join(threads.checkpointer);
        let damage = self.status.damage();
        if self.status.may_checkpoint() || damage.is_some() {
            // If this is unknown, the next start treats the stop as unclean.
            let checkpointed = last.as_ref().is_some_and(|(_, checkpointed)| *checkpointed);
            if let Err(error) = threads.dir.closed(&self.identity.lock(), checkpointed, damage) {
                log::warn!(%error, "cannot record the stop of the node on disk");
            }
        }
        // SQLite deletes the log here. The identity file must record the clean stop before that:
        // otherwise a kill in between would look like a lost log.
        drop(last);
        drop(threads.file);
        drop(threads.dir);
    }

    /// Returns the limit of large values that were read, which the mesh shares.
    pub fn read_values(&self) -> Arc<ReadValues> {
        Arc::clone(&self.values)
    }

    /// Gives the disk a fault of `a3 dev`, or ends it.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        self.status.set_fault(fault);
    }

    /// Reports all further changes of records and hints. Only the first call has an effect.
    pub fn observe(&self, observer: Arc<dyn CommitObserver>) {
        self.observer.get_or_init(|| observer);
    }

    pub(crate) fn change(&self, change: Mutation) -> StoreFuture<MutationOutcome> {
        change_through(&self.writes, change)
    }
}

struct Connections {
    readers: Vec<Connection>,
    counter: Connection,
    checkpointer: Connection,
    /// `None` if all pages were checked at the start.
    walker: Option<Connection>,
}

/// Returns the seed of the store's tokens; `None` before the node belongs to a cluster.
pub(crate) fn seed_of(identity: &Identity) -> Option<TokenSeed> {
    identity.cluster.map(TokenSeed::of)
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
