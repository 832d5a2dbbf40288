//! Walks the `records` table in storage order, and checks that each row is where it belongs.
//!
//! A damaged row keeps its position in the B-tree, whatever its slot and key columns now say. A
//! slot therefore ends only at a row whose key really hashes to another slot, and a key is known to
//! be absent only if the rows on both sides of its position are intact.
//!
//! Rows that are out of order make the B-tree itself unreliable: a search may miss an intact row,
//! and a write may store it twice. They are reported like a damaged page (`SQLITE_CORRUPT`).
//!
//! Caveat: large values are not read, so the only check for such a row is that its key hashes to
//! its slot. With 256 slots, one damaged key in 256 passes by chance, and goes unnoticed until a
//! scrub reads the value.

use a3_types::{Key, Slot, Token, TokenSeed};
use bytes::Bytes;
use rusqlite::{Connection, OptionalExtension, Row, ffi, params};

use crate::tables::row::{self, COLUMN_LARGE_VALUE_ID, RECORD_COLUMN_COUNT};

/// Where a row belongs, relative to the slot that is being walked.
pub(crate) enum RowPlacement {
    /// The row belongs to the slot, and its key hashes to this token.
    InSlot(Token),
    /// The row's key does not hash to its slot column, so one of the two is damaged.
    WrongSlot,
    /// The row belongs to a later slot, so the walk is over.
    EndOfWalk,
}

/// A walk through one slot. Pass each row of [`row::SCAN_METADATA_AFTER`] to [`SlotWalk::advance`].
pub(crate) struct SlotWalk {
    seed: TokenSeed,
    slot: Slot,
    last_slot: i64,
    last_key: Vec<u8>,
}

impl SlotWalk {
    /// Starts after this key, or at the beginning of the slot if the key is empty.
    pub(crate) fn new(seed: TokenSeed, slot: Slot, after: &[u8]) -> Self {
        Self { seed, slot, last_slot: slot.0.into(), last_key: after.to_vec() }
    }

    /// Advances to the next row, and returns where it belongs.
    ///
    /// # Errors
    /// Fails if the row is out of order, or its key is invalid.
    pub(crate) fn advance(&mut self, row: &Row<'_>) -> rusqlite::Result<RowPlacement> {
        let (slot, raw_key) = slot_and_key(row)?;
        if (self.last_slot, &self.last_key[..]) >= (slot, raw_key) {
            return Err(corruption_error("rows in the records table are out of order"));
        }

        self.last_slot = slot;
        self.last_key.clear();
        self.last_key.extend_from_slice(raw_key);

        let token = self.seed.token(raw_key);
        Ok(if slot != i64::from(token.slot().0) {
            RowPlacement::WrongSlot
        } else if token.slot() == self.slot {
            RowPlacement::InSlot(token)
        } else {
            RowPlacement::EndOfWalk
        })
    }
}

/// Returns the row's unverified slot and key.
pub(crate) fn slot_and_key<'a>(row: &'a Row<'_>) -> rusqlite::Result<(i64, &'a [u8])> {
    let raw_key = row.get_ref(RECORD_COLUMN_COUNT)?.as_blob();
    let slot = row.get_ref(RECORD_COLUMN_COUNT + 1)?.as_i64();
    slot.ok().zip(raw_key.ok()).ok_or_else(|| corruption_error("a record has an invalid key"))
}

fn corruption_error(reason: &str) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(reason.to_owned()))
}

/// Whether a key that a lookup did not find is definitely absent. A row with a damaged key stays at
/// its old position, so this checks the rows on both sides of where the key would be.
pub(crate) fn is_absent(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<bool> {
    for neighbor_query in [row::SELECT_PREVIOUS_METADATA, row::SELECT_NEXT_METADATA] {
        let mut select = conn.prepare_cached(neighbor_query)?;
        let intact = select.query_row(params![slot.0, key.as_bytes()], |row| is_intact(row, seed));
        if intact.optional()? == Some(false) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the row is intact, as far as can be told without reading its large value.
fn is_intact(row: &Row<'_>, seed: TokenSeed) -> rusqlite::Result<bool> {
    let (slot, raw_key) = slot_and_key(row)?;
    let Ok(key) = Key::new(raw_key.to_vec()) else { return Ok(false) };
    if i64::from(key.token(seed).slot().0) != slot {
        return Ok(false);
    }

    let has_large_value = row.get_ref(COLUMN_LARGE_VALUE_ID)? != rusqlite::types::ValueRef::Null;
    Ok(has_large_value || row::parse_verified(row, &key, Bytes::copy_from_slice).is_some())
}
