//! Slot transfer: reads a slot page by page for another member, and merges the pages
//! on that member.
//!
//! Invariants:
//! - A page is complete and comes from one snapshot. If a record or register in it is
//!   damaged, the page is rejected: the receiver relies on getting everything that this
//!   replica ever acknowledged.
//! - A merge only moves forward. It keeps the newer record, the higher promise, and the accepted
//!   state with the higher ballot.

use a3_ports::{SlotEntry, SlotPage, StoreError};
use a3_types::{Floor, Key, Record, Slot, Token, TokenSeed};
use rusqlite::{Connection, params};

use super::{Batch, MutationOutcome};
use crate::metrics::{Metrics, damaged};
use crate::tables::floors::FloorTable;
use crate::tables::record;
use crate::tables::register;
use crate::tables::row::{self, LoadedRow};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// Limits of a page: its keys, and about how many bytes of keys and contents.
const KEYS_MAX: usize = 1024;
const BYTES_MAX: usize = 512 * 1024;

const KEYS: &str = "SELECT key FROM records WHERE slot = ?1 AND key > ?2 \
     UNION SELECT key FROM registers WHERE slot = ?1 AND key > ?2 ORDER BY key LIMIT ?3";

/// Returns the page after this key.
///
/// # Errors
/// [`StoreError::Damaged`] if any part of the page is damaged.
pub(crate) fn page(
    conn: &Connection,
    metrics: &Metrics,
    seed: Option<TokenSeed>,
    floors: &FloorTable,
    slot: Slot,
    after: Option<&Key>,
) -> Result<SlotPage, StoreError> {
    let damaged = |error| damaged(metrics, error);
    conn.execute_batch("BEGIN").map_err(damaged)?;
    let page = read(conn, slot, after)
        .and_then(|page| complete(conn, seed, slot, after, page.1.as_ref()).map(|()| page));
    // SQLite does not commit after it met a damaged page, but it rolls back.
    conn.execute_batch("ROLLBACK").map_err(damaged)?;
    match page {
        // Looked up after the rows: if a tombstone was purged, this floor covers it.
        Ok((entries, next)) => Ok(SlotPage { entries, floor: floors.get(slot).floor, next }),
        Err((key, what)) => {
            metrics.damaged(slot, &key, &what);
            Err(StoreError::Damaged(format!("{key}: {what}")))
        }
    }
}

type UnreadableRow = (String, String);

fn read(
    conn: &Connection,
    slot: Slot,
    after: Option<&Key>,
) -> Result<(Vec<SlotEntry>, Option<Key>), UnreadableRow> {
    let sqlite = |e: rusqlite::Error| ("a page".to_owned(), e.to_string());
    let mut select = conn.prepare_cached(KEYS).map_err(sqlite)?;
    let after = after.map_or(&[][..], Key::as_bytes);
    let mut rows = select.query(params![slot.0, after, KEYS_MAX as i64]).map_err(sqlite)?;
    let (mut entries, mut bytes): (Vec<SlotEntry>, usize) = (Vec::new(), 0);
    while let Some(row) = rows.next().map_err(sqlite)? {
        let key = row
            .get_ref(0)
            .ok()
            .and_then(row::bytes_of)
            .and_then(|bytes| Key::new(bytes.to_vec()).ok());
        let key = key.ok_or_else(|| ("unreadable".to_owned(), "key".to_owned()))?;
        let of_key = |what: String| (key.to_string(), what);
        let record = match record::load(conn, slot, &key).map_err(|e| of_key(e.to_string()))? {
            Some(LoadedRow { stored: None, .. }) => return Err(of_key("checksum".into())),
            Some(LoadedRow { stored: Some(stored), .. }) => Some(stored.record),
            None => None,
        };
        let register = register::read(conn, slot, &key).map_err(of_key)?;
        let accepted =
            register.as_ref().and_then(|r| r.accepted.as_ref()).and_then(|a| a.record.as_ref());
        bytes += 64
            + key.as_bytes().len()
            + record.iter().chain(accepted).map(Record::content_bytes).sum::<usize>();
        entries.push((key, record, register));
        if bytes >= BYTES_MAX {
            break;
        }
    }
    let full = bytes >= BYTES_MAX || entries.len() == KEYS_MAX;
    let next = entries.last().filter(|_| full).map(|(key, ..)| key.clone());
    Ok((entries, next))
}

/// Checks that the rows of the page, and those beside it, are where they belong.
/// Otherwise a row may be missing.
fn complete(
    conn: &Connection,
    seed: Option<TokenSeed>,
    slot: Slot,
    after: Option<&Key>,
    next: Option<&Key>,
) -> Result<(), UnreadableRow> {
    let Some(seed) = seed else { return Ok(()) };
    let sqlite = |e: rusqlite::Error| ("a page".to_owned(), e.to_string());
    let after = after.map_or(&[][..], Key::as_bytes);
    let mut walk = SlotWalk::new(seed, slot, after);
    let mut select = conn.prepare_cached(row::WALK_OUTLINES).map_err(sqlite)?;
    let mut rows = select.query(params![slot.0, after]).map_err(sqlite)?;
    while let Some(row) = rows.next().map_err(sqlite)? {
        let (place, (_, name)) =
            (walk.place(row).map_err(sqlite)?, slot_walk::slot_and_key(row).map_err(sqlite)?);
        match place {
            RowPlacement::Here(_) if next.is_some_and(|next| name > next.as_bytes()) => break,
            RowPlacement::Here(_) => {}
            RowPlacement::Stray => {
                return Err((name.escape_ascii().to_string(), "a key of another slot".into()));
            }
            RowPlacement::End => break,
        }
    }
    Ok(())
}

impl Batch<'_> {
    /// Merges all entries. Returns `Damaged` if a register here is damaged.
    pub(super) fn merge_entries(
        &mut self,
        entries: &[(Token, SlotEntry)],
    ) -> rusqlite::Result<MutationOutcome> {
        let mut outcome = MutationOutcome::Done;
        for (token, (key, record, register)) in entries {
            if let Some(record) = record {
                self.write_over(*token, key, record, None)?;
            }
            if let Some(register) = register
                && self.merge(token.slot(), key, register)? == MutationOutcome::Damaged
            {
                outcome = MutationOutcome::Damaged;
            }
        }
        Ok(outcome)
    }

    /// Deletes the records that the floor covers. A damaged record stays, since its version is
    /// unknown; any record from a source replaces it.
    pub(super) fn drop_covered(
        &mut self,
        floor: &Floor,
        keys: &[(Token, Key)],
    ) -> rusqlite::Result<u64> {
        let mut dropped = 0;
        for (token, key) in keys {
            let found = record::verify(&self.engine.conn, token.slot(), key)?;
            let covers = |record: &Record| floor.covers(&record.version, record.written);
            if let Some(found) = found.filter(|found| found.record().is_some_and(covers)) {
                self.delete_record(*token, key, &found)?;
                dropped += 1;
            }
        }
        Ok(dropped)
    }
}
