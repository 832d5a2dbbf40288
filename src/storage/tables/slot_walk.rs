//! Reads the rows of `records` in their stored order, and shows which of them are
//! where they belong.
//!
//! A damaged row stays at its position in the B-tree, whatever its slot and key columns say now. So
//! a slot ends only at a row whose key really *belongs* to another slot. A key is certainly absent
//! only if the rows on both sides of its position are intact.
//!
//! Invariant: rows out of order make the B-tree itself unreliable. A search may miss an intact row,
//! and a write may store it twice. So this is reported like a damaged page (`SQLITE_CORRUPT`).
//!
//! Caveat: if a large value is not read, its row's key is only compared with the slot. One damaged
//! key in 256 passes that, until a scrub reads the value.

use a3_types::{Key, Slot, Token, TokenSeed};
use rusqlite::{Connection, OptionalExtension, Row, ffi, params};

use crate::tables::row::{self, AFTER_RECORD, COLUMN_LARGE, LoadedRow};

/// The place of a row in a walk through a slot.
pub(crate) enum RowPlacement {
    /// In the slot, with a key of this token.
    Here(Token),
    /// A stray: its slot and key do not belong together.
    Stray,
    /// After the slot.
    End,
}

/// A walk through one slot. [`SlotWalk::place`] gets each row of [`row::WALK_OUTLINES`] in turn.
pub(crate) struct SlotWalk {
    seed: TokenSeed,
    slot: Slot,
    last: (i64, Vec<u8>),
    /// The next row may be `last` itself.
    included: bool,
}

impl SlotWalk {
    /// Starts after this key. Empty bytes are the start of the slot.
    pub(crate) fn new(seed: TokenSeed, slot: Slot, after: &[u8]) -> Self {
        Self { seed, slot, last: (slot.0.into(), after.to_vec()), included: false }
    }

    /// Starts at this key, and includes it.
    pub(crate) fn at(seed: TokenSeed, slot: Slot, from: &[u8]) -> Self {
        Self { included: true, ..Self::new(seed, slot, from) }
    }

    /// Returns the key of the last row.
    pub(crate) fn key(&self) -> &[u8] {
        &self.last.1
    }

    /// Returns the place of the next row.
    ///
    /// # Errors
    /// If the row is out of order, or its key is invalid.
    pub(crate) fn place(&mut self, row: &Row<'_>) -> rusqlite::Result<RowPlacement> {
        let (slot, name) = slot_and_key(row)?;
        let (last_slot, last) = &mut self.last;
        let order = (*last_slot, &last[..]).cmp(&(slot, name));
        if order.is_gt() || order.is_eq() && !std::mem::take(&mut self.included) {
            return Err(unsound("rows of records are out of order"));
        }
        *last_slot = slot;
        last.clear();
        last.extend_from_slice(name);
        let token = self.seed.token(name);
        Ok(if slot != i64::from(token.slot().0) {
            RowPlacement::Stray
        } else if token.slot() == self.slot {
            RowPlacement::Here(token)
        } else {
            RowPlacement::End
        })
    }
}

/// Returns slot and key as stored.
pub(crate) fn slot_and_key<'a>(row: &'a Row<'_>) -> rusqlite::Result<(i64, &'a [u8])> {
    let name = row.get_ref(AFTER_RECORD)?.as_blob();
    let slot = row.get_ref(AFTER_RECORD + 1)?.as_i64();
    slot.ok().zip(name.ok()).ok_or_else(|| unsound("the key of a record is invalid"))
}

fn unsound(what: &str) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(what.to_owned()))
}

/// Whether a key that a search did not find is certainly absent. A row whose key was damaged is
/// still at its old position, and a search for that key ends beside it.
pub(crate) fn is_absent(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<bool> {
    for neighbour in [row::OUTLINE_BEFORE, row::OUTLINE_AFTER] {
        let mut select = conn.prepare_cached(neighbour)?;
        if select
            .query_row(params![slot.0, key.as_bytes()], |row| is_intact(row, seed))
            .optional()?
            == Some(false)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the row before this place in the slot is intact, if there is one. Otherwise its real key
/// may belong at or after the place.
pub(crate) fn is_intact_before(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
    place: &[u8],
) -> rusqlite::Result<bool> {
    let mut select = conn.prepare_cached(row::OUTLINE_BEFORE)?;
    let intact = select.query_row(params![slot.0, place], |row| is_intact(row, seed)).optional()?;
    Ok(intact != Some(false))
}

/// Whether the row is intact, as far as that shows without reading its large value.
pub(crate) fn is_intact(row: &Row<'_>, seed: TokenSeed) -> rusqlite::Result<bool> {
    let (slot, name) = slot_and_key(row)?;
    let Ok(key) = Key::new(name.to_vec()) else { return Ok(false) };
    if i64::from(key.token(seed).slot().0) != slot {
        return Ok(false);
    }
    Ok(row.get_ref(COLUMN_LARGE)? != rusqlite::types::ValueRef::Null
        || LoadedRow::of(row, &key)?.stored.is_some())
}
