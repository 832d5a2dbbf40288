//! Implements [`Rows`] on top of the real engine, for tests and the simulator.
#![allow(clippy::expect_used, clippy::panic, reason = "only tests use this")]

pub(crate) mod engine;

use a3_ports::{
    Hint, HintTotals, LeafContents, MergeLogging, ReadPart, RecordPage, ReplicaReply,
    ReplicaRequest, SlotEntry,
};
use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    DropRequest, DropResult, Floor, HashSum, Hlc, IdempotencyHistory, Key, Leaf, LeafSet, NodeNum,
    Record, ResultId, ScanPage, ScanRequest, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey,
    StoredResult, Token, TokenSeed, Version,
};

use crate::engine::{BatchTime, Engine, Mutation, MutationOutcome, to_mutation};
use crate::engine::{expiry, slot_transfer};
use crate::index::result_log;
use crate::query::hint_page::scan_hints;
use crate::query::scan;
use crate::query::tombstones::{
    HintedSlotsScan, MaxTombstoneVersionScan, PurgeCandidateScan, SurveyScan, UnsettledRegisterScan,
};
use crate::tables::register;
use a3_ports::testing::Rows;

const INTACT: &str = "the test database should be intact";

pub struct SqlRows {
    pub engine: Engine,
    now: Hlc,
}

impl SqlRows {
    pub fn new(engine: Engine) -> Self {
        Self { engine, now: Hlc::ZERO }
    }

    /// Applies these changes as one transaction.
    pub fn change(&mut self, wall_ms: u64, changes: &[Mutation]) -> Vec<MutationOutcome> {
        self.engine
            .apply(BatchTime { hlc: self.now, wall_ms }, changes)
            .expect("the batch should commit")
    }

    /// Applies one change, and returns the number of rows that it dropped.
    fn drop_rows(&mut self, change: Mutation) -> u64 {
        match self.change(0, &[change]).remove(0) {
            MutationOutcome::Dropped(count) => count,
            other => panic!("expected a row count, got {other:?}"),
        }
    }
}

impl Rows for SqlRows {
    fn set_time(&mut self, now: Hlc) {
        self.now = now;
    }

    fn apply(&mut self, wall_ms: u64, batch: &[(Token, ReplicaRequest)]) -> Vec<ReplicaReply> {
        let change =
            |(token, request): &(Token, ReplicaRequest)| to_mutation(*token, request.clone());
        let changes: Vec<Mutation> = batch
            .iter()
            .map(change)
            .collect::<Option<_>>()
            .expect("the batch should contain only writes");

        let reply = |outcome| match outcome {
            MutationOutcome::Reply(reply) => reply,
            other => panic!("expected a reply, got {other:?}"),
        };
        self.change(wall_ms, &changes).into_iter().map(reply).collect()
    }

    fn read(&self, slot: Slot, key: &Key, part: ReadPart, hints: bool) -> ReplicaReply {
        self.engine.read(self.now, slot, key, part, hints)
    }

    fn hints(&self, target: NodeNum, after: Option<&(Slot, Key)>, limit: usize) -> Vec<Hint> {
        let loader = engine::unlimited_loader();
        let page =
            scan_hints(&self.engine.conn, &self.engine.metrics, &loader, target, after, limit);
        page.expect(INTACT).map(|page| page.hints).unwrap_or_default()
    }

    fn forget_hints(&mut self, delivered: Vec<(NodeNum, Slot, Key, Version)>) {
        self.change(0, &[Mutation::ForgetHints(delivered)]);
    }

    fn drop_hints_before(&mut self, kept_before_ms: u64) -> u64 {
        self.drop_rows(Mutation::DropHints { kept_before_ms, limit: 1 << 30 })
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.engine
            .counters
            .hints()
            .by_target
            .into_iter()
            .filter(|(_, totals)| totals.count > 0)
            .collect()
    }

    fn leaf_sums(&self, seed: TokenSeed, slot: Slot) -> Option<Vec<HashSum>> {
        self.engine.recount_due(seed);
        self.engine.leaf_sums(slot)
    }

    fn slot_sums(&self, seed: TokenSeed) -> Vec<Option<HashSum>> {
        self.engine.recount_due(seed);
        self.engine.slot_sums()
    }

    fn leaf_contents(&self, seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> LeafContents {
        self.engine.leaf_contents(seed, slot, leaves).expect(INTACT)
    }

    fn slot(&self, seed: TokenSeed, slot: Slot) -> Vec<SlotEntry> {
        let Engine { conn, metrics, floors, .. } = &self.engine;
        let mut entries = Vec::new();
        let mut after = None;
        loop {
            let page = slot_transfer::read_page(
                conn,
                metrics,
                Some(seed),
                floors,
                slot,
                LeafSet::ALL,
                after.as_ref(),
            )
            .expect(INTACT);
            entries.extend(page.entries);
            after = page.next;
            if after.is_none() {
                return entries;
            }
        }
    }

    fn merge_entries(&mut self, entries: &[(Token, SlotEntry)]) {
        self.change(0, &[Mutation::MergeEntries(entries.to_vec(), MergeLogging::Logged)]);
    }

    fn drop_covered(&mut self, floor: &Floor, keys: &[(Token, Key)]) -> u64 {
        self.drop_rows(Mutation::DropCovered { floor: *floor, keys: keys.to_vec() })
    }

    fn drop_slot(&mut self, seed: TokenSeed, slot: Slot) -> u64 {
        let mut total = 0;
        loop {
            match self.change(0, &[Mutation::DropSlot { seed, slot }]).as_slice() {
                [MutationOutcome::DroppedPart(rows, has_more)] => {
                    total += rows;
                    if !has_more {
                        return total;
                    }
                }
                other => panic!("expected a row count, got {other:?}"),
            }
        }
    }

    fn any_due(&self, _: TokenSeed, now: Hlc) -> bool {
        expiry::has_expired_values(&self.engine.conn, &self.engine.metrics, now).expect(INTACT)
    }

    fn expire_due(&mut self, _: TokenSeed, now: Hlc, limit: usize) -> Vec<(Key, Record)> {
        match self.change(0, &[Mutation::ExpireDue { now, limit }]).as_slice() {
            [MutationOutcome::Ended(tombstones)] => tombstones.clone(),
            other => panic!("expected tombstones, got {other:?}"),
        }
    }

    fn scan(&self, seed: TokenSeed, scan: &ScanRequest) -> ScanPage {
        let Engine { conn, metrics, counters, .. } = &self.engine;
        scan::read_page(conn, metrics, Some(seed), &counters.hint_targets(), scan).expect(INTACT)
    }

    fn records(&self, keys: &[(Slot, Key)]) -> RecordPage {
        self.engine.records(keys).expect(INTACT)
    }

    fn results(&self, slot: Slot, after: Option<ResultId>, limit: usize) -> Vec<StoredResult> {
        self.engine.result_log.read_page(&self.engine.conn, slot, after, limit).expect(INTACT)
    }

    fn merge_results(&mut self, slot: Slot, results: Vec<StoredResult>) {
        self.change(0, &[Mutation::Remember { slot, results }]);
    }

    fn recent_results(&self, slot: Slot, key: &Key) -> IdempotencyHistory {
        register::recent_results(&self.engine.conn, slot, key).expect(INTACT)
    }

    fn any_result_due(&self, now: Hlc) -> bool {
        result_log::has_expired_results(&self.engine.conn, now).expect(INTACT)
    }

    fn expire_results(&mut self, now: Hlc) -> u64 {
        self.drop_rows(Mutation::ExpireResults { now, limit: 1 << 30 })
    }

    fn slot_floor(&self, slot: Slot) -> SlotFloor {
        self.engine.floors.get(slot)
    }

    fn raise_floors(&mut self, floors: &[(Slot, SlotFloor)]) {
        self.change(0, &[Mutation::Raise(floors.to_vec())]);
    }

    fn survey(&self, _: TokenSeed, slot: Slot) -> SlotSurvey {
        self.engine
            .run_scan(SurveyScan::new(slot, self.slot_floor(slot).floor, None))
            .expect(INTACT)
            .survey
    }

    fn greatest_tombstone(&self, _: TokenSeed, slot: Slot, up_to: Hlc) -> Version {
        self.engine.run_scan(MaxTombstoneVersionScan::new(slot, up_to)).expect(INTACT).max_version
    }

    fn slots_with_hints(&self, up_to: Hlc) -> SlotSet {
        self.engine.run_scan(HintedSlotsScan::new(up_to)).expect(INTACT).hinted_slots
    }

    fn unsettled(&self, _: TokenSeed, slot: Slot) -> SealResult {
        self.engine
            .run_scan(UnsettledRegisterScan::new(slot, self.slot_floor(slot)))
            .expect(INTACT)
            .result
    }

    fn purge(&mut self, seed: TokenSeed, drop: &DropRequest, age: RegisterRetention) -> DropResult {
        let keys = self.engine.run_scan(PurgeCandidateScan::new(*drop)).expect(INTACT).candidates;
        match self.change(0, &[Mutation::Purge { seed, drop: *drop, age, keys }]).as_slice() {
            [MutationOutcome::Purged(dropped)] => *dropped,
            other => panic!("expected a purge result, got {other:?}"),
        }
    }
}
