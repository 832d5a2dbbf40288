//! Purging on disk: surveys, seals and floors, and dropping tombstones with their registers.
//!
//! Invariants:
//! - A key is dropped in one transaction, together with its register, and only by the rules of
//!   `protocol::repair::purge`. That transaction checks again what a scan found.
//! - Damaged rows stay: a damaged tombstone or register does not show whether it may be dropped.

use a3_ports::{PurgeStore, Store, StoreError, StoreFuture};
use a3_protocol::repair::purge;
use a3_types::{
    DropRequest, DropResult, Floor, Hlc, Key, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey,
    TokenSeed, Version,
};
use futures_util::FutureExt;

use super::row::{self, LoadedRow};
use super::{Batch, Engine, Mutation, MutationOutcome, floors, register};
use crate::index::tombstones::{
    GreatestTombstoneScan, HintedSlotsScan, PurgeCandidate, PurgeCandidateScan, SurveyScan,
    UnsettledScan,
};
use crate::pool::ChunkedScan as _;
use crate::store::{SqliteStore, seed_of};
use crate::writer::{change_through, done};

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
        now: Hlc,
        keys: &[PurgeCandidate],
    ) -> rusqlite::Result<DropResult> {
        let mut dropped = DropResult::default();
        let floor = self.kept(drop.slot).floor;
        if floor.merge(&drop.floor) != floor {
            return Ok(dropped);
        }
        for (name, listed) in keys {
            match Key::new(name.clone()) {
                Ok(key) => dropped += self.purge_key(seed, drop, now, &floor, (&key, *listed))?,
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
        now: Hlc,
        floor: &Floor,
        (key, listed): (&Key, Option<Hlc>),
    ) -> rusqlite::Result<DropResult> {
        let (slot, conn) = (drop.slot, &self.engine.conn);
        let mut dropped = DropResult::default();
        let promised = match register::promise_and_results(conn, slot, key) {
            Ok(Some((_, results))) if results.is_needed(now) => return Ok(dropped),
            Ok(register) => register.map(|(promised, _)| promised),
            Err(what) => {
                self.metrics.damaged(slot, key, &what);
                return Ok(dropped);
            }
        };
        let found = row::load(&mut self.select, slot, key)?;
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
        if promised.is_some() {
            register::remove(conn, slot, key)?;
            dropped.registers += 1;
        }
        Ok(dropped)
    }
}

impl PurgeStore for SqliteStore {
    fn floor(&self, slot: Slot) -> SlotFloor {
        self.floors.get(slot)
    }

    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>> {
        let (pool, floors, book) = (self.pool.clone(), self.floors.clone(), self.book.clone());
        async move {
            let mut all = Vec::new();
            for slot in slots.iter() {
                let survey = SurveyScan::new(slot, floors.get(slot).floor, book.tombstones(slot));
                all.push(pool.run_in_chunks(survey).await?.found);
            }
            Ok(all)
        }
        .boxed()
    }

    fn greatest_tombstone(&self, slot: Slot, up_to: Hlc) -> StoreFuture<Version> {
        let pool = self.pool.clone();
        let scan = GreatestTombstoneScan::new(slot, up_to);
        async move { Ok(pool.run_in_chunks(scan).await?.found) }.boxed()
    }

    fn slots_with_hints(&self, up_to: Hlc) -> StoreFuture<SlotSet> {
        // Hints that were acknowledged are in the counters by now.
        if self.book.hint_targets().is_empty() {
            return std::future::ready(Ok(SlotSet::NONE)).boxed();
        }
        let pool = self.pool.clone();
        async move { Ok(pool.run_in_chunks(HintedSlotsScan::new(up_to)).await?.found) }.boxed()
    }

    fn seal(&self, slots: SlotSet, up_to: Hlc) -> StoreFuture<Vec<SealResult>> {
        let seal = SlotFloor { sealed: up_to, ..SlotFloor::default() };
        let sealed = self.change(Mutation::Raise(slots.iter().map(|slot| (slot, seal)).collect()));
        let (pool, floors) = (self.pool.clone(), self.floors.clone());
        async move {
            sealed.await?;
            let mut all = Vec::new();
            for slot in slots.iter() {
                let scan = UnsettledScan::new(slot, floors.get(slot));
                all.push(pool.run_in_chunks(scan).await?.found);
            }
            Ok(all)
        }
        .boxed()
    }

    fn raise_floors(&self, floors: Vec<(Slot, Floor)>) -> StoreFuture<()> {
        let raised = |(slot, floor)| (slot, SlotFloor { floor, ..SlotFloor::default() });
        done(self.change(Mutation::Raise(floors.into_iter().map(raised).collect())))
    }

    fn drop_tombstones(&self, drops: Vec<DropRequest>, now: Hlc) -> StoreFuture<DropResult> {
        let (pool, writes) = (self.pool.clone(), self.writes.clone());
        let seed = seed_of(&Store::identity(self));
        async move {
            let (mut dropped, Some(seed)) = (DropResult::default(), seed) else {
                return Ok(DropResult::default());
            };
            for drop in drops {
                let mut scan = PurgeCandidateScan::new(drop);
                loop {
                    let more;
                    (scan, more) = pool.next_chunk(scan).await?;
                    let keys = std::mem::take(&mut scan.found);
                    if !keys.is_empty() {
                        match change_through(&writes, Mutation::Purge { seed, drop, now, keys })
                            .await?
                        {
                            MutationOutcome::Purged(step_result) => dropped += step_result,
                            _ => break,
                        }
                    }
                    if !more {
                        break;
                    }
                }
            }
            Ok(dropped)
        }
        .boxed()
    }
}

/// The reads of [`PurgeStore`] without a pool, for tests and simulations.
impl Engine {
    /// Returns the tombstones and registers of a slot, in numbers.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if they cannot be read.
    pub fn survey(&self, slot: Slot) -> Result<SlotSurvey, StoreError> {
        let survey = SurveyScan::new(slot, self.floors.get(slot).floor, None);
        Ok(survey.whole(&self.conn, &self.metrics)?.found)
    }

    /// Returns the greatest version among a slot's tombstones that were written up to this time.
    ///
    /// # Errors
    /// As for [`Self::survey`].
    pub fn greatest_tombstone(&self, slot: Slot, up_to: Hlc) -> Result<Version, StoreError> {
        Ok(GreatestTombstoneScan::new(slot, up_to).whole(&self.conn, &self.metrics)?.found)
    }

    /// Returns the slots with hints that were written up to this time.
    ///
    /// # Errors
    /// As for [`Self::survey`].
    pub fn hinted(&self, up_to: Hlc) -> Result<SlotSet, StoreError> {
        Ok(HintedSlotsScan::new(up_to).whole(&self.conn, &self.metrics)?.found)
    }

    /// Returns the registers of a slot that a seal leaves unsettled.
    ///
    /// # Errors
    /// As for [`Self::survey`].
    pub fn unsettled(&self, slot: Slot) -> Result<SealResult, StoreError> {
        Ok(UnsettledScan::new(slot, self.floors.get(slot)).whole(&self.conn, &self.metrics)?.found)
    }

    /// Returns the mutation that drops what this request allows.
    ///
    /// # Errors
    /// As for [`Self::survey`].
    pub fn purging(
        &self,
        seed: TokenSeed,
        drop: DropRequest,
        now: Hlc,
    ) -> Result<Mutation, StoreError> {
        let keys = PurgeCandidateScan::new(drop).whole(&self.conn, &self.metrics)?.found;
        Ok(Mutation::Purge { seed, drop, now, keys })
    }

    /// Returns a slot's floor and seal.
    pub fn kept(&self, slot: Slot) -> SlotFloor {
        self.floors.get(slot)
    }
}
