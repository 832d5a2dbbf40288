//! Implements the [`TransferStore`] port.

use std::collections::VecDeque;
use std::sync::Arc;

use a3_ports::{SlotEntry, SlotPage, StoreFuture, TransferStore};
use a3_types::{Floor, Key, LeafSet, ResultId, Slot, SlotSet, StoredResult, Token, TokenSeed};
use futures_util::FutureExt;
use futures_util::future::try_join_all;

use super::{SqliteStore, token_seed};
use crate::engine::{Mutation, MutationOutcome, STEP_BYTES_MAX, slot_transfer};
use crate::index::counters::Counters;
use crate::metrics::read_error;
use crate::writer::{WriteQueue, dropped_row_count, ignore_outcome, submit_mutations};

/// The maximum number of slots that are dropped concurrently.
const CONCURRENT_SLOTS: usize = 16;

/// Drops these slots in steps, and returns the number of records and registers dropped. A node that
/// has not joined a cluster (no `seed`) has nothing to drop.
fn drop_slots(
    writes: Arc<WriteQueue>,
    counters: Arc<Counters>,
    seed: Option<TokenSeed>,
    slots: SlotSet,
) -> StoreFuture<u64> {
    async move {
        let Some(seed) = seed else { return Ok(0) };

        let mut total = 0;
        let mut remaining: VecDeque<Slot> = slots.iter().collect();
        while !remaining.is_empty() {
            let batch = take_small_slots(&mut remaining, &counters);
            let steps = batch.iter().map(|slot| Mutation::DropSlot { seed, slot: *slot });
            let outcomes = try_join_all(submit_mutations(&writes, steps)).await?;

            for (slot, outcome) in batch.iter().zip(outcomes) {
                let MutationOutcome::DroppedPart(rows, has_more) = outcome else { continue };
                total += rows;
                if has_more {
                    remaining.push_front(*slot);
                }
            }
        }
        Ok(total)
    }
    .boxed()
}

/// Takes the next slots to drop. Most slots have few rows or none, so several share a transaction,
/// as long as clients wait no longer than they would for one full step.
fn take_small_slots(remaining: &mut VecDeque<Slot>, counters: &Counters) -> Vec<Slot> {
    let mut slots = Vec::new();
    let mut bytes = 0;
    while slots.len() < CONCURRENT_SLOTS
        && bytes < STEP_BYTES_MAX
        && let Some(slot) = remaining.pop_front()
    {
        bytes += counters.stored_bytes(slot).unwrap_or(STEP_BYTES_MAX);
        slots.push(slot);
    }
    slots
}

impl TransferStore for SqliteStore {
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage> {
        self.slot_page_for_leaves(slot, LeafSet::ALL, after)
    }

    fn slot_page_for_leaves(
        &self,
        slot: Slot,
        leaves: LeafSet,
        after: Option<Key>,
    ) -> StoreFuture<SlotPage> {
        let floors = self.floors.clone();
        let seed = token_seed(&self.identity.lock());
        self.read_pool.read(move |conn, metrics| {
            slot_transfer::read_page(conn, metrics, seed, &floors, slot, leaves, after.as_ref())
        })
    }

    fn merge_slot(&self, entries: Vec<(Token, SlotEntry)>) -> StoreFuture<()> {
        // Each entry may replace a large value, so let the writer end a transaction between them.
        let merges = entries.into_iter().map(|entry| Mutation::MergeEntries(vec![entry]));
        let outcomes = try_join_all(submit_mutations(&self.write_queue, merges));
        outcomes.map(|outcomes| outcomes.map(drop)).boxed()
    }

    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>> {
        let log = self.result_log.clone();
        self.read_pool.read(move |conn, metrics| {
            log.read_page(conn, slot, after, limit).map_err(|error| read_error(metrics, error))
        })
    }

    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::Remember { slot, results }))
    }

    fn drop_records_below_floor(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64> {
        // Each key may have a large value, so let the writer end a transaction between them.
        let drops = keys.into_iter().map(|key| Mutation::DropCovered { floor, keys: vec![key] });
        let outcomes = submit_mutations(&self.write_queue, drops);
        let counts = try_join_all(outcomes.into_iter().map(dropped_row_count));
        counts.map(|counts| Ok(counts?.into_iter().sum())).boxed()
    }

    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64> {
        let seed = token_seed(&self.identity.lock());
        drop_slots(self.write_queue.clone(), self.counters.clone(), seed, slots)
    }
}
