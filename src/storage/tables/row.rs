//! How a record is stored in a row of `records`, `hints` or `registers`.
//!
//! Invariants:
//! - Every row is verified when it is read. If the columns do not match the checksum, the row is
//!   *damaged* and none of its columns is trusted, least of all its pointer to a large value.
//! - A row's contribution to the totals depends only on its raw columns, damaged or not.
//!
//! The metadata queries select a row without its large value.

use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use a3_types::{
    Content, ContentType, Hlc, Key, Record, RecordInfo, RecordSummary, Slot, Version, WriterId,
};
use bytes::Bytes;
use rusqlite::types::ValueRef;
use rusqlite::{
    CachedStatement, Connection, OptionalExtension, Row, ToSql, params, params_from_iter,
};

use crate::tables::slot_count::RowSize;

/// A value is stored inline if key, content type and value total at most this many bytes. A larger
/// value gets its own row in `large_values`. See docs/internals/09-storage.md.
pub(crate) const INLINE_BYTES_MAX: usize = 512;

// Column indexes in the queries built by `select_columns`.
const COLUMN_HLC: usize = 0;
const COLUMN_WRITER: usize = 1;
const COLUMN_RMW: usize = 2;
const COLUMN_WRITTEN: usize = 3;
const COLUMN_EXPIRES_AT: usize = 4;
const COLUMN_CHECKSUM: usize = 5;
const COLUMN_CONTENT_TYPE: usize = 6;
const COLUMN_VALUE: usize = 7;
/// The ID of the row in `large_values`, or NULL if there is no large value.
pub(crate) const COLUMN_LARGE_VALUE_ID: usize = 8;
const COLUMN_LARGE_BYTES: usize = 9;
const COLUMN_LARGE_VALUE: usize = 10;
/// The index of the first column that a query selects in addition to the record.
pub(crate) const RECORD_COLUMN_COUNT: usize = 11;

/// Builds a query that selects the columns for [`LoadedRow::from_row`], followed by `$rest`.
/// `$large` is the expression for the large value, and the record's table must be aliased as `r`.
macro_rules! select_columns {
    ($large:literal, $rest:literal) => {
        concat!(
            "SELECT r.hlc, r.writer, r.rmw, r.written, r.expires_at_ms, r.checksum, \
             r.content_type, r.value, r.large, r.large_bytes, ",
            $large,
            $rest
        )
    };
}
/// Selects records with their large values. `large_values` must be joined as `l`.
macro_rules! select_records {
    ($rest:literal) => {
        select_columns!("l.value", $rest)
    };
}
/// Selects records with values of up to 64 KiB. `tables::record` reads larger ones separately.
macro_rules! select_unless_large {
    ($rest:literal) => {
        select_columns!("CASE WHEN r.large_bytes > 65536 THEN NULL ELSE l.value END", $rest)
    };
}
/// Selects records without their large values.
macro_rules! select_metadata {
    ($rest:literal) => {
        select_columns!("NULL", $rest)
    };
}

pub(crate) const SELECT_RECORD: &str = select_records!(
    " FROM records r LEFT JOIN large_values l ON l.id = r.large WHERE r.slot = ?1 AND r.key = ?2"
);
/// Like [`SELECT_RECORD`], but omits a value over 64 KiB.
pub(crate) const SELECT_RECORD_WITHOUT_LARGE_VALUE: &str = select_unless_large!(
    ", l.id FROM records r LEFT JOIN large_values l ON l.id = r.large \
     WHERE r.slot = ?1 AND r.key = ?2"
);
pub(crate) const SELECT_METADATA: &str =
    select_metadata!(" FROM records r WHERE r.slot = ?1 AND r.key = ?2");

/// Selects the records after a given slot and key, continuing into later slots. Large values are
/// omitted, so a record is complete only if [`COLUMN_LARGE_VALUE_ID`] is NULL.
pub(crate) const SCAN_METADATA_AFTER: &str = select_metadata!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) > (?1, ?2) ORDER BY r.slot, r.key"
);
/// Selects the records of a slot and all later ones. SQLite checks a bound of two columns against
/// every row, but this one only at the start, so it skips no row whose slot column is damaged.
pub(crate) const SCAN_METADATA_FROM_SLOT: &str =
    select_metadata!(", r.key, r.slot FROM records r WHERE r.slot >= ?1 ORDER BY r.slot, r.key");
/// Selects the records before a slot, beginning with the last.
pub(crate) const SCAN_METADATA_BELOW_SLOT: &str = select_metadata!(
    ", r.key, r.slot FROM records r WHERE r.slot < ?1 ORDER BY r.slot DESC, r.key DESC"
);
/// Selects a slot's tombstones, starting after a position in the tombstone list and stopping at a
/// cutoff time. `CROSS JOIN` makes SQLite walk the list instead of the records.
pub(crate) const SELECT_LISTED_TOMBSTONES: &str = select_metadata!(
    ", t.key, t.written FROM tombstones t \
     CROSS JOIN records r ON r.slot = t.slot AND r.key = t.key \
     WHERE t.slot = ?1 AND (t.written, t.key) > (?2, ?3) AND t.written <= ?4 \
     AND r.value IS NULL AND r.large IS NULL ORDER BY t.written, t.key LIMIT ?5"
);
/// Selects the metadata of the last record before a given slot and key.
pub(crate) const SELECT_PREVIOUS_METADATA: &str = select_metadata!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) < (?1, ?2) \
     ORDER BY r.slot DESC, r.key DESC LIMIT 1"
);
/// Selects the metadata of the first record after a given slot and key.
pub(crate) const SELECT_NEXT_METADATA: &str = select_metadata!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) > (?1, ?2) ORDER BY r.slot, r.key LIMIT 1"
);
/// Selects every record with its large value, ordered by slot and key.
pub(crate) const SELECT_ALL_RECORDS: &str = select_records!(
    ", r.key, r.slot FROM records r LEFT JOIN large_values l ON l.id = r.large \
     ORDER BY r.slot, r.key"
);
/// Two queries for a slot's records: one in ascending key order, and one in descending order.
pub(crate) const SCAN_SLOT_ASC_AND_DESC: [&str; 2] = [
    select_records!(
        ", r.key FROM records r LEFT JOIN large_values l ON l.id = r.large \
         WHERE r.slot = ?1 ORDER BY r.key"
    ),
    select_records!(
        ", r.key FROM records r LEFT JOIN large_values l ON l.id = r.large \
         WHERE r.slot = ?1 ORDER BY r.key DESC"
    ),
];

pub(crate) const SELECT_ALL_HINTS: &str =
    select_records!(", r.key, r.slot FROM hints r LEFT JOIN large_values l ON l.id = r.large");
pub(crate) const SELECT_HINT: &str = select_unless_large!(
    ", l.id, r.counted, r.kept_at_ms FROM hints r LEFT JOIN large_values l ON l.id = r.large \
     WHERE r.target = ?1 AND r.slot = ?2 AND r.key = ?3"
);
pub(crate) const SCAN_HINTS: &str = select_unless_large!(
    ", l.id, r.counted, r.kept_at_ms, r.slot, r.key FROM hints r \
     LEFT JOIN large_values l ON l.id = r.large \
     WHERE r.target = ?1 AND (r.slot, r.key) > (?2, ?3) ORDER BY r.slot, r.key"
);
/// Selects the hints for one target and slot, starting at a key, without their large values.
pub(crate) const SCAN_HINT_METADATA_FROM: &str = select_metadata!(
    ", r.key FROM hints r WHERE r.target = ?1 AND r.slot = ?2 AND r.key >= ?3 ORDER BY r.key"
);
/// Like [`SCAN_HINT_METADATA_FROM`], in reverse.
pub(crate) const SCAN_HINT_METADATA_BEFORE: &str = select_metadata!(
    ", r.key FROM hints r WHERE r.target = ?1 AND r.slot = ?2 AND r.key < ?3 ORDER BY r.key DESC"
);
/// Selects each target's hint count, oldest timestamp and total size, measured as in [`row_size`].
pub(crate) const SELECT_HINT_TOTALS: &str = "SELECT target, count(*), min(kept_at_ms), \
    sum(length(key) + ifnull(length(content_type), 0) \
        + ifnull(length(value), ifnull(large_bytes, 0))) \
    FROM hints GROUP BY target";

/// Selects the record that a key's register has accepted.
pub(crate) const SELECT_ACCEPTED: &str = select_unless_large!(
    ", l.id FROM registers r LEFT JOIN large_values l ON l.id = r.large \
     WHERE r.slot = ?1 AND r.key = ?2"
);

/// Builds a statement that writes a record to `$table`. The table's other `$columns` come first.
macro_rules! put_record {
    ($table:literal, $columns:literal, $values:literal) => {
        concat!(
            "REPLACE INTO ",
            $table,
            " (",
            $columns,
            ", hlc, writer, rmw, written, expires_at_ms, checksum, content_type, value, large, \
             large_bytes) VALUES (",
            $values,
            ", ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
        )
    };
}
pub(crate) use put_record;

/// Inserts or replaces a record. The table has no secondary indexes, so this costs a single B-tree
/// insertion whether or not the key already exists.
pub(crate) const PUT_RECORD: &str = put_record!("records", "slot, key", "?1, ?2");
pub(crate) const PUT_HINT: &str =
    put_record!("hints", "target, slot, key, counted, kept_at_ms", "?1, ?2, ?3, ?4, ?5");

pub(crate) struct LoadedRow {
    pub(crate) size: RowSize,
    /// The unverified version, which may be readable even if the row is damaged.
    pub(crate) raw_version: Option<Version>,
    /// `None` if the row is damaged.
    pub(crate) intact_row: Option<IntactRow>,
}

/// A row whose checksum is correct.
pub(crate) struct IntactRow {
    pub(crate) record: Record,
    /// The ID of the value's row in `large_values`.
    pub(crate) large_value_id: Option<i64>,
}

impl LoadedRow {
    /// Parses and verifies a row returned by a query that was built with `select_columns`.
    pub(crate) fn from_row(row: &Row<'_>, key: &Key) -> rusqlite::Result<Self> {
        let size = row_size(row, key.as_bytes())?;
        let intact_row = parse_verified(row, key, Bytes::copy_from_slice);
        Ok(Self {
            size,
            raw_version: version_and_checksum(row).map(|(version, _)| version),
            intact_row,
        })
    }

    /// Returns the record, unless the row is damaged.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.intact_row.as_ref().map(|intact| &intact.record)
    }

    /// Returns the ID of the large value, unless the row is damaged.
    pub(crate) fn large_value_id(&self) -> Option<i64> {
        self.intact_row.as_ref().and_then(|intact| intact.large_value_id)
    }
}

/// Returns the row's size and whether it is a tombstone, without verifying the row.
pub(crate) fn row_size(row: &Row<'_>, key: &[u8]) -> rusqlite::Result<RowSize> {
    let content_type = row.get_ref(COLUMN_CONTENT_TYPE)?;
    let value = row.get_ref(COLUMN_VALUE)?;
    let large = row.get_ref(COLUMN_LARGE_VALUE_ID)?;

    let length = |column| bytes_of(column).map_or(0, |bytes| bytes.len() as u64);
    let value_bytes = match value {
        ValueRef::Null => row.get_ref(COLUMN_LARGE_BYTES)?.as_i64().map_or(0, |n| n.max(0) as u64),
        value => length(value),
    };
    let bytes = key.len() as u64 + length(content_type) + value_bytes;

    let is_tombstone = matches!((value, large), (ValueRef::Null, ValueRef::Null));
    Ok(RowSize { is_tombstone, bytes })
}

/// Returns the row's unverified version and checksum, or `None` if those columns are malformed.
pub(crate) fn version_and_checksum(row: &Row<'_>) -> Option<(Version, u64)> {
    let int = |column| row.get_ref(column).ok()?.as_i64().ok();
    let version = Version {
        hlc: Hlc(int(COLUMN_HLC)? as u64),
        writer: WriterId(u32::try_from(int(COLUMN_WRITER)?).ok()?),
        rmw: u32::try_from(int(COLUMN_RMW)?).ok()?,
    };
    Some((version, int(COLUMN_CHECKSUM)? as u64))
}

/// A row that was read without its large value.
pub(crate) enum RowInfo {
    Whole(Record),
    /// The value is in `large_values` and was not verified.
    MetadataOnly(RecordInfo),
    Damaged,
}

/// Reads a row whose large value was not selected. `copy` takes its blobs out of SQLite's memory.
pub(crate) fn read_info(
    row: &Row<'_>,
    key: &Key,
    copy: impl FnMut(&[u8]) -> Bytes,
) -> rusqlite::Result<RowInfo> {
    let info = if row.get_ref(COLUMN_LARGE_VALUE_ID)? == ValueRef::Null {
        parse_verified(row, key, copy).map(|intact| RowInfo::Whole(intact.record))
    } else {
        parse_metadata(row, copy).map(RowInfo::MetadataOnly)
    };
    Ok(info.unwrap_or(RowInfo::Damaged))
}

/// Returns the unverified metadata of a row with a large value, or `None` if it is malformed.
fn parse_metadata(row: &Row<'_>, copy: impl FnMut(&[u8]) -> Bytes) -> Option<RecordInfo> {
    let nullable_int = |column| row.get_ref(column).ok()?.as_i64_or_null().ok();
    let (version, checksum) = version_and_checksum(row)?;

    Some(RecordInfo {
        version,
        written: nullable_int(COLUMN_WRITTEN)?.map_or(version.hlc, |hlc| Hlc(hlc as u64)),
        tombstone: false,
        checksum,
        bytes: nullable_int(COLUMN_LARGE_BYTES)?? as u64,
        content_type: content_type(row, copy)?,
        expires_at_ms: nullable_int(COLUMN_EXPIRES_AT)?.map(|ms| ms as u64),
        value: None,
    })
}

/// Whether a row has neither an inline value nor a large one. The row is not verified.
pub(crate) fn is_tombstone(row: &Row<'_>) -> rusqlite::Result<bool> {
    Ok(row.get_ref(COLUMN_VALUE)? == ValueRef::Null
        && row.get_ref(COLUMN_LARGE_VALUE_ID)? == ValueRef::Null)
}

pub(crate) fn bytes_of(value: ValueRef<'_>) -> Option<&[u8]> {
    value.as_bytes_or_null().ok().flatten()
}

/// Returns `None` if the column is not a valid content type, and `Some(None)` if it is NULL.
fn content_type(row: &Row<'_>, copy: impl FnMut(&[u8]) -> Bytes) -> Option<Option<ContentType>> {
    let text = bytes_of(row.get_ref(COLUMN_CONTENT_TYPE).ok()?);
    text.map(copy).map(ContentType::new).transpose().ok()
}

/// Parses the row's record, or returns `None` if it is malformed or fails its checksum.
pub(crate) fn parse_verified(
    row: &Row<'_>,
    key: &Key,
    mut copy: impl FnMut(&[u8]) -> Bytes,
) -> Option<IntactRow> {
    let int = |column| row.get_ref(column).ok()?.as_i64_or_null().ok()?;
    let blob = |column| row.get_ref(column).ok().and_then(bytes_of);

    let (version, checksum) = version_and_checksum(row)?;
    let written = int(COLUMN_WRITTEN).map_or(version.hlc, |hlc| Hlc(hlc as u64));

    let large = int(COLUMN_LARGE_VALUE_ID);
    let value = if large.is_some() { Some(blob(COLUMN_LARGE_VALUE)?) } else { blob(COLUMN_VALUE) };
    let content = match value {
        None => Content::Tombstone,
        Some(bytes) => Content::Value {
            bytes: copy(bytes),
            content_type: content_type(row, copy)?,
            expires_at_ms: int(COLUMN_EXPIRES_AT).map(|ms| ms as u64),
        },
    };

    let record = Record { version, written, content, checksum };
    record.is_intact(key).then_some(IntactRow { record, large_value_id: large })
}

/// Returns a key's stored version and checksum without reading its large value.
pub(crate) fn unverified_version(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<(Version, u64)>> {
    let mut select = conn.prepare_cached(SELECT_METADATA)?;
    let found =
        select.query_row(params![slot.0, key.as_bytes()], |row| Ok(version_and_checksum(row)));
    Ok(found.optional()?.flatten())
}

/// Returns the unverified length of a record's large value without reading it, or 0 if it has none.
pub(crate) fn large_value_len(conn: &Connection, slot: Slot, key: &Key) -> usize {
    conn.prepare_cached("SELECT large_bytes FROM records WHERE slot = ?1 AND key = ?2")
        .and_then(|mut select| {
            select.query_row(params![slot.0, key.as_bytes()], |row| row.get::<_, u32>(0))
        })
        .map_or(0, |bytes| bytes as usize)
}

/// If the record has a large value, returns its unverified summary without reading the value.
pub(crate) fn summary_if_large(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    now: Hlc,
) -> Option<RecordSummary> {
    let mut select = conn.prepare_cached(SELECT_METADATA).ok()?;
    let info = select.query_row(params![slot.0, key.as_bytes()], |row| {
        read_info(row, key, Bytes::copy_from_slice)
    });
    let Ok(RowInfo::MetadataOnly(info)) = info else { return None };

    let RecordInfo { version, written, tombstone, checksum, expires_at_ms, .. } = info;
    let live = expires_at_ms.is_none_or(|at| at > now.ms());
    Some(RecordSummary { version, written, live, tombstone, checksum })
}

/// The columns of a record that is about to be written.
pub(crate) struct RecordColumns<'a> {
    record: &'a Record,
    content_type: Option<&'a [u8]>,
    expires_at_ms: Option<i64>,
    inline_value: Option<&'a [u8]>,
    /// The ID of the value's row in `large_values`.
    pub(crate) large_value_id: Option<i64>,
    large_bytes: Option<i64>,
}

impl<'a> RecordColumns<'a> {
    /// Splits a record into its columns and its large value, if any. The value's ID is left unset.
    fn from_record(key: &Key, record: &'a Record) -> (Self, Option<&'a [u8]>) {
        let mut columns = Self {
            record,
            content_type: None,
            expires_at_ms: None,
            inline_value: None,
            large_value_id: None,
            large_bytes: None,
        };

        let mut large_value = None;
        if let Content::Value { bytes, content_type, expires_at_ms } = &record.content {
            columns.content_type = content_type.as_ref().map(|c| &c.bytes()[..]);
            columns.expires_at_ms = expires_at_ms.map(|ms| ms as i64);
            let size = key.as_bytes().len() + record.content_bytes();
            if size <= INLINE_BYTES_MAX {
                columns.inline_value = Some(&bytes[..]);
            } else {
                large_value = Some(&bytes[..]);
            }
        }

        columns.large_bytes = large_value.map(|value| value.len() as i64);
        (columns, large_value)
    }

    /// Returns the columns for a record whose large value is already stored under this ID.
    pub(crate) fn with_large_value(key: &Key, record: &'a Record, id: i64) -> Self {
        Self { large_value_id: Some(id), ..Self::from_record(key, record).0 }
    }

    /// Stores the record's large value, if it has one, and returns the columns for its row. The
    /// `old` large value is either overwritten or deleted.
    pub(crate) fn store_value(
        conn: &Connection,
        key: &Key,
        record: &'a Record,
        old: Option<i64>,
    ) -> rusqlite::Result<Self> {
        let (mut columns, large_value) = Self::from_record(key, record);
        columns.large_value_id = match (large_value, old) {
            (None, None) => None,
            (None, Some(id)) => {
                delete_large_value(conn, id)?;
                None
            }
            (Some(value), _) if value.len() >= HUGE_VALUE_BYTES_MIN => {
                Some(write_value_as_blob(conn, old, value)?)
            }
            (Some(value), Some(id)) => {
                conn.prepare_cached("REPLACE INTO large_values VALUES (?1, ?2)")?
                    .execute(params![id, value])?;
                Some(id)
            }
            (Some(value), None) => Some(
                conn.prepare_cached("INSERT INTO large_values (value) VALUES (?1)")?
                    .insert(params![value])?,
            ),
        };
        Ok(columns)
    }

    /// Executes a [`put_record`] statement, binding `leading_params` first and then these columns.
    pub(crate) fn put(
        &self,
        put: &mut CachedStatement<'_>,
        leading_params: &[&dyn ToSql],
    ) -> rusqlite::Result<()> {
        let Record { version, written, checksum, .. } = self.record;
        let record = params![
            version.hlc.0 as i64,
            version.writer.0,
            version.rmw,
            (*written != version.hlc).then_some(written.0 as i64),
            self.expires_at_ms,
            *checksum as i64,
            self.content_type,
            self.inline_value,
            self.large_value_id,
            self.large_bytes,
        ];
        put.execute(params_from_iter(leading_params.iter().chain(record))).map(drop)
    }
}

/// Stores a value under this ID or a new one. Uses blob I/O, because SQLite would copy a bound
/// parameter twice.
fn write_value_as_blob(conn: &Connection, id: Option<i64>, value: &[u8]) -> rusqlite::Result<i64> {
    let mut put = conn.prepare_cached("REPLACE INTO large_values VALUES (?1, zeroblob(?2))")?;
    let id = put.insert(params![id, value.len() as i64])?;

    let mut blob = conn.blob_open(rusqlite::MAIN_DB, c"large_values", c"value", id, false)?;
    blob.write_at(value, 0)?;
    blob.close().map(|()| id)
}

pub(crate) fn delete_large_value(conn: &Connection, id: i64) -> rusqlite::Result<()> {
    conn.prepare_cached("DELETE FROM large_values WHERE id = ?1")?.execute([id])?;
    Ok(())
}

pub(crate) fn read_key(
    row: &Row<'_>,
    column: usize,
    copy: impl FnOnce(&[u8]) -> Bytes,
) -> Option<Key> {
    let bytes = row.get_ref(column).ok()?.as_blob().ok()?;
    Key::new(copy(bytes)).ok()
}
