//! Both sides of a slot transfer: the sender reads the slot page by page, and the receiver merges
//! those pages into its store.
//!
//! Invariants:
//! - A page is complete and comes from one snapshot. If a record or register in it is
//!   damaged, the page is rejected: the receiver relies on getting everything that this
//!   replica ever acknowledged.
//! - A merge only moves forward. It keeps the newer record, the higher promise, and the accepted
//!   state with the higher ballot.

use std::fmt::Display;

use a3_ports::{MergeLogging, SlotEntry, SlotPage, StoreError};
use a3_types::{Floor, Key, LeafSet, Record, Slot, Token, TokenSeed};
use rusqlite::{Connection, params};

use super::{Batch, MutationOutcome};
use crate::metrics::{Metrics, display_key, read_error};
use crate::tables::floors::FloorTable;
use crate::tables::record;
use crate::tables::register;
use crate::tables::row::{self, LoadedRow};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// The maximum number of keys in a page.
const PAGE_KEYS_MAX: usize = 1024;
/// A page is full once its keys and contents reach this size.
const PAGE_BYTES_MAX: usize = 512 * 1024;

const SELECT_KEYS: &str = "SELECT key FROM records WHERE slot = ?1 AND key > ?2 \
     UNION SELECT key FROM registers WHERE slot = ?1 AND key > ?2 ORDER BY key LIMIT ?3";

/// Returns the next page of the slot's records and registers, starting past the key `after`.
/// Records outside `leaves` are not read.
///
/// # Errors
/// Returns [`StoreError::Damaged`] if any part of the page is damaged.
pub(crate) fn read_page(
    conn: &Connection,
    metrics: &Metrics,
    seed: Option<TokenSeed>,
    floors: &FloorTable,
    slot: Slot,
    leaves: LeafSet,
    after: Option<&Key>,
) -> Result<SlotPage, StoreError> {
    let damaged = |error| read_error(metrics, error);
    let wants_record = |key: &Key| seed.is_none_or(|seed| leaves.contains(key.token(seed)));

    conn.execute_batch("BEGIN").map_err(damaged)?;
    let page = read_entries(conn, slot, after, wants_record).and_then(|(entries, next)| {
        check_complete(conn, seed, slot, after, next.as_ref())?;
        Ok((entries, next))
    });
    // Unlike a commit, a rollback succeeds even if the transaction hit a damaged page.
    conn.execute_batch("ROLLBACK").map_err(damaged)?;

    match page {
        // Read the purge floor after the rows, so that it accounts for any tombstone purged in the
        // meantime.
        Ok((entries, next)) => Ok(SlotPage { entries, floor: floors.get(slot).floor, next }),
        Err(UnreadableRow { key, reason, is_restorable }) => {
            if is_restorable {
                metrics.report_damaged_row(slot, &key, &reason);
            } else {
                metrics.log_damaged_row(slot, &key, &reason);
            }
            Err(StoreError::Damaged(format!("{key}: {reason}")))
        }
    }
}

struct UnreadableRow {
    /// The row's key, or a placeholder if the key is unknown.
    key: String,
    reason: String,
    /// Whether an early scrub could help. It cannot restore a register, and a bad page would make
    /// it stop this node, which the transfer may need for other slots.
    is_restorable: bool,
}

impl UnreadableRow {
    fn new(key: impl Display, reason: impl Display) -> Self {
        Self { key: key.to_string(), reason: reason.to_string(), is_restorable: false }
    }

    fn restorable(key: impl Display, reason: &str) -> Self {
        Self { is_restorable: true, ..Self::new(key, reason) }
    }
}

impl From<rusqlite::Error> for UnreadableRow {
    fn from(error: rusqlite::Error) -> Self {
        Self::new("a page", error)
    }
}

/// Returns a page's entries and, if the page is full, the key after which the next one starts.
fn read_entries(
    conn: &Connection,
    slot: Slot,
    after: Option<&Key>,
    wants_record: impl Fn(&Key) -> bool,
) -> Result<(Vec<SlotEntry>, Option<Key>), UnreadableRow> {
    let mut select = conn.prepare_cached(SELECT_KEYS)?;
    let after = after.map_or(&[][..], Key::as_bytes);
    let mut rows = select.query(params![slot.0, after, PAGE_KEYS_MAX as i64])?;

    let mut entries = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES_MAX
        && let Some(row) = rows.next()?
    {
        let raw_key = row.get_ref(0).ok().and_then(row::bytes_of);
        let Some(key) = raw_key.and_then(|bytes| Key::new(bytes.to_vec()).ok()) else {
            return Err(UnreadableRow::restorable("unreadable", "invalid key"));
        };

        let record = if wants_record(&key) { read_record(conn, slot, &key)? } else { None };
        let register = register::read(conn, slot, &key).map_err(|e| UnreadableRow::new(&key, e))?;

        let entry = (key, record, register);
        bytes += approximate_size(&entry);
        entries.push(entry);
    }

    let is_full = bytes >= PAGE_BYTES_MAX || entries.len() == PAGE_KEYS_MAX;
    let next = if is_full { entries.last().map(|(key, ..)| key.clone()) } else { None };
    Ok((entries, next))
}

fn read_record(conn: &Connection, slot: Slot, key: &Key) -> Result<Option<Record>, UnreadableRow> {
    match record::load(conn, slot, key) {
        Ok(Some(LoadedRow { intact_row: Some(intact), .. })) => Ok(Some(intact.record)),
        Ok(None) => Ok(None),
        Ok(Some(_)) => Err(UnreadableRow::restorable(key, "checksum mismatch")),
        Err(error) => Err(UnreadableRow::new(key, error)),
    }
}

fn approximate_size((key, record, register): &SlotEntry) -> usize {
    const OVERHEAD_BYTES: usize = 64;

    let accepted = register.as_ref().and_then(|r| r.accepted.as_ref()?.record.as_ref());
    let content_bytes: usize = record.iter().chain(accepted).map(Record::content_bytes).sum();
    OVERHEAD_BYTES + key.as_bytes().len() + content_bytes
}

/// Checks that every row in and just after the page is stored in the slot that its key hashes to. A
/// row in the wrong slot is damaged, which means that the page may be missing a record.
fn check_complete(
    conn: &Connection,
    seed: Option<TokenSeed>,
    slot: Slot,
    after: Option<&Key>,
    next: Option<&Key>,
) -> Result<(), UnreadableRow> {
    let Some(seed) = seed else { return Ok(()) };
    let after = after.map_or(&[][..], Key::as_bytes);
    let mut walk = SlotWalk::new(seed, slot, after);
    let mut select = conn.prepare_cached(row::SCAN_METADATA_AFTER)?;
    let mut rows = select.query(params![slot.0, after])?;

    while let Some(row) = rows.next()? {
        let placement = walk.advance(row)?;
        let (_, raw_key) = slot_walk::slot_and_key(row)?;
        match placement {
            RowPlacement::InSlot(_) if next.is_some_and(|next| raw_key > next.as_bytes()) => break,
            RowPlacement::InSlot(_) => {}
            RowPlacement::WrongSlot => {
                return Err(UnreadableRow::restorable(
                    display_key(raw_key),
                    "key is in the wrong slot",
                ));
            }
            RowPlacement::EndOfWalk => break,
        }
    }
    Ok(())
}

impl Batch<'_> {
    /// Merges all entries. Returns `Damaged` if one of the local registers is damaged.
    pub(super) fn merge_entries(
        &mut self,
        entries: &[(Token, SlotEntry)],
        logging: MergeLogging,
    ) -> rusqlite::Result<MutationOutcome> {
        let earlier_changes = self.key_changes.len();
        let mut outcome = MutationOutcome::Done;
        for (token, (key, record, register)) in entries {
            if let Some(record) = record {
                self.write_unless_superseded(*token, key, record, None)?;
            }
            if let Some(register) = register
                && self.merge_peer_register(token.slot(), key, register)?
                    == MutationOutcome::Damaged
            {
                outcome = MutationOutcome::Damaged;
            }
        }

        if logging == MergeLogging::Unlogged {
            self.key_changes.truncate(earlier_changes);
        }
        Ok(outcome)
    }

    /// Deletes the records that fall below the purge floor. A damaged record is kept because its
    /// version is unknown, but any transferred record will replace it.
    pub(super) fn drop_records_below_floor(
        &mut self,
        floor: &Floor,
        keys: &[(Token, Key)],
    ) -> rusqlite::Result<u64> {
        let mut dropped = 0;
        for (token, key) in keys {
            let found = self.verify_record(token.slot(), key)?;
            let covers = |record: &Record| floor.covers(&record.version, record.written);
            if let Some(found) = found.filter(|found| found.record().is_some_and(covers)) {
                self.delete_record(*token, key, &found)?;
                dropped += 1;
            }
        }
        Ok(dropped)
    }
}
