//! Drops whole slots, either because other members now own them or because this node is about to
//! receive them and must start without stale data.
//!
//! A slot is dropped in steps: first its records, then its registers. The last step deletes its
//! purge floor, its seal and what remains of its tombstone list. Each step is one mutation that
//! updates the hash sums along with the rows, so the work can be interrupted after any step.
//!
//! Invariants:
//! - Every row whose slot column matches is dropped, intact or not, and so is a stray row whose key
//!   hashes to the slot. A stray may have come from another slot, so that slot is recounted. Repair
//!   then notices the missing row and fetches it.
//! - A register is dropped only if it definitely belongs to the slot. Otherwise, a promise made for
//!   another slot could be forgotten.
//! - A pointer to a large value is trusted only in an intact row.
//! - The purge floor is deleted last, so that it keeps rejecting old values while the slot is being
//!   dropped.
//!
//! The purge floor must be deleted because this node may get the slot back, and read repair can
//! write to it before the transfer finishes. A leftover floor would reject every older value as
//! purged. Deleting it is safe: during a transfer, every quorum also includes a majority of the
//! slot's existing replicas. They still have the floor, and the transfer copies it back.
//!
//! Caveat: a damaged row's large value is leaked, and its entry stays in the expiry list until its
//! expiry time.

use a3_types::{HashSum, Key, Leaf, Slot, TokenSeed};
use rusqlite::{Connection, OptionalExtension, params};

use super::{Batch, MutationOutcome, STEP_BYTES_MAX};
use crate::index::hashtree::HashTreeChange;
use crate::key_list::{Section, gaps};
use crate::tables::register::{self, RegisterHead};
use crate::tables::row::{self, LoadedRow};
use crate::tables::slot_count::{RowSize, SlotCount};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// One step drops at most this many records and this many registers.
pub(crate) const STEP_ROWS_MAX: usize = 256;

impl Batch<'_> {
    /// Drops the next batch of the slot's records and registers.
    pub(super) fn drop_slot(
        &mut self,
        seed: TokenSeed,
        slot: Slot,
    ) -> rusqlite::Result<MutationOutcome> {
        let conn = &self.engine.conn;
        let (records, mut has_more) = next_records(conn, seed, slot)?;
        let mut dropped = records.len() as u64;
        for row in records {
            self.drop_row(seed, slot, row)?;
        }

        if !has_more {
            let registers;
            (registers, has_more) = next_registers(conn, slot)?;
            dropped += registers.len() as u64;
            for register in &registers {
                self.count_stored(register.large_bytes);
                drop_register(conn, slot, register)?;
            }
        }

        if !has_more {
            // Any entries still in the tombstone list were left behind by damaged records.
            conn.prepare_cached("DELETE FROM tombstones WHERE slot = ?1")?.execute([slot.0])?;
            gaps::close(conn, slot)?;
            self.drop_floor(slot)?;
        }
        Ok(MutationOutcome::DroppedPart(dropped, has_more))
    }

    fn drop_row(&mut self, seed: TokenSeed, slot: Slot, row: RecordRow) -> rusqlite::Result<()> {
        let RecordRow { stored_slot, raw_key, size } = row;
        let token = seed.token(&raw_key);
        let is_in_own_slot = stored_slot == i64::from(slot.0) && token.slot() == slot;
        if is_in_own_slot
            && let Ok(key) = Key::new(raw_key.clone())
            && let Some(found) = self.verify_record(slot, &key)?
            && found.intact_row.is_some()
        {
            return self.delete_record(token, &key, &found);
        }

        // The row is damaged, so recount every slot that it may have belonged to.
        self.delete_damaged_row(seed, stored_slot, &raw_key)?;
        let mut count = SlotCount::default();
        count.add(size, -1);
        self.invalidate_hashes(u8::try_from(stored_slot).map_or(slot, Slot), count);
        self.invalidate_hashes(slot, SlotCount::default());
        self.invalidate_hashes(token.slot(), SlotCount::default());
        Ok(())
    }

    fn delete_damaged_row(
        &self,
        seed: TokenSeed,
        stored_slot: i64,
        raw_key: &[u8],
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        conn.prepare_cached("DELETE FROM records WHERE slot = ?1 AND key = ?2")?
            .execute(params![stored_slot, raw_key])?;

        // The entry with a stray row's key may belong to an intact row in another slot.
        let slot = seed.token(raw_key).slot();
        if i64::from(slot.0) == stored_slot && !raw_key.is_empty() {
            self.move_entry(slot, raw_key, &Section::BOTH, None)?;
        }
        Ok(())
    }

    /// Invalidates the slot's Merkle hashes, because we cannot tell what a damaged row contributed
    /// to them. The row's real key is unknown too, so the whole cache has to be cleared.
    fn invalidate_hashes(&mut self, slot: Slot, count_delta: SlotCount) {
        self.engine.cache.clear();
        let leaf = Leaf((slot.index() * Leaf::PER_SLOT) as u16);
        self.counter_changes.row_changes.push(HashTreeChange {
            leaf,
            count_delta,
            hash_delta: HashSum::default(),
            needs_recount: true,
        });
    }
}

/// A row's unverified slot and key, and the size to subtract from the slot's totals.
struct RecordRow {
    stored_slot: i64,
    raw_key: Vec<u8>,
    size: RowSize,
}

/// Returns the next rows to drop, and whether there may be more.
fn next_records(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
) -> rusqlite::Result<(Vec<RecordRow>, bool)> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut walk = SlotWalk::new(seed, slot, &[]);
    let mut select = conn.prepare_cached(row::SCAN_METADATA_AFTER)?;
    let mut rows = select.query(params![slot.0, &[] as &[u8]])?;

    while let Some(row) = rows.next()? {
        let placement = walk.advance(row)?;
        let (stored_slot, raw_key) = slot_walk::slot_and_key(row)?;
        match placement {
            RowPlacement::EndOfWalk => break,
            RowPlacement::WrongSlot
                if stored_slot != i64::from(slot.0) && seed.token(raw_key).slot() != slot =>
            {
                continue;
            }
            RowPlacement::WrongSlot | RowPlacement::InSlot(_) => {}
        }

        let size = row::row_size(row, raw_key)?;
        bytes += size.bytes;
        found.push(RecordRow { stored_slot, raw_key: raw_key.to_vec(), size });
        if found.len() == STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX {
            return Ok((found, true));
        }
    }
    Ok((found, false))
}

struct RegisterRow {
    raw_key: Vec<u8>,
    is_intact: bool,
    large_bytes: u64,
}

/// Returns the next batch of the slot's Paxos registers, and whether there may be more. Skips
/// registers with a damaged key, since they might belong to another slot.
fn next_registers(conn: &Connection, slot: Slot) -> rusqlite::Result<(Vec<RegisterRow>, bool)> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut select = conn.prepare_cached(register::SCAN_HEADS_ACROSS_SLOTS)?;
    let mut rows = select.query(params![slot.0, &[] as &[u8]])?;

    while let Some(row) = rows.next()? {
        if !register::has_intact_key(row) {
            continue;
        }
        if row.get::<_, i64>(0)? != i64::from(slot.0) {
            break;
        }

        let raw_key = row::bytes_of(row.get_ref(1)?).unwrap_or_default().to_vec();
        let large_bytes = row.get_ref(register::HEAD_COLUMN_COUNT)?.as_i64_or_null().ok().flatten();
        let large_bytes = large_bytes.map_or(0, |bytes| bytes.max(0) as u64);
        let is_intact = RegisterHead::from_row(row).is_some();
        bytes += large_bytes;
        found.push(RegisterRow { raw_key, is_intact, large_bytes });
        if found.len() == STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX {
            return Ok((found, true));
        }
    }
    Ok((found, false))
}

fn drop_register(conn: &Connection, slot: Slot, row: &RegisterRow) -> rusqlite::Result<()> {
    match Key::new(row.raw_key.clone()) {
        Ok(key) if row.is_intact => register::remove(conn, slot, &key),
        _ => {
            let delete = "DELETE FROM registers WHERE slot = ?1 AND key = ?2";
            conn.prepare_cached(delete)?.execute(params![slot.0, row.raw_key]).map(drop)
        }
    }
}

impl Batch<'_> {
    /// Deletes the given rows if they are still damaged. The slot's Merkle hashes are then
    /// recomputed, because the rows' original hashes are unknown.
    pub(crate) fn delete_damaged(
        &mut self,
        seed: TokenSeed,
        slot: Slot,
        rows: &[(i64, Vec<u8>)],
    ) -> rusqlite::Result<u64> {
        let conn = &self.engine.conn;
        let mut removed = 0;

        for (stored_slot, raw_key) in rows {
            if let Ok(key) = Key::new(raw_key.clone()) {
                self.count_stored(row::large_value_len(conn, slot, &key) as u64);
            }

            let primary_key = params![stored_slot, raw_key];
            let size = conn.prepare_cached(row::SELECT_RECORD)?.query_row(primary_key, |row| {
                let is_in_own_slot = i64::from(seed.token(raw_key).slot().0) == *stored_slot;
                if is_in_own_slot
                    && let Ok(key) = Key::new(raw_key.clone())
                    && LoadedRow::from_row(row, &key)?.intact_row.is_some()
                {
                    return Ok(None);
                }
                row::row_size(row, raw_key).map(Some)
            });
            let Some(Some(size)) = size.optional()? else { continue };

            self.delete_damaged_row(seed, *stored_slot, raw_key)?;
            let mut count = SlotCount::default();
            count.add(size, -1);
            self.invalidate_hashes(u8::try_from(*stored_slot).map_or(slot, Slot), count);
            removed += 1;
        }
        Ok(removed)
    }
}
