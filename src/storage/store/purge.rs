//! Implements the [`PurgeStore`] port.

use a3_ports::{NodeStateStore, PurgeStore, StoreFuture};
use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    DropRequest, DropResult, Floor, Hlc, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey, Version,
};
use futures_util::FutureExt;

use super::{SqliteStore, token_seed};
use crate::engine::{Mutation, MutationOutcome};
use crate::query::tombstones::{
    HintedSlotsScan, MaxTombstoneVersionScan, PurgeCandidateScan, SurveyScan, UnsettledRegisterScan,
};
use crate::write_queue::{ignore_outcome, submit_mutation};

impl PurgeStore for SqliteStore {
    fn floor(&self, slot: Slot) -> SlotFloor {
        self.floors.get(slot)
    }

    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>> {
        let pool = self.read_pool.clone();
        let floors = self.floors.clone();
        let counters = self.counters.clone();

        async move {
            let mut results = Vec::new();
            for slot in slots.iter() {
                let survey =
                    SurveyScan::new(slot, floors.get(slot).floor, counters.tombstone_count(slot));
                results.push(pool.run_in_chunks(survey).await?.survey);
            }
            Ok(results)
        }
        .boxed()
    }

    fn max_tombstone_version(&self, slot: Slot, up_to: Hlc) -> StoreFuture<Version> {
        let pool = self.read_pool.clone();
        let scan = MaxTombstoneVersionScan::new(slot, up_to);
        async move { Ok(pool.run_in_chunks(scan).await?.max_version) }.boxed()
    }

    fn slots_with_hints(&self, up_to: Hlc) -> StoreFuture<SlotSet> {
        // Skip the scan if there are no hints. The in-memory counters include every acknowledged
        // hint.
        if self.counters.hint_targets().is_empty() {
            return std::future::ready(Ok(SlotSet::NONE)).boxed();
        }

        let pool = self.read_pool.clone();
        async move { Ok(pool.run_in_chunks(HintedSlotsScan::new(up_to)).await?.hinted_slots) }
            .boxed()
    }

    fn seal(&self, slots: SlotSet, up_to: Hlc) -> StoreFuture<Vec<SealResult>> {
        let seal = SlotFloor { sealed: up_to, ..SlotFloor::default() };
        let commit = self.mutate(Mutation::Raise(slots.iter().map(|slot| (slot, seal)).collect()));
        let pool = self.read_pool.clone();
        let floors = self.floors.clone();

        async move {
            commit.await?;

            let mut results = Vec::new();
            for slot in slots.iter() {
                let scan = UnsettledRegisterScan::new(slot, floors.get(slot));
                results.push(pool.run_in_chunks(scan).await?.result);
            }
            Ok(results)
        }
        .boxed()
    }

    fn raise_floors(&self, floors: Vec<(Slot, Floor)>) -> StoreFuture<()> {
        let without_seal = |(slot, floor)| (slot, SlotFloor { floor, ..SlotFloor::default() });
        ignore_outcome(self.mutate(Mutation::Raise(floors.into_iter().map(without_seal).collect())))
    }

    fn drop_tombstones(
        &self,
        drops: Vec<DropRequest>,
        age: RegisterRetention,
    ) -> StoreFuture<DropResult> {
        let pool = self.read_pool.clone();
        let writes = self.write_queue.clone();
        let seed = token_seed(&NodeStateStore::identity(self));

        async move {
            let mut dropped = DropResult::default();
            let Some(seed) = seed else { return Ok(dropped) };

            for drop in drops {
                let mut scan = PurgeCandidateScan::new(drop);
                let mut has_more = true;
                while has_more {
                    (scan, has_more) = pool.next_chunk(scan).await?;
                    let keys = std::mem::take(&mut scan.candidates);
                    if keys.is_empty() {
                        continue;
                    }

                    let purge = Mutation::Purge { seed, drop, age, keys };
                    match submit_mutation(&writes, purge).await? {
                        MutationOutcome::Purged(step_result) => dropped += step_result,
                        _ => break,
                    }
                }
            }
            Ok(dropped)
        }
        .boxed()
    }
}
