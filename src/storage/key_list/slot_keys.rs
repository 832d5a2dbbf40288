//! Reads the keys of one slot from `records`, and notices if damage may have hidden one.

use a3_types::{Slot, TokenSeed};
use rusqlite::{Connection, Row, Rows, Statement};

use super::Section;
use crate::tables::{row, slot_walk};

pub(super) struct SlotKeys<'a> {
    seed: TokenSeed,
    slot: Slot,
    /// `None` once the slot has ended.
    rows: Option<Rows<'a>>,
    /// Whether every row so far has had a key that can be trusted.
    pub(super) is_complete: bool,
}

impl<'a> SlotKeys<'a> {
    pub(super) fn prepare(conn: &Connection) -> rusqlite::Result<Statement<'_>> {
        conn.prepare(row::SCAN_METADATA_FROM_SLOT)
    }

    /// `select` comes from [`Self::prepare`].
    pub(super) fn new(
        conn: &Connection,
        select: &'a mut Statement<'_>,
        seed: TokenSeed,
        slot: Slot,
    ) -> Self {
        let rows = select.query([slot.0]).ok();
        // A row whose slot column is too low hides itself, and may hide the rows before it.
        let is_complete = rows.is_some() && is_previous_row_in_place(conn, seed, slot) == Ok(true);
        Self { seed, slot, rows, is_complete }
    }

    /// Returns the next key whose row is in the slot that the key hashes to. A page that cannot be
    /// read ends the slot.
    pub(super) fn next_key(&mut self) -> Option<(Vec<u8>, Section)> {
        let next = self.try_next_key();
        self.is_complete &= next.is_ok();

        let next = next.ok().flatten();
        if next.is_none() {
            self.rows = None;
        }
        next
    }

    fn try_next_key(&mut self) -> rusqlite::Result<Option<(Vec<u8>, Section)>> {
        let Some(rows) = &mut self.rows else { return Ok(None) };
        while let Some(row) = rows.next()? {
            match placed_key(row, self.seed) {
                Some((slot, key)) if slot == self.slot => {
                    return Ok(Some((key.to_vec(), Section::of_row(row, key)?)));
                }
                Some((slot, _)) if slot > self.slot => break,
                _ => self.is_complete = false,
            }
        }
        Ok(None)
    }
}

/// Returns the row's slot and key, unless they disagree.
fn placed_key<'a>(row: &'a Row<'_>, seed: TokenSeed) -> Option<(Slot, &'a [u8])> {
    let (stored_slot, key) = slot_walk::slot_and_key(row).ok()?;
    let slot = seed.token(key).slot();
    let is_valid = (1..=a3_types::limits::KEY_BYTES_MAX).contains(&key.len());
    (is_valid && i64::from(slot.0) == stored_slot).then_some((slot, key))
}

fn is_previous_row_in_place(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
) -> rusqlite::Result<bool> {
    let mut select = conn.prepare_cached(row::SCAN_METADATA_BELOW_SLOT)?;
    Ok(select.query([slot.0])?.next()?.is_none_or(|row| placed_key(row, seed).is_some()))
}

/// Whether the slot definitely has no records.
pub(crate) fn is_slot_empty(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
) -> rusqlite::Result<bool> {
    let mut select = conn.prepare_cached(row::SCAN_METADATA_FROM_SLOT)?;
    let is_later = |row| placed_key(row, seed).is_some_and(|(found, _)| found > slot);
    let has_no_row = select.query([slot.0])?.next()?.is_none_or(is_later);
    Ok(has_no_row && is_previous_row_in_place(conn, seed, slot)?)
}
