//! Reads the row of one key in two steps. A reader can thus find memory for a large value first,
//! and SQLite makes no copy of that value.

use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::{Content, Key, Record, RecordInfo, Slot};
use bytes::Bytes;
use rusqlite::blob::Blob;
use rusqlite::{Connection, MAIN_DB, OptionalExtension, params};

use crate::tables::row::{self, AFTER_RECORD, IntactRow, LoadedRow, RowInfo};

/// The bytes of a value that are verified at a time.
const PIECE_BYTES: usize = 64 * 1024;

pub(crate) struct FoundRow {
    /// It counts as damaged while its value is unread.
    row: LoadedRow,
    /// The columns of the record, and the id of its value.
    unread: Option<(RecordInfo, i64)>,
}

/// Does both steps.
pub(crate) fn load(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    find(conn, slot, key)?.map(|found| found.load(conn, key)).transpose()
}

/// Returns a verified row for a write that replaces it. A value over 64 KiB is left empty.
pub(crate) fn verify(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    find(conn, slot, key)?.map(|found| found.verify(conn, key)).transpose()
}

/// Whether the value under this id in `large_values` is that of the record.
pub(crate) fn is_value_of(
    conn: &Connection,
    id: i64,
    key: &Key,
    record: &Record,
) -> rusqlite::Result<bool> {
    let Some(blob) = open(conn, id)? else { return Ok(false) };
    let mut hash = record_of(RecordInfo::of(record, false), Bytes::new()).open_checksum(key);
    let mut buffer = vec![0; PIECE_BYTES.min(blob.len())];
    for offset in (0..blob.len()).step_by(PIECE_BYTES) {
        let length = blob.read_at(&mut buffer, offset)?;
        hash.update(&buffer[..length]);
    }
    Ok(hash.digest() == record.checksum)
}

/// Returns the record that the key's register has accepted.
pub(crate) fn load_accepted(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    find_by(conn, row::SELECT_ACCEPTED, slot, key)?.map(|found| found.load(conn, key)).transpose()
}

pub(crate) fn find(conn: &Connection, slot: Slot, key: &Key) -> rusqlite::Result<Option<FoundRow>> {
    find_by(conn, row::SELECT_UNLESS_LARGE, slot, key)
}

fn find_by(
    conn: &Connection,
    query: &str,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<FoundRow>> {
    let mut select = conn.prepare_cached(query)?;
    let found = select.query_row(params![slot.0, key.as_bytes()], |columns| {
        let mut found = FoundRow { row: LoadedRow::of(columns, key)?, unread: None };
        if found.row.stored.is_none()
            && let RowInfo::Part(info) = row::read_info(columns, key)?
        {
            found.unread = columns.get::<_, i64>(AFTER_RECORD).ok().map(|id| (info, id));
        }
        Ok(found)
    });
    found.optional()
}

impl FoundRow {
    /// Returns the length of the value that [`Self::load`] reads. It is not verified.
    pub(crate) fn unread_bytes(&self) -> Option<usize> {
        self.unread.as_ref().map(|(info, _)| VALUE_BYTES_CEILING.min(info.bytes as usize))
    }

    pub(crate) fn load(self, conn: &Connection, key: &Key) -> rusqlite::Result<LoadedRow> {
        let Some((info, id)) = self.unread else { return Ok(self.row) };
        let Some(blob) = open(conn, id)? else { return Ok(self.row) };
        let mut bytes = vec![0; blob.len().min(VALUE_BYTES_CEILING)];
        blob.read_at_exact(&mut bytes, 0)?;
        let record = record_of(info, bytes.into());
        let stored = record.is_intact(key).then_some(IntactRow { record, large: Some(id) });
        Ok(LoadedRow { stored, ..self.row })
    }

    fn verify(self, conn: &Connection, key: &Key) -> rusqlite::Result<LoadedRow> {
        let Some((info, id)) = self.unread else { return Ok(self.row) };
        let record = record_of(info, Bytes::new());
        let is_intact = is_value_of(conn, id, key, &record)?;
        Ok(LoadedRow {
            stored: is_intact.then_some(IntactRow { record, large: Some(id) }),
            ..self.row
        })
    }
}

/// Returns `None` if damage has removed the value, or changed its type.
fn open(conn: &Connection, id: i64) -> rusqlite::Result<Option<Blob<'_>>> {
    match conn.blob_open(MAIN_DB, c"large_values", c"value", id, true) {
        Err(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::Unknown) => Ok(None),
        blob => blob.map(Some),
    }
}

fn record_of(info: RecordInfo, bytes: Bytes) -> Record {
    let RecordInfo { version, written, checksum, content_type, expires_at_ms, .. } = info;
    let content = Content::Value { bytes, content_type, expires_at_ms };
    Record { version, written, content, checksum }
}
