//! The records, registers and hints of a disk. There are two implementations: `MapRows`, ordered
//! maps under the rules of `a3_protocol`, and `SqlRows`, the real engine. A property test of
//! `a3_storage` compares them.

use a3_protocol::repair::purge::RegisterAge;
use a3_types::{
    DropRequest, DropResult, Floor, HashSum, Hlc, Key, Leaf, NodeNum, Record, ResultId, ScanPage,
    ScanRequest, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey, StoredResult, Token, TokenSeed,
    Version,
};

use crate::{
    Hint, HintTotals, LeafContents, ReadPart, RecordPage, ReplicaReply, ReplicaRequest, SlotEntry,
    StoreTotals,
};

pub trait Rows: Send {
    /// Applies a batch in order, as one transaction, and returns a reply to each request.
    fn apply(&mut self, wall_ms: u64, batch: &[(Token, ReplicaRequest)]) -> Vec<ReplicaReply>;

    /// Returns the record of a key, or with `hints` the newest of the record and all hints.
    fn read(&self, slot: Slot, key: &Key, part: ReadPart, hints: bool) -> ReplicaReply;

    /// Returns hints in the order of slot and key, after the given one.
    fn hints(&self, target: NodeNum, after: Option<&(Slot, Key)>, limit: usize) -> Vec<Hint>;

    fn forget_hints(&mut self, delivered: Vec<(NodeNum, Slot, Key, Version)>);

    /// Drops uncounted hints that were stored before this time, and returns their number.
    fn drop_hints_before(&mut self, kept_before_ms: u64) -> u64;

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)>;

    /// Returns the hash sums of a slot's leaves, in order. `seed` is the cluster's seed of tokens,
    /// here and below.
    fn leaf_sums(&self, seed: TokenSeed, slot: Slot) -> Option<Vec<HashSum>>;

    /// Returns the hash sum of each slot, in order.
    fn slot_sums(&self, seed: TokenSeed) -> Vec<Option<HashSum>>;

    /// Returns the contents of these leaves, in the order of tokens.
    fn leaf_contents(&self, seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> LeafContents;

    /// Returns all records and registers of a slot.
    fn slot(&self, seed: TokenSeed, slot: Slot) -> Vec<SlotEntry>;

    /// Merges records and registers of another replica.
    fn merge_entries(&mut self, entries: &[(Token, SlotEntry)]);

    /// Drops the records of these keys that the floor covers, and returns their number.
    fn drop_covered(&mut self, floor: &Floor, keys: &[(Token, Key)]) -> u64;

    /// Drops everything of a slot, and returns the number of records and registers.
    fn drop_slot(&mut self, seed: TokenSeed, slot: Slot) -> u64;

    /// Returns the floor and the seal of a slot.
    fn kept(&self, slot: Slot) -> SlotFloor;

    /// Merges floors and seals.
    fn raise(&mut self, floors: &[(Slot, SlotFloor)]);

    fn survey(&self, seed: TokenSeed, slot: Slot) -> SlotSurvey;

    fn greatest_tombstone(&self, seed: TokenSeed, slot: Slot, up_to: Hlc) -> Version;

    fn hinted(&self, up_to: Hlc) -> SlotSet;

    fn unsettled(&self, seed: TokenSeed, slot: Slot) -> SealResult;

    /// Drops the tombstones and registers that may be purged.
    fn purge(&mut self, seed: TokenSeed, drop: &DropRequest, age: RegisterAge) -> DropResult;

    /// Returns stored results of a slot, in order.
    fn results(&self, slot: Slot, after: Option<ResultId>, limit: usize) -> Vec<StoredResult>;

    fn merge_results(&mut self, slot: Slot, results: Vec<StoredResult>);

    /// Whether the time of any stored result has passed.
    fn any_result_due(&self, now: Hlc) -> bool;

    /// Deletes the stored results whose time has passed, and returns their number.
    fn expire_results(&mut self, now: Hlc) -> u64;

    /// Whether any value has expired.
    fn any_due(&self, seed: TokenSeed, now: Hlc) -> bool;

    /// Replaces expired values with their expiry tombstones.
    fn expire_due(&mut self, seed: TokenSeed, now: Hlc, limit: usize) -> Vec<(Key, Record)>;

    /// Returns the records of these keys that fit into one reply, and how many keys were read.
    fn records(&self, keys: &[(Slot, Key)]) -> RecordPage;

    /// Returns the keys of some slots in order, each with the newest of its record and hints.
    fn scan(&self, seed: TokenSeed, scan: &ScanRequest) -> ScanPage;

    fn totals(&self) -> StoreTotals {
        StoreTotals { writable: true, counted: true, ..StoreTotals::default() }
    }

    fn recount(&mut self, _: Slot) {}

    /// Deletes the damaged rows of this slot with these keys, and returns their number.
    fn delete_damaged(&mut self, _: Slot, _: Vec<Vec<u8>>) -> u64 {
        0
    }
}
