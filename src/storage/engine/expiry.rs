//! Maintains the expiry list (the `ends` table), and replaces expired values with tombstones.
//!
//! A partial index on `records` could do the same, but would slow down every overwrite.
//!
//! Invariants:
//! - The list changes in the same transaction as the record, and only if the old or the new record
//!   has an expiry time. Other writes do not touch it.
//! - The list is only an index for finding expired records. The tombstone is derived from the
//!   record itself, so every replica writes the same one.
//!
//! Caveat: a damaged row's entry stays in the list until it is due. It is then deleted, because no
//! record matches it.

use a3_ports::StoreError;
use a3_types::{Hlc, Key, Record, Token};
use rusqlite::{Connection, params};

use crate::engine::{Batch, MutationOutcome};
use crate::metrics::{Metrics, read_error};
use crate::tables::row::LoadedRow;

pub(crate) const PUT_EXPIRY: &str = "REPLACE INTO ends VALUES (?1, ?2, ?3)";
const DELETE_EXPIRY: &str = "DELETE FROM ends WHERE expires_at_ms = ?1 AND token = ?2 AND key = ?3";
const SELECT_EXPIRED: &str = "SELECT expires_at_ms, token, key FROM ends WHERE expires_at_ms <= ?1 \
    ORDER BY expires_at_ms, token, key LIMIT ?2";
const SELECT_ANY_EXPIRED: &str = "SELECT EXISTS (SELECT 1 FROM ends WHERE expires_at_ms <= ?1)";

/// Whether any value has expired.
pub(crate) fn has_expired_values(
    conn: &Connection,
    metrics: &Metrics,
    now: Hlc,
) -> Result<bool, StoreError> {
    let mut select = conn.prepare_cached(SELECT_ANY_EXPIRED).map_err(|e| read_error(metrics, e))?;
    select.query_row([now.ms() as i64], |row| row.get(0)).map_err(|e| read_error(metrics, e))
}

impl Batch<'_> {
    /// Updates the expiry list when the key's record changes from `old` to `new`. `None` means that
    /// the key has no record.
    pub(crate) fn update_expiry(
        &self,
        token: Token,
        key: &Key,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> rusqlite::Result<()> {
        let old = old.and_then(Record::expires_at_ms);
        let new = new.and_then(Record::expires_at_ms);
        if old == new {
            return Ok(());
        }

        let conn = &self.engine.conn;
        for (sql, expires_at_ms) in [(DELETE_EXPIRY, old), (PUT_EXPIRY, new)] {
            if let Some(expires_at_ms) = expires_at_ms {
                let entry = params![expires_at_ms as i64, token.0 as i64, key.as_bytes()];
                conn.prepare_cached(sql)?.execute(entry)?;
            }
        }
        Ok(())
    }

    /// Replaces at most `limit` expired values with their tombstones, or fewer if they are large.
    pub(crate) fn expire_due(
        &mut self,
        now: Hlc,
        limit: usize,
    ) -> rusqlite::Result<MutationOutcome> {
        let due: Vec<(i64, i64, Vec<u8>)> = {
            let mut select = self.engine.conn.prepare_cached(SELECT_EXPIRED)?;
            let rows = select.query_map(params![now.ms() as i64, limit as i64], |row| {
                Ok((row.get(0)?, row.get(1)?, row.get(2)?))
            })?;
            rows.collect::<rusqlite::Result<_>>()?
        };

        let mut tombstones = Vec::with_capacity(due.len());
        for (expires_at_ms, token, raw_key) in due {
            if self.is_step_full() {
                break;
            }
            match self.expire_one(now, expires_at_ms, Token(token as u64), &raw_key)? {
                Some(tombstone) => tombstones.push(tombstone),
                None => {
                    self.engine.conn.prepare_cached(DELETE_EXPIRY)?.execute(params![
                        expires_at_ms,
                        token,
                        raw_key
                    ])?;
                }
            }
        }
        Ok(MutationOutcome::Ended(tombstones))
    }

    /// Replaces one expired value with its tombstone. Returns `None` if the list entry is stale.
    fn expire_one(
        &mut self,
        now: Hlc,
        expires_at_ms: i64,
        token: Token,
        key: &[u8],
    ) -> rusqlite::Result<Option<(Key, Record)>> {
        let Ok(key) = Key::new(key.to_vec()) else { return Ok(None) };
        let found = self.verify_record(token.slot(), &key)?;
        let stored = found.as_ref().and_then(LoadedRow::record);
        let due = stored.filter(|record| {
            record.expires_at_ms() == Some(expires_at_ms as u64) && record.is_expired(now)
        });
        let Some(tombstone) = due.and_then(|record| record.expiry_tombstone(&key)) else {
            return Ok(None);
        };

        self.store(token, &key, &tombstone, found.as_ref())?;
        Ok(Some((key, tombstone)))
    }
}
