//! The results of requests within a transaction.

use a3_types::{Hlc, Slot, StoredResult};
use rusqlite::params;

use super::Batch;
use crate::tables::results::{DELETE_DUE, INSERT, UPDATE, checksum, encode};

impl Batch<'_> {
    pub(crate) fn store_results(
        &mut self,
        slot: Slot,
        results: &[StoredResult],
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        for (id, result) in results {
            let (id, mut bytes) = (id.0.to_be_bytes(), Vec::new());
            encode(result, &mut bytes);
            let row =
                params![slot.0, id, result.until_ms as i64, bytes, checksum(slot, &id, &bytes)];
            match conn.prepare_cached(INSERT)?.execute(row)? {
                0 => drop(conn.prepare_cached(UPDATE)?.execute(row)?),
                _ => self.results += 1,
            }
        }
        Ok(())
    }

    /// Returns the number of deleted results.
    pub(crate) fn expire_results(&mut self, now: Hlc, limit: usize) -> rusqlite::Result<u64> {
        let mut delete = self.engine.conn.prepare_cached(DELETE_DUE)?;
        let deleted = delete.execute([now.ms() as i64, limit as i64])? as u64;
        self.results = self.results.saturating_sub(deleted);
        Ok(deleted)
    }
}
