//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

#![expect(non_upper_case_globals, reason = "the constants stand in for renamed enum variants")]

use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3Default;

use crate::memory::MemoryPlan;
use crate::trace::TraceStepKind;
use crate::{
    AccessToken, AccessTokenId, Addition, Ballot, ClusterId, Condition, Content, CopyOrder,
    Degradation, Edit, FeatureLevel, HashSum, HealthReport, Hlc, IdempotencyHistory, IdempotencyId,
    IdempotencyRecord, Identity, InfoVersion, Key, KeyChange, Leaf, LeafEntry, LeafSet, Level,
    NewContent, NodeInfo, NodeNum, PeerRoundTrip, PrefixRules, Record, RecordInfo, RecordSummary,
    Refusal, ReplicaResult, ReplyError, ResultId, Slot, SlotFloor, Span, Token, TokenSeed,
    Topology, Ttl, Verdict, Version,
};

#[doc(hidden)]
impl AccessToken {
    pub fn of_command(id: AccessTokenId, now_s: u64) -> Self {
        Self::for_cli(id, now_s)
    }

    pub fn is_of_command(&self) -> bool {
        self.is_cli_token()
    }
}

#[doc(hidden)]
impl AccessTokenId {
    pub fn of(random: Uuid) -> Self {
        Self::from_random(random)
    }
}

#[doc(hidden)]
impl Addition {
    pub fn of(amount: i64) -> Self {
        Self::new(amount)
    }
}

#[doc(hidden)]
impl Ballot {
    pub fn sealing(up_to: Hlc) -> Self {
        Self::highest_at(up_to)
    }
}

#[doc(hidden)]
impl ClusterId {
    pub fn founded(random: Uuid, at_ms: u64) -> Self {
        Self::generate(random, at_ms)
    }

    pub fn founded_s(self) -> u32 {
        self.created_at_s()
    }
}

#[doc(hidden)]
impl Condition {
    pub fn settling() -> Self {
        Self::for_settling_register()
    }

    pub fn translate_date(&mut self, timestamp_at: impl Fn(u64) -> Hlc) {
        self.resolve_date_to_timestamp(timestamp_at)
    }
}

#[doc(hidden)]
impl Degradation {
    pub const Unreached: Self = Self::UnreachableFromPeers;

    pub const FewDescriptors: Self = Self::LowOnFileDescriptors;
}

#[doc(hidden)]
impl Edit {
    pub fn or_ttl(self, default: Option<Ttl>) -> Self {
        self.with_default_ttl(default)
    }

    pub fn deletes(&self) -> bool {
        self.is_delete()
    }
}

#[doc(hidden)]
impl FeatureLevel {
    pub const RESULTS_BY_TIME: Self = Self::TIMED_RESULT_RETENTION;

    pub const PURGE_WHILE_AHEAD: Self = Self::PURGE_WITH_CLOCK_AHEAD;

    pub const UPDATES: Self = Self::ATOMIC_UPDATES;
}

#[doc(hidden)]
impl HashSum {
    pub fn of(token: Token, version: &Version, checksum: u64) -> Self {
        Self::for_record(token, version, checksum)
    }
}

#[doc(hidden)]
impl HealthReport {
    pub fn differs_much(&self, other: &Self) -> bool {
        self.differs_significantly(other)
    }

    pub fn distance(&self, node: NodeNum) -> PeerRoundTrip {
        self.round_trip_to(node)
    }
}

#[doc(hidden)]
impl IdempotencyHistory {
    pub fn needed_at(&self, now: Hlc) -> Self {
        self.unexpired_at(now)
    }

    pub fn overflow(&self) -> &[IdempotencyRecord] {
        self.overflow_entries()
    }
}

#[doc(hidden)]
impl IdempotencyId {
    pub fn of(key: &[u8], request: &[&[u8]]) -> Self {
        Self::from_request(key, request)
    }
}

#[doc(hidden)]
impl Identity {
    pub fn is_whole_member(&self) -> bool {
        self.is_intact_member()
    }

    pub fn renewed_above(self, mark: u64) -> Self {
        self.after_rollback(mark)
    }
}

#[doc(hidden)]
impl InfoVersion {
    pub const CHANGE: u64 = Self::STATE_CHANGE_INCREMENT;

    pub fn changed_since(&self, other: &InfoVersion) -> bool {
        self.state_changed_since(other)
    }
}

#[doc(hidden)]
impl Key {
    pub fn detached(&self) -> Self {
        self.deep_copy()
    }
}

#[doc(hidden)]
impl KeyChange {
    pub fn of(key: &Key, record: &Record) -> Self {
        Self::from_record(key, record)
    }
}

#[doc(hidden)]
impl Leaf {
    pub fn within_slot(self) -> usize {
        self.index_in_slot()
    }

    pub const IN_SLOT: usize = Self::PER_SLOT;

    pub fn of(token: Token) -> Self {
        Self::from_token(token)
    }
}

#[doc(hidden)]
impl LeafEntry {
    pub fn of(token: Token, record: &Record) -> Self {
        Self::from_record(token, record)
    }
}

#[doc(hidden)]
impl LeafSet {
    pub fn of(positions: impl IntoIterator<Item = u8>) -> Self {
        Self::from_positions(positions)
    }

    pub fn of_slot(&self, slot: Slot) -> impl Iterator<Item = Leaf> + '_ {
        self.leaves_in_slot(slot)
    }

    pub fn and(&self, other: &LeafSet) -> LeafSet {
        self.intersection(other)
    }

    pub fn or(&self, other: &LeafSet) -> LeafSet {
        self.union(other)
    }
}

#[doc(hidden)]
impl Level {
    pub const EVERY: [Level; 4] = Self::VARIANTS;

    pub fn suits_register(self) -> bool {
        self.supports_conditional_writes()
    }

    pub fn required(self, replicas: usize) -> usize {
        self.replies_needed(replicas)
    }
}

#[doc(hidden)]
impl MemoryPlan {
    pub const fn of(memory: usize) -> Self {
        Self::from_budget(memory)
    }

    pub const AMPLE: Self = Self::LARGEST;
}

#[doc(hidden)]
impl NewContent {
    pub fn of(content: Content, ttl: Option<Ttl>) -> Self {
        Self::from_content(content, ttl)
    }

    pub fn written_at(self, now: impl FnOnce() -> Hlc) -> Content {
        self.into_content_at(now)
    }
}

#[doc(hidden)]
impl NodeInfo {
    pub fn differs_much(&self, other: &Self) -> bool {
        self.differs_significantly(other)
    }
}

#[doc(hidden)]
impl Record {
    pub fn seal(key: &Key, version: Version, written: Hlc, content: Content) -> Self {
        Self::new(key, version, written, content)
    }

    pub fn end_by(&self, now: Hlc, key: &Key) -> Option<Record> {
        self.tombstone_if_expired(now, key)
    }

    pub fn open_checksum(&self, key: &Key) -> Xxh3Default {
        self.partial_checksum(key)
    }

    pub fn detached(&self) -> Self {
        self.deep_copy()
    }

    pub fn order(&self) -> CopyOrder {
        self.copy_order()
    }
}

#[doc(hidden)]
impl RecordInfo {
    pub fn weight(&self) -> usize {
        self.message_bytes()
    }

    pub fn of(record: &Record, with_value: bool) -> Self {
        Self::from_record(record, with_value)
    }

    pub fn lacks_huge_value(&self) -> bool {
        self.is_huge_value_omitted()
    }
}

#[doc(hidden)]
impl RecordSummary {
    pub fn of(record: &Record, now: Hlc) -> Self {
        Self::from_record(record, now)
    }

    pub fn order(&self) -> CopyOrder {
        self.copy_order()
    }
}

#[doc(hidden)]
impl Refusal {
    pub const NotWriting: Self = Self::WritesStopped;
}

#[doc(hidden)]
impl ReplyError {
    pub fn lacks_room(&self) -> bool {
        self.lacks_space()
    }

    pub fn of(result: &ReplicaResult) -> Self {
        Self::from_result(result)
    }

    pub const OtherValue: Self = Self::ValueConflict;

    pub const WrongKind: Self = Self::UnexpectedReply;
}

#[doc(hidden)]
impl ResultId {
    pub fn of(key: &Key, idempotency_key: u128) -> Self {
        Self::from_keys(key, idempotency_key)
    }
}

#[doc(hidden)]
impl SlotFloor {
    pub fn refused_up_to(&self) -> Ballot {
        self.max_rejected_ballot()
    }
}

#[doc(hidden)]
impl Span {
    pub fn parts(self) -> impl Iterator<Item = Span> {
        self.children()
    }

    pub const PARTS: usize = Self::FANOUT;

    pub fn of_slot(slot: Slot) -> Self {
        Self::from_slot(slot)
    }

    pub fn of_leaf(leaf: Leaf) -> Self {
        Self::from_leaf(leaf)
    }
}

#[doc(hidden)]
impl TokenSeed {
    pub fn of(cluster: ClusterId) -> Self {
        Self::for_cluster(cluster)
    }
}

#[doc(hidden)]
impl Topology {
    pub fn base_after_loss(&self, slot: Slot) -> Version {
        self.base_version_after_loss(slot)
    }

    pub fn change_text(&self) -> Option<String> {
        self.describe_pending_change()
    }

    pub fn transient_member(&self) -> Option<NodeNum> {
        self.joining_or_leaving_member()
    }
}

#[doc(hidden)]
impl TraceStepKind {
    pub fn named(name: &str) -> Self {
        Self::from_name(name)
    }

    pub const Silence: Self = Self::NoReply;
}

#[doc(hidden)]
impl Verdict {
    pub const Exhausted: Self = Self::VersionsExhausted;

    pub const KeyReused: Self = Self::IdempotencyKeyReused;
}

#[doc(hidden)]
impl Version {
    pub fn can_be_of(&self, written: Hlc) -> bool {
        self.is_plausible_at(written)
    }

    pub fn base_of(cluster: ClusterId) -> Self {
        Self::base_for_cluster(cluster)
    }

    pub fn conditional(&self) -> Option<Version> {
        self.next_conditional()
    }

    pub fn same_stamp(&self, other: &Version) -> bool {
        self.has_same_base_write(other)
    }
}

#[doc(hidden)]
impl<T: Copy> PrefixRules<T> {
    pub fn of(&self, key: &Key) -> Option<T> {
        self.lookup(key)
    }
}
