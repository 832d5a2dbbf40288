//! Implements the [`TransferStore`] port.

use std::collections::VecDeque;
use std::sync::Arc;

use a3_ports::{MergeLogging, SlotEntry, SlotPage, StoreFuture, TransferStore};
use a3_types::{Floor, Key, LeafSet, ResultId, Slot, SlotSet, StoredResult, Token, TokenSeed};
use futures_util::FutureExt;
use futures_util::future::join_all;

use super::{SqliteStore, token_seed};
use crate::engine::{Mutation, MutationOutcome, STEP_BYTES_MAX, slot_transfer};
use crate::index::counters::Counters;
use crate::metrics::read_error;
use crate::tables::row;
use crate::write_queue::{WriteQueue, dropped_row_count, ignore_outcome, submit_mutation};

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
            let steps = batch
                .iter()
                .map(|slot| submit_mutation(&writes, Mutation::DropSlot { seed, slot: *slot }));

            for (slot, step) in batch.iter().zip(join_all(steps).await) {
                let MutationOutcome::DroppedPart(rows, has_more) = step? else { continue };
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

impl SqliteStore {
    /// Splits `items` into steps, by the size of the stored values that they may read or free.
    fn split_into_steps<T: Send + 'static>(
        &self,
        items: Vec<(Token, T)>,
        key_of: fn(&T) -> &Key,
    ) -> StoreFuture<Vec<Vec<(Token, T)>>> {
        self.read_pool.read(move |conn, _| {
            let mut steps = Vec::new();
            let mut step = Vec::new();
            let mut bytes = 0;

            for (token, item) in items {
                if bytes >= STEP_BYTES_MAX {
                    steps.push(std::mem::take(&mut step));
                    bytes = 0;
                }
                bytes += row::large_value_len(conn, token.slot(), key_of(&item)) as u64;
                step.push((token, item));
            }

            steps.push(step);
            Ok(steps)
        })
    }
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

    fn merge_slot(
        &self,
        entries: Vec<(Token, SlotEntry)>,
        logging: MergeLogging,
    ) -> StoreFuture<()> {
        let steps = self.split_into_steps(entries, |(key, ..)| key);
        let writes = self.write_queue.clone();

        async move {
            for entries in steps.await? {
                submit_mutation(&writes, Mutation::MergeEntries(entries, logging)).await?;
            }
            Ok(())
        }
        .boxed()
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
        let steps = self.split_into_steps(keys, |key| key);
        let writes = self.write_queue.clone();

        async move {
            let mut total = 0;
            for keys in steps.await? {
                let step = submit_mutation(&writes, Mutation::DropCovered { floor, keys });
                total += dropped_row_count(step).await?;
            }
            Ok(total)
        }
        .boxed()
    }

    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64> {
        let seed = token_seed(&self.identity.lock());
        drop_slots(self.write_queue.clone(), self.counters.clone(), seed, slots)
    }
}
