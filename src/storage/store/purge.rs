//! Implements the port [`PurgeStore`].

use a3_ports::{NodeStateStore, PurgeStore, StoreFuture};
use a3_protocol::repair::purge::RegisterAge;
use a3_types::{
    DropRequest, DropResult, Floor, Hlc, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey, Version,
};
use futures_util::FutureExt;

use super::{SqliteStore, seed_of};
use crate::engine::{Mutation, MutationOutcome};
use crate::query::tombstones::{
    GreatestTombstoneScan, HintedSlotsScan, PurgeCandidateScan, SurveyScan, UnsettledScan,
};
use crate::writer::{change_through, done};

impl PurgeStore for SqliteStore {
    fn floor(&self, slot: Slot) -> SlotFloor {
        self.floors.get(slot)
    }

    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>> {
        let (pool, floors, counters) =
            (self.pool.clone(), self.floors.clone(), self.counters.clone());
        async move {
            let mut all = Vec::new();
            for slot in slots.iter() {
                let survey =
                    SurveyScan::new(slot, floors.get(slot).floor, counters.tombstones(slot));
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
        if self.counters.hint_targets().is_empty() {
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

    fn drop_tombstones(
        &self,
        drops: Vec<DropRequest>,
        age: RegisterAge,
    ) -> StoreFuture<DropResult> {
        let (pool, writes) = (self.pool.clone(), self.writes.clone());
        let seed = seed_of(&NodeStateStore::identity(self));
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
                        match change_through(&writes, Mutation::Purge { seed, drop, age, keys })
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
