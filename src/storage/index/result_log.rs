//! An append-only log of the results stored under idempotency keys, with an in-memory index.
//!
//! Result IDs are random, so in a sorted table each result would dirty one page when it is inserted
//! and another when it expires. In a log, all results of a commit share a page, and expiry deletes
//! a range. The price is an index in memory, which is rebuilt at startup. Once the index is full,
//! further results go to the sorted `results` table, so none is forgotten.
//!
//! The index takes 32 bytes per result, up to 64 MiB or a sixteenth of the spare memory. Startup
//! loads all of it, even if the memory limit has been lowered since the results were written.
//!
//! Invariants:
//! - The index changes only after a commit.
//! - A row's position encodes when it may be deleted, which is never before its result expires.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use a3_types::{Hlc, ResultId, Slot, StoredResult};
use parking_lot::RwLock;
use rusqlite::{Connection, OptionalExtension as _, Row};

use crate::tables::results::{self, read_verified};

/// The memory that an index entry uses, including B-tree overhead.
pub(crate) const ENTRY_BYTES: usize = 32;
const POSITIONS_PER_MS: i64 = 1 << 16;

/// A compact index key: the slot followed by the first seven bytes of a result's ID. Fingerprints
/// preserve the order of IDs, but may collide.
pub(crate) type Fingerprint = u64;
/// Pairs of a fingerprint and the position of its row in the log.
pub(crate) type LogEntries = BTreeSet<(Fingerprint, i64)>;

#[derive(Debug)]
pub(crate) struct ResultLog(RwLock<LogEntries>);

impl ResultLog {
    pub(crate) fn load(conn: &Connection) -> rusqlite::Result<Self> {
        let mut select = conn.prepare("SELECT slot, id, position FROM result_log")?;
        let entries = select.query_map([], entry_from_row)?.collect::<Result<_, _>>()?;
        Ok(Self(RwLock::new(entries)))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.read().len()
    }

    pub(crate) fn on_commit(&self, added: LogEntries, removed: &LogEntries) {
        let mut entries = self.0.write();
        for entry in removed {
            entries.remove(entry);
        }
        entries.extend(added);
    }

    /// Returns the positions of the rows that may have this ID, including the uncommitted ones in
    /// `added`.
    pub(crate) fn positions(&self, slot: Slot, id: ResultId, added: &LogEntries) -> Vec<i64> {
        let range = entry_range(slot, id, id);
        self.0.read().range(range.clone()).chain(added.range(range)).map(|entry| entry.1).collect()
    }

    /// Returns up to `limit` of the slot's intact results, sorted by ID. They come from both the
    /// result log and the `results` table.
    pub(crate) fn read_page(
        &self,
        conn: &Connection,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> rusqlite::Result<Vec<StoredResult>> {
        let range = entry_range(slot, after.unwrap_or(ResultId(0)), ResultId(u128::MAX));
        let entries: Vec<_> = self.0.read().range(range).copied().collect();

        let mut found = Vec::new();
        let mut fingerprints = 0;
        for collisions in entries.chunk_by(|a, b| a.0 == b.0) {
            let len_before = found.len();
            for (_, position) in collisions {
                let result = read(conn, slot, *position)?.flatten();
                found.extend(result.filter(|(id, _)| Some(*id) > after));
            }

            fingerprints += usize::from(found.len() > len_before);
            if fingerprints >= limit {
                break;
            }
        }
        found.extend(results::read_page(conn, slot, after, limit)?);

        // An idempotency key can be reused after it expires, in which case the later result wins.
        found.sort_by_key(|(id, result)| (*id, std::cmp::Reverse(result.until_ms)));
        found.dedup_by_key(|(id, _)| *id);
        found.truncate(limit);
        Ok(found)
    }
}

pub(crate) fn fingerprint(slot: Slot, id: ResultId) -> Fingerprint {
    u64::from(slot.0) << 56 | (id.0 >> 72) as u64
}

fn entry_range(slot: Slot, first: ResultId, last: ResultId) -> RangeInclusive<(Fingerprint, i64)> {
    (fingerprint(slot, first), i64::MIN)..=(fingerprint(slot, last), i64::MAX)
}

/// Builds an index entry from the columns `slot, id, position`. An unreadable slot or ID is
/// replaced with zero, so lookups will not find the damaged row.
pub(crate) fn entry_from_row(row: &Row<'_>) -> rusqlite::Result<(Fingerprint, i64)> {
    let id = ResultId(u128::from_be_bytes(row.get(1).unwrap_or_default()));
    Ok((fingerprint(Slot(row.get(0).unwrap_or_default()), id), row.get(2)?))
}

/// Returns the lowest log position for a result that expires in this millisecond.
pub(crate) fn position_at(ms: u64) -> i64 {
    (ms as i64).saturating_mul(POSITIONS_PER_MS)
}

/// Returns `None` if there is no row at this position, and `Some(None)` if the row is damaged.
pub(crate) fn read(
    conn: &Connection,
    slot: Slot,
    position: i64,
) -> rusqlite::Result<Option<Option<StoredResult>>> {
    // The in-memory index is updated only after a commit, so `position` may be stale. Check the
    // slot too, in case the position has been reused for another slot's result.
    let mut select = conn.prepare_cached(
        "SELECT id, result, checksum FROM result_log WHERE position = ?1 AND slot = ?2",
    )?;
    select.query_row([position, slot.0.into()], |row| Ok(read_verified(slot, row))).optional()
}

/// Whether the result log or the `results` table contains an expired result.
pub(crate) fn has_expired_results(conn: &Connection, now: Hlc) -> rusqlite::Result<bool> {
    let mut select = conn.prepare_cached("SELECT 1 FROM result_log WHERE position < ?1")?;
    Ok(select.exists([position_at(now.ms() + 1)])? || results::has_expired_results(conn, now)?)
}
