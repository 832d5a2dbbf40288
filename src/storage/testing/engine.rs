//! The engine without threads, for tests and simulations. Its own connection serves the reads and
//! recounts, with the same code as in production.

use a3_ports::{
    Hint, HintTotals, LeafContents, ReadPart, RecordPage, ReplicaReply, SlotPage, StoreError,
};
use a3_types::{
    DropRequest, HashSum, Hlc, Key, Leaf, NodeNum, ResultId, ScanPage, ScanRequest, SealResult,
    Slot, SlotFloor, SlotSet, SlotSurvey, StoredResult, TokenSeed, Version,
};

use crate::engine::{Engine, Mutation, expiry, slot_transfer};
use crate::index::recount;
use crate::metrics::damaged;
use crate::query::chunks::ChunkedScan as _;
use crate::query::leaf_contents::{self, LeafScan};
use crate::query::scan;
use crate::query::tombstones::{
    GreatestTombstoneScan, HintedSlotsScan, PurgeCandidateScan, SurveyScan, UnsettledScan,
};
use crate::reader::{self, ReadSource};
use crate::tables::results;

impl Engine {
    /// Returns the reply to a read.
    pub fn read(
        &self,
        now: Hlc,
        slot: Slot,
        key: &Key,
        part: ReadPart,
        hints: bool,
    ) -> ReplicaReply {
        let targets = if hints { self.counters.hint_targets() } else { Default::default() };
        let source = ReadSource { conn: &self.conn, metrics: &self.metrics, seed: None };
        reader::reply_to_read(&source, &self.floors, now, (slot, key), part, &targets)
    }

    /// Returns the hints for one node after `after`, in the order of slots and keys.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if they cannot be read.
    pub fn hints(
        &self,
        target: NodeNum,
        after: Option<&(Slot, Key)>,
        limit: usize,
    ) -> Result<Vec<Hint>, StoreError> {
        reader::scan_hints(&self.conn, &self.metrics, target, after, limit).map(|(hints, _)| hints)
    }

    /// Whether a value has expired, so that `Mutation::ExpireDue` would write its tombstone.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if that cannot be read.
    pub fn any_due(&self, now: Hlc) -> Result<bool, StoreError> {
        expiry::any_due(&self.conn, &self.metrics, now)
    }

    /// Returns stored results of a slot, in order.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if they cannot be read.
    pub fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> Result<Vec<StoredResult>, StoreError> {
        results::page(&self.conn, slot, after, limit).map_err(|e| damaged(&self.metrics, e))
    }

    /// Whether the time of any stored result has passed.
    ///
    /// # Errors
    /// As for [`Self::results`].
    pub fn any_result_due(&self, now: Hlc) -> Result<bool, StoreError> {
        results::any_due(&self.conn, now).map_err(|e| damaged(&self.metrics, e))
    }

    /// Returns the hint totals of each target, in order. Reads memory only.
    pub fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.counters.hints().targets.into_iter().collect()
    }

    /// Recounts the slots whose sums are unknown. After opening, these are all slots that no
    /// clean stop saved; later, those where a damaged row was overwritten. A slot that
    /// cannot be read stays unknown.
    pub fn recount_due(&self, seed: TokenSeed) {
        recount::run_due(&self.conn, &self.counters, Some(seed));
    }

    /// Returns the hash sum of each slot, in order; `None` if it is unknown. Reads memory only.
    pub fn slot_sums(&self) -> Vec<Option<HashSum>> {
        self.counters.slot_sums()
    }

    /// Returns the hash sums of a slot's leaves, in order. Reads memory only.
    pub fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>> {
        self.counters.leaf_sums(slot)
    }

    /// Returns the contents of these leaves of one slot, each row verified.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if the slot cannot be read.
    pub fn leaf_contents(
        &self,
        seed: TokenSeed,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<LeafContents, StoreError> {
        Ok(LeafScan::new(seed, slot, leaves)
            .whole(&self.conn, &self.metrics)?
            .finish(&self.counters))
    }

    /// Returns a page of a slot's records and registers.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if any part of the page is damaged.
    pub fn slot_page(
        &self,
        seed: TokenSeed,
        slot: Slot,
        after: Option<&Key>,
    ) -> Result<SlotPage, StoreError> {
        slot_transfer::page(&self.conn, &self.metrics, Some(seed), &self.floors, slot, after)
    }

    /// Returns the records of these keys up to about 1 MiB, and how many of the keys
    /// were looked up.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if a page of the database cannot be read.
    pub fn records(&self, keys: &[(Slot, Key)]) -> Result<RecordPage, StoreError> {
        leaf_contents::records(&self.conn, &self.metrics, keys)
    }

    /// Returns a page of the keys of some slots, in order.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if the keys cannot be read.
    pub fn scan(&self, seed: TokenSeed, scan: &ScanRequest) -> Result<ScanPage, StoreError> {
        scan::page(&self.conn, &self.metrics, Some(seed), &self.counters.hint_targets(), scan)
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
    pub fn purge_mutation(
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
