//! Lists and verifies the records under a slot's Merkle leaves. Anti-entropy compares them with a
//! peer's records, and a scrub reads all of a slot's leaves to find damage.
//!
//! A slot is read in chunks, each with its own short snapshot, so that client reads can run in
//! between. A row that changes during the scan appears in either its old or its new state, and one
//! that is inserted behind the cursor is missed.

use a3_ports::{LeafContents, RecordPage, StoreError};
use a3_types::{Key, Leaf, Slot, Token, TokenSeed};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, params};

use crate::index::counters::Counters;
use crate::metrics::{Metrics, display_key, read_error};
use crate::query::chunks::{ChunkedScan, PageBuilder};
use crate::query::repair_loader::RepairLoader;
use crate::tables::record;
use crate::tables::register;
use crate::tables::row::{self, COLUMN_LARGE_VALUE_ID, LoadedRow};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// The maximum number of rows per chunk. Reading this many takes a millisecond or two.
const CHUNK_ROWS_MAX: usize = 2048;
/// A chunk ends once this many bytes have been read, even if it has not reached the row limit.
const CHUNK_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Reads the records under selected Merkle leaves of one slot. A scan of all leaves also checks the
/// slot's Paxos registers for damage.
pub(crate) struct LeafScan {
    seed: TokenSeed,
    slot: Slot,
    selected_leaves: [bool; Leaf::PER_SLOT],
    contents: LeafContents,
    /// The key after which to continue. It is empty at the start of the slot.
    resume_after: Vec<u8>,
    /// Whether the scan has finished the records and moved on to the registers.
    is_scanning_registers: bool,
}

impl LeafScan {
    /// Creates a scan of the given leaves, ignoring any that do not belong to `slot`.
    pub(crate) fn new(seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> Self {
        let mut is_selected = [false; Leaf::PER_SLOT];
        for leaf in leaves.iter().filter(|leaf| leaf.slot() == slot) {
            is_selected[leaf.index_in_slot()] = true;
        }

        Self {
            seed,
            slot,
            selected_leaves: is_selected,
            contents: LeafContents::default(),
            resume_after: Vec::new(),
            is_scanning_registers: false,
        }
    }

    /// Returns the contents, sorted by token.
    pub(crate) fn finish(mut self, counters: &Counters) -> LeafContents {
        if !self.contents.strays.is_empty() {
            // The scan found rows with a damaged key or slot. The Merkle tree still includes their
            // original hashes, so it must be recomputed.
            counters.invalidate_hashes(self.slot);
        }
        self.contents.intact.sort_unstable();
        self.contents
    }

    /// Reads the next chunk of records. Returns the key after which to continue, or `None` at the
    /// end of the slot.
    fn read_records(
        &mut self,
        conn: &Connection,
        metrics: &Metrics,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let slot = self.slot;
        let mut rows_read = 0;
        let mut bytes = 0;
        let mut walk = SlotWalk::new(self.seed, slot, &self.resume_after);
        let mut select = conn.prepare_cached(row::SCAN_METADATA_AFTER)?;
        let mut rows = select.query(params![slot.0, self.resume_after])?;

        while let Some(row) = rows.next()? {
            let placement = walk.advance(row)?;
            let (stored_slot, raw_key) = slot_walk::slot_and_key(row)?;
            let token = match placement {
                RowPlacement::EndOfWalk => break,
                RowPlacement::WrongSlot => {
                    metrics.log_damaged_row(
                        slot,
                        &display_key(raw_key),
                        &"key is in the wrong slot",
                    );
                    self.contents.strays.push((stored_slot, raw_key.to_vec()));
                    continue;
                }
                RowPlacement::InSlot(token) => token,
            };

            rows_read += 1;
            if self.selected_leaves[Leaf::from_token(token).index_in_slot()] {
                bytes += self.add_row(conn, metrics, row, token, raw_key)?;
            }
            if rows_read >= CHUNK_ROWS_MAX || bytes >= CHUNK_BYTES_MAX {
                return Ok(Some(raw_key.to_vec()));
            }
        }
        Ok(None)
    }

    /// Verifies a row of this slot and adds it to the results. Returns the number of bytes read.
    fn add_row(
        &mut self,
        conn: &Connection,
        metrics: &Metrics,
        row: &Row<'_>,
        token: Token,
        raw_key: &[u8],
    ) -> rusqlite::Result<u64> {
        let slot = self.slot;
        let Ok(key) = Key::new(raw_key.to_vec()) else {
            metrics.log_damaged_row(slot, &display_key(raw_key), &"invalid key");
            self.contents.strays.push((slot.0.into(), raw_key.to_vec()));
            return Ok(0);
        };
        let Some(loaded) = verify(conn, row, slot, &key)? else { return Ok(0) };

        match loaded.record() {
            Some(record) => self.contents.add(token, key, record),
            None => {
                metrics.log_damaged_row(slot, &key, &"checksum mismatch");
                self.contents.damaged.push(key);
            }
        }
        Ok(loaded.size.bytes)
    }

    /// Checks the next chunk of registers for damage. Returns the key after which to continue, or
    /// `None` at the end of the slot.
    fn read_registers(
        &mut self,
        conn: &Connection,
        metrics: &Metrics,
    ) -> rusqlite::Result<Option<Vec<u8>>> {
        let len_before = self.contents.lost.len();
        let next = register::find_damaged_registers(
            conn,
            self.slot,
            &self.resume_after,
            &mut self.contents.lost,
        )?;
        for raw_key in &self.contents.lost[len_before..] {
            metrics.log_damaged_row(self.slot, &display_key(raw_key), &"unreadable register");
        }
        Ok(next)
    }
}

impl ChunkedScan for LeafScan {
    fn read_chunk(&mut self, conn: &Connection, metrics: &Metrics) -> rusqlite::Result<bool> {
        let next = if self.is_scanning_registers {
            self.read_registers(conn, metrics)
        } else {
            self.read_records(conn, metrics)
        }?;

        let registers_follow =
            !self.is_scanning_registers && self.selected_leaves == [true; Leaf::PER_SLOT];
        let has_more = next.is_some() || registers_follow;
        self.is_scanning_registers |= next.is_none();
        self.resume_after = next.unwrap_or_default();
        Ok(has_more)
    }
}

/// Verifies a scanned row, including its large value. Returns `None` if the row has been deleted.
fn verify(
    conn: &Connection,
    row: &Row<'_>,
    slot: Slot,
    key: &Key,
) -> rusqlite::Result<Option<LoadedRow>> {
    match row.get_ref(COLUMN_LARGE_VALUE_ID)? {
        ValueRef::Null => LoadedRow::from_row(row, key).map(Some),
        _ => record::verify(conn, slot, key),
    }
}

/// Loads the records for `keys` until a page is full, and returns them with the number of keys that
/// were looked up. Damaged records are reported and skipped.
///
/// Returns `None` if there is no memory for one of the records. A shorter page will not do:
/// anti-entropy skips a leaf whose page had nothing to store, and would miss the rest of it.
pub(crate) fn load_records(
    conn: &Connection,
    metrics: &Metrics,
    loader: &RepairLoader,
    keys: &[(Slot, Key)],
) -> Result<Option<RecordPage>, StoreError> {
    let mut page = PageBuilder::new(usize::MAX);
    let mut looked_up = 0;
    let mut damaged_keys = Vec::new();
    let damaged = |error| read_error(metrics, error);

    for (slot, key) in keys {
        if page.is_full() {
            break;
        }

        looked_up += 1;
        let Some(found) = record::find(conn, *slot, key).map_err(damaged)? else { continue };
        let Some(row) = loader.load(conn, key, found).map_err(damaged)? else { return Ok(None) };
        match row.intact_row {
            Some(intact) => page.add((key.clone(), intact.record), row.size.bytes),
            None => damaged_keys.push((slot, key)),
        }
    }

    // Report damage only now, so that a read that is retried reports it once.
    for (slot, key) in damaged_keys {
        metrics.report_damaged_row(*slot, key, &"checksum mismatch");
    }
    Ok(Some((page.items, looked_up)))
}
