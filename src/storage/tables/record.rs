//! Reads a key's row in two steps: first the columns, then the large value, if there is one. This
//! lets a reader reserve memory in between, and keeps SQLite from copying the value.

use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::{Content, Key, Record, RecordInfo, Slot};
use bytes::Bytes;
use rusqlite::blob::Blob;
use rusqlite::{Connection, MAIN_DB, OptionalExtension, Row, params};

use crate::tables::row::{self, IntactRow, LoadedRow, RECORD_COLUMN_COUNT, RowInfo};

/// Large values are verified in pieces of this size.
const VERIFY_BUFFER_BYTES: usize = 64 * 1024;

pub(crate) struct FoundRow {
    /// The row's columns. `row.intact` stays `None` until the value has been read and verified.
    row: LoadedRow,
    /// The record's metadata and the ID of its large value, if the value has not been read yet.
    unread_value: Option<(RecordInfo, i64)>,
}

/// Finds the key's row and reads its value.
pub(crate) fn load(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    find(conn, slot, key)?.map(|found| found.load(conn, key)).transpose()
}

/// Like [`load`], but for callers that do not need the value. A value over 64 KiB is verified piece
/// by piece, and is left empty in the returned record.
pub(crate) fn verify(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    find(conn, slot, key)?.map(|found| found.verify(conn, key)).transpose()
}

/// Whether the value with this ID in `large_values` matches the record's checksum.
pub(crate) fn large_value_matches_record(
    conn: &Connection,
    id: i64,
    key: &Key,
    record: &Record,
) -> rusqlite::Result<bool> {
    let Some(blob) = open_blob(conn, id)? else { return Ok(false) };

    let mut hash =
        build_record(RecordInfo::from_record(record, false), Bytes::new()).partial_checksum(key);
    let mut buffer = vec![0; VERIFY_BUFFER_BYTES.min(blob.len())];
    for offset in (0..blob.len()).step_by(VERIFY_BUFFER_BYTES) {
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
    find_with_query(conn, row::SELECT_ACCEPTED, slot, key)?
        .map(|found| found.load(conn, key))
        .transpose()
}

pub(crate) fn find(conn: &Connection, slot: Slot, key: &Key) -> rusqlite::Result<Option<FoundRow>> {
    find_with_query(conn, row::SELECT_RECORD_WITHOUT_LARGE_VALUE, slot, key)
}

fn find_with_query(
    conn: &Connection,
    query: &str,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<FoundRow>> {
    let mut select = conn.prepare_cached(query)?;
    let found = select
        .query_row(params![slot.0, key.as_bytes()], |columns| FoundRow::from_row(columns, key));
    found.optional()
}

impl FoundRow {
    /// Parses the columns of a record, which must be followed by the ID of its large value.
    pub(crate) fn from_row(columns: &Row<'_>, key: &Key) -> rusqlite::Result<Self> {
        let mut found = Self { row: LoadedRow::from_row(columns, key)?, unread_value: None };
        if found.row.intact_row.is_none()
            && let RowInfo::MetadataOnly(info) =
                row::read_info(columns, key, Bytes::copy_from_slice)?
        {
            found.unread_value =
                columns.get::<_, i64>(RECORD_COLUMN_COUNT).ok().map(|id| (info, id));
        }
        Ok(found)
    }

    /// Returns the unverified size of the row, including its large value.
    pub(crate) fn bytes(&self) -> u64 {
        self.row.size.bytes
    }

    /// Returns the unverified length of the value that [`Self::load`] will read.
    pub(crate) fn unread_bytes(&self) -> Option<usize> {
        self.unread_value.as_ref().map(|(info, _)| VALUE_BYTES_CEILING.min(info.bytes as usize))
    }

    pub(crate) fn load(self, conn: &Connection, key: &Key) -> rusqlite::Result<LoadedRow> {
        let Some((info, id)) = self.unread_value else { return Ok(self.row) };
        let Some(blob) = open_blob(conn, id)? else { return Ok(self.row) };

        let mut bytes = vec![0; blob.len().min(VALUE_BYTES_CEILING)];
        blob.read_at_exact(&mut bytes, 0)?;

        let record = build_record(info, bytes.into());
        let intact_row =
            record.is_intact(key).then_some(IntactRow { record, large_value_id: Some(id) });
        Ok(LoadedRow { intact_row, ..self.row })
    }

    pub(crate) fn verify(self, conn: &Connection, key: &Key) -> rusqlite::Result<LoadedRow> {
        let Some((info, id)) = self.unread_value else { return Ok(self.row) };
        let record = build_record(info, Bytes::new());
        let is_intact = large_value_matches_record(conn, id, key, &record)?;
        Ok(LoadedRow {
            intact_row: is_intact.then_some(IntactRow { record, large_value_id: Some(id) }),
            ..self.row
        })
    }
}

/// Returns `None` if the value is missing or has the wrong type, which indicates damage.
fn open_blob(conn: &Connection, id: i64) -> rusqlite::Result<Option<Blob<'_>>> {
    match conn.blob_open(MAIN_DB, c"large_values", c"value", id, true) {
        Err(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::Unknown) => Ok(None),
        blob => blob.map(Some),
    }
}

fn build_record(info: RecordInfo, bytes: Bytes) -> Record {
    let RecordInfo { version, written, checksum, content_type, expires_at_ms, .. } = info;
    let content = Content::Value { bytes, content_type, expires_at_ms };
    Record { version, written, content, checksum }
}
