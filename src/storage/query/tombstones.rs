//! The list of a slot's tombstones, and the scans that find what may be purged.
//!
//! A slot is read in chunks, each in a short snapshot, so that clients' reads are served in
//! between. A scan may miss a write in the meantime. The rules of `protocol::repair::purge` allow
//! for that: they only depend on what was written long before.
//!
//! Invariants:
//! - The list changes in the same transaction as the record, and only if the old or the new record
//!   is a tombstone. Other writes do not touch it.
//! - The list only shows where to look: the record itself decides whether it is dropped. If a
//!   damaged record was replaced, its entry remains until a purge finds it.
//!
//! Caveat: a tombstone whose entry in the list was damaged stays until the key is written again.

use a3_protocol::register::stub::is_stub;
use a3_protocol::repair::purge::{self, UNSETTLED_MAX};
use a3_types::{
    DropRequest, Floor, Hlc, Key, Register, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey,
    Version,
};
use rusqlite::{Connection, Row, params};

use crate::metrics::Metrics;
use crate::query::chunks::ChunkedScan;
use crate::tables::record;
use crate::tables::register::{self, RegisterHead, RegisterReadError};
use crate::tables::row::{self, LoadedRow};

/// Limit of rows in one chunk: one or two milliseconds of a connection's time.
const ROWS_MAX: usize = 2048;
/// Limit of the values that one chunk reads, in bytes.
const BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Limit of keys dropped in one transaction. Other writes are committed between two of them.
pub(crate) const DROP_STEP: usize = 256;

const COUNT: &str = "SELECT count(*) FROM tombstones WHERE slot = ?1";
const OLDEST: &str = "SELECT min(written) FROM tombstones WHERE slot = ?1";
const LISTED: &str = "SELECT written, key FROM tombstones WHERE slot = ?1 AND (written, key) > (?2, ?3) \
     AND written <= ?4 ORDER BY written, key LIMIT ?5";
const REGISTERS: &str = "SELECT g.key, g.promised_hlc, r.slot IS NULL FROM registers g \
     LEFT JOIN records r ON r.slot = g.slot AND r.key = g.key \
     WHERE g.slot = ?1 AND g.key > ?2 ORDER BY g.key LIMIT ?3";
const HINTS: &str = "SELECT target, slot, key, ifnull(written, hlc) FROM hints \
     WHERE (target, slot, key) > (?1, ?2, ?3) ORDER BY target, slot, key LIMIT ?4";

fn name_of(row: &Row<'_>, column: usize) -> rusqlite::Result<Vec<u8>> {
    Ok(row::bytes_of(row.get_ref(column)?).unwrap_or_default().to_vec())
}

fn hlc_of(row: &Row<'_>, column: usize) -> rusqlite::Result<Hlc> {
    row.get::<_, i64>(column).map(|n| Hlc(n as u64))
}

/// The scan for a [`SlotSurvey`].
pub(crate) struct SurveyScan {
    pub(crate) found: SlotSurvey,
    counted: bool,
    after: Vec<u8>,
}

impl SurveyScan {
    /// `tombstones` is the count in memory, if it is known.
    pub(crate) fn new(slot: Slot, floor: Floor, tombstones: Option<u64>) -> Self {
        let found = SlotSurvey {
            tombstones: tombstones.unwrap_or_default(),
            ..SlotSurvey::empty(slot, floor)
        };
        Self { found, counted: tombstones.is_some(), after: Vec::new() }
    }
}

impl ChunkedScan for SurveyScan {
    fn read_chunk(&mut self, conn: &Connection, _: &Metrics) -> rusqlite::Result<bool> {
        let slot = self.found.slot;
        if self.after.is_empty() {
            let oldest: Option<i64> =
                conn.prepare_cached(OLDEST)?.query_row([slot.0], |row| row.get(0))?;
            self.found.oldest = oldest.map(|n| Hlc(n as u64));
            if !self.counted {
                let count: i64 =
                    conn.prepare_cached(COUNT)?.query_row([slot.0], |row| row.get(0))?;
                self.found.tombstones = count as u64;
            }
        }
        let mut select = conn.prepare_cached(REGISTERS)?;
        let mut rows = select.query(params![slot.0, self.after, ROWS_MAX as i64])?;
        let mut seen = 0;
        while let Some(row) = rows.next()? {
            seen += 1;
            let promised = hlc_of(row, 1)?;
            self.found.promised = self.found.promised.max(promised);
            if row.get(2)? {
                self.found.orphans += 1;
                self.found.oldest_orphan =
                    self.found.oldest_orphan.into_iter().chain([promised]).min();
            }
            if seen == ROWS_MAX {
                self.after = name_of(row, 0)?;
            }
        }
        Ok(seen == ROWS_MAX)
    }
}

/// Finds the greatest version among a slot's tombstones that were written up to a time.
pub(crate) struct GreatestTombstoneScan {
    pub(crate) found: Version,
    slot: Slot,
    up_to: Hlc,
    after: (i64, Vec<u8>),
}

impl GreatestTombstoneScan {
    pub(crate) fn new(slot: Slot, up_to: Hlc) -> Self {
        Self { found: Version::default(), slot, up_to, after: (-1, Vec::new()) }
    }
}

impl ChunkedScan for GreatestTombstoneScan {
    fn read_chunk(&mut self, conn: &Connection, _: &Metrics) -> rusqlite::Result<bool> {
        let mut select = conn.prepare_cached(row::LISTED_TOMBSTONES)?;
        let ((written, name), up_to) = (&self.after, self.up_to.0 as i64);
        let mut rows = select.query(params![self.slot.0, written, name, up_to, ROWS_MAX as i64])?;
        let mut seen = 0;
        while let Some(row) = rows.next()? {
            seen += 1;
            let name = name_of(row, row::AFTER_RECORD)?;
            if let Ok(key) = Key::new(name.clone())
                && let Some(record) = LoadedRow::of(row, &key)?.record()
                && record.written <= self.up_to
            {
                self.found = self.found.max(record.version);
            }
            if seen == ROWS_MAX {
                self.after = (row.get(row::AFTER_RECORD + 1)?, name);
            }
        }
        Ok(seen == ROWS_MAX)
    }
}

/// Finds the slots with hints that were written up to a time.
pub(crate) struct HintedSlotsScan {
    pub(crate) found: SlotSet,
    up_to: Hlc,
    after: (i64, i64, Vec<u8>),
}

impl HintedSlotsScan {
    pub(crate) fn new(up_to: Hlc) -> Self {
        Self { found: SlotSet::NONE, up_to, after: (-1, -1, Vec::new()) }
    }
}

impl ChunkedScan for HintedSlotsScan {
    fn read_chunk(&mut self, conn: &Connection, _: &Metrics) -> rusqlite::Result<bool> {
        let mut select = conn.prepare_cached(HINTS)?;
        let (target, slot, name) = &self.after;
        let mut rows = select.query(params![target, slot, name, ROWS_MAX as i64])?;
        let (mut seen, mut last) = (0, None);
        while let Some(row) = rows.next()? {
            seen += 1;
            if hlc_of(row, 3)? <= self.up_to {
                self.found.insert(row.get(1).map(Slot)?);
            }
            if seen == ROWS_MAX {
                last = Some((row.get(0)?, row.get(1)?, name_of(row, 2)?));
            }
        }
        drop(rows);
        let more = last.is_some();
        self.after = last.unwrap_or_default();
        Ok(more)
    }
}

/// Finds the registers of a slot that a seal leaves unsettled.
pub(crate) struct UnsettledScan {
    pub(crate) found: SealResult,
    floor: SlotFloor,
    after: Vec<u8>,
}

impl UnsettledScan {
    pub(crate) fn new(slot: Slot, floor: SlotFloor) -> Self {
        Self { found: SealResult::empty(slot), floor, after: Vec::new() }
    }

    /// Checks one register. Returns the bytes of the values that had to be read.
    fn check_register(
        &mut self,
        conn: &Connection,
        key: Key,
        head: RegisterHead,
    ) -> Result<u64, RegisterReadError> {
        let slot = self.found.slot;
        let recent =
            head.accepted.filter(|state| !purge::is_below_floor(state.ballot, &self.floor));
        let Some(state) = recent.filter(|state| state.checksum.is_some()) else { return Ok(0) };
        // Usually the record is the accepted one, and no value has to be read.
        let stored = row::unverified_version(conn, slot, &key)?;
        if stored.map(|(_, checksum)| checksum) == state.checksum {
            return Ok(0);
        }
        let accepted = register::accepted(conn, slot, &key, &state)?;
        let is_reached = stored.is_some_and(|(version, _)| version >= accepted.version());
        if is_reached && accepted.record.as_ref().is_some_and(is_stub) {
            return Ok(0);
        }
        let stored = record::verify(conn, slot, &key)?;
        let bytes = stored.as_ref().map_or(0, |loaded| loaded.weight.bytes)
            + accepted.record.as_ref().map_or(0, |record| record.content_bytes() as u64);
        // A damaged record does not count as purged.
        let version = stored.map(|row| row.record().map(|r| r.version).unwrap_or_default());
        let register = Register { promised: head.promised, accepted: Some(accepted) };
        if purge::is_unsettled(&register, version.as_ref(), &self.floor) {
            if self.found.unsettled.len() < UNSETTLED_MAX {
                self.found.unsettled.push(key);
            } else {
                self.found.more = true;
            }
        }
        Ok(bytes)
    }
}

impl ChunkedScan for UnsettledScan {
    fn read_chunk(&mut self, conn: &Connection, metrics: &Metrics) -> rusqlite::Result<bool> {
        let slot = self.found.slot;
        let (mut seen, mut bytes) = (0, 0);
        let mut select = conn.prepare_cached(register::SCAN_HEADS)?;
        let mut rows =
            select.query(params![slot.0, std::mem::take(&mut self.after), ROWS_MAX as i64])?;
        while let Some(row) = rows.next()? {
            seen += 1;
            let name = name_of(row, 1)?;
            let checked_bytes = match (RegisterHead::of(row), Key::new(name.clone())) {
                (Some(head), Ok(key)) => self.check_register(conn, key, head),
                _ => Err(RegisterReadError::Damaged("a register")),
            };
            match checked_bytes {
                Ok(read) => bytes += read,
                Err(RegisterReadError::Sqlite(error)) => return Err(error),
                Err(RegisterReadError::Damaged(what)) => {
                    metrics.damaged(slot, &name.escape_ascii(), &what);
                    self.found.damaged = true;
                }
            }
            if self.found.damaged || self.found.more {
                return Ok(false);
            }
            if seen == ROWS_MAX || bytes >= BYTES_MAX {
                self.after = name;
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A key that may be dropped, as stored, and the time of its entry in the list.
pub(crate) type PurgeCandidate = (Vec<u8>, Option<Hlc>);

/// Finds the keys that may be dropped. A chunk ends at [`DROP_STEP`] of them.
pub(crate) struct PurgeCandidateScan {
    pub(crate) found: Vec<PurgeCandidate>,
    drop: DropRequest,
    from: PurgeScanPosition,
}

enum PurgeScanPosition {
    Listed(i64, Vec<u8>),
    Registers(Vec<u8>),
}

impl PurgeCandidateScan {
    pub(crate) fn new(drop: DropRequest) -> Self {
        Self { found: Vec::new(), drop, from: PurgeScanPosition::Listed(-1, Vec::new()) }
    }
}

impl ChunkedScan for PurgeCandidateScan {
    fn read_chunk(&mut self, conn: &Connection, _: &Metrics) -> rusqlite::Result<bool> {
        let next = match &self.from {
            PurgeScanPosition::Listed(written, name) => {
                listed(conn, &self.drop, (*written, name), &mut self.found)?
            }
            PurgeScanPosition::Registers(after) => {
                orphans(conn, &self.drop, after, &mut self.found)?
            }
        };
        let more = next.is_some();
        self.from = next.unwrap_or(PurgeScanPosition::Registers(Vec::new()));
        Ok(more)
    }
}

/// Finds the tombstones after a position in the list. Returns the next position.
fn listed(
    conn: &Connection,
    drop: &DropRequest,
    (written, name): (i64, &[u8]),
    found: &mut Vec<PurgeCandidate>,
) -> rusqlite::Result<Option<PurgeScanPosition>> {
    let mut select = conn.prepare_cached(LISTED)?;
    let mut rows =
        select.query(params![drop.slot.0, written, name, drop.up_to.0 as i64, DROP_STEP as i64])?;
    let (mut seen, mut next) = (0, PurgeScanPosition::Registers(Vec::new()));
    while let Some(row) = rows.next()? {
        seen += 1;
        let (name, written) = (name_of(row, 1)?, hlc_of(row, 0)?);
        if seen == DROP_STEP {
            next = PurgeScanPosition::Listed(written.0 as i64, name.clone());
        }
        found.push((name, Some(written)));
    }
    Ok(Some(next))
}

/// Finds the registers without a record after this key. Returns the next position, if there is one.
fn orphans(
    conn: &Connection,
    drop: &DropRequest,
    after: &[u8],
    found: &mut Vec<PurgeCandidate>,
) -> rusqlite::Result<Option<PurgeScanPosition>> {
    let mut select = conn.prepare_cached(REGISTERS)?;
    let mut rows = select.query(params![drop.slot.0, after, ROWS_MAX as i64])?;
    let (mut seen, mut chosen) = (0, 0);
    while let Some(row) = rows.next()? {
        seen += 1;
        let name = name_of(row, 0)?;
        if row.get(2)? && hlc_of(row, 1)? <= drop.up_to {
            chosen += 1;
            found.push((name.clone(), None));
        }
        if seen == ROWS_MAX || chosen == DROP_STEP {
            return Ok(Some(PurgeScanPosition::Registers(name)));
        }
    }
    Ok(None)
}
