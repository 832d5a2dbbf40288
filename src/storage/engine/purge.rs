//! The purge within a transaction: raises seals and floors, and drops tombstones and registers.
//!
//! Invariants:
//! - Rows are dropped only by the rules of `protocol::repair::purge`. The transaction checks again
//!   what a scan found.
//! - Damaged rows stay: a damaged tombstone or register does not show whether it may be dropped.

use a3_protocol::repair::purge::{self, RegisterAge};
use a3_types::{DropRequest, DropResult, Floor, Hlc, Key, Slot, SlotFloor, TokenSeed};

use super::Batch;
use crate::query::tombstones::PurgeCandidate;
use crate::tables::row::LoadedRow;
use crate::tables::{floors, record, register};

impl Batch<'_> {
    /// Returns the slot's floor and seal, including what this batch raised.
    pub(super) fn kept(&self, slot: Slot) -> SlotFloor {
        self.raised.get(&slot).copied().unwrap_or_else(|| self.engine.floors.get(slot))
    }

    pub(super) fn raise(&mut self, floors: &[(Slot, SlotFloor)]) -> rusqlite::Result<()> {
        for (slot, floor) in floors {
            let before = self.kept(*slot);
            let after = before.merge(floor);
            if after != before {
                floors::put(&self.engine.conn, *slot, &after)?;
                self.raised.insert(*slot, after);
            }
        }
        Ok(())
    }

    /// Deletes the slot's floor and seal, since this node is not a home replica of the slot.
    pub(super) fn drop_floor(&mut self, slot: Slot) -> rusqlite::Result<()> {
        if self.kept(slot) != SlotFloor::default() {
            floors::delete(&self.engine.conn, slot)?;
            self.raised.insert(slot, SlotFloor::default());
        }
        Ok(())
    }

    /// Drops those of these keys that the rules allow.
    pub(super) fn purge(
        &mut self,
        seed: TokenSeed,
        drop: &DropRequest,
        age: RegisterAge,
        keys: &[PurgeCandidate],
    ) -> rusqlite::Result<DropResult> {
        let mut dropped = DropResult::default();
        let floor = self.kept(drop.slot).floor;
        if floor.merge(&drop.floor) != floor {
            return Ok(dropped);
        }
        for (name, listed) in keys {
            match Key::new(name.clone()) {
                Ok(key) => dropped += self.purge_key(seed, drop, age, &floor, (&key, *listed))?,
                // An entry with a damaged key leads to no record. (A damaged register stays.)
                Err(_) => self.delete_listed(drop.slot, name, *listed)?,
            }
        }
        Ok(dropped)
    }

    fn delete_listed(&self, slot: Slot, name: &[u8], listed: Option<Hlc>) -> rusqlite::Result<()> {
        listed.map_or(Ok(()), |written| self.delete_tombstone_entry(slot, written, name))
    }

    fn purge_key(
        &mut self,
        seed: TokenSeed,
        drop: &DropRequest,
        age: RegisterAge,
        floor: &Floor,
        (key, listed): (&Key, Option<Hlc>),
    ) -> rusqlite::Result<DropResult> {
        let (slot, conn) = (drop.slot, &self.engine.conn);
        let mut dropped = DropResult::default();
        let register = match register::promise_and_results(conn, slot, key) {
            Ok(register) => register,
            Err(what) => {
                self.metrics.damaged(slot, key, &what);
                return Ok(dropped);
            }
        };
        let promised = register.as_ref().map(|(promised, _)| *promised);
        let found = record::verify(&self.engine.conn, slot, key)?;
        let token = key.token(seed);
        if found.as_ref().is_some_and(|row| row.stored.is_none() || token.slot() != slot) {
            // A damaged row may be the tombstone. A row in the wrong slot is damaged, too.
            return Ok(dropped);
        }
        let tombstone =
            found.as_ref().and_then(LoadedRow::record).filter(|record| record.is_tombstone());
        if tombstone.map(|record| record.written) != listed {
            self.delete_listed(slot, key.as_bytes(), listed)?;
        }
        match (&found, tombstone) {
            (Some(row), Some(record)) => {
                let written = (&record.version, record.written);
                match purge::may_drop(floor, drop.up_to, written, promised) {
                    Ok(true) => self.delete_record(token, key, row)?,
                    Ok(false) => return Ok(dropped),
                    Err(_) => return Ok(DropResult { kept: 1, ..dropped }),
                }
                dropped.tombstones += 1;
            }
            (None, _)
                if listed.is_none()
                    && promised.is_some_and(|p| purge::may_drop_orphan(floor, drop.up_to, p)) => {}
            _ => return Ok(dropped),
        }
        if register.is_some_and(|(promised, results)| !age.keeps(promised, results.as_ref())) {
            register::remove(conn, slot, key)?;
            dropped.registers += 1;
        }
        Ok(dropped)
    }
}
