//! The list of keys, which has the keys of `records` in their own order.
//!
//! Records are ordered by slot first. Without the list, a scan would have to merge 256 ranges. The
//! list is not an SQL index, because SQLite would lose track of a row whose key is damaged.
//!
//! Invariants:
//! - Every record has an entry, which changes in the same transaction. The exception is a slot in
//!   `unlisted_slots`, which scans report as doubtful.
//! - The record decides what a scan returns. An entry only says that there should be one, so a
//!   record that cannot be found is reported as damaged.
//! - An entry is verified whenever it is read (`cursor`). A damaged one cannot be attributed to a
//!   slot, and may mislead searches for other entries, so the whole list is rebuilt (`rebuild`).
//!
//! Caveat: an entry that vanishes leaves no trace, as when a user deletes it or its page is damaged.
//! Other replicas cover for it until the page check at startup or the next scrub (`check`) notices.

pub(crate) mod check;
pub(crate) mod cursor;
pub(crate) mod rebuild;
pub(crate) mod slot_keys;

use a3_types::{Key, Record, Slot, SlotSet};
use bytes::Bytes;
use rusqlite::{Connection, Row, params};
use xxhash_rust::xxh3::xxh3_64;

use crate::tables::row;

/// One of the list's two tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Section {
    Live,
    Deleted,
}

/// Returns a statement for the table of a section.
macro_rules! section_sql {
    ($section:expr, $before:literal, $after:literal) => {
        match $section {
            Section::Live => concat!($before, " live_keys ", $after),
            Section::Deleted => concat!($before, " deleted_keys ", $after),
        }
    };
}
use section_sql;

impl Section {
    pub(crate) const BOTH: [Self; 2] = [Self::Live, Self::Deleted];

    pub(crate) fn of_record(record: &Record) -> Self {
        if record.is_tombstone() { Self::Deleted } else { Self::Live }
    }

    /// A damaged row counts as live, so that no scan omits it.
    pub(crate) fn of_row(row: &Row<'_>, key: &[u8]) -> rusqlite::Result<Self> {
        let is_intact = || {
            let key = Key::new(Bytes::copy_from_slice(key));
            key.is_ok_and(|key| row::parse_verified(row, &key, Bytes::copy_from_slice).is_some())
        };
        Ok(if row::is_tombstone(row)? && is_intact() { Self::Deleted } else { Self::Live })
    }

    pub(crate) fn insert(self, conn: &Connection, key: &[u8]) -> rusqlite::Result<()> {
        let sql = section_sql!(self, "INSERT OR IGNORE INTO", "VALUES (?1, ?2)");
        conn.prepare_cached(sql)?.execute(params![key, checksum(key)]).map(drop)
    }

    pub(crate) fn remove(self, conn: &Connection, key: &[u8]) -> rusqlite::Result<()> {
        let sql = section_sql!(self, "DELETE FROM", "WHERE key = ?1");
        conn.prepare_cached(sql)?.execute([key]).map(drop)
    }

    fn contains(self, conn: &Connection, key: &[u8]) -> rusqlite::Result<bool> {
        conn.prepare_cached(section_sql!(self, "SELECT 1 FROM", "WHERE key = ?1"))?.exists([key])
    }
}

/// Lists the key in this section only, or in none, wherever it has been listed before.
pub(crate) fn set_entry(
    conn: &Connection,
    key: &[u8],
    wanted: Option<Section>,
) -> rusqlite::Result<()> {
    Section::BOTH.into_iter().try_for_each(|section| {
        if Some(section) == wanted { section.insert(conn, key) } else { section.remove(conn, key) }
    })
}

/// Returns the section for the key's row, or `None` if no row is found.
pub(crate) fn section_of_stored_row(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<Section>> {
    let mut select = conn.prepare_cached(row::SELECT_METADATA)?;
    let mut rows = select.query(params![slot.0, key.as_bytes()])?;
    rows.next()?.map(|row| Section::of_row(row, key.as_bytes())).transpose()
}

pub(crate) fn unlisted_slots(conn: &Connection) -> rusqlite::Result<SlotSet> {
    let mut select = conn.prepare_cached("SELECT slot FROM unlisted_slots")?;
    select.query_map([], |row| row.get(0).map(Slot))?.collect()
}

pub(crate) fn mark_unlisted(conn: &Connection, slots: SlotSet) -> rusqlite::Result<()> {
    let mut put = conn.prepare("REPLACE INTO unlisted_slots VALUES (?1)")?;
    slots.iter().try_for_each(|slot| put.execute([slot.0]).map(drop))
}

pub(crate) fn mark_listed(conn: &Connection, slot: Slot) -> rusqlite::Result<()> {
    conn.prepare_cached("DELETE FROM unlisted_slots WHERE slot = ?1")?.execute([slot.0]).map(drop)
}

/// SQLite stores a signed 32-bit number in four bytes.
fn checksum(key: &[u8]) -> i64 {
    (xxh3_64(key) as i32).into()
}
