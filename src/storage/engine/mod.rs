//! The engine applies a batch of mutations in one transaction. It is synchronous: production runs
//! it in the writer thread, and tests call it directly.
//!
//! Invariants:
//! - A batch is atomic. Its outcomes may be reported only after the engine has returned
//!   `Ok`, at which point it is as durable as `durability` requires.
//! - Each mutation is atomic, too. If one hits a damaged page, SQLite refuses to commit, so the
//!   batch is rolled back and retried without that mutation.
//! - Work is measured in the bytes that it *touches*, whether it writes, reads or frees them. A
//!   tombstone is tiny, but storing it verifies and frees the value that it replaces.
//! - The engine must not be used after [`BatchError::Failed`]. The operating system discards pages
//!   that it failed to write, so a later successful sync proves nothing.

mod ballots;
mod commit_timer;
pub(crate) mod drop_slots;
pub(crate) mod expiry;
mod hints;
mod key_list;
mod mutation;
mod purge;
mod register_copies;
mod results;
pub(crate) mod slot_transfer;
mod tombstones;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use a3_ports::{
    ChangeLog, CommitObserver, DiskChange, DiskChangeReason, RecordSummary, Refusal, ReplicaReply,
};
use a3_protocol::fallback::HandoffFloors;
use a3_protocol::replica::{self, WriteRule};
use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::{Floor, Key, KeyChange, NodeNum, Record, Slot, SlotFloor, Token, TokenSeed};
use rusqlite::{CachedStatement, Connection, params};

use super::database::batch_error::{BatchError, indicates_damage};
use super::database::connection::{self, Role, SyncMode};
use super::database::files::is_quota_exhausted;
use super::database::migrations;
use super::database::schema::{self, SCHEMA_VERSION};
use super::index::cache::RecordCache;
use super::index::counters::{CounterChanges, Counters, HintCounters};
use super::index::hashtree::HashTreeChange;
use super::index::result_log::ResultLog;
use super::index::saved_counters;
use super::key_list::rebuild::fill_in_migration;
use super::metrics::Metrics;
use super::tables::floors::FloorTable;
use super::tables::record::FoundRow;
use super::tables::row::{self, LoadedRow, RecordColumns};
use super::tables::{record, register, singletons, tokens};
use crate::OpenError;
pub(crate) use commit_timer::CommitTimer;
pub(crate) use mutation::{BatchTime, Mutation, MutationOutcome, to_mutation};

/// One of the writer's transactions takes no further mutation once it has touched this many bytes.
pub(crate) const BATCH_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A step of the node's own cleanup takes no further row once it has touched this many bytes.
pub(crate) const STEP_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The write connection, and the in-memory state that is updated with each commit.
pub struct Engine {
    pub(crate) conn: Connection,
    pub(crate) counters: Arc<Counters>,
    pub(crate) floors: Arc<FloorTable>,
    pub(crate) cache: Arc<RecordCache>,
    change_log: Arc<ChangeLog>,
    pub(crate) commit_observer: Arc<OnceLock<Arc<dyn CommitObserver>>>,
    pub(crate) commit_timer: Arc<CommitTimer>,
    /// The last schema cookie at which no addition by a user conflicted with our schema.
    checked_schema_cookie: Cell<i64>,
    node: NodeNum,
    durability: SyncMode,
    hint_bytes_max: u64,
    handoff_floors: RefCell<HandoffFloors>,
    /// The number of rows in the `results` table.
    pub(crate) result_row_count: Cell<u64>,
    pub(crate) result_log: Arc<ResultLog>,
    /// The capacity of the result log, which holds the results stored under idempotency keys. Once
    /// the log is full, further results go to the `results` table.
    logged_results_max: usize,
    pub(crate) metrics: Metrics,
}

impl Engine {
    /// Opens a database file and migrates its schema, which takes the seed of the cluster's tokens.
    pub(crate) fn open_with_seed(
        path: &Path,
        seed: Option<TokenSeed>,
        node: NodeNum,
        durability: SyncMode,
        hint_bytes_max: u64,
    ) -> Result<Self, OpenError> {
        let sqlite_error = |e: rusqlite::Error| OpenError::sqlite(path, &e);
        let mut conn =
            connection::open(path, Role::Writer(SyncMode::Full)).map_err(sqlite_error)?;
        migrations::migrate(&mut conn, |conn| fill_in_migration(conn, seed))
            .map_err(|e| OpenError::migration(path, e))?;
        connection::set_synchronous(&conn, durability).map_err(sqlite_error)?;

        let hints = HintCounters::load(&conn).map_err(sqlite_error)?;
        let floors = FloorTable::load(&conn).map_err(|e| OpenError::damaged(path, &e))?;
        let counters = Arc::new(Counters::new(hints));
        saved_counters::restore(&conn, &counters, durability).map_err(sqlite_error)?;
        // A node whose reservation is damaged does not start, so the default is never used.
        let clock_reservation = singletons::clock_reservation(&conn).unwrap_or_default();

        Ok(Self {
            result_row_count: Cell::new(
                crate::tables::results::count(&conn).map_err(sqlite_error)? as u64,
            ),
            result_log: Arc::new(ResultLog::load(&conn).map_err(sqlite_error)?),
            logged_results_max: 0,
            checked_schema_cookie: Cell::new(schema::cookie(&conn).map_err(sqlite_error)?),
            conn,
            counters,
            floors,
            cache: Arc::new(RecordCache::new(0)),
            change_log: Arc::default(),
            commit_observer: Arc::default(),
            commit_timer: Arc::default(),
            node,
            durability,
            hint_bytes_max,
            handoff_floors: RefCell::new(HandoffFloors::starting_at(clock_reservation)),
            metrics: Metrics::new(),
        })
    }

    /// Enables a record cache of up to `bytes_max` bytes.
    #[must_use]
    pub fn with_cache(self, bytes_max: u64) -> Self {
        Self { cache: Arc::new(RecordCache::new(bytes_max)), ..self }
    }

    /// Sets the capacity of the result log, which holds the results stored under idempotency keys.
    /// Once the log is full, further results go to the slower `results` table.
    #[must_use]
    pub fn with_result_log(self, logged_results_max: usize) -> Self {
        Self { logged_results_max, ..self }
    }

    /// Sets the change log to which future commits add their changes.
    pub(crate) fn set_change_log(&mut self, changes: &Arc<ChangeLog>) {
        self.change_log = Arc::clone(changes);
    }

    /// Applies a batch in order, in one transaction. Returns one outcome per mutation.
    ///
    /// # Errors
    /// Fails if the batch was not applied, or its outcome is unknown. See [`BatchError`].
    pub fn apply(
        &mut self,
        now: BatchTime,
        mutations: &[Mutation],
    ) -> Result<Vec<MutationOutcome>, BatchError> {
        self.apply_up_to(u64::MAX, now, mutations.iter())
    }

    /// Like [`Self::apply`], but commits as soon as the transaction has touched `bytes_max` bytes.
    /// The mutations that get no outcome have not been applied.
    pub(crate) fn apply_up_to<'m>(
        &mut self,
        bytes_max: u64,
        now: BatchTime,
        mutations: impl Iterator<Item = &'m Mutation> + Clone,
    ) -> Result<Vec<MutationOutcome>, BatchError> {
        let forces_sync =
            self.durability == SyncMode::Normal && mutations.clone().any(Mutation::always_syncs);
        if forces_sync {
            self.set_sync_mode(SyncMode::Full)?;
        }

        let mut damaged = Vec::new();
        let result = loop {
            let abort = match self.try_apply(bytes_max, now, mutations.clone(), &damaged) {
                Ok(outcomes) => break Ok(outcomes),
                Err(abort) => abort,
            };

            self.roll_back()?;
            match abort {
                BatchAbort::DamagedPage(index) => damaged.push(index),
                BatchAbort::StatementFailed(error) => {
                    break Err(self.classify_error(&error, BatchError::from_sqlite));
                }
                BatchAbort::CommitFailed(error) => {
                    break Err(self.classify_error(&error, BatchError::from_commit_error));
                }
            }
        };

        if forces_sync {
            self.set_sync_mode(SyncMode::Normal)?;
        }
        result
    }

    fn set_sync_mode(&self, mode: SyncMode) -> Result<(), BatchError> {
        connection::set_synchronous(&self.conn, mode).map_err(|e| BatchError::from_sqlite(&e))
    }

    /// Saves the counters and Merkle hashes, so that the next startup does not have to recount the
    /// slots. Consumes the engine, because any later mutation would make the saved values stale.
    ///
    /// # Errors
    /// Fails if the sums cannot be written, in which case the next startup recounts the slots.
    pub(crate) fn save_counters(self) -> Result<(), BatchError> {
        saved_counters::save(&self.conn, &self.counters).map_err(|e| BatchError::from_sqlite(&e))
    }

    /// Runs one transaction, skipping the mutations whose indexes are in `damaged`.
    fn try_apply<'m>(
        &self,
        bytes_max: u64,
        now: BatchTime,
        mutations: impl Iterator<Item = &'m Mutation>,
        damaged: &[usize],
    ) -> Result<Vec<MutationOutcome>, BatchAbort> {
        // Keep recounts and checkpoints from starting in the middle of the transaction.
        let _gate = self.counters.commit_lock();
        let mut batch = Batch::begin(self, now)?;

        let mut outcomes = Vec::with_capacity(mutations.size_hint().0);
        for (index, mutation) in mutations.enumerate() {
            let needs_commit = matches!(mutation, Mutation::RebuildKeyList(..))
                && !batch.counter_changes.row_changes.is_empty();
            if needs_commit || batch.touched_bytes.get() >= bytes_max {
                break;
            }
            if damaged.contains(&index) {
                outcomes.push(MutationOutcome::Damaged);
                continue;
            }
            match batch.apply(mutation) {
                Ok(outcome) => outcomes.push(outcome),
                Err(e) if indicates_damage(&e) => {
                    self.report_damage(mutation, &e);
                    return Err(BatchAbort::DamagedPage(index));
                }
                Err(e) => return Err(e.into()),
            }
        }

        batch.commit().map_err(BatchAbort::CommitFailed)?;
        Ok(outcomes)
    }

    /// Drops any indexes and triggers that another program has added since the last batch.
    fn remove_schema_conflicts(&self) -> rusqlite::Result<()> {
        let cookie = schema::cookie(&self.conn)?;
        if cookie == self.checked_schema_cookie.get() {
            return Ok(());
        }

        schema::remove_conflicts(&self.conn, SCHEMA_VERSION)?;
        // If anything was dropped, the next batch checks again, since this one may be rolled back.
        if schema::cookie(&self.conn)? == cookie {
            self.checked_schema_cookie.set(cookie);
        }
        Ok(())
    }

    fn report_damage(&self, mutation: &Mutation, error: &rusqlite::Error) {
        self.metrics.record_page_error(error);
        match mutation {
            Mutation::Write { token, key, .. } => {
                self.metrics.report_damaged_row(token.slot(), key, error)
            }
            Mutation::Hint { slot, key, .. }
            | Mutation::Prepare { slot, key, .. }
            | Mutation::Accept { slot, key, .. } => {
                self.metrics.report_damaged_row(*slot, key, error);
            }
            _ => tracing::error!(%error, "the database is damaged"),
        }
    }

    fn classify_error(
        &self,
        error: &rusqlite::Error,
        convert: fn(&rusqlite::Error) -> BatchError,
    ) -> BatchError {
        let database = Path::new(self.conn.path().unwrap_or_default());
        if is_quota_exhausted(error, database) { BatchError::DiskFull } else { convert(error) }
    }

    fn roll_back(&self) -> Result<(), BatchError> {
        // SQLite rolls back by itself after some errors.
        if self.conn.is_autocommit() {
            return Ok(());
        }
        self.conn.execute_batch("ROLLBACK").map_err(|e| BatchError::Failed(e.to_string()))
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine")
            .field("node", &self.node)
            .field("durability", &self.durability)
            .finish_non_exhaustive()
    }
}

enum BatchAbort {
    /// The mutation at this index hit a damaged page.
    DamagedPage(usize),
    StatementFailed(rusqlite::Error),
    CommitFailed(rusqlite::Error),
}

impl From<rusqlite::Error> for BatchAbort {
    fn from(error: rusqlite::Error) -> Self {
        BatchAbort::StatementFailed(error)
    }
}

/// An open transaction, with the prepared statements that most writes need.
pub(crate) struct Batch<'e> {
    pub(crate) engine: &'e Engine,
    pub(crate) now: BatchTime,
    pub(crate) counter_changes: CounterChanges,
    pub(crate) metrics: &'e Metrics,
    put_statement: CachedStatement<'e>,
    pub(crate) hints_stored: u64,
    /// The number of rows in the `results` table, including this batch's changes.
    result_row_count: u64,
    result_log_changes: results::LogChanges,
    /// The purge floors that this batch has raised or deleted.
    pub(crate) changed_floors: BTreeMap<Slot, SlotFloor>,
    /// The nodes for which this batch has removed a hint. Each one's oldest remaining hint must be
    /// looked up before the commit.
    pub(crate) targets_with_removed_hints: BTreeSet<NodeNum>,
    pub(crate) key_changes: Vec<KeyChange>,
    /// The records with which to refill the cache entries that this batch has invalidated.
    cached_rows: Vec<(Key, Option<Record>)>,
    /// The changes to report to the commit observer, if there is one.
    disk_changes: Vec<DiskChange>,
    /// The reason to report to the commit observer for the current mutation's changes.
    reason: DiskChangeReason,
    /// The total size of the rows that this batch has written, read or freed.
    touched_bytes: Cell<u64>,
    /// The value of `touched_bytes` when the current mutation began.
    touched_before_step: u64,
}

impl<'e> Batch<'e> {
    fn begin(engine: &'e Engine, now: BatchTime) -> Result<Self, rusqlite::Error> {
        let conn = &engine.conn;
        conn.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
        engine.remove_schema_conflicts()?;
        Ok(Self {
            engine,
            now,
            counter_changes: CounterChanges::default(),
            metrics: &engine.metrics,
            put_statement: conn.prepare_cached(row::PUT_RECORD)?,
            hints_stored: 0,
            result_row_count: engine.result_row_count.get(),
            result_log_changes: results::LogChanges::default(),
            changed_floors: BTreeMap::new(),
            targets_with_removed_hints: BTreeSet::new(),
            key_changes: Vec::new(),
            cached_rows: Vec::new(),
            disk_changes: Vec::new(),
            reason: DiskChangeReason::Request,
            touched_bytes: Cell::new(0),
            touched_before_step: 0,
        })
    }

    /// Call this before touching the bytes, because it extends the time that the commit may take.
    fn count_touched(&self, bytes: u64) {
        let total = self.touched_bytes.get().saturating_add(bytes);
        self.touched_bytes.set(total);
        self.engine.commit_timer.allow_for(total);
    }

    /// Counts an unverified size from the database. It is capped, or a damaged one could give the
    /// commit so much time that a frozen disk would go unnoticed.
    fn count_stored(&self, bytes: u64) {
        self.count_touched(bytes.min(VALUE_BYTES_CEILING as u64));
    }

    /// Counts the large value in a key's register, which the caller is about to read or free.
    fn count_register_value(&self, slot: Slot, key: &Key) -> rusqlite::Result<()> {
        self.count_stored(register::large_value_len(&self.engine.conn, slot, key)?);
        Ok(())
    }

    /// Whether the current mutation should leave its remaining rows to the next step.
    fn is_step_full(&self) -> bool {
        self.touched_bytes.get() - self.touched_before_step >= STEP_BYTES_MAX
    }

    /// Finds a key's row and counts it, because the caller is about to read its value.
    fn find_record(&self, slot: Slot, key: &Key) -> rusqlite::Result<Option<FoundRow>> {
        let found = record::find(&self.engine.conn, slot, key)?;
        self.count_stored(found.as_ref().map_or(0, FoundRow::bytes));
        Ok(found)
    }

    /// Finds and verifies a key's row, which reads all of its value.
    fn verify_record(&self, slot: Slot, key: &Key) -> rusqlite::Result<Option<LoadedRow>> {
        self.find_record(slot, key)?.map(|found| found.verify(&self.engine.conn, key)).transpose()
    }

    /// Like [`Self::verify_record`], but also returns a large value.
    fn load_record(&self, slot: Slot, key: &Key) -> rusqlite::Result<Option<LoadedRow>> {
        self.find_record(slot, key)?.map(|found| found.load(&self.engine.conn, key)).transpose()
    }

    fn apply(&mut self, mutation: &Mutation) -> rusqlite::Result<MutationOutcome> {
        use MutationOutcome::{Done, Dropped, Purged, Reply};

        let conn = &self.engine.conn;
        let done = |()| Done;
        self.reason = mutation.reason();
        self.touched_before_step = self.touched_bytes.get();
        self.count_touched(mutation.content_bytes() as u64);

        match mutation {
            Mutation::Write { token, key, record } => self.write(*token, key, record).map(Reply),
            Mutation::Hint { target, slot, key, record, counted } => {
                self.store_hint(*target, *slot, key, record, *counted).map(Reply)
            }
            Mutation::Prepare { slot, key, ballot, results_of } => {
                self.prepare(*slot, key, *ballot, results_of).map(Reply)
            }
            Mutation::Remember { slot, results } => {
                self.store_results(*slot, results).map(|()| Reply(ReplicaReply::Accepted))
            }
            Mutation::ExpireResults { now, limit } => {
                self.expire_results(*now, *limit).map(Dropped)
            }
            Mutation::Accept { slot, key, accepted, next } => {
                self.accept(*slot, key, accepted, *next).map(Reply)
            }
            Mutation::ForgetHints(hints) => self.delete_delivered_hints(hints).map(done),
            Mutation::DropHints { kept_before_ms, limit } => {
                self.drop_hints(*kept_before_ms, *limit).map(Dropped)
            }
            Mutation::Topology(topology) => singletons::save_topology(conn, topology).map(done),
            Mutation::Proposal(topology) => singletons::save_proposal(conn, topology).map(done),
            Mutation::Tokens(changes) => tokens::save(conn, changes).map(done),
            Mutation::Vote(vote) => singletons::save_vote(conn, vote).map(done),
            Mutation::Mark(mark) => singletons::save_disk_mark(conn, *mark).map(done),
            Mutation::ReserveClock(until) => singletons::reserve_clock(conn, *until).map(done),
            Mutation::ReleaseClock(last) => {
                let handoff_floor = self.engine.handoff_floors.borrow().highest();
                singletons::shrink_clock_reservation(conn, handoff_floor.max(*last)).map(done)
            }
            Mutation::MergeEntries(entries, logging) => self.merge_entries(entries, *logging),
            Mutation::DropCovered { floor, keys } => {
                self.drop_records_below_floor(floor, keys).map(Dropped)
            }
            Mutation::DropSlot { seed, slot } => self.drop_slot(*seed, *slot),
            Mutation::DropRedundantRegisterValues => self.drop_legacy_register_values().map(done),
            Mutation::Raise(floors) => self.raise_floors(floors).map(done),
            Mutation::Purge { seed, drop, age, keys } => {
                self.purge(*seed, drop, *age, keys).map(Purged)
            }
            Mutation::Discard { seed, slot, rows } => {
                self.delete_damaged(*seed, *slot, rows).map(Dropped)
            }
            Mutation::MendKeyList { seed, keys, listed_slot } => {
                self.mend_key_list(*seed, keys, *listed_slot).map(Dropped)
            }
            Mutation::RebuildKeyList(seed, disposal) => {
                self.rebuild_key_list(*seed, *disposal).map(done)
            }
            Mutation::ExpireDue { now, limit } => self.expire_due(*now, *limit),
        }
    }

    pub(crate) fn write(
        &mut self,
        token: Token,
        key: &Key,
        record: &Record,
    ) -> rusqlite::Result<ReplicaReply> {
        let floor = self.slot_floor(token.slot()).floor;
        self.write_unless_superseded(token, key, record, Some(&floor))
    }

    /// Writes a record, unless the stored record is newer or the purge floor rejects it.
    ///
    /// Slot transfers pass no `floor`, because they carry the newest record that the other replicas
    /// have, which cannot have been purged. For the same reason, a transferred record always
    /// replaces a damaged row.
    pub(crate) fn write_unless_superseded(
        &mut self,
        token: Token,
        key: &Key,
        record: &Record,
        floor: Option<&Floor>,
    ) -> rusqlite::Result<ReplicaReply> {
        let slot = token.slot();
        let found = self.verify_record(slot, key)?;
        let stored = found.as_ref().and_then(LoadedRow::record);

        let rule = match (&found, stored) {
            (Some(loaded), None) => {
                self.metrics.report_damaged_row(slot, key, &"checksum mismatch");
                if floor.is_some() && !replica::may_replace_damaged(loaded.raw_version, record) {
                    self.engine.counters.on_write_rejected(slot);
                    return Ok(ReplicaReply::Refused(Refusal::Damaged));
                }
                WriteRule::Store
            }
            _ => {
                let floor = floor.copied().unwrap_or_default();
                replica::decide_write(stored, &floor, record)
            }
        };

        let existing = stored.map(|stored| RecordSummary::from_record(stored, self.now.hlc));
        if let WriteRule::Conflict { .. } = rule {
            self.metrics.report_conflict(slot, key, &record.version);
        }
        if let WriteRule::Store | WriteRule::Conflict { replace: true } = rule {
            self.store(token, key, record, found.as_ref())?;
            return Ok(ReplicaReply::Stored { replaced: existing });
        }

        Ok(match existing {
            Some(by) => ReplicaReply::Superseded { by },
            None => ReplicaReply::BelowFloor { floor: floor.copied().unwrap_or_default() },
        })
    }

    pub(crate) fn store(
        &mut self,
        token: Token,
        key: &Key,
        record: &Record,
        old: Option<&LoadedRow>,
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let large = old.and_then(LoadedRow::large_value_id);
        let columns = match self.drop_redundant_register_value(token.slot(), key, record)? {
            // The Paxos register has already stored this large value, so reuse it instead of
            // writing it again.
            Some(id) => {
                if let Some(old_id) = large {
                    row::delete_large_value(conn, old_id)?;
                }
                RecordColumns::with_large_value(key, record, id)
            }
            None => RecordColumns::store_value(conn, key, record, large)?,
        };
        columns.put(&mut self.put_statement, params![token.slot().0, key.as_bytes()])?;

        self.update_index(token, key, old, Some(record))?;
        self.key_changes.push(KeyChange::from_record(key, record));
        Ok(())
    }

    /// Deletes an intact row, along with its large value and everything derived from it.
    pub(crate) fn delete_record(
        &mut self,
        token: Token,
        key: &Key,
        old: &LoadedRow,
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        conn.prepare_cached("DELETE FROM records WHERE slot = ?1 AND key = ?2")?
            .execute(params![token.slot().0, key.as_bytes()])?;
        if let Some(id) = old.large_value_id() {
            row::delete_large_value(conn, id)?;
        }

        self.update_index(token, key, Some(old), None)
    }

    /// Updates the lists of expiries, tombstones and keys, the counters and the cache when `new`
    /// replaces `old`.
    fn update_index(
        &mut self,
        token: Token,
        key: &Key,
        old: Option<&LoadedRow>,
        new: Option<&Record>,
    ) -> rusqlite::Result<()> {
        let stored = old.and_then(LoadedRow::record);
        self.record_disk_change(key, None, new);
        self.update_expiry(token, key, stored, new)?;
        self.update_tombstones(token, key, stored, new)?;
        self.update_key_list(token.slot(), key, old, new)?;
        self.counter_changes.row_changes.push(HashTreeChange::new(token, key, old, new));
        if self.engine.cache.invalidate(key) {
            self.cached_rows.push((key.clone(), new.cloned()));
        }
        Ok(())
    }

    fn record_disk_change(
        &mut self,
        key: &Key,
        hint_for: Option<NodeNum>,
        record: Option<&Record>,
    ) {
        if self.engine.commit_observer.get().is_some() {
            let record = record.cloned();
            self.disk_changes.push(DiskChange {
                key: key.clone(),
                hint_for,
                record,
                reason: self.reason,
            });
        }
    }

    /// Commits the transaction, and then brings the in-memory state up to date.
    fn commit(mut self) -> Result<(), rusqlite::Error> {
        self.update_oldest_hints()?;

        let observer =
            if self.disk_changes.is_empty() { None } else { self.engine.commit_observer.get() };
        if let Some(observer) = observer {
            observer.before_commit(&self.disk_changes);
        }
        self.engine.conn.prepare_cached("COMMIT")?.execute([])?;
        if let Some(observer) = observer {
            observer.after_commit();
        }

        self.engine.counters.apply(self.counter_changes);
        self.engine.floors.set(self.changed_floors.into_iter());
        self.engine.cache.on_commit(&self.cached_rows);
        self.engine.result_row_count.set(self.result_row_count);
        self.engine
            .result_log
            .on_commit(self.result_log_changes.added, &self.result_log_changes.removed);
        self.engine.change_log.add(self.key_changes);
        self.metrics.hints_stored.increment(self.hints_stored);
        Ok(())
    }
}
