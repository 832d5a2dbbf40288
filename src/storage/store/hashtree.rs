//! Implements the [`HashTreeStore`] port.

use a3_ports::{HashTreeStore, LeafContents, RecordPage, StoreError, StoreFuture};
use a3_types::{HashSum, Key, Leaf, Slot, SlotSet};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};

use super::{SqliteStore, token_seed};
use crate::engine::Mutation;
use crate::query::leaf_contents::{self, LeafScan};
use crate::write_queue::dropped_row_count;

impl HashTreeStore for SqliteStore {
    fn slot_sums(&self) -> Vec<Option<HashSum>> {
        self.counters.slot_sums()
    }

    fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.counters.leaf_sums(slot)
    }

    fn wait_for_hashes(&self) -> StoreFuture<()> {
        let counters = self.counters.clone();
        self.read_pool.read(move |_, _| {
            drop(counters.commit_lock());
            Ok(())
        })
    }

    fn recompute_hashes(&self, slot: Slot) {
        self.counters.invalidate_hashes(slot);
    }

    fn take_suspect_slots(&self) -> SlotSet {
        self.status.metrics.take_suspect_slots()
    }

    fn leaf_contents(&self, slot: Slot, leaves: Vec<Leaf>) -> StoreFuture<LeafContents> {
        let Some(seed) = token_seed(&self.identity.lock()) else {
            // A node has no records until it joins a cluster.
            return std::future::ready(Ok(LeafContents::default())).boxed();
        };

        let pool = self.read_pool.clone();
        let counters = self.counters.clone();
        let scan = LeafScan::new(seed, slot, &leaves);
        async move { Ok(pool.run_in_chunks(scan).await?.finish(&counters)) }.boxed()
    }

    fn delete_damaged(&self, slot: Slot, rows: Vec<(i64, Vec<u8>)>) -> StoreFuture<u64> {
        let Some(seed) = token_seed(&self.identity.lock()) else {
            return std::future::ready(Ok(0)).boxed();
        };
        dropped_row_count(self.mutate(Mutation::Discard { seed, slot, rows }))
    }

    fn check_key_list(&self, sole_slots: SlotSet) -> BoxStream<'static, Result<u64, StoreError>> {
        match token_seed(&self.identity.lock()) {
            Some(seed) => self.check_key_list_in_steps(seed, sole_slots),
            None => stream::empty().boxed(),
        }
    }

    fn rebuild_key_list_if_damaged(&self) -> StoreFuture<bool> {
        let identity = self.identity.lock();
        match token_seed(&identity) {
            Some(seed) if self.status.metrics.is_key_list_damaged() => {
                self.rebuild_key_list(seed, identity.has_peers())
            }
            _ => std::future::ready(Ok(false)).boxed(),
        }
    }

    fn quarantine_database(&self, damage: &str) {
        self.status.stop_for_damage(damage);
    }

    fn records(&self, keys: Vec<(Slot, Key)>) -> StoreFuture<RecordPage> {
        self.read_for_repair(move |conn, metrics, loader| {
            leaf_contents::load_records(conn, metrics, loader, &keys)
        })
    }
}
