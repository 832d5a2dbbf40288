//! Reads the keys of one slot from `records`, and notices if damage may have hidden one.

use a3_types::limits::KEY_BYTES_MAX;
use a3_types::{Slot, TokenSeed};
use rusqlite::{Connection, Row, Rows, Statement};

use super::Section;
use super::gaps::Gap;
use crate::database::batch_error::indicates_damage;
use crate::tables::{row, slot_walk};

pub(super) struct SlotKeys<'a> {
    seed: TokenSeed,
    slot: Slot,
    /// `None` once the slot has ended.
    rows: Option<Rows<'a>>,
    last_key: Vec<u8>,
    has_met_damaged_page: bool,
    /// The keys between the trusted rows on both sides of the damage, if there has been any.
    pub(super) gap: Option<Gap>,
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
    ) -> rusqlite::Result<Self> {
        let rows = Some(select.query([slot.0])?);
        let mut keys =
            Self { seed, slot, rows, last_key: Vec::new(), has_met_damaged_page: false, gap: None };

        // A row whose slot column is too low hides itself, and may hide the rows before it.
        if unless_damaged(is_previous_row_in_place(conn, seed, slot))? != Some(true) {
            keys.open_gap();
        }
        Ok(keys)
    }

    /// Returns the next key whose row is in the slot that the key hashes to. A page that cannot be
    /// read ends the slot.
    pub(super) fn next_key(&mut self) -> rusqlite::Result<Option<(Vec<u8>, Section)>> {
        let next = unless_damaged(self.try_next_key())?;
        if next.is_none() {
            self.has_met_damaged_page = true;
            self.open_gap();
        }
        let Some((key, section)) = next.flatten() else {
            self.rows = None;
            return Ok(None);
        };

        if let Some(gap) = &mut self.gap {
            gap.last_key.get_or_insert_with(|| key.clone());
        }
        self.last_key.clone_from(&key);
        Ok(Some((key, section)))
    }

    /// If a damaged page has ended the slot, visits the keys behind it, and so narrows the gap. They
    /// can only be reached from the slot's other end.
    pub(super) fn read_behind_damaged_page(
        &mut self,
        conn: &Connection,
        mut visit: impl FnMut(&[u8], Section) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<()> {
        let (true, Some(gap)) = (self.has_met_damaged_page, &mut self.gap) else { return Ok(()) };

        let mut select = conn.prepare(row::SCAN_METADATA_BELOW_SLOT)?;
        let mut rows = select.query([self.slot.index() as i64 + 1])?;
        while let Some(row) = unless_damaged(rows.next())?.flatten()
            && let Some((slot, key)) = placed_key(row, self.seed)
            && slot == self.slot
            && key > &self.last_key[..]
        {
            visit(key, Section::of_row(row, key)?)?;
            gap.last_key = Some(key.to_vec());
        }
        Ok(())
    }

    /// Takes note that a key may be missing between the last one and the next.
    fn open_gap(&mut self) {
        let first_key = self.gap.take().map_or_else(|| self.last_key.clone(), |gap| gap.first_key);
        self.gap = Some(Gap { first_key, last_key: None });
    }

    fn try_next_key(&mut self) -> rusqlite::Result<Option<(Vec<u8>, Section)>> {
        while let Some(rows) = &mut self.rows
            && let Some(row) = rows.next()?
        {
            match placed_key(row, self.seed) {
                Some((slot, key)) if slot == self.slot => {
                    return Ok(Some((key.to_vec(), Section::of_row(row, key)?)));
                }
                Some((slot, _)) if slot > self.slot => break,
                _ => self.open_gap(),
            }
        }
        Ok(None)
    }
}

fn unless_damaged<T>(read: rusqlite::Result<T>) -> rusqlite::Result<Option<T>> {
    match read {
        Err(error) if indicates_damage(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// Returns the row's slot and key, unless they disagree.
fn placed_key<'a>(row: &'a Row<'_>, seed: TokenSeed) -> Option<(Slot, &'a [u8])> {
    let (stored_slot, key) = slot_walk::slot_and_key(row).ok()?;
    let slot = seed.token(key).slot();
    let is_valid = (1..=KEY_BYTES_MAX).contains(&key.len());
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
