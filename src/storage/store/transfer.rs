//! Implements the [`TransferStore`] port.

use std::collections::VecDeque;
use std::sync::Arc;

use a3_ports::{SlotEntry, SlotPage, StoreFuture, TransferStore};
use a3_types::{Floor, Key, ResultId, Slot, SlotSet, StoredResult, Token, TokenSeed};
use futures_util::FutureExt;
use futures_util::future::join_all;

use super::{SqliteStore, token_seed};
use crate::engine::{Mutation, MutationOutcome, slot_transfer};
use crate::metrics::read_error;
use crate::writer::{WriteQueue, dropped_row_count, ignore_outcome, submit_mutation};

/// How many slots are dropped concurrently.
const CONCURRENT_SLOTS: usize = 16;

/// Drops these slots in steps, and returns the number of records and registers dropped. A node that
/// has not joined a cluster (no `seed`) has nothing to drop.
fn drop_slots(
    writes: Arc<WriteQueue>,
    seed: Option<TokenSeed>,
    slots: SlotSet,
) -> StoreFuture<u64> {
    async move {
        let Some(seed) = seed else { return Ok(0) };

        let mut total = 0;
        let mut remaining: VecDeque<Slot> = slots.iter().collect();
        while !remaining.is_empty() {
            // Most slots have few rows or none, so let several share a transaction.
            let batch: Vec<Slot> =
                remaining.drain(..remaining.len().min(CONCURRENT_SLOTS)).collect();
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

impl TransferStore for SqliteStore {
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage> {
        let floors = self.floors.clone();
        let seed = token_seed(&self.identity.lock());
        self.read_pool.read(move |conn, metrics| {
            slot_transfer::read_page(conn, metrics, seed, &floors, slot, after.as_ref())
        })
    }

    fn merge_slot(&self, entries: Vec<(Token, SlotEntry)>) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::MergeEntries(entries)))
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
        dropped_row_count(self.mutate(Mutation::DropCovered { floor, keys }))
    }

    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64> {
        drop_slots(self.write_queue.clone(), token_seed(&self.identity.lock()), slots)
    }
}
