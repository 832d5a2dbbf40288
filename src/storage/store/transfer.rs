//! Implements the port [`TransferStore`].

use std::collections::VecDeque;
use std::sync::Arc;

use a3_ports::{SlotEntry, SlotPage, StoreFuture, TransferStore};
use a3_types::{Floor, Key, ResultId, Slot, SlotSet, StoredResult, Token, TokenSeed};
use futures_util::FutureExt;
use futures_util::future::join_all;

use super::{SqliteStore, seed_of};
use crate::engine::{Mutation, MutationOutcome, slot_transfer};
use crate::metrics::damaged;
use crate::writer::{WriteQueue, change_through, done, dropped};

/// Limit of slots that are dropped at a time.
const SLOTS_AT_ONCE: usize = 16;

/// Drops these slots, step by step. Returns the number of dropped records and registers. Without a
/// cluster there is nothing to drop.
fn drop_slots(
    writes: Arc<WriteQueue>,
    seed: Option<TokenSeed>,
    slots: SlotSet,
) -> StoreFuture<u64> {
    async move {
        let (mut all, Some(seed)) = (0, seed) else { return Ok(0) };
        let mut remaining: VecDeque<Slot> = slots.iter().collect();
        while !remaining.is_empty() {
            // Most slots have few rows, or none: several share a transaction.
            let batch: Vec<Slot> = remaining.drain(..remaining.len().min(SLOTS_AT_ONCE)).collect();
            let steps = batch
                .iter()
                .map(|slot| change_through(&writes, Mutation::DropSlot { seed, slot: *slot }));
            for (slot, step) in batch.iter().zip(join_all(steps).await) {
                let MutationOutcome::DroppedPart(gone, more) = step? else { continue };
                all += gone;
                if more {
                    remaining.push_front(*slot);
                }
            }
        }
        Ok(all)
    }
    .boxed()
}

impl TransferStore for SqliteStore {
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage> {
        let (floors, seed) = (self.floors.clone(), seed_of(&self.identity.lock()));
        self.pool.read(move |conn, metrics| {
            slot_transfer::page(conn, metrics, seed, &floors, slot, after.as_ref())
        })
    }

    fn merge_slot(&self, entries: Vec<(Token, SlotEntry)>) -> StoreFuture<()> {
        done(self.change(Mutation::MergeEntries(entries)))
    }

    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>> {
        let log = self.result_log.clone();
        self.pool.read(move |conn, metrics| {
            log.page(conn, slot, after, limit).map_err(|error| damaged(metrics, error))
        })
    }

    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()> {
        done(self.change(Mutation::Remember { slot, results }))
    }

    fn drop_covered(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64> {
        dropped(self.change(Mutation::DropCovered { floor, keys }))
    }

    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64> {
        drop_slots(self.writes.clone(), seed_of(&self.identity.lock()), slots)
    }
}
