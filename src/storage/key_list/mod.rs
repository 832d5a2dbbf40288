//! The list of keys, which has the keys of `records` in their own order.
//!
//! Records are ordered by slot first. Without the list, a scan would have to merge 256 ranges. The
//! list is not an SQL index, because SQLite would lose track of a row whose key is damaged.
//!
//! Invariants:
//! - Every record has an entry, which changes in the same transaction. The exceptions are recorded
//!   as `gaps`, whose slots a scan reports as doubtful.
//! - The record decides what a scan returns. An entry only says that there should be one, so a
//!   record that cannot be found is reported as damaged.
//! - No entry is damaged or lost without a read noticing it (`chain`). Nobody can tell which slot it
//!   belonged to, so the whole list is then rebuilt (`rebuild`).

pub(crate) mod chain;
pub(crate) mod check;
pub(crate) mod gaps;
pub(crate) mod rebuild;
pub(crate) mod slot_keys;

use a3_types::{Key, Record, Slot};
use bytes::Bytes;
use rusqlite::{Connection, Row, params};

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
