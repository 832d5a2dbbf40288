//! Fills the list of keys from the records: in the migration, in a restore, and after damage.
//!
//! Each slot's keys are sorted already. Merging the slots appends to the list in order, which needs
//! little memory and fills its pages well.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::Path;

use a3_types::units::human_bytes;
use a3_types::{Slot, SlotSet, TokenSeed};
use rusqlite::Connection;

use super::slot_keys::SlotKeys;
use super::{Section, mark_unlisted, section_sql};
use crate::disk_space::filesystem_space;

/// Estimates the size of a slot's entries. An entry has 13 bytes beside its key, and pages are not
/// quite full. A key of almost 1 KiB spills into a page of its own.
const SELECT_ENTRY_BYTES: &str = "SELECT total(iif(length(key) < 990, (length(key) + 13) * 1.2, 4700)) \
     FROM records WHERE slot = ?1";

#[derive(Debug, thiserror::Error)]
#[error(
    "the list of keys needs {} of free disk space while it is built, but there is only {}",
    human_bytes(*.needed_bytes), human_bytes(*.free_bytes)
)]
pub struct LackOfSpace {
    needed_bytes: u64,
    free_bytes: u64,
}

/// Checks that the disk has room for the list twice: in the write-ahead log, and in the database.
pub(crate) fn check_space(conn: &Connection) -> Result<(), LackOfSpace> {
    let space = conn.path().and_then(|path| filesystem_space(Path::new(path)).ok());
    // Some FUSE file systems report no sizes.
    let Some((1.., free_bytes)) = space else { return Ok(()) };

    // A slot that cannot be read will not be listed either.
    let slot_bytes = |slot: Slot| conn.query_row(SELECT_ENTRY_BYTES, [slot.0], |row| row.get(0));
    let list_bytes: f64 = Slot::all().map(|slot| slot_bytes(slot).unwrap_or(0.0)).sum();
    let needed_bytes = 2 * list_bytes as u64;
    if needed_bytes > free_bytes { Err(LackOfSpace { needed_bytes, free_bytes }) } else { Ok(()) }
}

/// Replaces the list, within the open transaction of `writer`. Returns the slots that it may lack
/// keys of.
///
/// The records are read through `reader`. If that is another connection, a damaged page among them
/// does not keep SQLite from committing the transaction.
pub(crate) fn rebuild(
    writer: &Connection,
    reader: &Connection,
    seed: TokenSeed,
) -> rusqlite::Result<SlotSet> {
    writer.execute_batch(
        "DELETE FROM live_keys; DELETE FROM deleted_keys; DELETE FROM unlisted_slots",
    )?;

    let statements = Slot::all().map(|_| SlotKeys::prepare(reader));
    let mut statements = statements.collect::<rusqlite::Result<Vec<_>>>()?;
    let slots = Slot::all().zip(&mut statements);
    let mut slots: Vec<_> =
        slots.map(|(slot, select)| SlotKeys::new(reader, select, seed, slot)).collect();

    let head = |keys: &mut SlotKeys<'_>, index| {
        keys.next_key().map(|(key, section)| Reverse((key, section, index)))
    };
    let mut heads: BinaryHeap<_> =
        slots.iter_mut().enumerate().filter_map(|(index, keys)| head(keys, index)).collect();
    while let Some(Reverse((key, section, index))) = heads.pop() {
        section.insert(writer, &key)?;
        heads.extend(head(&mut slots[index], index));
    }

    let unlisted = Slot::all().filter(|slot| !slots[slot.index()].is_complete).collect();
    mark_unlisted(writer, unlisted)?;
    Ok(unlisted)
}

/// Whether the list's pages pass SQLite's check.
pub(crate) fn has_intact_pages(conn: &Connection) -> bool {
    Section::BOTH.into_iter().all(|section| {
        let check = section_sql!(section, "PRAGMA integrity_check(", ")");
        conn.query_row(check, [], |row| row.get::<_, String>(0)).is_ok_and(|found| found == "ok")
    })
}

/// Whether clearing the list is harmless. If a damaged pointer led from the list to a page of the
/// records, SQLite would free that page too. This reads the whole database.
pub(crate) fn may_clear(conn: &Connection) -> bool {
    // The first row of the result has the findings about pages.
    let found = conn.query_row("PRAGMA quick_check(10000)", [], |row| row.get::<_, String>(0));
    found.is_ok_and(|found| !found.contains("2nd reference to page"))
}
