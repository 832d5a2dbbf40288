//! The `results` table, which stores the results of writes with idempotency keys (see
//! `protocol::register::results`). It is the overflow area for [`crate::index::result_log`], and
//! both use the encoding defined here.
//!
//! A result is encoded in little-endian order: the hashes of the idempotency key and the request
//! (16 bytes each), the kind of answer (1) and the version (8, 4, 4). If [`FLAG_HAS_EXPIRY`] is set
//! in the kind byte, the expiry time follows (8). If [`FLAG_HAS_NUMBER`] is set, the answer's
//! number comes last (8).
//!
//! A prepare that asks for a damaged result is rejected until that result expires. A slot transfer
//! skips damaged results, because moving the slot matters more than one result.

use a3_types::{
    Hlc, IdempotencyId, IdempotencyRecord, IdempotentResult, ResultId, Slot, StoredResult, Version,
    WriterId,
};
use bytes::{Buf, BufMut};
use rusqlite::{Connection, OptionalExtension as _, Row, params};
use xxhash_rust::xxh3::Xxh3Default;

const FLAG_HAS_EXPIRY: u8 = 0x80;
const FLAG_HAS_NUMBER: u8 = 0x40;

const SELECT_RESULT: &str = "SELECT id, result, checksum FROM results WHERE slot = ?1 AND id = ?2";
const SELECT_PAGE: &str =
    "SELECT id, result, checksum FROM results WHERE slot = ?1 AND id > ?2 ORDER BY id";
pub(crate) const INSERT_RESULT: &str =
    "INSERT INTO results VALUES (?1, ?2, ?3, ?4, ?5) ON CONFLICT DO NOTHING";
/// An `Idempotency-Key` can be reused after it expires, in which case the later result wins.
pub(crate) const UPDATE_RESULT: &str = "UPDATE results SET until_ms = ?3, result = ?4, \
     checksum = ?5 WHERE slot = ?1 AND id = ?2 AND until_ms < ?3";
const SELECT_ANY_EXPIRED: &str = "SELECT EXISTS (SELECT 1 FROM results WHERE until_ms <= ?1)";
pub(crate) const DELETE_EXPIRED: &str = "DELETE FROM results WHERE (slot, id) IN \
     (SELECT slot, id FROM results WHERE until_ms <= ?1 ORDER BY until_ms LIMIT ?2)";

pub(crate) fn count(conn: &Connection) -> rusqlite::Result<i64> {
    conn.query_row("SELECT count(*) FROM results", [], |row| row.get(0))
}

pub(crate) fn has_expired_results(conn: &Connection, now: Hlc) -> rusqlite::Result<bool> {
    conn.prepare_cached(SELECT_ANY_EXPIRED)?.query_row([now.ms() as i64], |row| row.get(0))
}

/// Returns up to `limit` of the slot's intact results, sorted by ID.
pub(crate) fn read_page(
    conn: &Connection,
    slot: Slot,
    after: Option<ResultId>,
    limit: usize,
) -> rusqlite::Result<Vec<StoredResult>> {
    let after = after.map_or_else(Vec::new, |id| id.0.to_be_bytes().to_vec());
    let mut select = conn.prepare_cached(SELECT_PAGE)?;
    let rows = select.query_map(params![slot.0, after], |row| Ok(read_verified(slot, row)))?;
    rows.filter_map(Result::transpose).take(limit).collect()
}

/// Returns `None` if no row has this ID, and `Some(None)` if the row is damaged.
pub(crate) fn find(
    conn: &Connection,
    slot: Slot,
    id: ResultId,
) -> rusqlite::Result<Option<Option<StoredResult>>> {
    let mut select = conn.prepare_cached(SELECT_RESULT)?;
    select
        .query_row(params![slot.0, id.0.to_be_bytes()], |row| Ok(read_verified(slot, row)))
        .optional()
}

/// Returns `None` if the row is damaged.
pub(crate) fn read_verified(slot: Slot, row: &Row<'_>) -> Option<StoredResult> {
    let id = row.get(0).ok()?;
    let mut bytes = row.get_ref(1).ok()?.as_blob().ok()?;
    if row.get::<_, i64>(2).ok()? != checksum(slot, &id, bytes) {
        return None;
    }

    Some((ResultId(u128::from_be_bytes(id)), decode(&mut bytes)?))
}

pub(crate) fn checksum(slot: Slot, id: &[u8; 16], result: &[u8]) -> i64 {
    let mut hash = Xxh3Default::new();
    for part in [&[slot.0][..], id, result] {
        hash.update(part);
    }
    hash.digest() as i64
}

pub(crate) fn encode(result: &IdempotencyRecord, bytes: &mut Vec<u8>) {
    let IdempotencyRecord { request, answer, version, until_ms } = *result;
    let (kind, number) = answer.into_parts();

    bytes.put_u128_le(request.key);
    bytes.put_u128_le(request.request);
    let bit = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
    bytes.put_u8(kind | bit(FLAG_HAS_EXPIRY, until_ms > 0) | bit(FLAG_HAS_NUMBER, number != 0));
    bytes.put_u64_le(version.hlc.0);
    bytes.put_u32_le(version.writer.0);
    bytes.put_u32_le(version.rmw);

    if until_ms > 0 {
        bytes.put_u64_le(until_ms);
    }
    if number != 0 {
        bytes.put_i64_le(number);
    }
}

/// Decodes one result and advances `bytes` past it. Returns `None` if the bytes are malformed.
pub(crate) fn decode(bytes: &mut &[u8]) -> Option<IdempotencyRecord> {
    let request = IdempotencyId {
        key: bytes.try_get_u128_le().ok()?,
        request: bytes.try_get_u128_le().ok()?,
    };
    let kind = bytes.try_get_u8().ok()?;
    let version = Version {
        hlc: Hlc(bytes.try_get_u64_le().ok()?),
        writer: WriterId(bytes.try_get_u32_le().ok()?),
        rmw: bytes.try_get_u32_le().ok()?,
    };

    let until_ms = if kind & FLAG_HAS_EXPIRY == 0 { 0 } else { bytes.try_get_u64_le().ok()? };
    let number = if kind & FLAG_HAS_NUMBER == 0 { 0 } else { bytes.try_get_i64_le().ok()? };

    let answer = IdempotentResult::from_parts(kind & !(FLAG_HAS_EXPIRY | FLAG_HAS_NUMBER), number)?;
    Some(IdempotencyRecord { request, answer, version, until_ms })
}
