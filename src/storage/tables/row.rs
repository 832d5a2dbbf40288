//! How a record is stored in a row of `records`, `hints` or `registers`.
//!
//! Invariants:
//! - Every row is verified when it is read. If the columns do not match the checksum, the row is
//!   *damaged*. None of its columns is trusted then, least of all its pointer to a large value.
//! - The totals count each row by its raw columns alone, damaged or not, and always
//!   in the same way.

use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use a3_types::{
    Content, ContentType, Hlc, Key, NodeNum, Record, RecordInfo, RecordSummary, Slot, Version,
    Writer,
};
use rusqlite::types::ValueRef;
use rusqlite::{
    CachedStatement, Connection, OptionalExtension, Row, ToSql, params, params_from_iter,
};

use crate::tables::slot_count::RowSize;

/// Key, content type and value are stored in the row itself up to this many bytes together. A
/// larger value has its own row in `large_values`. See docs/internals/09-storage.md.
pub(crate) const INLINE_BYTES_MAX: usize = 512;

/// Selects the columns that [`LoadedRow::of`] reads, with `$large` as the large value. The rest of
/// the query follows them. `r` is the row of the record.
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
/// Selects records with their large values, which are in `l`.
macro_rules! select_records {
    ($rest:literal) => {
        select_columns!("l.value", $rest)
    };
}
/// Selects records with their values up to 64 KiB. `tables::record` reads the others.
macro_rules! select_unless_large {
    ($rest:literal) => {
        select_columns!("CASE WHEN r.large_bytes > 65536 THEN NULL ELSE l.value END", $rest)
    };
}
/// Selects records without their large values.
macro_rules! select_outlines {
    ($rest:literal) => {
        select_columns!("NULL", $rest)
    };
}

pub(crate) const SELECT_RECORD: &str = select_records!(
    " FROM records r LEFT JOIN large_values l ON l.id = r.large WHERE r.slot = ?1 AND r.key = ?2"
);
/// Like [`SELECT_RECORD`], without a value over 64 KiB.
pub(crate) const SELECT_UNLESS_LARGE: &str = select_unless_large!(
    ", l.id FROM records r LEFT JOIN large_values l ON l.id = r.large WHERE r.slot = ?1 AND r.key = ?2"
);
const SELECT_OUTLINE: &str = select_outlines!(" FROM records r WHERE r.slot = ?1 AND r.key = ?2");
/// Rows after a place, across slots, without large values. A row is complete if
/// [`COLUMN_LARGE`] is NULL.
pub(crate) const WALK_OUTLINES: &str = select_outlines!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) > (?1, ?2) ORDER BY r.slot, r.key"
);
/// Like [`WALK_OUTLINES`], but including the row at the place itself.
pub(crate) const SCAN_OUTLINES: &str = select_outlines!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) >= (?1, ?2) ORDER BY r.slot, r.key"
);
/// A slot's tombstones from the list of tombstones, after a place in it and up to a time. The query
/// walks the list, not the rows.
pub(crate) const LISTED_TOMBSTONES: &str = select_outlines!(
    ", t.key, t.written FROM tombstones t CROSS JOIN records r ON r.slot = t.slot AND r.key = t.key \
     WHERE t.slot = ?1 AND (t.written, t.key) > (?2, ?3) AND t.written <= ?4 \
     AND r.value IS NULL AND r.large IS NULL ORDER BY t.written, t.key LIMIT ?5"
);
/// The last row before a place. [`OUTLINE_AFTER`] is the first one after it.
pub(crate) const OUTLINE_BEFORE: &str = select_outlines!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) < (?1, ?2) ORDER BY r.slot DESC, r.key DESC LIMIT 1"
);
pub(crate) const OUTLINE_AFTER: &str = select_outlines!(
    ", r.key, r.slot FROM records r WHERE (r.slot, r.key) > (?1, ?2) ORDER BY r.slot, r.key LIMIT 1"
);
/// All records in the order of slots and keys, and all hints, with their large values.
pub(crate) const ALL_RECORDS: &str = select_records!(
    ", r.key, r.slot FROM records r LEFT JOIN large_values l ON l.id = r.large ORDER BY r.slot, r.key"
);
/// The records of a slot, forwards and backwards.
pub(crate) const SLOT_FROM_BOTH_ENDS: [&str; 2] = [
    select_records!(
        ", r.key FROM records r LEFT JOIN large_values l ON l.id = r.large WHERE r.slot = ?1 ORDER BY r.key"
    ),
    select_records!(
        ", r.key FROM records r LEFT JOIN large_values l ON l.id = r.large WHERE r.slot = ?1 ORDER BY r.key DESC"
    ),
];
pub(crate) const ALL_HINTS: &str =
    select_records!(", r.key, r.slot FROM hints r LEFT JOIN large_values l ON l.id = r.large");
pub(crate) const SELECT_HINT: &str = select_records!(
    ", r.counted, r.kept_at_ms FROM hints r LEFT JOIN large_values l ON l.id = r.large \
     WHERE r.target = ?1 AND r.slot = ?2 AND r.key = ?3"
);
pub(crate) const SCAN_HINTS: &str = select_records!(
    ", r.counted, r.kept_at_ms, r.slot, r.key FROM hints r LEFT JOIN large_values l ON l.id = r.large \
     WHERE r.target = ?1 AND (r.slot, r.key) > (?2, ?3) ORDER BY r.slot, r.key"
);
/// The hints of one node and slot from a key on, without large values.
pub(crate) const SCAN_HINT_OUTLINES: &str = select_outlines!(
    ", r.key FROM hints r WHERE r.target = ?1 AND r.slot = ?2 AND r.key >= ?3 ORDER BY r.key LIMIT ?4"
);
/// The number, age and bytes of the hints by target. The bytes are those of [`weight`].
pub(crate) const HINT_TOTALS: &str = "SELECT target, count(*), min(kept_at_ms), \
     sum(length(key) + ifnull(length(content_type), 0) + ifnull(length(value), ifnull(large_bytes, 0))) \
     FROM hints GROUP BY target";
/// The record that a key's register accepted.
pub(crate) const SELECT_ACCEPTED: &str = select_unless_large!(
    ", l.id FROM registers r LEFT JOIN large_values l ON l.id = r.large WHERE r.slot = ?1 AND r.key = ?2"
);
/// The first column after those of a record.
pub(crate) const AFTER_RECORD: usize = 11;
/// The column with the pointer to a large value.
pub(crate) const COLUMN_LARGE: usize = 8;

/// Puts a row with a record. `$columns` are the other columns of the table, and come first.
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

/// The table has no secondary indexes, so `REPLACE` is one insertion into its B-tree,
/// with or without an old row.
pub(crate) const PUT_RECORD: &str = put_record!("records", "slot, key", "?1, ?2");
pub(crate) const PUT_HINT: &str =
    put_record!("hints", "target, slot, key, counted, kept_at_ms", "?1, ?2, ?3, ?4, ?5");

pub(crate) struct LoadedRow {
    pub(crate) weight: RowSize,
    /// The version in the columns, even of a damaged row.
    pub(crate) raw_version: Option<Version>,
    /// `None` if the row is damaged.
    pub(crate) stored: Option<IntactRow>,
}

/// A row whose checksum is correct.
pub(crate) struct IntactRow {
    pub(crate) record: Record,
    /// The id of its row in `large_values`.
    pub(crate) large: Option<i64>,
}

impl LoadedRow {
    /// Reads the columns of `select_columns`, which come first in the row.
    pub(crate) fn of(row: &Row<'_>, key: &Key) -> rusqlite::Result<Self> {
        let weight = weight(row, key.as_bytes())?;
        let stored = columns(row).filter(|stored| stored.record.is_intact(key));
        Ok(Self {
            weight,
            raw_version: version_and_checksum(row).map(|(version, _)| version),
            stored,
        })
    }

    /// Returns the record, unless the row is damaged.
    pub(crate) fn record(&self) -> Option<&Record> {
        self.stored.as_ref().map(|stored| &stored.record)
    }

    /// Returns the id of the large value, unless the row is damaged.
    pub(crate) fn large(&self) -> Option<i64> {
        self.stored.as_ref().and_then(|stored| stored.large)
    }
}

/// Returns what the row adds to the totals.
pub(crate) fn weight(row: &Row<'_>, key: &[u8]) -> rusqlite::Result<RowSize> {
    let content_type = row.get_ref(6)?;
    let value = row.get_ref(7)?;
    let large = row.get_ref(COLUMN_LARGE)?;
    let value_bytes = match value {
        ValueRef::Null => row.get_ref(9)?.as_i64().map_or(0, |n| n.max(0) as u64),
        value => bytes_of(value).map_or(0, |b| b.len() as u64),
    };
    let bytes =
        key.len() as u64 + bytes_of(content_type).map_or(0, |b| b.len() as u64) + value_bytes;
    let tombstone = matches!((value, large), (ValueRef::Null, ValueRef::Null));
    Ok(RowSize { tombstone, bytes })
}

/// Returns the version and checksum in the columns, unverified. Returns `None` if they are invalid.
pub(crate) fn version_and_checksum(row: &Row<'_>) -> Option<(Version, u64)> {
    let int = |column| row.get_ref(column).ok()?.as_i64().ok();
    let writer = Writer(u32::try_from(int(1)?).ok()?);
    let version = Version { hlc: Hlc(int(0)? as u64), writer, rmw: u32::try_from(int(2)?).ok()? };
    Some((version, int(5)? as u64))
}

/// A row that was read without its large value.
pub(crate) enum RowInfo {
    Whole(Record),
    /// The value is in `large_values` and was not verified.
    Part(RecordInfo),
    Damaged,
}

/// Reads a row whose large value was not selected.
pub(crate) fn read_info(row: &Row<'_>, key: &Key) -> rusqlite::Result<RowInfo> {
    if row.get_ref(COLUMN_LARGE)? == ValueRef::Null {
        return Ok(LoadedRow::of(row, key)?
            .stored
            .map_or(RowInfo::Damaged, |stored| RowInfo::Whole(stored.record)));
    }
    let int = |column| row.get_ref(column).ok()?.as_i64_or_null().ok();
    let part = || {
        let (version, checksum) = version_and_checksum(row)?;
        let content_type = content_type(row)?;
        let (expires_at_ms, bytes) = (int(4)?.map(|ms| ms as u64), int(9)?? as u64);
        let written = int(3)?.map_or(version.hlc, |written| Hlc(written as u64));
        Some(RecordInfo {
            version,
            written,
            tombstone: false,
            checksum,
            bytes,
            content_type,
            expires_at_ms,
            value: None,
        })
    };
    Ok(part().map_or(RowInfo::Damaged, RowInfo::Part))
}

/// Whether a row has neither a small nor a large value. The row is not verified.
pub(crate) fn is_tombstone(row: &Row<'_>) -> rusqlite::Result<bool> {
    Ok(row.get_ref(7)? == ValueRef::Null && row.get_ref(COLUMN_LARGE)? == ValueRef::Null)
}

pub(crate) fn bytes_of(value: ValueRef<'_>) -> Option<&[u8]> {
    value.as_bytes_or_null().ok().flatten()
}

/// Returns `None` for bytes that are no content type.
fn content_type(row: &Row<'_>) -> Option<Option<ContentType>> {
    bytes_of(row.get_ref(6).ok()?).map(|text| ContentType::new(text.to_vec())).transpose().ok()
}

/// Returns the record in the columns, unverified. Returns `None` if they are invalid.
fn columns(row: &Row<'_>) -> Option<IntactRow> {
    let int = |column| row.get_ref(column).ok()?.as_i64_or_null().ok()?;
    let blob = |column| row.get_ref(column).ok().and_then(bytes_of);
    let (version, checksum) = version_and_checksum(row)?;
    let written = int(3).map_or(version.hlc, |ms| Hlc(ms as u64));
    let large = int(COLUMN_LARGE);
    let value = if large.is_some() { Some(blob(10)?) } else { blob(7) };
    let content = match value {
        None => Content::Tombstone,
        Some(bytes) => Content::Value {
            bytes: bytes.to_vec().into(),
            content_type: content_type(row)?,
            expires_at_ms: int(4).map(|ms| ms as u64),
        },
    };
    Some(IntactRow { record: Record { version, written, content, checksum }, large })
}

/// Returns the version and the checksum in the row of a key, without reading a large value.
pub(crate) fn unverified_version(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<(Version, u64)>> {
    let mut select = conn.prepare_cached(SELECT_OUTLINE)?;
    let found =
        select.query_row(params![slot.0, key.as_bytes()], |row| Ok(version_and_checksum(row)));
    Ok(found.optional()?.flatten())
}

/// Returns the length of a record's large value without reading it, or 0. It is not verified.
pub(crate) fn large_bytes(conn: &Connection, slot: Slot, key: &Key) -> usize {
    conn.prepare_cached("SELECT large_bytes FROM records WHERE slot = ?1 AND key = ?2")
        .and_then(|mut select| {
            select.query_row(params![slot.0, key.as_bytes()], |row| row.get::<_, u32>(0))
        })
        .map_or(0, |bytes| bytes as usize)
}

/// Returns the summary of a record with a large value, without reading that. It is not verified.
pub(crate) fn summary_if_large(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    now: Hlc,
) -> Option<RecordSummary> {
    let mut select = conn.prepare_cached(SELECT_OUTLINE).ok()?;
    let info = select.query_row(params![slot.0, key.as_bytes()], |row| read_info(row, key));
    let Ok(RowInfo::Part(info)) = info else { return None };
    let RecordInfo { version, written, tombstone, checksum, expires_at_ms, .. } = info;
    let live = expires_at_ms.is_none_or(|at| at > now.ms());
    Some(RecordSummary { version, written, live, tombstone, checksum })
}

/// A hint, with the columns that only hints have.
pub(crate) struct LoadedHint {
    pub(crate) row: LoadedRow,
    pub(crate) counted: bool,
    pub(crate) kept_at_ms: u64,
}

impl LoadedHint {
    pub(crate) fn of(row: &Row<'_>, key: &Key) -> rusqlite::Result<Self> {
        Ok(Self {
            row: LoadedRow::of(row, key)?,
            counted: row.get_ref(AFTER_RECORD)?.as_i64().is_ok_and(|n| n != 0),
            kept_at_ms: row.get_ref(AFTER_RECORD + 1)?.as_i64().map_or(0, |ms| ms as u64),
        })
    }
}

pub(crate) fn load_hint(
    select: &mut CachedStatement<'_>,
    target: NodeNum,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedHint>> {
    select
        .query_row(params![target.0, slot.0, key.as_bytes()], |row| LoadedHint::of(row, key))
        .optional()
}

/// The columns of a record that is about to be written.
pub(crate) struct RecordColumns<'a> {
    record: &'a Record,
    content_type: Option<&'a [u8]>,
    expires_at_ms: Option<i64>,
    inline: Option<&'a [u8]>,
    /// The id of the value's row in `large_values`.
    pub(crate) large: Option<i64>,
    large_bytes: Option<i64>,
}

impl<'a> RecordColumns<'a> {
    /// Returns the columns of a record without the id of its large value, and that value.
    fn of(key: &Key, record: &'a Record) -> (Self, Option<&'a [u8]>) {
        let mut columns = Self {
            record,
            content_type: None,
            expires_at_ms: None,
            inline: None,
            large: None,
            large_bytes: None,
        };
        let mut large_value = None;
        if let Content::Value { bytes, content_type, expires_at_ms } = &record.content {
            columns.content_type = content_type.as_ref().map(|c| &c.bytes()[..]);
            columns.expires_at_ms = expires_at_ms.map(|ms| ms as i64);
            let size = key.as_bytes().len() + record.content_bytes();
            if size <= INLINE_BYTES_MAX {
                columns.inline = Some(&bytes[..]);
            } else {
                large_value = Some(&bytes[..]);
            }
        }
        columns.large_bytes = large_value.map(|value| value.len() as i64);
        (columns, large_value)
    }

    /// Returns the columns of a record whose large value is stored under this id already.
    pub(crate) fn with_large(key: &Key, record: &'a Record, id: i64) -> Self {
        Self { large: Some(id), ..Self::of(key, record).0 }
    }

    /// Returns the columns of a record. Writes a large value first, over the `old` one. Without a
    /// large value, the old one is deleted.
    pub(crate) fn place(
        conn: &Connection,
        key: &Key,
        record: &'a Record,
        old: Option<i64>,
    ) -> rusqlite::Result<Self> {
        let (mut columns, large_value) = Self::of(key, record);
        columns.large = match (large_value, old) {
            (None, None) => None,
            (None, Some(id)) => {
                forget_large(conn, id)?;
                None
            }
            (Some(value), _) if value.len() >= HUGE_VALUE_BYTES_MIN => {
                Some(put_huge(conn, old, value)?)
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

    /// Executes a statement of [`put_record`] with the `others` and these columns.
    pub(crate) fn put(
        &self,
        put: &mut CachedStatement<'_>,
        others: &[&dyn ToSql],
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
            self.inline,
            self.large,
            self.large_bytes,
        ];
        put.execute(params_from_iter(others.iter().chain(record))).map(drop)
    }
}

/// Stores a value under this id or a new one. As a parameter, SQLite would copy it twice.
fn put_huge(conn: &Connection, id: Option<i64>, value: &[u8]) -> rusqlite::Result<i64> {
    let mut put = conn.prepare_cached("REPLACE INTO large_values VALUES (?1, zeroblob(?2))")?;
    let id = put.insert(params![id, value.len() as i64])?;
    let mut blob = conn.blob_open(rusqlite::MAIN_DB, c"large_values", c"value", id, false)?;
    blob.write_at(value, 0)?;
    blob.close().map(|()| id)
}

pub(crate) fn forget_large(conn: &Connection, id: i64) -> rusqlite::Result<()> {
    conn.prepare_cached("DELETE FROM large_values WHERE id = ?1")?.execute([id])?;
    Ok(())
}

pub(crate) fn key_of(row: &Row<'_>, column: usize) -> Option<Key> {
    let bytes = row.get_ref(column).ok()?.as_blob().ok()?;
    Key::new(bytes.to_vec()).ok()
}
