//! How a key's Paxos register is stored: its promise and its accepted state.
//!
//! Why the table is laid out this way:
//! - The promise and the accepted state share *one row*, since every prepare needs both. As with a
//!   record, a small value is stored inline and a large one in `large_values`. A promise therefore
//!   rewrites less than half a page, and never a large value.
//! - The table is separate from `records`, so plain reads never touch it. A write only looks here
//!   for a copy of the value that it makes redundant (`engine::register_copies`).
//! - The *head checksum* (column `seal`) is an xxh3-64 hash of the slot, key, promise, accepted
//!   ballot, `state`, record checksum and large-value pointer. The record checksum in turn covers
//!   the record's other columns. A promise can thus be verified without reading the value, and the
//!   pointer is trusted only if the head checksum matches.
//! - The *key checksum* (column `place`) covers only the slot and key. It identifies the row's
//!   owner even if the rest of the row is damaged.
//!
//! `state` holds the operation ID (16 bytes, little-endian) followed by the results, oldest first,
//! in the encoding of [`results`]. Changing this layout requires a migration.
//!
//! Invariants:
//! - A damaged row is an error, so a lost promise is never mistaken for no promise.
//! - A key without a row counts as new only if a checksum proves that both neighboring rows belong
//!   to other keys. A row with a damaged key stays at its old position, so a search for the
//!   original key ends next to it.
//! - Storing a new accepted state removes the previous state's large value.

use a3_types::{
    Accepted, Ballot, Hlc, IdempotencyHistory, Key, OpId, Record, Register, Slot, WriterId,
};
use bytes::{Buf, BufMut};
use rusqlite::{Connection, OptionalExtension, Row, params};
use smallvec::SmallVec;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::row::{self, LoadedRow, RecordColumns};
use super::{record, results};

/// Builds a query that selects the columns for [`RegisterHead::from_row`], followed by `$rest`.
macro_rules! select_heads {
    ($rest:literal) => {
        concat!(
            "SELECT slot, key, promised_hlc, promised_writer, ballot_hlc, ballot_writer, state, \
             seal, checksum, large, place",
            $rest
        )
    };
}

const SELECT_HEAD: &str = select_heads!(" FROM registers WHERE slot = ?1 AND key = ?2");
const SELECT_PREVIOUS_HEAD: &str = select_heads!(
    " FROM registers WHERE (slot, key) < (?1, ?2) ORDER BY slot DESC, key DESC LIMIT 1"
);
const SELECT_NEXT_HEAD: &str =
    select_heads!(" FROM registers WHERE (slot, key) > (?1, ?2) ORDER BY slot, key LIMIT 1");
pub(crate) const SCAN_HEADS: &str =
    select_heads!(" FROM registers WHERE slot = ?1 AND key > ?2 ORDER BY key LIMIT ?3");
/// Selects the registers after a given slot and key, continuing into later slots. Also selects the
/// length of each register's large value.
pub(crate) const SCAN_HEADS_ACROSS_SLOTS: &str =
    select_heads!(", large_bytes FROM registers WHERE (slot, key) > (?1, ?2) ORDER BY slot, key");
/// The index of the first extra column in [`SCAN_HEADS_ACROSS_SLOTS`].
pub(crate) const HEAD_COLUMN_COUNT: usize = 11;
/// The row limit for one [`SCAN_HEADS`] query. Reading this many rows takes a few milliseconds.
pub(crate) const SCAN_ROWS_MAX: usize = 2048;
const PUT_PROMISE: &str = "INSERT INTO registers \
    (slot, key, promised_hlc, promised_writer, seal, place) VALUES (?1, ?2, ?3, ?4, ?5, ?6) \
     ON CONFLICT DO UPDATE SET promised_hlc = ?3, promised_writer = ?4, seal = ?5, place = ?6";
const PUT_ACCEPTED: &str = row::put_record!(
    "registers",
    "slot, key, promised_hlc, promised_writer, ballot_hlc, ballot_writer, state, seal, place",
    "?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9"
);
/// Stores a register whose accepted Paxos state says that the key does not exist.
const PUT_ACCEPTED_WITHOUT_RECORD: &str = "REPLACE INTO registers \
     (slot, key, promised_hlc, promised_writer, ballot_hlc, ballot_writer, state, seal, place) \
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";

const INVALID_STATE: &str = "invalid register state";

/// Why a register cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegisterReadError {
    /// Describes which part of the register is damaged.
    #[error("{0}")]
    Damaged(&'static str),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

/// Writes a key's Paxos register with a newly accepted state. The stored promise is the higher of
/// `promised` and the accepted ballot.
pub(crate) fn put_accepted(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    accepted: &Accepted,
    promised: Ballot,
    previous: Option<AcceptedRow>,
) -> rusqlite::Result<()> {
    let Accepted { ballot, op, record, recent } = accepted;
    let old_large_id = previous.and_then(|state| state.large_value_id);
    let columns = record
        .as_ref()
        .map(|record| RecordColumns::store_value(conn, key, record, old_large_id))
        .transpose()?;
    if record.is_none()
        && let Some(id) = old_large_id
    {
        row::delete_large_value(conn, id)?;
    }

    let state = AcceptedRow {
        ballot: *ballot,
        bytes: encode(*op, recent),
        checksum: record.as_ref().map(|record| record.checksum),
        large_value_id: columns.as_ref().and_then(|columns| columns.large_value_id),
    };
    let promised = promised.max(*ballot);
    let head = params![
        slot.0,
        key.as_bytes(),
        promised.hlc.0 as i64,
        promised.writer.0,
        ballot.hlc.0 as i64,
        ballot.writer.0,
        state.bytes,
        head_checksum(slot.0.into(), key.as_bytes(), promised, Some(&state)) as i64,
        key_checksum(slot.0.into(), key.as_bytes()) as i64,
    ];

    match columns {
        Some(columns) => columns.put(&mut conn.prepare_cached(PUT_ACCEPTED)?, head),
        None => conn.prepare_cached(PUT_ACCEPTED_WITHOUT_RECORD)?.execute(head).map(drop),
    }
}

/// Returns the metadata of the key's register, or `None` if no row is found. The lookup misses a
/// row whose key is damaged, so use [`load_head`] to be sure that no register exists.
pub(crate) fn find_head(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<Option<RegisterHead>, RegisterReadError> {
    let mut select = conn.prepare_cached(SELECT_HEAD)?;
    let found =
        select.query_row(params![slot.0, key.as_bytes()], |row| Ok(RegisterHead::from_row(row)));
    let damaged = RegisterReadError::Damaged("register checksum mismatch");
    found.optional()?.map(|head| head.ok_or(damaged)).transpose()
}

/// Returns the metadata of the key's register, or the default if the key definitely has no
/// register.
pub(crate) fn load_head(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<RegisterHead, RegisterReadError> {
    if let Some(head) = find_head(conn, slot, key)? {
        return Ok(head);
    }

    let primary_key = params![slot.0, key.as_bytes()];
    for neighbor_query in [SELECT_PREVIOUS_HEAD, SELECT_NEXT_HEAD] {
        let mut select = conn.prepare_cached(neighbor_query)?;
        if select.query_row(primary_key, |row| Ok(has_intact_key(row))).optional()? == Some(false) {
            return Err(RegisterReadError::Damaged(
                "cannot tell whether the key has a register because an adjacent one is damaged",
            ));
        }
    }
    Ok(RegisterHead::default())
}

/// Returns the unverified length of a register's large value, or 0 if it has none.
pub(crate) fn large_value_len(conn: &Connection, slot: Slot, key: &Key) -> rusqlite::Result<u64> {
    let sql = "SELECT large_bytes FROM registers WHERE slot = ?1 AND key = ?2";
    let bytes = conn
        .prepare_cached(sql)?
        .query_row(params![slot.0, key.as_bytes()], |row| Ok(row.get::<_, u32>(0).unwrap_or(0)));
    Ok(bytes.optional()?.unwrap_or(0).into())
}

/// Loads and verifies the record of an accepted state.
pub(crate) fn load_accepted(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    state: &AcceptedRow,
) -> Result<Accepted, RegisterReadError> {
    if state.checksum.is_none() {
        return state.with_record(None);
    }

    let damage = "checksum mismatch in the accepted record";
    let record = intact_record(record::load_accepted(conn, slot, key)?, damage)?
        .ok_or(RegisterReadError::Damaged(damage))?;
    state.with_record(Some(record))
}

/// Returns the register's promise and, if it has an accepted state, the results stored with it.
/// Returns `None` if the key definitely has no register.
pub(crate) fn promise_and_results(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<Option<(Ballot, Option<IdempotencyHistory>)>, RegisterReadError> {
    let RegisterHead { promised_ballot, accepted } = load_head(conn, slot, key)?;
    let results = match accepted {
        Some(state) => {
            let (_, results) =
                decode(&state.bytes).ok_or(RegisterReadError::Damaged(INVALID_STATE))?;
            Some(results)
        }
        None if promised_ballot == Ballot::default() => return Ok(None),
        None => None,
    };
    Ok(Some((promised_ballot, results)))
}

/// Returns the results in the register's accepted state, or none if the register is damaged.
pub(crate) fn recent_results(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<IdempotencyHistory> {
    match promise_and_results(conn, slot, key) {
        Ok(Some((_, Some(results)))) => Ok(results),
        Ok(_) | Err(RegisterReadError::Damaged(_)) => Ok(IdempotencyHistory::NONE),
        Err(RegisterReadError::Sqlite(error)) => Err(error),
    }
}

/// Deletes a key's register and its large value. The register must have been verified, because a
/// damaged pointer could delete another key's value.
pub(crate) fn remove(conn: &Connection, slot: Slot, key: &Key) -> rusqlite::Result<()> {
    let primary_key = params![slot.0, key.as_bytes()];
    conn.prepare_cached(
        "DELETE FROM large_values WHERE id IN \
         (SELECT large FROM registers WHERE slot = ?1 AND key = ?2)",
    )?
    .execute(primary_key)?;
    conn.prepare_cached("DELETE FROM registers WHERE slot = ?1 AND key = ?2")?
        .execute(primary_key)?;
    Ok(())
}

/// Returns a key's register, or `None` if the key definitely has none.
pub(crate) fn read(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<Option<Register>, RegisterReadError> {
    let RegisterHead { promised_ballot: promised, accepted: state } = load_head(conn, slot, key)?;
    let accepted = state.map(|state| load_accepted(conn, slot, key, &state)).transpose()?;
    let register = Register { promised, accepted };
    Ok((register != Register::default()).then_some(register))
}

/// Checks the next chunk of a slot's registers, and adds the raw keys of damaged ones to `lost`. No
/// replica can repair those, since their promises are unknown. Returns the key after which to
/// continue, if any.
pub(crate) fn find_damaged_registers(
    conn: &Connection,
    slot: Slot,
    after: &[u8],
    lost: &mut Vec<Vec<u8>>,
) -> rusqlite::Result<Option<Vec<u8>>> {
    let mut rows_read = 0;
    let mut last_key = Vec::new();
    let mut select = conn.prepare_cached(SCAN_HEADS)?;
    let mut rows = select.query(params![slot.0, after, SCAN_ROWS_MAX as i64])?;

    while let Some(row) = rows.next()? {
        rows_read += 1;
        last_key = row::bytes_of(row.get_ref(1)?).unwrap_or_default().to_vec();
        let intact = match (RegisterHead::from_row(row), Key::new(last_key.clone())) {
            (Some(RegisterHead { accepted: Some(state), .. }), Ok(key)) => {
                match load_accepted(conn, slot, &key, &state) {
                    Ok(_) => true,
                    Err(RegisterReadError::Damaged(_)) => false,
                    Err(RegisterReadError::Sqlite(error)) => return Err(error),
                }
            }
            (head, key) => head.is_some() && key.is_ok(),
        };
        if !intact {
            lost.push(last_key.clone());
        }
    }

    Ok((rows_read == SCAN_ROWS_MAX).then_some(last_key))
}

pub(crate) fn put_promise(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    ballot: Ballot,
    state: Option<&AcceptedRow>,
) -> rusqlite::Result<()> {
    conn.prepare_cached(PUT_PROMISE)?.execute(params![
        slot.0,
        key.as_bytes(),
        ballot.hlc.0 as i64,
        ballot.writer.0,
        head_checksum(slot.0.into(), key.as_bytes(), ballot, state) as i64,
        key_checksum(slot.0.into(), key.as_bytes()) as i64,
    ])?;
    Ok(())
}

/// Extracts the record from an optional row, failing with `damage` if the row is damaged.
pub(crate) fn intact_record(
    found: Option<LoadedRow>,
    damage: &'static str,
) -> Result<Option<Record>, RegisterReadError> {
    let Some(row) = found else { return Ok(None) };
    let intact = row.intact_row.ok_or(RegisterReadError::Damaged(damage))?;
    Ok(Some(intact.record))
}

/// A register's metadata, which is everything except the record's contents. It has its own
/// checksum. The default value stands for a key without a register.
#[derive(Default)]
pub(crate) struct RegisterHead {
    pub(crate) promised_ballot: Ballot,
    pub(crate) accepted: Option<AcceptedRow>,
}

pub(crate) struct AcceptedRow {
    pub(crate) ballot: Ballot,
    /// The `state` column, as produced by [`encode`].
    bytes: Vec<u8>,
    /// The checksum of the record, if the state has one.
    pub(crate) checksum: Option<u64>,
    pub(crate) large_value_id: Option<i64>,
}

impl AcceptedRow {
    pub(crate) fn with_record(
        &self,
        record: Option<Record>,
    ) -> Result<Accepted, RegisterReadError> {
        let (op, recent) = decode(&self.bytes).ok_or(RegisterReadError::Damaged(INVALID_STATE))?;
        Ok(Accepted { ballot: self.ballot, op, record, recent })
    }
}

impl RegisterHead {
    /// Parses a register's metadata from a row. Returns `None` if it is malformed or fails its
    /// checksum.
    pub(crate) fn from_row(row: &Row<'_>) -> Option<Self> {
        let int = |column| row.get_ref(column).ok()?.as_i64_or_null().ok()?;
        let blob = |column| row.get_ref(column).ok()?.as_blob_or_null().ok()?;
        let ballot = |hlc, writer| {
            Some(Ballot {
                hlc: Hlc(int(hlc)? as u64),
                writer: WriterId(u32::try_from(int(writer)?).ok()?),
            })
        };

        let accepted = match blob(6) {
            Some(bytes) => Some(AcceptedRow {
                ballot: ballot(4, 5)?,
                bytes: bytes.to_vec(),
                checksum: int(8).map(|sum| sum as u64),
                large_value_id: int(9),
            }),
            None => None,
        };
        let promised_ballot = ballot(2, 3)?;

        let checksum = head_checksum(int(0)?, blob(1)?, promised_ballot, accepted.as_ref());
        (int(7)? as u64 == checksum).then_some(Self { promised_ballot, accepted })
    }
}

/// Whether the row's slot and key are undamaged. Two of the row's checksums cover these columns,
/// and it is enough for either one to match.
pub(crate) fn has_intact_key(row: &Row<'_>) -> bool {
    key_checksum_matches(row) == Some(true) || RegisterHead::from_row(row).is_some()
}

/// Whether the row's slot and key match their checksum, or `None` if a column has the wrong type.
fn key_checksum_matches(row: &Row<'_>) -> Option<bool> {
    let slot = row.get_ref(0).ok()?.as_i64().ok()?;
    let key = row.get_ref(1).ok()?.as_blob().ok()?;
    let checksum = row.get_ref(10).ok()?.as_i64().ok()?;
    Some(checksum as u64 == key_checksum(slot, key))
}

/// Computes the checksum of a row's slot and key. `slot` is the raw column, because a damaged value
/// may not be a valid [`Slot`].
fn key_checksum(slot: i64, key: &[u8]) -> u64 {
    let mut bytes = SmallVec::<[u8; 128]>::new();
    bytes.extend_from_slice(&slot.to_le_bytes());
    bytes.extend_from_slice(key);
    xxh3_64(&bytes)
}

fn head_checksum(slot: i64, key: &[u8], promised: Ballot, accepted: Option<&AcceptedRow>) -> u64 {
    let mut bytes =
        Vec::with_capacity(64 + key.len() + accepted.map_or(0, |state| state.bytes.len()));
    bytes.put_i64_le(slot);
    bytes.put_u32_le(key.len() as u32);
    bytes.put_slice(key);
    put_ballot(&mut bytes, promised);

    if let Some(state) = accepted {
        // The flag byte records which optional fields are present. Every field but the last has a
        // fixed length, so two different states never have the same encoding.
        bytes.put_u8(
            u8::from(state.checksum.is_some()) | u8::from(state.large_value_id.is_some()) << 1,
        );
        put_ballot(&mut bytes, state.ballot);
        bytes.put_u64_le(state.checksum.unwrap_or_default());
        bytes.put_i64_le(state.large_value_id.unwrap_or_default());
        bytes.put_slice(&state.bytes);
    }
    xxh3_64(&bytes)
}

fn put_ballot(bytes: &mut Vec<u8>, ballot: Ballot) {
    bytes.put_u64_le(ballot.hlc.0);
    bytes.put_u32_le(ballot.writer.0);
}

/// Encodes the `state` column.
fn encode(op: OpId, recent: &IdempotencyHistory) -> Vec<u8> {
    let mut bytes = op.0.as_u128().to_le_bytes().to_vec();
    for result in recent.entries() {
        results::encode(result, &mut bytes);
    }
    bytes
}

/// Decodes the `state` column. Returns `None` if the bytes are malformed.
fn decode(mut bytes: &[u8]) -> Option<(OpId, IdempotencyHistory)> {
    let op = OpId(Uuid::from_u128(bytes.try_get_u128_le().ok()?));
    let mut entries = Vec::new();
    while bytes.has_remaining() {
        entries.push(results::decode(&mut bytes)?);
    }
    Some((op, IdempotencyHistory::new(entries)))
}

#[cfg(test)]
mod tests {
    use a3_types::{IdempotencyId, IdempotencyRecord, IdempotentResult, UpdateError, Version};
    use proptest::prelude::*;

    use super::*;

    fn sample_result(seed: u128) -> IdempotencyRecord {
        let answers = [
            IdempotentResult::Created,
            IdempotentResult::Replaced,
            IdempotentResult::ConditionFailed,
            IdempotentResult::Added { created: true, sum: 0 },
            IdempotentResult::Added { created: false, sum: seed as i64 },
            IdempotentResult::Unfit(UpdateError::OutOfRange { counter: seed as i64 }),
            IdempotentResult::Unfit(UpdateError::NotANumber),
            IdempotentResult::Unfit(UpdateError::NotJson),
            IdempotentResult::Unfit(UpdateError::TooLarge { bytes_max: seed as u32 as usize }),
        ];
        IdempotencyRecord {
            request: IdempotencyId { key: seed, request: seed.rotate_left(64) },
            answer: answers[(seed % answers.len() as u128) as usize],
            version: Version {
                hlc: Hlc(seed as u64),
                writer: WriterId(seed as u32),
                rmw: !seed as u32,
            },
            until_ms: if seed.is_multiple_of(2) { 0 } else { seed as u64 },
        }
    }

    proptest! {
        #[test]
        fn accepted_state_round_trips(
            op: u128,
            seeds in prop::collection::vec(any::<u128>(), 0..=12),
        ) {
            let recent = IdempotencyHistory::new(seeds.into_iter().map(sample_result).collect());
            let bytes = encode(OpId(Uuid::from_u128(op)), &recent);
            let lengths = recent.entries().iter().map(|r| {
                49 + 8 * (usize::from(r.until_ms > 0) + usize::from(r.answer.into_parts().1 != 0))
            });
            let mut ends = vec![16];
            for length in lengths {
                ends.push(ends[ends.len() - 1] + length);
            }

            prop_assert_eq!(decode(&bytes), Some((OpId(Uuid::from_u128(op)), recent)));
            // A truncated state is valid only if it was cut between two results.
            for len in 0..bytes.len() {
                prop_assert_eq!(decode(&bytes[..len]).is_some(), ends.contains(&len));
            }
        }

        #[test]
        fn damaged_state_decodes_without_a_panic(
            seeds in prop::collection::vec(any::<u128>(), 0..=12),
            damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..8),
        ) {
            let recent = IdempotencyHistory::new(seeds.into_iter().map(sample_result).collect());
            let mut bytes = encode(OpId(Uuid::from_u128(1)), &recent);
            for (index, byte) in damage {
                *index.get_mut(&mut bytes) = byte;
            }

            decode(&bytes);
        }
    }

    #[test]
    fn state_with_too_many_results_is_invalid() {
        let bytes = encode(
            OpId(Uuid::from_u128(1)),
            &IdempotencyHistory::new((1..9).map(sample_result).collect()),
        );
        let mut extended = bytes.clone();
        extended.extend_from_slice(&bytes[16..65]);

        assert!(decode(&bytes).is_some());
        assert!(decode(&extended).is_none());
    }
}
