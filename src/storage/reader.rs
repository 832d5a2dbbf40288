//! The reader threads, which take point reads from a shared queue and serve each batch from one
//! snapshot.
//!
//! Invariants:
//! - A reader takes its batch first and then opens the snapshot, so each read sees every write that
//!   was acknowledged before the read was submitted. No read joins an open snapshot.
//! - A snapshot lasts for one batch of limited size, so it never delays a checkpoint for long.
//! - A read is rejected as damaged if the row has a bad checksum, or if the key is missing but a
//!   damaged neighboring row could be its record (`tables::slot_walk`). The one exception is a
//!   `ReadPart::Confirmation` of a large value, which only compares the stored checksum.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{ReadPart, RecordSummary, Refusal, ReplicaReply, ReplyTo, ValuePool};
use a3_types::limits::BATCHED_VALUE_BYTES_MAX;
use a3_types::{Hlc, Identity, Key, NodeNum, Record, Slot, TokenSeed};
use parking_lot::{Condvar, Mutex};
use rusqlite::Connection;
use tokio::time::Instant;

use super::index::cache::{CommitNumber, RecordCache};
use super::index::counters::Counters;
use super::metrics::Metrics;
use super::query::chunks::PAGE_BYTES_MAX;
use super::status::StoreStatus;
use super::tables::floors::FloorTable;
use super::tables::hint;
use super::tables::record::{self, FoundRow};
use super::tables::row;
use super::tables::slot_walk;

/// The maximum number of reads per snapshot. It is small, so that a burst is spread over all
/// readers.
const BATCH_READS_MAX: usize = 128;

/// Once a batch has run for this long, it rejects reads of values larger than [`PAGE_BYTES_MAX`].
/// Otherwise, a burst of large reads would keep all other reads waiting.
const BATCH_TIME_BUDGET: Duration = Duration::from_millis(100);

pub(crate) struct PointRead {
    pub(crate) slot: Slot,
    pub(crate) key: Key,
    pub(crate) part: ReadPart,
    pub(crate) include_hints: bool,
    pub(crate) reply_to: ReplyTo,
}

#[derive(Default)]
struct ReadBacklog {
    reads: VecDeque<PointRead>,
    is_closing: bool,
}

/// The reads that are waiting for a reader thread.
#[derive(Default)]
pub(crate) struct ReadQueue {
    backlog: Mutex<ReadBacklog>,
    wakeup: Condvar,
}

impl ReadQueue {
    /// Queues reads, and returns those that were rejected because the queue is closed or full.
    pub(crate) fn push(
        &self,
        reads: impl Iterator<Item = PointRead>,
        limit: usize,
    ) -> Vec<(PointRead, Refusal)> {
        let mut rejected = Vec::new();
        let mut backlog = self.backlog.lock();
        let len_before = backlog.reads.len();
        for read in reads {
            if backlog.is_closing {
                rejected.push((read, Refusal::NotReady));
            } else if backlog.reads.len() >= limit {
                rejected.push((read, Refusal::Overloaded));
            } else {
                backlog.reads.push_back(read);
            }
        }
        let added = backlog.reads.len() - len_before;
        drop(backlog);

        if added > 0 {
            self.wakeup.notify_one();
        }
        // Wake a second reader to share the work.
        if added > 1 {
            self.wakeup.notify_one();
        }
        rejected
    }

    pub(crate) fn close(&self) {
        self.backlog.lock().is_closing = true;
        self.wakeup.notify_all();
    }

    /// Waits for reads. Returns `false` once the queue is closed and empty.
    fn wait_for_reads(&self, reads: &mut Vec<PointRead>) -> bool {
        let mut backlog = self.backlog.lock();
        loop {
            let count = backlog.reads.len().min(BATCH_READS_MAX);
            reads.extend(backlog.reads.drain(..count));
            if !reads.is_empty() || backlog.is_closing {
                return !reads.is_empty();
            }
            self.wakeup.wait(&mut backlog);
        }
    }
}

pub(crate) struct ReaderThread {
    pub(crate) conn: Connection,
    pub(crate) queue: Arc<ReadQueue>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) floors: Arc<FloorTable>,
    pub(crate) cache: Arc<RecordCache>,
    pub(crate) value_pool: Arc<ValuePool>,
    pub(crate) status: Arc<StoreStatus>,
    pub(crate) identity: Arc<Mutex<Identity>>,
}

pub(crate) struct ReadSource<'a> {
    pub(crate) conn: &'a Connection,
    pub(crate) metrics: &'a Metrics,
    /// The seed for hashing keys, or `None` until the node belongs to a cluster.
    pub(crate) seed: Option<TokenSeed>,
    pub(crate) cache: &'a RecordCache,
    pub(crate) value_pool: &'a Arc<ValuePool>,
    /// The last commit before the snapshot began.
    pub(crate) last_commit: CommitNumber,
}

impl ReaderThread {
    pub(crate) fn run(self) {
        let mut reads = Vec::with_capacity(BATCH_READS_MAX);
        while self.queue.wait_for_reads(&mut reads) {
            self.serve_batch(&mut reads);
            self.status.stop_if_damaged(&self.status.metrics);
        }
    }

    fn serve_batch(&self, reads: &mut Vec<PointRead>) {
        let now = self.status.hlc();
        // Look up the hint targets after dequeuing the batch, so that each read sees every hint
        // that was acknowledged before it was submitted.
        let targets = self.counters.hint_targets();
        let seed = self.identity.lock().cluster.map(TokenSeed::for_cluster);
        let conn = &self.conn;
        let source = ReadSource {
            conn,
            metrics: &self.status.metrics,
            seed,
            cache: &self.cache,
            value_pool: &self.value_pool,
            last_commit: self.cache.last_commit(),
        };

        // The first statement in the transaction opens the snapshot. If `BEGIN` fails, each read
        // simply gets its own snapshot.
        let in_transaction = self.execute("BEGIN").is_ok();
        let started_at = Instant::now();
        for PointRead { slot, key, part, include_hints, reply_to } in reads.drain(..) {
            if started_at.elapsed() > BATCH_TIME_BUDGET
                && row::large_value_len(conn, slot, &key) > PAGE_BYTES_MAX
            {
                reply_to.send(Ok(ReplicaReply::Refused(Refusal::Overloaded)));
                continue;
            }

            let targets = if include_hints { &targets[..] } else { &[] };
            let reply = reply_to_read(&source, &self.floors, now, slot, &key, part, targets);
            reply_to.send(Ok(self.value_pool.reserve_for_reply(reply)));
        }

        if in_transaction && self.execute("COMMIT").is_err() {
            // SQLite refuses to commit a transaction that hit a damaged page. If the transaction
            // stayed open, later reads would see its old snapshot.
            let _ = self.conn.execute_batch("ROLLBACK");
        }
    }

    fn execute(&self, sql: &str) -> rusqlite::Result<usize> {
        self.conn.prepare_cached(sql)?.execute([])
    }
}

/// Returns a replica's reply to a read. Includes the hints stored for `targets`.
pub(crate) fn reply_to_read(
    source: &ReadSource<'_>,
    floors: &FloorTable,
    now: Hlc,
    slot: Slot,
    key: &Key,
    part: ReadPart,
    targets: &[NodeNum],
) -> ReplicaReply {
    if let ReadPart::Confirmation(checksum) = part
        && let Some(seen) = row::summary_if_large(source.conn, slot, key, now)
        && seen.checksum == checksum
    {
        return ReplicaReply::Version { seen: Some(seen), floor: floors.get(slot).floor };
    }

    match load_newest(source, slot, key, part, targets) {
        Ok(record) => build_read_reply(record, floors, now, slot, part),
        Err(ReadError::NoMemory) => ReplicaReply::Refused(Refusal::Overloaded),
        Err(ReadError::Omitted { bytes }) => ReplicaReply::Refused(Refusal::TooLarge { bytes }),
        Err(ReadError::Damaged(damage)) => {
            source.metrics.report_damaged_row(slot, key, &damage);
            ReplicaReply::Refused(Refusal::Damaged)
        }
    }
}

/// Returns the reply to a read if the cache has the row. Hints are never cached.
pub(crate) fn reply_from_cache(
    cache: &RecordCache,
    floors: &FloorTable,
    now: Hlc,
    slot: Slot,
    key: &Key,
    part: ReadPart,
    hints: bool,
) -> Option<ReplicaReply> {
    if hints {
        return None;
    }
    Some(build_read_reply(cache.get(key)?, floors, now, slot, part))
}

/// Builds the reply from the record that a read found, if any.
fn build_read_reply(
    record: Option<Record>,
    floors: &FloorTable,
    now: Hlc,
    slot: Slot,
    part: ReadPart,
) -> ReplicaReply {
    // Read the purge floor after the row, so that it accounts for a tombstone purged in the
    // meantime.
    let floor = floors.get(slot).floor;
    if part.includes_value() {
        return ReplicaReply::Record { record, floor };
    }
    let seen = record.map(|record| RecordSummary::from_record(&record, now));
    ReplicaReply::Version { seen, floor }
}

enum ReadError {
    Damaged(String),
    NoMemory,
    /// The value is large, and the reader has no use for it.
    Omitted {
        bytes: u64,
    },
}

impl ReadError {
    fn damaged(reason: &str) -> Self {
        Self::Damaged(reason.to_owned())
    }

    fn sqlite(metrics: &Metrics, error: &rusqlite::Error) -> Self {
        metrics.record_page_error(error);
        Self::Damaged(error.to_string())
    }
}

/// Returns the newest record for the key, considering both its row and the hints for `targets`.
fn load_newest(
    source: &ReadSource<'_>,
    slot: Slot,
    key: &Key,
    part: ReadPart,
    targets: &[NodeNum],
) -> Result<Option<Record>, ReadError> {
    let conn = source.conn;
    let sqlite_error = |error| ReadError::sqlite(source.metrics, &error);

    // Reserve memory for a large value before reading it.
    let found = record::find(conn, slot, key).map_err(sqlite_error)?;
    let _reservation = match found.as_ref().and_then(FoundRow::unread_bytes) {
        Some(bytes) if part.omits_large() && bytes > BATCHED_VALUE_BYTES_MAX => {
            return Err(ReadError::Omitted { bytes: bytes as u64 });
        }
        Some(bytes) => Some(source.value_pool.reserve(bytes).ok_or(ReadError::NoMemory)?),
        None => None,
    };

    let mut newest = None;
    if let Some(found) = found {
        let row = found.load(conn, key).map_err(sqlite_error)?;
        let intact = row.intact_row.ok_or_else(|| ReadError::damaged("checksum mismatch"))?;
        newest = Some(intact.record);
    } else if let Some(seed) = source.seed
        && !slot_walk::is_absent(conn, seed, slot, key).map_err(sqlite_error)?
    {
        return Err(ReadError::damaged(
            "cannot tell whether the key exists because an adjacent row is damaged",
        ));
    }
    source.cache.add(source.last_commit, key, newest.as_ref());

    for target in targets {
        let hint = hint::load(conn, *target, slot, key).map_err(sqlite_error)?;
        let Some(hint) = hint else { continue };

        let intact =
            hint.row.intact_row.ok_or_else(|| ReadError::damaged("hint checksum mismatch"))?;
        if newest.as_ref().is_none_or(|newest| intact.record.supersedes(newest)) {
            newest = Some(intact.record);
        }
    }
    Ok(newest)
}
