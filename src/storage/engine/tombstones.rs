//! Maintains the tombstone list within a transaction. See `query::tombstones` for its invariants.

use a3_types::{Hlc, Key, Record, Slot, Token};
use rusqlite::params;

use super::Batch;

const PUT_TOMBSTONE: &str = "REPLACE INTO tombstones VALUES (?1, ?2, ?3)";

const DELETE_TOMBSTONE: &str =
    "DELETE FROM tombstones WHERE slot = ?1 AND written = ?2 AND key = ?3";

impl Batch<'_> {
    /// Updates the tombstone list when the key's record changes from `old` to `new`. `None` means
    /// that the key has no record.
    pub(crate) fn update_tombstones(
        &self,
        token: Token,
        key: &Key,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> rusqlite::Result<()> {
        let deleted_at = |record: &Record| record.is_tombstone().then_some(record.written);
        let old = old.and_then(deleted_at);
        let new = new.and_then(deleted_at);
        if old == new {
            return Ok(());
        }

        if let Some(written) = old {
            self.delete_tombstone_entry(token.slot(), written, key.as_bytes())?;
        }
        if let Some(written) = new {
            let mut put = self.engine.conn.prepare_cached(PUT_TOMBSTONE)?;
            put.execute(params![token.slot().0, written.0 as i64, key.as_bytes()])?;
        }
        Ok(())
    }

    pub(crate) fn delete_tombstone_entry(
        &self,
        slot: Slot,
        written: Hlc,
        raw_key: &[u8],
    ) -> rusqlite::Result<()> {
        let entry = params![slot.0, written.0 as i64, raw_key];
        self.engine.conn.prepare_cached(DELETE_TOMBSTONE)?.execute(entry).map(drop)
    }
}
