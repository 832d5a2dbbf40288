//! The list of expiry times, and the replacement of expired values by tombstones.
//!
//! Invariants:
//! - The list changes in the same transaction as the record, and only if the old or the new record
//!   has an expiry time. Other writes do not touch it.
//! - The list only shows where to look. The tombstone depends on the record alone, so every
//!   replica writes the same one.
//!
//! Caveat: the entry of a damaged row stays in the list until it is due. Then no record
//! matches it, and it is deleted.

use a3_ports::StoreError;
use a3_types::{Hlc, Key, Record, Token};
use rusqlite::{Connection, params};

use crate::engine::{Batch, MutationOutcome};
use crate::metrics::{Metrics, damaged};
use crate::tables::record;
use crate::tables::row::LoadedRow;

pub(crate) const PUT: &str = "REPLACE INTO ends VALUES (?1, ?2, ?3)";
const DELETE: &str = "DELETE FROM ends WHERE expires_at_ms = ?1 AND token = ?2 AND key = ?3";
const DUE: &str = "SELECT expires_at_ms, token, key FROM ends WHERE expires_at_ms <= ?1 ORDER BY expires_at_ms, token, key LIMIT ?2";
const ANY_DUE: &str = "SELECT EXISTS (SELECT 1 FROM ends WHERE expires_at_ms <= ?1)";

/// Whether any value has expired.
pub(crate) fn any_due(conn: &Connection, metrics: &Metrics, now: Hlc) -> Result<bool, StoreError> {
    let mut select = conn.prepare_cached(ANY_DUE).map_err(|e| damaged(metrics, e))?;
    select.query_row([now.ms() as i64], |row| row.get(0)).map_err(|e| damaged(metrics, e))
}

impl Batch<'_> {
    /// Updates the list when `new` replaces `old`. Either may be missing.
    pub(crate) fn update_expiry(
        &self,
        token: Token,
        key: &Key,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> rusqlite::Result<()> {
        let [old, new] = [old, new].map(|record| record.and_then(Record::expires_at_ms));
        if old == new {
            return Ok(());
        }
        let conn = &self.engine.conn;
        for (sql, at) in [(DELETE, old), (PUT, new)] {
            if let Some(at) = at {
                let entry = params![at as i64, token.0 as i64, key.as_bytes()];
                conn.prepare_cached(sql)?.execute(entry)?;
            }
        }
        Ok(())
    }

    /// Replaces at most `limit` expired values with their tombstones.
    pub(crate) fn expire_due(
        &mut self,
        now: Hlc,
        limit: usize,
    ) -> rusqlite::Result<MutationOutcome> {
        let due: Vec<(i64, i64, Vec<u8>)> = {
            let mut select = self.engine.conn.prepare_cached(DUE)?;
            let rows = select.query_map(params![now.ms() as i64, limit as i64], |row| {
                Ok((row.get(0)?, row.get(1)?, row.get(2)?))
            })?;
            rows.collect::<rusqlite::Result<_>>()?
        };
        let mut tombstones = Vec::with_capacity(due.len());
        for (at, token, bytes) in due {
            match self.expire_one(now, (at, Token(token as u64)), &bytes)? {
                Some(tombstone) => tombstones.push(tombstone),
                None => {
                    self.engine.conn.prepare_cached(DELETE)?.execute(params![at, token, bytes])?;
                }
            }
        }
        Ok(MutationOutcome::Ended(tombstones))
    }

    /// Replaces one expired value. Returns `None` if no record expired at that time.
    fn expire_one(
        &mut self,
        now: Hlc,
        (at, token): (i64, Token),
        key: &[u8],
    ) -> rusqlite::Result<Option<(Key, Record)>> {
        let Ok(key) = Key::new(key.to_vec()) else { return Ok(None) };
        let found = record::verify(&self.engine.conn, token.slot(), &key)?;
        let stored = found.as_ref().and_then(LoadedRow::record);
        let due = stored.filter(|r| r.expires_at_ms() == Some(at as u64) && r.is_expired(now));
        let Some(tombstone) = due.and_then(|record| record.expiry_tombstone(&key)) else {
            return Ok(None);
        };
        self.store(token, &key, &tombstone, found.as_ref())?;
        Ok(Some((key, tombstone)))
    }
}
