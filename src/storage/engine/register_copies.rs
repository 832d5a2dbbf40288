//! Replaces a register's copy of a value with a stub, by the rules of `protocol::register::stub`.
//!
//! Invariants:
//! - The copy goes in the transaction of the row that makes it needless.
//! - No copy gives way to a damaged row, and no row takes a damaged copy.
//! - A damaged register stays as it is, and does not stop the write of a row.

use a3_protocol::register::stub;
use a3_types::{Accepted, Key, Record, Slot};
use rusqlite::{OptionalExtension, params};

use super::{Batch, Engine, Mutation};
use crate::tables::record;
use crate::tables::register::{self, RegisterHead, RegisterReadError};
use crate::tables::row::{self, INLINE_BYTES_MAX};

/// Limits of one step through the old copies: registers, and about how many bytes of values.
const STEP_ROWS: usize = 64;
const STEP_BYTES: u64 = 4 * 1024 * 1024;

const NEXT_OLD: &str = "SELECT slot, key, ifnull(large_bytes, 0) FROM registers \
     WHERE (slot, key) > (?1, ?2) ORDER BY slot, key LIMIT 1";

impl Engine {
    /// Whether the value of a write is in the key's row or register, or that of an accept in its row. The
    /// mutation then needs no space for it.
    pub(crate) fn has_value_of(&self, change: &Mutation) -> bool {
        match change {
            Mutation::Write { token, key, record } => {
                let head = register::find_head(&self.conn, token.slot(), key).ok().flatten();
                let row = row::unverified_version(&self.conn, token.slot(), key).ok().flatten();
                row == Some((record.version, record.checksum))
                    || head.and_then(|head| head.accepted?.checksum) == Some(record.checksum)
            }
            Mutation::Accept { slot, key, accepted, .. } => {
                let row = row::unverified_version(&self.conn, *slot, key).ok().flatten();
                row.is_some_and(|(version, _)| version >= accepted.version())
            }
            _ => false,
        }
    }

    /// Whether registers of an older release wait for [`Mutation::DropOldCopies`].
    pub(crate) fn has_old_copies(&self) -> bool {
        let any = "SELECT EXISTS (SELECT 1 FROM old_copies)";
        self.conn.query_row(any, [], |row| row.get(0)).unwrap_or(false)
    }
}

impl Batch<'_> {
    /// Returns the state with a stub, if the key's row makes its value needless.
    pub(super) fn with_stub(
        &self,
        slot: Slot,
        key: &Key,
        accepted: &Accepted,
    ) -> rusqlite::Result<Option<Accepted>> {
        let conn = &self.engine.conn;
        let row = row::unverified_version(conn, slot, key)?;
        let stub = row.and_then(|row| stub::under_row(key, accepted, row, INLINE_BYTES_MAX));
        let Some(stub) = stub else { return Ok(None) };
        Ok(record::verify(conn, slot, key)?.and_then(|row| row.stored).map(|_| stub))
    }

    /// Drops the register's copy if this row makes it needless. If the copy is the row's own large
    /// value, it stays in `large_values`, and the caller gets its id.
    pub(super) fn release_copy(
        &self,
        slot: Slot,
        key: &Key,
        row: &Record,
    ) -> rusqlite::Result<Option<i64>> {
        match self.release_intact_copy(slot, key, row) {
            Ok(id) => Ok(id),
            Err(RegisterReadError::Damaged(_)) => Ok(None),
            Err(RegisterReadError::Sqlite(error)) => Err(error),
        }
    }

    fn release_intact_copy(
        &self,
        slot: Slot,
        key: &Key,
        row: &Record,
    ) -> Result<Option<i64>, RegisterReadError> {
        let conn = &self.engine.conn;
        let Some(RegisterHead { promised, accepted: Some(mut state) }) =
            register::find_head(conn, slot, key)?
        else {
            return Ok(None);
        };
        let is_same = state.checksum == Some(row.checksum);
        if is_same && state.large.is_none() {
            return Ok(None);
        }
        let accepted = match is_same {
            true => state.with_record(Some(row.clone()))?,
            false => register::accepted(conn, slot, key, &state)?,
        };
        let stub = stub::under_row(key, &accepted, (row.version, row.checksum), INLINE_BYTES_MAX);
        let Some(stub) = stub else { return Ok(None) };
        let released = match state.large {
            Some(id) if is_same && record::is_value_of(conn, id, key, row)? => state.large.take(),
            _ => None,
        };
        register::put_accepted(conn, slot, key, &stub, promised, Some(state))?;
        Ok(released)
    }

    /// Takes one step through the registers of an older release.
    pub(super) fn drop_old_copies(&self) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let place_of = |row: &rusqlite::Row<'_>| {
            let name = row::bytes_of(row.get_ref(1)?).unwrap_or_default().to_vec();
            Ok((row.get::<_, i64>(0).unwrap_or(i64::MAX), name))
        };
        let taken = conn.query_row("DELETE FROM old_copies RETURNING slot, key", [], place_of);
        let Some(mut place) = taken.optional()? else { return Ok(()) };
        let (mut rows, mut bytes) = (0, 0);
        while rows < STEP_ROWS && bytes < STEP_BYTES {
            let next = conn.prepare_cached(NEXT_OLD)?.query_row(params![place.0, place.1], |row| {
                bytes += u64::from(row.get::<_, u32>(2).unwrap_or(0));
                place_of(row)
            });
            // A damaged key may lead backwards. The remaining copies then go with their rows.
            let Some(next) = next.optional()?.filter(|next| *next > place) else { return Ok(()) };
            (place, rows) = (next, rows + 1);
            if let (Ok(slot), Ok(key)) =
                (u8::try_from(place.0).map(Slot), Key::new(place.1.clone()))
                && let Some(found) = record::load(conn, slot, &key)?
                && let Some(record) = found.record()
            {
                bytes += found.weight.bytes;
                if let Some(id) = self.release_copy(slot, &key, record)? {
                    row::forget_large(conn, id)?;
                }
            }
        }
        conn.execute("INSERT INTO old_copies VALUES (?1, ?2)", params![place.0, place.1]).map(drop)
    }
}
