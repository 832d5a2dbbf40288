//! The readers: threads that take point reads from one queue. Each batch has one snapshot.
//!
//! Invariants:
//! - A reader opens its snapshot after it took a batch. So each read sees every write that was
//!   acknowledged before the read was submitted. No read joins an open snapshot.
//! - A snapshot lasts for one batch, and batches are limited. So a snapshot does not delay
//!   checkpoints for long.
//! - A row with a wrong checksum is never served. It may only confirm an intact copy. A key is not
//!   reported as absent if a damaged row beside its place may be its own (`tables::slot_walk`).
//!   Both reads are rejected as damaged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    Hint, ReadPart, ReadValues, RecordSummary, Refusal, ReplicaReply, ReplyTo, StoreError,
};
use a3_types::{Hlc, Identity, Key, NodeNum, Record, Slot, TokenSeed};
use parking_lot::{Condvar, Mutex};
use rusqlite::{CachedStatement, Connection};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::index::cache::{CommitNumber, RecordCache};
use super::index::counters::Counters;
use super::metrics::{Metrics, damaged};
use super::query::chunks::{PAGE_BYTES_MAX, PageBuilder};
use super::status::StoreStatus;
use super::tables::floors::FloorTable;
use super::tables::record::{self, FoundRow};
use super::tables::row::{self, AFTER_RECORD, LoadedHint, LoadedRow, key_of};
use super::tables::slot_walk;

/// Limit of point reads in one snapshot. It is small, so that all readers share a burst.
const DRAIN_MAX: usize = 128;

/// After this time, a batch rejects the reads of values that are larger than a page. Otherwise a
/// crowd of them would keep all other reads waiting.
const DRAIN_TIME: Duration = Duration::from_millis(100);

pub(crate) struct PointRead {
    pub(crate) slot: Slot,
    pub(crate) key: Key,
    pub(crate) part: ReadPart,
    pub(crate) hints: bool,
    pub(crate) reply_to: ReplyTo,
}

#[derive(Default)]
struct ReadBacklog {
    reads: VecDeque<PointRead>,
    closing: bool,
}

/// The reads that wait for a reader.
#[derive(Default)]
pub(crate) struct ReadQueue {
    backlog: Mutex<ReadBacklog>,
    wake: Condvar,
}

impl ReadQueue {
    /// Queues reads. Returns the rejected ones: those after closing, and those over the limit.
    pub(crate) fn push(
        &self,
        reads: impl Iterator<Item = PointRead>,
        limit: usize,
    ) -> Vec<(PointRead, Refusal)> {
        let mut refused = Vec::new();
        let mut backlog = self.backlog.lock();
        let before = backlog.reads.len();
        for read in reads {
            if backlog.closing {
                refused.push((read, Refusal::NotReady));
            } else if backlog.reads.len() >= limit {
                refused.push((read, Refusal::Overloaded));
            } else {
                backlog.reads.push_back(read);
            }
        }
        let more = backlog.reads.len() - before;
        drop(backlog);
        if more > 0 {
            self.wake.notify_one();
        }
        // Two readers share the reads of one message.
        if more > 1 {
            self.wake.notify_one();
        }
        refused
    }

    pub(crate) fn close(&self) {
        self.backlog.lock().closing = true;
        self.wake.notify_all();
    }

    /// Waits for reads. Returns `false` once the queue is closed and empty.
    fn take(&self, reads: &mut Vec<PointRead>) -> bool {
        let mut backlog = self.backlog.lock();
        loop {
            let count = backlog.reads.len().min(DRAIN_MAX);
            reads.extend(backlog.reads.drain(..count));
            if !reads.is_empty() || backlog.closing {
                return !reads.is_empty();
            }
            self.wake.wait(&mut backlog);
        }
    }
}

pub(crate) struct ReaderThread {
    pub(crate) conn: Connection,
    pub(crate) queue: Arc<ReadQueue>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) floors: Arc<FloorTable>,
    pub(crate) cache: Arc<RecordCache>,
    pub(crate) values: Arc<ReadValues>,
    pub(crate) status: Arc<StoreStatus>,
    pub(crate) identity: Arc<Mutex<Identity>>,
}

pub(crate) struct ReadSource<'a> {
    pub(crate) conn: &'a Connection,
    pub(crate) metrics: &'a Metrics,
    /// The seed of the tokens, if it is known.
    pub(crate) seed: Option<TokenSeed>,
    pub(crate) cache: &'a RecordCache,
    pub(crate) values: &'a Arc<ReadValues>,
    /// The last commit before the snapshot began.
    pub(crate) seen: CommitNumber,
}

impl ReaderThread {
    pub(crate) fn run(self) {
        let mut reads = Vec::with_capacity(DRAIN_MAX);
        while self.queue.take(&mut reads) {
            self.drain(&mut reads);
            self.status.stop_if_damaged(&self.status.metrics);
        }
    }

    fn drain(&self, reads: &mut Vec<PointRead>) {
        let now = self.status.hlc();
        // Looked up after the batch was taken: hints acknowledged before it are in
        // the counters by now.
        let targets = self.counters.hint_targets();
        let seed = self.identity.lock().cluster.map(TokenSeed::of);
        let (conn, metrics, cache) = (&self.conn, &self.status.metrics, &*self.cache);
        let source = ReadSource {
            conn,
            metrics,
            seed,
            cache,
            values: &self.values,
            seen: cache.last_commit(),
        };
        // The first statement in the transaction opens the snapshot. Without a transaction, each
        // read has a snapshot of its own.
        let open =
            self.conn.prepare_cached("BEGIN").and_then(|mut begin| begin.execute([])).is_ok();
        let began = Instant::now();
        for PointRead { slot, key, part, hints, reply_to } in reads.drain(..) {
            if began.elapsed() > DRAIN_TIME && row::large_bytes(conn, slot, &key) > PAGE_BYTES_MAX {
                reply_to.send(Ok(ReplicaReply::Refused(Refusal::Overloaded)));
                continue;
            }
            let targets = if hints { &targets[..] } else { &[] };
            let reply = reply_to_read(&source, &self.floors, now, (slot, &key), part, targets);
            reply_to.send(Ok(self.values.hold(reply)));
        }
        if open
            && self.conn.prepare_cached("COMMIT").and_then(|mut commit| commit.execute([])).is_err()
        {
            // SQLite does not commit a transaction that met a damaged page. If it stayed open,
            // later reads would see its old snapshot.
            let _ = self.conn.execute_batch("ROLLBACK");
        }
    }
}

/// Returns a replica's reply to a read. Includes the hints stored for `targets`.
pub(crate) fn reply_to_read(
    source: &ReadSource<'_>,
    floors: &FloorTable,
    now: Hlc,
    (slot, key): (Slot, &Key),
    part: ReadPart,
    targets: &[NodeNum],
) -> ReplicaReply {
    if let ReadPart::Confirmation(checksum) = part
        && let Some(seen) = row::summary_if_large(source.conn, slot, key, now)
        && seen.checksum == checksum
    {
        return ReplicaReply::Version { seen: Some(seen), floor: floors.get(slot).floor };
    }
    match newest(source, slot, key, targets) {
        Ok(record) => reply_with(record, floors, now, slot, part),
        Err(ReadError::NoMemory) => ReplicaReply::Refused(Refusal::Overloaded),
        Err(ReadError::Damaged(damage)) => {
            source.metrics.damaged(slot, key, &damage);
            ReplicaReply::Refused(Refusal::Damaged)
        }
    }
}

/// Returns the reply to a read if the cache has the row. Hints are never cached.
pub(crate) fn reply_from_cache(
    cache: &RecordCache,
    floors: &FloorTable,
    now: Hlc,
    (slot, key): (Slot, &Key),
    part: ReadPart,
    hints: bool,
) -> Option<ReplicaReply> {
    if hints {
        return None;
    }
    Some(reply_with(cache.get(key)?, floors, now, slot, part))
}

/// Returns the reply to a read that has found this record.
fn reply_with(
    record: Option<Record>,
    floors: &FloorTable,
    now: Hlc,
    slot: Slot,
    part: ReadPart,
) -> ReplicaReply {
    // Looked up after the row: if a tombstone was purged, this floor covers it.
    let floor = floors.get(slot).floor;
    match part {
        ReadPart::Record => ReplicaReply::Record { record, floor },
        ReadPart::Version | ReadPart::Confirmation(_) => {
            ReplicaReply::Version { seen: record.map(|r| RecordSummary::of(&r, now)), floor }
        }
    }
}

enum ReadError {
    Damaged(String),
    NoMemory,
}

impl From<&str> for ReadError {
    fn from(damage: &str) -> Self {
        Self::Damaged(damage.to_owned())
    }
}

/// Returns the newest record of the key in `records` and in the hints.
fn newest(
    &ReadSource { conn, metrics, seed, cache, values, seen }: &ReadSource<'_>,
    slot: Slot,
    key: &Key,
    targets: &[NodeNum],
) -> Result<Option<Record>, ReadError> {
    let record_error = |e: rusqlite::Error| {
        metrics.record_damage(&e);
        ReadError::Damaged(e.to_string())
    };
    let found = record::find(conn, slot, key).map_err(record_error)?;
    let unread = found.as_ref().and_then(FoundRow::unread_bytes);
    let _memory =
        unread.map(|bytes| values.reserve(bytes).ok_or(ReadError::NoMemory)).transpose()?;
    let found = found.map(|found| found.load(conn, key)).transpose().map_err(record_error)?;
    let mut newest = match found {
        None => match seed
            .map(|seed| slot_walk::is_absent(conn, seed, slot, key))
            .transpose()
            .map_err(record_error)?
        {
            Some(false) => return Err("a neighboring row that may belong to the key".into()),
            _ => None,
        },
        Some(LoadedRow { stored: Some(stored), .. }) => Some(stored.record),
        Some(LoadedRow { stored: None, .. }) => return Err("checksum".into()),
    };
    cache.add(seen, key, newest.as_ref());
    for target in targets {
        let mut select = conn.prepare_cached(row::SELECT_HINT).map_err(record_error)?;
        let Some(hint) = row::load_hint(&mut select, *target, slot, key).map_err(record_error)?
        else {
            continue;
        };
        let record = hint.row.stored.ok_or("checksum of a hint")?.record;
        if newest.as_ref().is_none_or(|n| record.supersedes(n)) {
            newest = Some(record);
        }
    }
    Ok(newest)
}

/// A page of hints, and the damaged hints among them, which cannot be delivered.
pub(crate) type HintPage = (Vec<Hint>, SmallVec<[(Slot, Key); 1]>);

pub(crate) fn scan_hints(
    conn: &Connection,
    metrics: &Metrics,
    target: NodeNum,
    after: Option<&(Slot, Key)>,
    limit: usize,
) -> Result<HintPage, StoreError> {
    let damaged = |error| damaged(metrics, error);
    let mut page = PageBuilder::new(limit);
    let mut damaged_hints = SmallVec::new();
    let mut select: CachedStatement<'_> = conn.prepare_cached(row::SCAN_HINTS).map_err(damaged)?;
    let (slot, key) =
        after.map_or((-1, &[][..]), |(slot, key)| (i64::from(slot.0), key.as_bytes()));
    let mut rows = select.query(rusqlite::params![target.0, slot, key]).map_err(damaged)?;
    while !page.full() {
        let Some(row) = rows.next().map_err(damaged)? else { break };
        let slot = row.get(AFTER_RECORD + 2).map(Slot).ok();
        let (Some(slot), Some(key)) = (slot, key_of(row, AFTER_RECORD + 3)) else {
            metrics.damaged(slot.unwrap_or(Slot(0)), &"unreadable", &"key of a hint");
            continue;
        };
        let LoadedHint { row, counted, kept_at_ms } = LoadedHint::of(row, &key).map_err(damaged)?;
        match row.stored {
            Some(stored) => {
                let hint = Hint { target, slot, key, record: stored.record, counted, kept_at_ms };
                page.add(hint, row.weight.bytes);
            }
            None => {
                metrics.damaged(slot, &key, &"checksum of a hint");
                damaged_hints.push((slot, key));
            }
        }
    }
    Ok((page.items, damaged_hints))
}
