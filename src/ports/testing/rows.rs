//! The records, registers and hints on a disk. There are two implementations: the in-memory
//! `MapRows`, and `SqlRows`, which uses the real engine. A property test in `a3_storage` checks
//! that they agree.

use a3_protocol::repair::purge::RegisterRetention;
use a3_types::{
    DropRequest, DropResult, Floor, HashSum, Hlc, IdempotencyHistory, Key, Leaf, NodeNum, Record,
    ResultId, ScanPage, ScanRequest, SealResult, Slot, SlotFloor, SlotSet, SlotSurvey,
    StoredResult, Token, TokenSeed, Version,
};

use crate::{
    Hint, HintTotals, LeafContents, ReadPart, RecordPage, ReplicaReply, ReplicaRequest, SlotEntry,
    StoreTotals,
};

pub trait Rows: Send {
    /// Sets the time by which replies say whether a value is live.
    fn set_time(&mut self, now: Hlc);

    /// Applies a batch in order, as one transaction, and returns a reply to each request.
    fn apply(&mut self, wall_ms: u64, batch: &[(Token, ReplicaRequest)]) -> Vec<ReplicaReply>;

    /// Returns a key's record. If `hints` is set, a newer hint takes precedence.
    fn read(&self, slot: Slot, key: &Key, part: ReadPart, hints: bool) -> ReplicaReply;

    /// Returns the hints for `target` that follow `after`, sorted by slot and key.
    fn hints(&self, target: NodeNum, after: Option<&(Slot, Key)>, limit: usize) -> Vec<Hint>;

    fn forget_hints(&mut self, delivered: Vec<(NodeNum, Slot, Key, Version)>);

    /// Deletes the hints stored before the given time, except those that counted toward a quorum.
    /// Returns how many it deleted.
    fn drop_hints_before(&mut self, kept_before_ms: u64) -> u64;

    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)>;

    /// Returns the hash sums of a slot's leaves, in order.
    fn leaf_sums(&self, seed: TokenSeed, slot: Slot) -> Option<Vec<HashSum>>;

    /// Returns the hash sum of each slot, in order.
    fn slot_sums(&self, seed: TokenSeed) -> Vec<Option<HashSum>>;

    /// Returns the contents of these leaves, sorted by token.
    fn leaf_contents(&self, seed: TokenSeed, slot: Slot, leaves: &[Leaf]) -> LeafContents;

    /// Returns all records and registers of a slot.
    fn slot(&self, seed: TokenSeed, slot: Slot) -> Vec<SlotEntry>;

    /// Merges in records and registers from another replica.
    fn merge_entries(&mut self, entries: &[(Token, SlotEntry)]);

    /// Deletes each key's record if it is below the purge floor, and returns how many it deleted.
    fn drop_covered(&mut self, floor: &Floor, keys: &[(Token, Key)]) -> u64;

    /// Drops a slot's data, and returns how many records and registers it contained.
    fn drop_slot(&mut self, seed: TokenSeed, slot: Slot) -> u64;

    /// Returns the slot's purge floor and its seal, the cutoff for Paxos ballots.
    fn slot_floor(&self, slot: Slot) -> SlotFloor;

    /// Raises each slot's purge floor and seal to at least the given values.
    fn raise_floors(&mut self, floors: &[(Slot, SlotFloor)]);

    fn survey(&self, seed: TokenSeed, slot: Slot) -> SlotSurvey;

    fn greatest_tombstone(&self, seed: TokenSeed, slot: Slot, up_to: Hlc) -> Version;

    fn slots_with_hints(&self, up_to: Hlc) -> SlotSet;

    fn unsettled(&self, seed: TokenSeed, slot: Slot) -> SealResult;

    /// Drops the tombstones and registers that may be purged.
    fn purge(&mut self, seed: TokenSeed, drop: &DropRequest, age: RegisterRetention) -> DropResult;

    /// Returns up to `limit` stored results of idempotent writes to the slot, sorted by ID.
    fn results(&self, slot: Slot, after: Option<ResultId>, limit: usize) -> Vec<StoredResult>;

    fn merge_results(&mut self, slot: Slot, results: Vec<StoredResult>);

    /// Returns the results in the accepted state of the key's register.
    fn recent_results(&self, slot: Slot, key: &Key) -> IdempotencyHistory;

    /// Whether the stored result of any idempotent write has expired.
    fn any_result_due(&self, now: Hlc) -> bool;

    /// Deletes expired results, and returns how many there were.
    fn expire_results(&mut self, now: Hlc) -> u64;

    /// Whether any value has expired.
    fn any_due(&self, seed: TokenSeed, now: Hlc) -> bool;

    /// Replaces expired values with their expiry tombstones.
    fn expire_due(&mut self, seed: TokenSeed, now: Hlc, limit: usize) -> Vec<(Key, Record)>;

    /// Returns the records of these keys that fit into one reply, and how many keys were read.
    fn records(&self, keys: &[(Slot, Key)]) -> RecordPage;

    /// Lists the keys in the requested slots in order, each with its newest record or hint.
    fn scan(&self, seed: TokenSeed, scan: &ScanRequest) -> ScanPage;

    fn totals(&self) -> StoreTotals {
        StoreTotals { writable: true, counted: true, ..StoreTotals::default() }
    }

    fn recount(&mut self, _: Slot) {}

    /// Deletes the given damaged rows from a slot, and returns how many it deleted.
    fn delete_damaged(&mut self, _: Slot, _: Vec<Vec<u8>>) -> u64 {
        0
    }
}
