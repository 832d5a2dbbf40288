//! Drops whole slots: those that other members own now, and those that this node receives and must
//! start without old data.
//!
//! A slot is dropped in steps: first its records, then its registers. The last step deletes its
//! purge floor, its seal and the rest of its list of tombstones. Each step is one mutation and
//! updates the hash sums with the rows. So dropping may stop after any step and start again.
//!
//! Invariants:
//! - A row is dropped with the slot in its columns, whether it is intact or damaged. A stray is
//!   also dropped with the slot that its key belongs to. It may have come from another slot, which
//!   is therefore recounted: that slot then misses the row, and fetches it.
//! - A register is dropped only if its slot is certain. The lost promise of another slot must not
//!   be treated as no promise.
//! - A pointer to a large value is trusted only in an intact row.
//! - The floor is deleted last. Until then it rejects the old values whose tombstones were dropped.
//!
//! Why the floor is deleted: if this node gets the slot back, read repair writes to it before it
//! has transferred the slot. An old floor would reject every value from before it as purged.
//! Without the floor, the node is like one that never had the slot. It counts only together with a
//! majority of the members that kept the slot. They have the floor, and the transfer copies it.
//!
//! Caveat: the large value of a damaged row stays. Its entry in the list of expiry
//! times stays until it is due.

use a3_types::{HashSum, Key, Leaf, Slot, TokenSeed};
use rusqlite::{Connection, OptionalExtension, params};

use super::{Batch, MutationOutcome};
use crate::index::hashtree::HashTreeChange;
use crate::tables::record;
use crate::tables::register::{self, RegisterHead};
use crate::tables::row::{self, LoadedRow};
use crate::tables::slot_count::{RowSize, SlotCount};
use crate::tables::slot_walk::{self, RowPlacement, SlotWalk};

/// Limit of records, and of registers, dropped in one step.
pub(crate) const ROWS_MAX: usize = 256;
/// Limit of their contents, in bytes. A single row may be larger.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

impl Batch<'_> {
    /// Drops a part of the slot's records and registers.
    pub(super) fn drop_slot(
        &mut self,
        seed: TokenSeed,
        slot: Slot,
    ) -> rusqlite::Result<MutationOutcome> {
        let conn = &self.engine.conn;
        let (records, mut more) = records(conn, seed, slot)?;
        let mut gone = records.len() as u64;
        for row in records {
            self.drop_row(seed, slot, row)?;
        }
        if !more {
            let registers;
            (registers, more) = registers_of(conn, slot)?;
            gone += registers.len() as u64;
            for register in &registers {
                drop_register(conn, slot, register)?;
            }
        }
        if !more {
            // Only what damaged records left there.
            conn.prepare_cached("DELETE FROM tombstones WHERE slot = ?1")?.execute([slot.0])?;
            self.drop_floor(slot)?;
        }
        Ok(MutationOutcome::DroppedPart(gone, more))
    }

    fn drop_row(&mut self, seed: TokenSeed, slot: Slot, row: RecordRow) -> rusqlite::Result<()> {
        let RecordRow { stored_slot, name, weight } = row;
        let token = seed.token(&name);
        let placed = stored_slot == i64::from(slot.0) && token.slot() == slot;
        if let Some(key) = Key::new(name.clone()).ok().filter(|_| placed)
            && let Some(found) = record::verify(&self.engine.conn, slot, &key)?
            && found.stored.is_some()
        {
            return self.delete_record(token, &key, &found);
        }
        let delete = "DELETE FROM records WHERE slot = ?1 AND key = ?2";
        self.engine.conn.prepare_cached(delete)?.execute(params![stored_slot, name])?;
        let mut count = SlotCount::default();
        count.add(weight, -1);
        self.mark_uncertain(u8::try_from(stored_slot).map_or(slot, Slot), count);
        self.mark_uncertain(slot, SlotCount::default());
        self.mark_uncertain(token.slot(), SlotCount::default());
        Ok(())
    }

    /// Marks the slot's hash sums as uncertain, since it is unknown what a dropped row had added.
    /// Its key is unknown, too, so any entry of the cache may be of this row.
    fn mark_uncertain(&mut self, slot: Slot, count: SlotCount) {
        self.engine.cache.clear();
        let leaf = Leaf((slot.index() * Leaf::IN_SLOT) as u16);
        self.counter_changes.rows.push(HashTreeChange {
            leaf,
            count,
            sum: HashSum::default(),
            doubtful: true,
        });
    }
}

/// A row: its slot and key as stored, and what it adds to the totals.
struct RecordRow {
    stored_slot: i64,
    name: Vec<u8>,
    weight: RowSize,
}

/// Returns the first rows to drop with the slot, and whether there may be more.
fn records(
    conn: &Connection,
    seed: TokenSeed,
    slot: Slot,
) -> rusqlite::Result<(Vec<RecordRow>, bool)> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    let mut walk = SlotWalk::new(seed, slot, &[]);
    let mut select = conn.prepare_cached(row::WALK_OUTLINES)?;
    let mut rows = select.query(params![slot.0, &[] as &[u8]])?;
    while let Some(row) = rows.next()? {
        let place = walk.place(row)?;
        let (stored_slot, name) = slot_walk::slot_and_key(row)?;
        match place {
            RowPlacement::End => break,
            RowPlacement::Stray
                if stored_slot != i64::from(slot.0) && seed.token(name).slot() != slot =>
            {
                continue;
            }
            RowPlacement::Stray | RowPlacement::Here(_) => {}
        }
        let weight = row::weight(row, name)?;
        bytes += weight.bytes;
        found.push(RecordRow { stored_slot, name: name.to_vec(), weight });
        if found.len() == ROWS_MAX || bytes >= BYTES_MAX {
            return Ok((found, true));
        }
    }
    Ok((found, false))
}

/// A register of the slot: its key as stored, and whether it is intact.
type RegisterRow = (Vec<u8>, bool);

/// Returns the first registers that certainly belong to the slot, and whether there may be more.
fn registers_of(conn: &Connection, slot: Slot) -> rusqlite::Result<(Vec<RegisterRow>, bool)> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    let mut select = conn.prepare_cached(register::WALK_HEADS)?;
    let mut rows = select.query(params![slot.0, &[] as &[u8]])?;
    while let Some(row) = rows.next()? {
        if !register::is_another(row) {
            continue;
        }
        if row.get::<_, i64>(0)? != i64::from(slot.0) {
            break;
        }
        let name = row::bytes_of(row.get_ref(1)?).unwrap_or_default().to_vec();
        let large = row.get_ref(register::AFTER_HEAD)?.as_i64_or_null().ok().flatten();
        bytes += large.map_or(0, |bytes| bytes.max(0) as u64);
        found.push((name, RegisterHead::of(row).is_some()));
        if found.len() == ROWS_MAX || bytes >= BYTES_MAX {
            return Ok((found, true));
        }
    }
    Ok((found, false))
}

fn drop_register(
    conn: &Connection,
    slot: Slot,
    (name, intact): &RegisterRow,
) -> rusqlite::Result<()> {
    match Key::new(name.clone()) {
        Ok(key) if *intact => register::remove(conn, slot, &key),
        _ => {
            let delete = "DELETE FROM registers WHERE slot = ?1 AND key = ?2";
            conn.prepare_cached(delete)?.execute(params![slot.0, name]).map(drop)
        }
    }
}

impl Batch<'_> {
    /// Deletes those of these rows that are still damaged. Their share of the hash sums is unknown,
    /// so the slot is recounted.
    pub(crate) fn discard(
        &mut self,
        seed: TokenSeed,
        slot: Slot,
        rows: &[(i64, Vec<u8>)],
    ) -> rusqlite::Result<u64> {
        let conn = &self.engine.conn;
        let mut removed = 0;
        for (stored_slot, name) in rows {
            let at = params![stored_slot, name];
            let weight = conn.prepare_cached(row::SELECT_RECORD)?.query_row(at, |row| {
                let placed = i64::from(seed.token(name).slot().0) == *stored_slot;
                let key = Key::new(name.clone()).ok().filter(|_| placed);
                let loaded = key.map(|key| LoadedRow::of(row, &key)).transpose()?;
                if loaded.is_some_and(|loaded| loaded.stored.is_some()) {
                    Ok(None)
                } else {
                    row::weight(row, name).map(Some)
                }
            });
            let Some(Some(weight)) = weight.optional()? else { continue };
            conn.prepare_cached("DELETE FROM records WHERE slot = ?1 AND key = ?2")?.execute(at)?;
            let mut count = SlotCount::default();
            count.add(weight, -1);
            self.mark_uncertain(u8::try_from(*stored_slot).map_or(slot, Slot), count);
            removed += 1;
        }
        Ok(removed)
    }
}
