//! Fills the list of keys from the records: in the migration, in a restore, and after damage.
//!
//! Each slot's keys are sorted already. Merging the slots appends to the list in order, which needs
//! little memory and fills its pages well.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::Path;

use a3_types::{Slot, TokenSeed};
use rusqlite::Connection;

use super::Section;
use super::chain::{ChainBuilder, ListError};
use super::gaps::Gap;
use super::slot_keys::SlotKeys;
use crate::database::connection::{self, Role};
use crate::database::files::filesystem_space;
use crate::database::migrations::{LackOfSpace, MigrationError};
use crate::database::schema::KEY_LIST_MIGRATION;

/// Estimates the size of a slot's entries. An entry has 13 bytes beside its key, and pages are not
/// quite full. A key of almost 1 KiB spills into a page of its own.
const SELECT_ENTRY_BYTES: &str = "SELECT total(iif(length(key) < 990, (length(key) + 13) * 1.2, 4700)) \
     FROM records WHERE slot = ?1";

/// Checks that the disk has room for the list twice: in the write-ahead log, and in the database.
pub(crate) fn check_space(conn: &Connection) -> Result<(), LackOfSpace> {
    let path = Path::new(conn.path().unwrap_or_default());
    // Some FUSE file systems report no sizes.
    let Ok((1.., free_bytes)) = filesystem_space(path) else { return Ok(()) };
    // An interrupted attempt has left its pages in the log, where they will be overwritten.
    let free_bytes =
        free_bytes + path.with_extension("db-wal").metadata().map_or(0, |log| log.len());

    // A slot that cannot be read will not be listed either.
    let slot_bytes = |slot: Slot| conn.query_row(SELECT_ENTRY_BYTES, [slot.0], |row| row.get(0));
    let list_bytes: f64 = Slot::all().map(|slot| slot_bytes(slot).unwrap_or(0.0)).sum();
    let needed_bytes = 2 * list_bytes as u64;
    if needed_bytes > free_bytes { Err(LackOfSpace { needed_bytes, free_bytes }) } else { Ok(()) }
}

/// How a rebuild gets rid of the old list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposal {
    /// Frees its pages. SQLite cannot do that if one of them is malformed.
    Drop,
    /// Only forgets where its pages are. The file then fails the page check, so this is of use only
    /// to a node without peers.
    Abandon,
}

/// Returns the ways to get rid of a damaged list, in the order in which to try them. This reads the
/// whole database.
pub(crate) fn safe_disposals(conn: &Connection, has_peers: bool) -> Vec<Disposal> {
    // If a damaged pointer leads from the list to a page of the records, dropping the list would
    // free that page too. The first row of the result has the findings about pages.
    let findings = conn.query_row("PRAGMA quick_check(10000)", [], |row| row.get::<_, String>(0));

    let mut disposals = Vec::new();
    if findings.is_ok_and(|findings| !findings.contains("2nd reference to page")) {
        disposals.push(Disposal::Drop);
    }
    if !has_peers {
        disposals.push(Disposal::Abandon);
    }
    disposals
}

/// Replaces the list with an empty one.
pub(crate) fn clear(conn: &Connection, disposal: Disposal) -> rusqlite::Result<()> {
    conn.execute_batch(match disposal {
        Disposal::Drop => {
            "DROP TABLE live_keys; DROP TABLE deleted_keys; DROP TABLE unlisted_slots"
        }
        Disposal::Abandon => {
            "PRAGMA writable_schema = ON; DELETE FROM sqlite_schema \
             WHERE tbl_name IN ('live_keys', 'deleted_keys', 'unlisted_slots'); \
             PRAGMA writable_schema = RESET"
        }
    })?;
    conn.execute_batch(KEY_LIST_MIGRATION)
}

/// Opens the connection through which [`fill`] reads the committed records. A damaged page among
/// them would keep SQLite from committing a transaction of the same connection.
pub(crate) fn open_reader(writer: &Connection) -> rusqlite::Result<Connection> {
    connection::open(Path::new(writer.path().unwrap_or_default()), Role::UnmappedReader)
}

/// Fills the list that a migration has just added. Without the `seed` of the cluster's tokens, that
/// is left to the scrub.
pub(crate) fn fill_in_migration(
    conn: &Connection,
    seed: Option<TokenSeed>,
) -> Result<(), MigrationError> {
    let Some(seed) = seed else {
        if conn.prepare("SELECT 1 FROM records")?.exists([])? {
            Slot::all().try_for_each(|slot| Gap::default().record(conn, slot))?;
        }
        return Ok(());
    };

    let reader = open_reader(conn)?;
    check_space(&reader)?;

    tracing::info!("upgrading the database, which takes a few seconds per million keys");
    Ok(fill(conn, &reader, seed)?)
}

/// Fills the empty list, within the open transaction of `writer`.
pub(crate) fn fill(
    writer: &Connection,
    reader: &Connection,
    seed: TokenSeed,
) -> rusqlite::Result<()> {
    let statements = Slot::all().map(|_| SlotKeys::prepare(reader));
    let mut statements = statements.collect::<rusqlite::Result<Vec<_>>>()?;
    let mut slots = Vec::new();
    let mut heads = BinaryHeap::new();
    for (slot, select) in Slot::all().zip(&mut statements) {
        let mut keys = SlotKeys::new(reader, select, seed, slot)?;
        heads.extend(keys.next_key()?.map(|entry| Reverse((entry, slot))));
        slots.push(keys);
    }

    let mut chains = Section::BOTH.map(ChainBuilder::new);
    while let Some(Reverse(((key, section), slot))) = heads.pop() {
        if !chains[section as usize].push(writer, &key)? {
            Gap::default().record(writer, slot)?;
        }
        heads.extend(slots[slot.index()].next_key()?.map(|entry| Reverse((entry, slot))));
    }
    chains.into_iter().try_for_each(|chain| chain.finish(writer))?;

    for (slot, mut keys) in Slot::all().zip(slots) {
        keys.read_behind_damaged_page(reader, |key, section| match section.insert(writer, key) {
            Ok(()) => Ok(()),
            Err(ListError::BrokenChain) => Gap::of_key(key).record(writer, slot),
            Err(ListError::Sqlite(error)) => Err(error),
        })?;
        if let Some(gap) = keys.gap {
            tracing::warn!(%slot, "a record is damaged, so the list of keys may lack its key");
            gap.record(writer, slot)?;
        }
    }
    Ok(())
}

/// Whether the list's pages pass SQLite's check.
pub(crate) fn has_intact_pages(conn: &Connection) -> bool {
    ["live_keys", "deleted_keys", "unlisted_slots"].into_iter().all(|table| {
        let check = format!("PRAGMA integrity_check({table})");
        conn.query_row(&check, [], |row| row.get::<_, String>(0)).is_ok_and(|found| found == "ok")
    })
}
