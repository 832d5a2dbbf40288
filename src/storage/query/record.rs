//! Reads the record of one key. A large value is read only if there is memory for it, and without
//! the copy that a query would make inside SQLite.

use std::sync::Arc;

use a3_ports::ReadValues;
use a3_types::limits::{SMALL_VALUE_BYTES_MAX, VALUE_BYTES_CEILING};
use a3_types::{Content, Key, Record, RecordInfo, Slot};
use rusqlite::{Connection, MAIN_DB, OptionalExtension, params};

use crate::tables::row::{self, COLUMN_LARGE, RowInfo};

pub(crate) enum FoundRecord {
    Absent,
    Intact(Record),
    Damaged,
    NoMemory,
}

pub(crate) fn find(
    conn: &Connection,
    values: &Arc<ReadValues>,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<FoundRecord> {
    let outline = conn
        .prepare_cached(row::SELECT_OUTLINE)?
        .query_row(params![slot.0, key.as_bytes()], |row| {
            Ok((row::read_info(row, key)?, row.get(COLUMN_LARGE).ok()))
        });
    Ok(match outline.optional()? {
        None => FoundRecord::Absent,
        Some((RowInfo::Whole(record), _)) => FoundRecord::Intact(record),
        Some((RowInfo::Part(info), Some(id))) if info.bytes > SMALL_VALUE_BYTES_MAX as u64 => {
            with_large_value(conn, values, key, info, id)?
        }
        Some(_) => row::load(&mut conn.prepare_cached(row::SELECT_RECORD)?, slot, key)?
            .and_then(|row| row.stored)
            .map_or(FoundRecord::Damaged, |stored| FoundRecord::Intact(stored.record)),
    })
}

fn with_large_value(
    conn: &Connection,
    values: &Arc<ReadValues>,
    key: &Key,
    info: RecordInfo,
    id: i64,
) -> rusqlite::Result<FoundRecord> {
    let blob = conn.blob_open(MAIN_DB, c"large_values", c"value", id, true)?;
    if blob.len() > VALUE_BYTES_CEILING {
        return Ok(FoundRecord::Damaged);
    }
    let Some(_memory) = values.reserve(blob.len()) else { return Ok(FoundRecord::NoMemory) };
    let mut bytes = vec![0; blob.len()];
    blob.read_at_exact(&mut bytes, 0)?;
    let RecordInfo { version, written, checksum, content_type, expires_at_ms, .. } = info;
    let content = Content::Value { bytes: bytes.into(), content_type, expires_at_ms };
    let record = Record { version, written, content, checksum };
    Ok(if record.is_intact(key) { FoundRecord::Intact(record) } else { FoundRecord::Damaged })
}
