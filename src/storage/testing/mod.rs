//! The rows of a disk in the real engine. The simulator uses them, too.

pub(crate) mod engine;

use a3_ports::{
    Hint, HintTotals, LeafContents, ReadPart, RecordPage, ReplicaReply, ReplicaRequest, SlotEntry,
};
use a3_types::{
    DropRequest, DropResult, Floor, HashSum, Hlc, Key, Leaf, NodeNum, Record, ResultId, ScanPage,
    ScanRequest, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey, StoredResult, Token, TokenSeed,
    Version,
};

use crate::{BatchTime, Engine, Mutation, MutationOutcome, mutation_of};
use a3_ports::testing::Rows;

#[derive(Debug)]
pub struct SqlRows(pub Engine);

impl SqlRows {
    /// Applies these changes as one transaction.
    pub fn change(&mut self, wall_ms: u64, changes: &[Mutation]) -> Vec<MutationOutcome> {
        self.0.apply(BatchTime { hlc: Hlc::ZERO, wall_ms }, changes).expect("the disk works")
    }

    /// Applies one change, and returns the number of rows that it dropped.
    fn drop_rows(&mut self, change: Mutation) -> u64 {
        match self.change(0, &[change]).remove(0) {
            MutationOutcome::Dropped(count) => count,
            other => panic!("no count, but {other:?}"),
        }
    }
}

impl Rows for SqlRows {
    fn apply(&mut self, wall_ms: u64, batch: &[(Token, ReplicaRequest)]) -> Vec<ReplicaReply> {
        let change =
            |(token, request): &(Token, ReplicaRequest)| mutation_of(*token, request.clone());
        let changes: Vec<Mutation> =
            batch.iter().map(change).collect::<Option<_>>().expect("only writes");
        let reply = |outcome| match outcome {
            MutationOutcome::Reply(reply) => reply,
            other => panic!("no reply, but {other:?}"),
        };
        self.change(wall_ms, &changes).into_iter().map(reply).collect()
    }

    fn read(&self, slot: Slot, key: &Key, part: ReadPart, hints: bool) -> ReplicaReply {
        self.0.read(Hlc::ZERO, slot, key, part, hints)
    }

    fn hints(&self, target: NodeNum, after: Option<&(Slot, Key)>, limit: usize) -> Vec<Hint> {
        self.0.hints(target, after, limit).expect("the disk is not damaged")
    }

    fn forget_hints(&mut self, delivered: Vec<(NodeNum, Slot, Key, Version)>) {
        self.change(0, &[Mutation::ForgetHints(delivered)]);
    }

    fn drop_hints_before(&mut self, kept_before_ms: u64) -> u64 {
        self.drop_rows(Mutation::DropHints { kept_before_ms, limit: 1 << 30 })
    }

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)> {
        self.0.hint_totals().into_iter().filter(|(_, totals)| totals.count > 0).collect()
    }

    fn leaf_sums(&self, seed: TokenSeed, slot: Slot) -> Option<Vec<HashSum>> {
        self.0.recount_due(seed);
        self.0.leaf_sums(slot)
    }

    fn slot_sums(&self, seed: TokenSeed) -> Vec<Option<HashSum>> {
        self.0.recount_due(seed);
        self.0.slot_sums()
    }

    fn leaf_contents(&self, seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> LeafContents {
        self.0.leaf_contents(seed, slot, leaves).expect("the disk is not damaged")
    }

    fn slot(&self, seed: TokenSeed, slot: Slot) -> Vec<SlotEntry> {
        let page = self.0.slot_page(seed, slot, None).expect("the disk is not damaged");
        assert!(page.next.is_none(), "few keys are one page");
        page.entries
    }

    fn merge_entries(&mut self, entries: &[(Token, SlotEntry)]) {
        self.change(0, &[Mutation::MergeEntries(entries.to_vec())]);
    }

    fn drop_covered(&mut self, floor: &Floor, keys: &[(Token, Key)]) -> u64 {
        self.drop_rows(Mutation::DropCovered { floor: *floor, keys: keys.to_vec() })
    }

    fn drop_slot(&mut self, seed: TokenSeed, slot: Slot) -> u64 {
        let mut all = 0;
        loop {
            match self.change(0, &[Mutation::DropSlot { seed, slot }]).as_slice() {
                [MutationOutcome::DroppedPart(gone, more)] => {
                    all += gone;
                    if !more {
                        return all;
                    }
                }
                other => panic!("no count, but {other:?}"),
            }
        }
    }

    fn any_due(&self, _: TokenSeed, now: Hlc) -> bool {
        self.0.any_due(now).expect("the disk is not damaged")
    }

    fn expire_due(&mut self, _: TokenSeed, now: Hlc, limit: usize) -> Vec<(Key, Record)> {
        match self.change(0, &[Mutation::ExpireDue { now, limit }]).as_slice() {
            [MutationOutcome::Ended(ended)] => ended.clone(),
            other => panic!("no list, but {other:?}"),
        }
    }

    fn scan(&self, seed: TokenSeed, scan: &ScanRequest) -> ScanPage {
        self.0.scan(seed, scan).expect("the disk is not damaged")
    }

    fn records(&self, keys: &[(Slot, Key)]) -> RecordPage {
        self.0.records(keys).expect("the disk is not damaged")
    }

    fn results(&self, slot: Slot, after: Option<ResultId>, limit: usize) -> Vec<StoredResult> {
        self.0.results(slot, after, limit).expect("the disk is not damaged")
    }

    fn merge_results(&mut self, slot: Slot, results: Vec<StoredResult>) {
        self.change(0, &[Mutation::Remember { slot, results }]);
    }

    fn any_result_due(&self, now: Hlc) -> bool {
        self.0.any_result_due(now).expect("the disk is not damaged")
    }

    fn expire_results(&mut self, now: Hlc) -> u64 {
        self.drop_rows(Mutation::ExpireResults { now, limit: 1 << 30 })
    }

    fn kept(&self, slot: Slot) -> SlotFloor {
        self.0.kept(slot)
    }

    fn raise(&mut self, floors: &[(Slot, SlotFloor)]) {
        self.change(0, &[Mutation::Raise(floors.to_vec())]);
    }

    fn survey(&self, _: TokenSeed, slot: Slot) -> SlotSurvey {
        self.0.survey(slot).expect("the disk is not damaged")
    }

    fn greatest_tombstone(&self, _: TokenSeed, slot: Slot, up_to: Hlc) -> Version {
        self.0.greatest_tombstone(slot, up_to).expect("the disk is not damaged")
    }

    fn hinted(&self, up_to: Hlc) -> SlotSet {
        self.0.hinted(up_to).expect("the disk is not damaged")
    }

    fn unsettled(&self, _: TokenSeed, slot: Slot) -> SealResult {
        self.0.unsettled(slot).expect("the disk is not damaged")
    }

    fn purge(&mut self, seed: TokenSeed, drop: &DropRequest, now: Hlc) -> DropResult {
        let change = self.0.purge_mutation(seed, *drop, now).expect("the disk is not damaged");
        match self.change(0, &[change]).as_slice() {
            [MutationOutcome::Purged(dropped)] => *dropped,
            other => panic!("no count, but {other:?}"),
        }
    }
}
