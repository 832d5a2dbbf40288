//! How the register of a key is stored: its promise and its accepted state.
//!
//! Why the table is laid out this way:
//! - The promise and the accepted state share *one row*, since every prepare needs both. The
//!   accepted value is stored like a record's: in the row if it is small, else in `large_values`.
//!   So a promise rewrites less than half a page and never a large value.
//! - The table is separate from `records`, so reads never touch it. A write looks here for a copy
//!   that it makes needless (`engine::register_copies`).
//! - The *seal* is an xxh3-64 hash of slot, key, promise, accepted ballot, `state`, and the
//!   record's checksum and pointer to a large value. That checksum covers the record's other
//!   columns. So a promise is verified without reading a value, and a pointer is trusted
//!   only under a correct seal.
//! - The *place* (xxh3-64 of slot and key alone) shows whose row it is, even if the seal is wrong.
//!
//! `state` is the op id (16 bytes, little-endian), and then the results, oldest first. `results`
//! has their layout. Another layout needs a migration.
//!
//! Invariants:
//! - A lost promise is never treated as none: a damaged row is an error.
//! - A key without a row counts as new only if the rows on both sides certainly belong to other
//!   keys, by seal or place. A row whose key was damaged is still at its old position, and the
//!   search for its key ends beside it.
//! - A new accepted state removes the large value of the previous one.

use a3_types::{
    Accepted, Ballot, Hlc, IdempotencyHistory, Key, OpId, Record, Register, Slot, Writer,
};
use bytes::{Buf, BufMut};
use rusqlite::{Connection, OptionalExtension, Row, params};
use smallvec::SmallVec;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::row::{self, LoadedRow, RecordColumns};
use super::{record, results};

/// Selects the columns that [`RegisterHead::of`] reads. The rest of the query follows them.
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
const HEAD_BEFORE: &str = select_heads!(
    " FROM registers WHERE (slot, key) < (?1, ?2) ORDER BY slot DESC, key DESC LIMIT 1"
);
const HEAD_AFTER: &str =
    select_heads!(" FROM registers WHERE (slot, key) > (?1, ?2) ORDER BY slot, key LIMIT 1");
pub(crate) const SCAN_HEADS: &str =
    select_heads!(" FROM registers WHERE slot = ?1 AND key > ?2 ORDER BY key LIMIT ?3");
/// Rows after a place, across slots, with the length of the large value.
pub(crate) const WALK_HEADS: &str =
    select_heads!(", large_bytes FROM registers WHERE (slot, key) > (?1, ?2) ORDER BY slot, key");
/// The first column of [`WALK_HEADS`] after those of a head.
pub(crate) const AFTER_HEAD: usize = 11;
/// Limit of rows of one [`SCAN_HEADS`]: a few milliseconds of a connection's time.
pub(crate) const SCAN_ROWS: usize = 2048;
const PUT_PROMISE: &str = "INSERT INTO registers (slot, key, promised_hlc, promised_writer, seal, place) \
     VALUES (?1, ?2, ?3, ?4, ?5, ?6) \
     ON CONFLICT DO UPDATE SET promised_hlc = ?3, promised_writer = ?4, seal = ?5, place = ?6";
const PUT_ACCEPTED: &str = row::put_record!(
    "registers",
    "slot, key, promised_hlc, promised_writer, ballot_hlc, ballot_writer, state, seal, place",
    "?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9"
);
/// An accepted state without a record.
const PUT_ABSENT: &str = "REPLACE INTO registers \
     (slot, key, promised_hlc, promised_writer, ballot_hlc, ballot_writer, state, seal, place) \
     VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)";

/// Why a register cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegisterReadError {
    /// The damaged part.
    #[error("{0}")]
    Damaged(&'static str),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

/// Stores an accepted state with a promise. Its own ballot counts as promised, too.
pub(crate) fn put_accepted(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    accepted: &Accepted,
    promised: Ballot,
    before: Option<AcceptedRow>,
) -> rusqlite::Result<()> {
    let Accepted { ballot, op, record, recent } = accepted;
    let old = before.and_then(|state| state.large);
    let columns =
        record.as_ref().map(|record| RecordColumns::place(conn, key, record, old)).transpose()?;
    if let (None, Some(id)) = (record, old) {
        row::forget_large(conn, id)?;
    }
    let state = AcceptedRow {
        ballot: *ballot,
        bytes: encode(*op, recent),
        checksum: record.as_ref().map(|record| record.checksum),
        large: columns.as_ref().and_then(|columns| columns.large),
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
        seal(slot.0.into(), key.as_bytes(), promised, Some(&state)) as i64,
        place(slot.0.into(), key.as_bytes()) as i64,
    ];
    match columns {
        Some(columns) => columns.put(&mut conn.prepare_cached(PUT_ACCEPTED)?, head),
        None => conn.prepare_cached(PUT_ABSENT)?.execute(head).map(drop),
    }
}

/// Returns the key's row without its record. `None` does not prove that it has no row.
pub(crate) fn find_head(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<Option<RegisterHead>, RegisterReadError> {
    let mut select = conn.prepare_cached(SELECT_HEAD)?;
    let found = select.query_row(params![slot.0, key.as_bytes()], |row| Ok(RegisterHead::of(row)));
    let damaged = RegisterReadError::Damaged("seal of a register");
    found.optional()?.map(|head| head.ok_or(damaged)).transpose()
}

/// Returns the key's row without its record, or the default if it certainly has no row.
pub(crate) fn head(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<RegisterHead, RegisterReadError> {
    if let Some(head) = find_head(conn, slot, key)? {
        return Ok(head);
    }
    let at = params![slot.0, key.as_bytes()];
    for neighbour in [HEAD_BEFORE, HEAD_AFTER] {
        let mut select = conn.prepare_cached(neighbour)?;
        if select.query_row(at, |row| Ok(!is_another(row))).optional()? == Some(true) {
            return Err(RegisterReadError::Damaged(
                "a neighboring register that may belong to the key",
            ));
        }
    }
    Ok(RegisterHead::default())
}

pub(crate) fn accepted(
    conn: &Connection,
    slot: Slot,
    key: &Key,
    state: &AcceptedRow,
) -> Result<Accepted, RegisterReadError> {
    let read = |_| {
        let damage = "checksum of an accepted record";
        intact_record(record::load_accepted(conn, slot, key)?, damage)?
            .ok_or(RegisterReadError::Damaged(damage))
    };
    state.with_record(state.checksum.map(read).transpose()?)
}

/// Returns the promise of a key's register, and the results of its state if it has one. `None` if
/// the key certainly has no register.
pub(crate) fn promise_and_results(
    conn: &Connection,
    slot: Slot,
    key: &Key,
) -> Result<Option<(Ballot, Option<IdempotencyHistory>)>, RegisterReadError> {
    let RegisterHead { promised, accepted } = head(conn, slot, key)?;
    let results = match accepted {
        Some(state) => {
            Some(decode(&state.bytes).ok_or(RegisterReadError::Damaged("state of a register"))?.1)
        }
        None if promised == Ballot::default() => return Ok(None),
        None => None,
    };
    Ok(Some((promised, results)))
}

/// Deletes the register of a key, which must be intact.
pub(crate) fn remove(conn: &Connection, slot: Slot, key: &Key) -> rusqlite::Result<()> {
    let at = params![slot.0, key.as_bytes()];
    conn.prepare_cached(
        "DELETE FROM large_values WHERE id IN (SELECT large FROM registers WHERE slot = ?1 AND key = ?2)",
    )?
    .execute(at)?;
    conn.prepare_cached("DELETE FROM registers WHERE slot = ?1 AND key = ?2")?.execute(at)?;
    Ok(())
}

/// Returns the register of a key; `None` if the key certainly has none.
///
/// # Errors
/// The damaged part, as text.
pub(crate) fn read(conn: &Connection, slot: Slot, key: &Key) -> Result<Option<Register>, String> {
    let text = |error: RegisterReadError| error.to_string();
    let RegisterHead { promised, accepted: state } = head(conn, slot, key).map_err(text)?;
    let accepted =
        state.map(|state| accepted(conn, slot, key, &state)).transpose().map_err(text)?;
    let register = Register { promised, accepted };
    Ok((register != Register::default()).then_some(register))
}

/// Adds the keys of damaged registers in a part of a slot to `lost`, as they are stored. Returns
/// the key after which to continue. No copy can repair them, since their promises are unknown.
pub(crate) fn lost(
    conn: &Connection,
    slot: Slot,
    after: &[u8],
    lost: &mut Vec<Vec<u8>>,
) -> rusqlite::Result<Option<Vec<u8>>> {
    let (mut seen, mut last) = (0, Vec::new());
    let mut select = conn.prepare_cached(SCAN_HEADS)?;
    let mut rows = select.query(params![slot.0, after, SCAN_ROWS as i64])?;
    while let Some(row) = rows.next()? {
        seen += 1;
        last = row::bytes_of(row.get_ref(1)?).unwrap_or_default().to_vec();
        let intact = match (RegisterHead::of(row), Key::new(last.clone())) {
            (Some(RegisterHead { accepted: Some(state), .. }), Ok(key)) => {
                match accepted(conn, slot, &key, &state) {
                    Ok(_) => true,
                    Err(RegisterReadError::Damaged(_)) => false,
                    Err(RegisterReadError::Sqlite(error)) => return Err(error),
                }
            }
            (head, key) => head.is_some() && key.is_ok(),
        };
        if !intact {
            lost.push(last.clone());
        }
    }
    Ok((seen == SCAN_ROWS).then_some(last))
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
        seal(slot.0.into(), key.as_bytes(), ballot, state) as i64,
        place(slot.0.into(), key.as_bytes()) as i64,
    ])?;
    Ok(())
}

/// Returns the record of a row, if there is a row. A damaged row is an error.
pub(crate) fn intact_record(
    found: Option<LoadedRow>,
    damage: &'static str,
) -> Result<Option<Record>, RegisterReadError> {
    found
        .map(|loaded| loaded.stored.map(|s| s.record).ok_or(RegisterReadError::Damaged(damage)))
        .transpose()
}

/// A register's row without its record's contents: the part under the seal. The default is no row.
#[derive(Default)]
pub(crate) struct RegisterHead {
    pub(crate) promised: Ballot,
    pub(crate) accepted: Option<AcceptedRow>,
}

pub(crate) struct AcceptedRow {
    pub(crate) ballot: Ballot,
    /// The column `state`, made by [`encode`].
    bytes: Vec<u8>,
    /// The checksum of the record, if the state has one.
    pub(crate) checksum: Option<u64>,
    pub(crate) large: Option<i64>,
}

impl AcceptedRow {
    pub(crate) fn with_record(
        &self,
        record: Option<Record>,
    ) -> Result<Accepted, RegisterReadError> {
        let (op, recent) =
            decode(&self.bytes).ok_or(RegisterReadError::Damaged("state of a register"))?;
        Ok(Accepted { ballot: self.ballot, op, record, recent })
    }
}

impl RegisterHead {
    /// Returns `None` if the seal does not match the columns.
    pub(crate) fn of(row: &Row<'_>) -> Option<Self> {
        let int = |column| row.get_ref(column).ok()?.as_i64_or_null().ok()?;
        let blob = |column| row.get_ref(column).ok()?.as_blob_or_null().ok()?;
        let ballot = |hlc, writer| {
            Some(Ballot {
                hlc: Hlc(int(hlc)? as u64),
                writer: Writer(u32::try_from(int(writer)?).ok()?),
            })
        };
        let accepted = match blob(6) {
            Some(bytes) => Some(AcceptedRow {
                ballot: ballot(4, 5)?,
                bytes: bytes.to_vec(),
                checksum: int(8).map(|sum| sum as u64),
                large: int(9),
            }),
            None => None,
        };
        let promised = ballot(2, 3)?;
        let sealed = int(7)? as u64 == seal(int(0)?, blob(1)?, promised, accepted.as_ref());
        sealed.then_some(Self { promised, accepted })
    }
}

/// Whether slot and key in the row are as they were written. Then it is the row of another key.
pub(crate) fn is_another(row: &Row<'_>) -> bool {
    let placed = || {
        let found = row.get_ref(10).ok()?.as_i64().ok()?;
        let key = row.get_ref(1).ok()?.as_blob().ok()?;
        Some(found as u64 == place(row.get_ref(0).ok()?.as_i64().ok()?, key))
    };
    placed() == Some(true) || RegisterHead::of(row).is_some()
}

/// `slot` is as stored, since the column may be damaged, too.
fn place(slot: i64, key: &[u8]) -> u64 {
    let mut bytes = SmallVec::<[u8; 128]>::new();
    bytes.extend_from_slice(&slot.to_le_bytes());
    bytes.extend_from_slice(key);
    xxh3_64(&bytes)
}

/// `slot` is as in [`place`].
fn seal(slot: i64, key: &[u8], promised: Ballot, accepted: Option<&AcceptedRow>) -> u64 {
    let mut bytes =
        Vec::with_capacity(64 + key.len() + accepted.map_or(0, |state| state.bytes.len()));
    bytes.put_i64_le(slot);
    bytes.put_u32_le(key.len() as u32);
    bytes.put_slice(key);
    put_ballot(&mut bytes, promised);
    if let Some(state) = accepted {
        // The first byte says which parts exist. All parts but the last have fixed lengths, so two
        // different rows never give the same bytes.
        bytes.put_u8(u8::from(state.checksum.is_some()) | u8::from(state.large.is_some()) << 1);
        put_ballot(&mut bytes, state.ballot);
        bytes.put_u64_le(state.checksum.unwrap_or_default());
        bytes.put_i64_le(state.large.unwrap_or_default());
        bytes.put_slice(&state.bytes);
    }
    xxh3_64(&bytes)
}

fn put_ballot(bytes: &mut Vec<u8>, ballot: Ballot) {
    bytes.put_u64_le(ballot.hlc.0);
    bytes.put_u32_le(ballot.writer.0);
}

/// Returns the bytes of the column `state`.
fn encode(op: OpId, recent: &IdempotencyHistory) -> Vec<u8> {
    let mut bytes = op.0.as_u128().to_le_bytes().to_vec();
    recent.entries().iter().for_each(|result| results::encode(result, &mut bytes));
    bytes
}

/// Returns `None` for bytes that [`encode`] never makes.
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

    fn remembered(seed: u128) -> IdempotencyRecord {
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
                writer: Writer(seed as u32),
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
            let recent = IdempotencyHistory::new(seeds.into_iter().map(remembered).collect());
            let bytes = encode(OpId(Uuid::from_u128(op)), &recent);
            let lengths = recent.entries().iter().map(|r| {
                49 + 8 * (usize::from(r.until_ms > 0) + usize::from(r.answer.into_parts().1 != 0))
            });
            let mut ends = vec![16];
            lengths.for_each(|length| ends.push(ends[ends.len() - 1] + length));
            prop_assert_eq!(decode(&bytes), Some((OpId(Uuid::from_u128(op)), recent)));
            // A truncated state is valid only if it was cut between two results.
            for len in 0..bytes.len() {
                prop_assert_eq!(decode(&bytes[..len]).is_some(), ends.contains(&len));
            }
        }

        #[test]
        fn arbitrary_bytes_decode_without_a_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..600),
        ) {
            decode(&bytes);
        }
    }

    #[test]
    fn state_with_too_many_results_is_invalid() {
        let bytes = encode(
            OpId(Uuid::from_u128(1)),
            &IdempotencyHistory::new((1..9).map(remembered).collect()),
        );
        let mut more = bytes.clone();
        more.extend_from_slice(&bytes[16..65]);
        assert!(decode(&bytes).is_some() && decode(&more).is_none());
    }
}
