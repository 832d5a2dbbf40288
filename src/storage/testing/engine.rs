//! Lets tests and simulations use the engine without threads. Reads and recounts run the production
//! code, but on the engine's write connection.

use std::path::Path;
use std::time::Duration;

use a3_ports::{LeafContents, ReadPart, RecordPage, ReplicaReply, StoreError, ValuePool};
use a3_types::{HashSum, Hlc, Key, Leaf, NodeNum, Slot, TokenSeed};

use crate::engine::Engine;
use crate::index::recount;
use crate::metrics::read_error;
use crate::query::chunks::ChunkedScan;
use crate::query::leaf_contents::{self, LeafScan};
use crate::query::repair_loader::RepairLoader;
use crate::reader::{self, ReadSource};
use crate::{OpenError, SyncMode};

/// Returns a loader that never lacks memory.
pub(super) fn unlimited_loader() -> RepairLoader {
    RepairLoader { value_pool: ValuePool::new(usize::MAX), waited: Duration::ZERO }
}

impl Engine {
    /// Opens a database file that belongs to no cluster yet, or to an unknown one. The path
    /// `:memory:` opens a private in-memory database.
    ///
    /// # Errors
    /// Fails if the file is not a database, was written by a newer release, or is not writable.
    pub fn open(
        path: &Path,
        node: NodeNum,
        durability: SyncMode,
        hint_bytes_max: u64,
    ) -> Result<Self, OpenError> {
        Self::open_with_seed(path, None, node, durability, hint_bytes_max)
    }

    pub fn read(
        &self,
        now: Hlc,
        slot: Slot,
        key: &Key,
        part: ReadPart,
        hints: bool,
    ) -> ReplicaReply {
        let Self { conn, metrics, cache, .. } = self;
        let cached = reader::reply_from_cache(cache, &self.floors, now, slot, key, part, hints);
        if let Some(reply) = cached {
            return reply;
        }

        let targets = if hints { self.counters.hint_targets() } else { Default::default() };
        let value_pool = &ValuePool::new(usize::MAX);
        let source = ReadSource {
            conn,
            metrics,
            seed: None,
            cache,
            value_pool,
            last_commit: cache.last_commit(),
        };
        reader::reply_to_read(&source, &self.floors, now, slot, key, part, &targets)
    }

    /// Recounts the slots whose sums are unknown, either because they were not saved at shutdown or
    /// because a damaged row was overwritten. A slot that cannot be read stays unknown.
    pub(crate) fn recount_due(&self, seed: TokenSeed) {
        recount::recount_due_slots(&self.conn, &self.counters, Some(seed));
    }

    /// Returns each slot's hash sum in order, or `None` where it is unknown. Does no I/O.
    pub fn slot_sums(&self) -> Vec<Option<HashSum>> {
        self.counters.slot_sums()
    }

    /// Returns the hash sums of a slot's leaves, in order. Does no I/O.
    pub fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.counters.leaf_sums(slot)
    }

    /// Returns the verified contents of these leaves of one slot.
    ///
    /// # Errors
    /// Returns [`StoreError::Damaged`] if the slot cannot be read.
    pub fn leaf_contents(
        &self,
        seed: TokenSeed,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<LeafContents, StoreError> {
        Ok(self.run_scan(LeafScan::new(seed, slot, leaves))?.finish(&self.counters))
    }

    /// Returns the records of these keys up to about 1 MiB, and how many of the keys
    /// were looked up.
    ///
    /// # Errors
    /// Returns [`StoreError::Damaged`] if a page of the database cannot be read.
    pub fn records(&self, keys: &[(Slot, Key)]) -> Result<RecordPage, StoreError> {
        let page =
            leaf_contents::load_records(&self.conn, &self.metrics, &unlimited_loader(), keys);
        page.map(Option::unwrap_or_default)
    }

    /// Runs a scan to completion.
    pub(super) fn run_scan<S: ChunkedScan>(&self, mut scan: S) -> Result<S, StoreError> {
        let Self { conn, metrics, .. } = self;
        while scan.read_chunk(conn, metrics).map_err(|error| read_error(metrics, error))? {}
        Ok(scan)
    }
}
