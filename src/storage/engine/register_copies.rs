//! Avoids storing a value twice. Once a key's record makes the value in its Paxos register
//! redundant, the register keeps only a small stub (see `protocol::register::stub`).
//!
//! Invariants:
//! - The copy is dropped in the same transaction that writes the row that makes it redundant.
//! - A register keeps its copy if the key's row is damaged, and a damaged copy is never reused for
//!   the row.
//! - A damaged register is left untouched, and does not prevent the row from being written.

use a3_protocol::register::stub;
use a3_types::{Accepted, Key, Record, Slot};
use rusqlite::{OptionalExtension, params};

use super::{Batch, Engine, Mutation};
use crate::tables::record;
use crate::tables::register::{self, RegisterHead, RegisterReadError};
use crate::tables::row::{self, INLINE_BYTES_MAX};

/// The maximum number of registers that one cleanup step visits.
const STEP_ROWS_MAX: usize = 64;

const SELECT_NEXT_REGISTER: &str = "SELECT slot, key, ifnull(large_bytes, 0) FROM registers \
     WHERE (slot, key) > (?1, ?2) ORDER BY slot, key LIMIT 1";

impl Engine {
    /// Whether the mutation's value is already on disk, and therefore needs no extra space. For a
    /// `Write`, this checks the key's record and its register. For an `Accept`, it checks only the
    /// record.
    pub(crate) fn is_value_already_stored(&self, mutation: &Mutation) -> bool {
        match mutation {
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

    /// Whether registers written by an older release still need
    /// [`Mutation::DropRedundantRegisterValues`].
    pub(crate) fn has_legacy_register_values(&self) -> bool {
        let sql = "SELECT EXISTS (SELECT 1 FROM old_copies)";
        self.conn.query_row(sql, [], |row| row.get(0)).unwrap_or(false)
    }
}

impl Batch<'_> {
    /// Returns `accepted` with its value replaced by a stub if the key's stored record makes that
    /// value redundant. Returns `None` if the register must keep the value.
    pub(super) fn stub_if_redundant(
        &self,
        slot: Slot,
        key: &Key,
        accepted: &Accepted,
    ) -> rusqlite::Result<Option<Accepted>> {
        let conn = &self.engine.conn;
        let row = row::unverified_version(conn, slot, key)?;
        let stub =
            row.and_then(|row| stub::replace_if_redundant(key, accepted, row, INLINE_BYTES_MAX));
        let Some(stub) = stub else { return Ok(None) };

        let is_intact = self.verify_record(slot, key)?.is_some_and(|row| row.intact_row.is_some());
        Ok(is_intact.then_some(stub))
    }

    /// Removes the Paxos register's copy of a value if the key's record makes that copy redundant.
    /// If the register and the record have the same large value, returns the value's ID in
    /// `large_values` so that the caller can reuse it.
    pub(super) fn drop_redundant_register_value(
        &self,
        slot: Slot,
        key: &Key,
        row: &Record,
    ) -> rusqlite::Result<Option<i64>> {
        match self.try_drop_redundant_register_value(slot, key, row) {
            Ok(id) => Ok(id),
            Err(RegisterReadError::Damaged(_)) => Ok(None),
            Err(RegisterReadError::Sqlite(error)) => Err(error),
        }
    }

    fn try_drop_redundant_register_value(
        &self,
        slot: Slot,
        key: &Key,
        row: &Record,
    ) -> Result<Option<i64>, RegisterReadError> {
        let conn = &self.engine.conn;
        let Some(RegisterHead { promised_ballot, accepted: Some(mut state) }) =
            register::find_head(conn, slot, key)?
        else {
            return Ok(None);
        };

        let is_same = state.checksum == Some(row.checksum);
        if is_same && state.large_value_id.is_none() {
            return Ok(None);
        }

        let accepted = if is_same {
            state.with_record(Some(row.clone()))?
        } else {
            self.count_accepted_value(slot, key, Some(&state))?;
            register::load_accepted(conn, slot, key, &state)?
        };
        let stub = stub::replace_if_redundant(
            key,
            &accepted,
            (row.version, row.checksum),
            INLINE_BYTES_MAX,
        );
        let Some(stub) = stub else { return Ok(None) };

        let released_id = match state.large_value_id {
            Some(id) if is_same && record::large_value_matches_record(conn, id, key, row)? => {
                state.large_value_id.take()
            }
            _ => None,
        };
        register::put_accepted(conn, slot, key, &stub, promised_ballot, Some(state))?;
        Ok(released_id)
    }

    /// Removes redundant values from the next batch of Paxos registers written by an older release.
    /// The `old_copies` table stores where to resume, and is empty once the cleanup is complete.
    pub(super) fn drop_legacy_register_values(&self) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let cursor =
            conn.query_row("DELETE FROM old_copies RETURNING slot, key", [], Cursor::from_row);
        let Some(mut cursor) = cursor.optional()? else { return Ok(()) };

        let mut rows = 0;
        while rows < STEP_ROWS_MAX && !self.is_step_full() {
            let after = params![cursor.slot, cursor.key];
            let next = conn.prepare_cached(SELECT_NEXT_REGISTER)?.query_row(after, |row| {
                self.count_stored(row.get::<_, u32>(2).unwrap_or(0).into());
                Cursor::from_row(row)
            });
            // A damaged key can move the cursor backward, in which case we abandon the cleanup.
            // Each remaining register is still cleaned up the next time its key is written.
            let Some(next) = next.optional()?.filter(|next| *next > cursor) else { return Ok(()) };

            cursor = next;
            rows += 1;
            self.drop_legacy_register_value(&cursor)?;
        }

        conn.execute("INSERT INTO old_copies VALUES (?1, ?2)", params![cursor.slot, cursor.key])?;
        Ok(())
    }

    /// Removes the value from the register at `cursor` if the key's record makes it redundant.
    fn drop_legacy_register_value(&self, cursor: &Cursor) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let Ok(slot) = u8::try_from(cursor.slot).map(Slot) else { return Ok(()) };
        let Ok(key) = Key::new(cursor.key.clone()) else { return Ok(()) };
        let Some(found) = self.load_record(slot, &key)? else { return Ok(()) };
        let Some(record) = found.record() else { return Ok(()) };

        if let Some(id) = self.drop_redundant_register_value(slot, &key, record)? {
            row::delete_large_value(conn, id)?;
        }
        Ok(())
    }
}

/// An unverified position in the `registers` table, ordered like its primary key.
#[derive(PartialEq, PartialOrd)]
struct Cursor {
    slot: i64,
    key: Vec<u8>,
}

impl Cursor {
    fn from_row(row: &rusqlite::Row<'_>) -> rusqlite::Result<Self> {
        let key = row::bytes_of(row.get_ref(1)?).unwrap_or_default().to_vec();
        Ok(Self { slot: row.get(0).unwrap_or(i64::MAX), key })
    }
}
