//! Stores the results of writes with idempotency keys. They go to the result log if possible, and
//! to the sorted `results` table otherwise.

use a3_types::limits::RESULT_RETENTION_MS;
use a3_types::{Hlc, IdempotencyRecord, ResultId, Slot, StoredResult};
use rusqlite::params;

use super::Batch;
use crate::index::result_log::{self, LogEntries, entry_from_row, fingerprint, position_at};
use crate::tables::register::RegisterReadError;
use crate::tables::results::{
    self, DELETE_EXPIRED, INSERT_RESULT, UPDATE_RESULT, checksum, encode,
};

const SELECT_LAST_POSITION: &str = "SELECT ifnull(max(position), 0) FROM result_log";
const APPEND_RESULT: &str = "INSERT INTO result_log VALUES (?1, ?2, ?3, ?4, ?5)";
const SELECT_EXPIRED: &str =
    "SELECT slot, id, position FROM result_log WHERE position < ?1 ORDER BY position LIMIT ?2";
const DELETE_RESULTS_UP_TO: &str = "DELETE FROM result_log WHERE position <= ?1";

/// A transaction's changes to the result log. They are applied to the log's in-memory index after
/// the commit.
#[derive(Default)]
pub(super) struct LogChanges {
    pub(super) added: LogEntries,
    pub(super) removed: LogEntries,
    last_position: Option<i64>,
}

impl Batch<'_> {
    /// Returns the latest result with this ID.
    pub(super) fn find_result(
        &self,
        slot: Slot,
        id: ResultId,
    ) -> Result<Option<IdempotencyRecord>, RegisterReadError> {
        let conn = &self.engine.conn;
        let mut rows = Vec::new();
        if self.result_row_count > 0 {
            rows.extend(results::find(conn, slot, id)?);
        }
        for position in self.engine.result_log.positions(slot, id, &self.result_log_changes.added) {
            rows.extend(result_log::read(conn, slot, position)?);
        }

        if rows.contains(&None) {
            return Err(RegisterReadError::Damaged("checksum mismatch in an idempotency record"));
        }
        let matching = rows.into_iter().flatten().filter(|(found, _)| *found == id);
        Ok(matching.map(|(_, result)| result).max_by_key(|result| result.until_ms))
    }

    pub(super) fn result_count(&self) -> u64 {
        self.result_row_count + self.logged_result_count() as u64
    }

    fn logged_result_count(&self) -> usize {
        (self.engine.result_log.len() + self.result_log_changes.added.len())
            .saturating_sub(self.result_log_changes.removed.len())
    }

    pub(crate) fn store_results(
        &mut self,
        slot: Slot,
        results: &[StoredResult],
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        for (id, result) in results {
            let existing = match self.find_result(slot, *id) {
                Ok(existing) => existing,
                Err(RegisterReadError::Damaged(_)) => None,
                // Abort the batch, because SQLite may roll back the transaction even after a failed
                // read. Later statements would then run outside the transaction.
                Err(RegisterReadError::Sqlite(error)) => return Err(error),
            };
            if existing.is_some_and(|existing| existing.until_ms >= result.until_ms) {
                continue;
            }

            let id_bytes = id.0.to_be_bytes();
            let mut bytes = Vec::new();
            encode(result, &mut bytes);
            let checksum = checksum(slot, &id_bytes, &bytes);

            if let Some(position) = self.next_position(result)? {
                conn.prepare_cached(APPEND_RESULT)?
                    .execute(params![position, slot.0, id_bytes, bytes, checksum])?;
                self.result_log_changes.added.insert((fingerprint(slot, *id), position));
                continue;
            }

            let row = params![slot.0, id_bytes, result.until_ms as i64, bytes, checksum];
            match conn.prepare_cached(INSERT_RESULT)?.execute(row)? {
                0 => drop(conn.prepare_cached(UPDATE_RESULT)?.execute(row)?),
                _ => self.result_row_count += 1,
            }
        }
        Ok(())
    }

    /// Returns the position at which to append `result` to the result log, or `None` if it must go
    /// into the `results` table instead.
    fn next_position(&mut self, result: &IdempotencyRecord) -> rusqlite::Result<Option<i64>> {
        if self.logged_result_count() >= self.engine.logged_results_max {
            return Ok(None);
        }

        let last = match self.result_log_changes.last_position {
            Some(last) => last,
            None => self
                .engine
                .conn
                .prepare_cached(SELECT_LAST_POSITION)?
                .query_row([], |row| row.get(0))?,
        };

        let next = last.saturating_add(1).max(position_at(result.until_ms));
        // Positions are derived from expiry times, so a clock that once ran ahead can leave the
        // last position far in the future. A result appended after it would be deleted much too
        // late.
        let expires_in_time =
            next < position_at(result.until_ms.saturating_add(RESULT_RETENTION_MS));
        self.result_log_changes.last_position = Some(if expires_in_time { next } else { last });
        Ok(expires_in_time.then_some(next))
    }

    /// Deletes up to `limit` expired results, and returns how many it deleted.
    pub(crate) fn expire_results(&mut self, now: Hlc, limit: usize) -> rusqlite::Result<u64> {
        let conn = &self.engine.conn;
        let mut select = conn.prepare_cached(SELECT_EXPIRED)?;
        let due = select.query_map([position_at(now.ms() + 1), limit as i64], entry_from_row)?;
        let due = due.collect::<Result<Vec<_>, _>>()?;
        if let Some((_, last)) = due.last() {
            conn.prepare_cached(DELETE_RESULTS_UP_TO)?.execute([last])?;
        }
        for entry in &due {
            if !self.result_log_changes.added.remove(entry) {
                self.result_log_changes.removed.insert(*entry);
            }
        }

        let remaining = (limit - due.len()) as i64;
        let deleted =
            conn.prepare_cached(DELETE_EXPIRED)?.execute([now.ms() as i64, remaining])? as u64;
        self.result_row_count = self.result_row_count.saturating_sub(deleted);
        Ok(deleted + due.len() as u64)
    }
}
