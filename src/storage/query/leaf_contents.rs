//! The verified rows of a slot, by leaf. Anti-entropy compares them with a peer's. A scrub reads
//! all leaves of a slot to find damage.
//!
//! A slot is read in chunks, each in a short snapshot, so that clients' reads are served in
//! between. A row that changes meanwhile is listed in its old or its new state. A new row before
//! the position reached is not listed.

use a3_ports::{LeafContents, RecordPage, StoreError};
use a3_types::{Key, Leaf, Slot, TokenSeed};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, params};

use crate::index::counters::Counters;
use crate::metrics::{Metrics, damaged};
use crate::query::chunks::{ChunkedScan, PageBuilder};
use crate::tables::record;
use crate::tables::register;
use crate::tables::row::{self, COLUMN_LARGE, LoadedRow};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// Limit of rows in one chunk: one or two milliseconds of a connection's time.
const ROWS_MAX: usize = 2048;
/// Limit of verified bytes in one chunk.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Reads some leaves of one slot. If these are all leaves, it checks the registers, too.
pub(crate) struct LeafScan {
    seed: TokenSeed,
    slot: Slot,
    leaves: [bool; Leaf::IN_SLOT],
    found: LeafContents,
    /// The key after which to continue. Empty bytes are the start of the slot.
    after: Vec<u8>,
    /// Whether all records were read.
    at_registers: bool,
}

impl LeafScan {
    /// Ignores leaves of other slots.
    pub(crate) fn new(seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> Self {
        let mut wanted = [false; Leaf::IN_SLOT];
        leaves
            .iter()
            .filter(|leaf| leaf.slot() == slot)
            .for_each(|leaf| wanted[leaf.within_slot()] = true);
        let (found, after) = (LeafContents::default(), Vec::new());
        Self { seed, slot, leaves: wanted, found, after, at_registers: false }
    }

    /// Returns the contents, sorted by token.
    pub(crate) fn finish(mut self, counters: &Counters) -> LeafContents {
        if !self.found.strays.is_empty() {
            // The hash tree still includes the original keys of these rows.
            counters.mark_uncertain(self.slot);
        }
        self.found.intact.sort_unstable();
        self.found
    }

    /// Reads the next records. Returns the key after which to continue; `None` at the end.
    fn read_records(
        &mut self,
        conn: &Connection,
        metrics: &Metrics,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let slot = self.slot;
        let (mut seen, mut bytes) = (0, 0);
        let mut walk = SlotWalk::new(self.seed, slot, &self.after);
        let mut select = conn.prepare_cached(row::WALK_OUTLINES)?;
        let mut rows = select.query(params![slot.0, self.after])?;
        while let Some(row) = rows.next()? {
            let place = walk.place(row)?;
            let (stored_slot, name) = slot_walk::slot_and_key(row)?;
            let token = match place {
                RowPlacement::End => break,
                RowPlacement::Stray => {
                    metrics.damaged(slot, &name.escape_ascii(), &"a key of another slot");
                    self.found.strays.push((stored_slot, name.to_vec()));
                    continue;
                }
                RowPlacement::Here(token) => token,
            };
            seen += 1;
            let loaded = match (self.leaves[Leaf::of(token).within_slot()], Key::new(name.to_vec()))
            {
                (false, _) => None,
                (true, Err(_)) => {
                    metrics.damaged(slot, &name.escape_ascii(), &"key");
                    self.found.strays.push((stored_slot, name.to_vec()));
                    None
                }
                (true, Ok(key)) => load(conn, row, slot, &key)?.map(|loaded| (key, loaded)),
            };
            if let Some((key, LoadedRow { weight, stored, .. })) = loaded {
                bytes += weight.bytes;
                match stored {
                    Some(stored) => self.found.add(token, key, &stored.record),
                    None => {
                        metrics.damaged(slot, &key, &"checksum");
                        self.found.damaged.push(key);
                    }
                }
            }
            if seen >= ROWS_MAX || bytes >= BYTES_MAX {
                return Ok(Some(name.to_vec()));
            }
        }
        Ok(None)
    }

    /// Checks the next registers, like [`Self::read_records`].
    fn read_registers(
        &mut self,
        conn: &Connection,
        metrics: &Metrics,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let before = self.found.lost.len();
        let next = register::lost(conn, self.slot, &self.after, &mut self.found.lost)?;
        for name in &self.found.lost[before..] {
            metrics.damaged(self.slot, &name.escape_ascii(), &"a register");
        }
        Ok(next)
    }
}

impl ChunkedScan for LeafScan {
    fn read_chunk(&mut self, conn: &Connection, metrics: &Metrics) -> rusqlite::Result<bool> {
        let next = if self.at_registers {
            self.read_registers(conn, metrics)
        } else {
            self.read_records(conn, metrics)
        }?;
        let registers_follow = !self.at_registers && self.leaves == [true; Leaf::IN_SLOT];
        let more = next.is_some() || registers_follow;
        self.at_registers |= next.is_none();
        self.after = next.unwrap_or_default();
        Ok(more)
    }
}

/// Returns the row at which the walk is, with its large value. Returns `None` if it
/// was deleted meanwhile.
fn load(
    conn: &Connection,
    row: &Row<'_>,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    match row.get_ref(COLUMN_LARGE)? {
        ValueRef::Null => LoadedRow::of(row, key).map(Some),
        _ => record::load(conn, slot, key),
    }
}

/// Returns the records of these keys up to the limits of a page, and how many keys were looked up.
/// Damaged records are counted, but not returned.
pub(crate) fn records(
    conn: &Connection,
    metrics: &Metrics,
    keys: &[(Slot, Key)],
) -> Result<RecordPage, StoreError> {
    let mut page = PageBuilder::new(usize::MAX);
    let mut looked_up = 0;
    let damaged = |error| damaged(metrics, error);
    for (slot, key) in keys {
        if page.full() {
            break;
        }
        looked_up += 1;
        match record::load(conn, *slot, key).map_err(damaged)? {
            None => {}
            Some(LoadedRow { stored: Some(stored), weight, .. }) => {
                page.add((key.clone(), stored.record), weight.bytes)
            }
            Some(LoadedRow { stored: None, .. }) => metrics.damaged(*slot, key, &"checksum"),
        }
    }
    Ok((page.items, looked_up))
}
