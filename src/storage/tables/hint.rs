//! Reads a row of the `hints` table. As in [`super::record`], a large value is read separately, so
//! that SQLite does not hold a second copy of it.

use a3_types::{Key, NodeNum, Slot};
use rusqlite::{Connection, OptionalExtension, Row, params};

use super::record::FoundRow;
use super::row::{self, LoadedRow, RECORD_COLUMN_COUNT};

// The hint's own columns follow the record and the ID of its large value.
const COLUMN_COUNTED: usize = RECORD_COLUMN_COUNT + 1;
const COLUMN_KEPT_AT: usize = RECORD_COLUMN_COUNT + 2;
// Only `SCAN_HINTS` selects these two.
pub(crate) const COLUMN_SLOT: usize = RECORD_COLUMN_COUNT + 3;
pub(crate) const COLUMN_KEY: usize = RECORD_COLUMN_COUNT + 4;

/// A hint's record, whether it counted toward a quorum, and when it was stored.
pub(crate) struct LoadedHint {
    pub(crate) row: LoadedRow,
    pub(crate) counts_toward_quorum: bool,
    pub(crate) stored_at_ms: u64,
}

impl LoadedHint {
    /// Combines a hint's record with the hint's own columns.
    pub(crate) fn new(row: LoadedRow, columns: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            row,
            counts_toward_quorum: columns.get_ref(COLUMN_COUNTED)?.as_i64().is_ok_and(|n| n != 0),
            stored_at_ms: columns.get_ref(COLUMN_KEPT_AT)?.as_i64().map_or(0, |ms| ms as u64),
        })
    }
}

/// Finds the key's hint for `target` and reads its value.
pub(crate) fn load(
    conn: &Connection,
    target: NodeNum,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedHint>> {
    select(conn, target, slot, key, |columns| {
        let row = FoundRow::from_row(columns, key)?.load(conn, key)?;
        LoadedHint::new(row, columns)
    })
}

/// Like [`load`], but a value over 64 KiB is only verified, and is left empty in the record.
/// `before_read` gets the size of the row before that value is read.
pub(crate) fn verify(
    conn: &Connection,
    target: NodeNum,
    slot: Slot,
    key: &Key,
    before_read: impl FnOnce(u64),
) -> rusqlite::Result<Option<LoadedHint>> {
    select(conn, target, slot, key, |columns| {
        let found = FoundRow::from_row(columns, key)?;
        before_read(found.bytes());
        LoadedHint::new(found.verify(conn, key)?, columns)
    })
}

fn select(
    conn: &Connection,
    target: NodeNum,
    slot: Slot,
    key: &Key,
    parse: impl FnOnce(&Row<'_>) -> rusqlite::Result<LoadedHint>,
) -> rusqlite::Result<Option<LoadedHint>> {
    let mut select = conn.prepare_cached(row::SELECT_HINT)?;
    select.query_row(params![target.0, slot.0, key.as_bytes()], parse).optional()
}
