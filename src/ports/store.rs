//! The interface between a node and its disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{
    AccessId, DropRequest, DropResult, Floor, HashSum, Hlc, Identity, Key, Leaf, LeafEntry,
    NodeNum, Record, ReplicaRequest, ResultId, ScanPage, ScanRequest, SealResult, Slot, SlotEntry,
    SlotFloor, SlotSet, SlotSurvey, StoredResult, Token, Topology, TopologyError, Version, Vitals,
    Vote,
};
use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use super::backup::{Backup, BackupError};
use super::change_log::ChangeLog;
use super::reply::ReplyTo;

/// A request for this node's disk.
#[derive(Debug)]
pub struct Submission {
    pub token: Token,
    pub request: ReplicaRequest,
    pub reply_to: ReplyTo,
    /// As [`super::ReplicaCall::behind`]. It matters only for writes, because reads are quick.
    pub behind: bool,
}

pub type Submissions = SmallVec<[Submission; 1]>;

/// A hint on this node.
#[derive(Clone, Debug, PartialEq)]
pub struct Hint {
    pub target: NodeNum,
    pub slot: Slot,
    pub key: Key,
    pub record: Record,
    pub counted: bool,
    /// When the hint was stored, in wall milliseconds.
    pub kept_at_ms: u64,
}

/// The hints for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintTotals {
    pub count: u64,
    pub bytes: u64,
    /// When the oldest hint was stored, in wall milliseconds; 0 if there is none.
    pub oldest_ms: u64,
    /// Hints deleted because of their age since the node started. They were not delivered.
    pub dropped: u64,
}

/// The contents of the store. Until `counted` is true, the counts cover only a part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreTotals {
    /// Live keys, without tombstones.
    pub keys: u64,
    pub tombstones: u64,
    /// Bytes of keys and contents.
    pub bytes: u64,
    pub counted: bool,
    /// The size of the database file; `wal_bytes` is that of its write-ahead log.
    pub file_bytes: u64,
    pub wal_bytes: u64,
    /// Whether the store accepts writes.
    pub writable: bool,
    /// Slots with a damaged row that rejected a write, until its replacement or a recount.
    pub rejecting: SlotSet,
}

/// The records in some leaves of a slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeafContents {
    /// In order of tokens.
    pub intact: Vec<(LeafEntry, Key)>,
    /// The sums of these records, for each leaf that has some.
    pub leaves: BTreeMap<Leaf, HashSum>,
    /// Keys whose rows failed their checksum. `intact` lacks them.
    pub damaged: Vec<Key>,
    /// Damaged rows whose key is unknown: slot and key as the rows show them now.
    pub strays: Vec<(i64, Vec<u8>)>,
    /// Damaged registers, by the bytes of their keys as read. Their promises are unknown. They are
    /// looked for only if all leaves were requested.
    pub lost: Vec<Vec<u8>>,
}

impl LeafContents {
    /// Adds an intact record.
    pub fn add(&mut self, token: Token, key: Key, record: &Record) {
        self.leaves.entry(Leaf::of(token)).or_default().add(HashSum::of(
            token,
            &record.version,
            record.checksum,
        ));
        self.intact.push((LeafEntry::of(token, record), key));
    }

    /// Returns the keys of all damaged rows and registers, as far as they can be read.
    pub fn suspects(&self) -> impl Iterator<Item = Key> {
        let strays = self.strays.iter().filter_map(|(_, name)| Key::new(name.clone()).ok());
        let lost = self.lost.iter().filter_map(|name| Key::new(name.clone()).ok());
        self.damaged.iter().cloned().chain(strays).chain(lost)
    }
}

/// The records that were found, and the number of keys that were looked up.
pub type RecordPage = (Vec<(Key, Record)>, usize);

/// A page of the contents of one slot.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotPage {
    /// In key order.
    pub entries: Vec<SlotEntry>,
    pub floor: Floor,
    /// The next page begins after this key; `None` at the end of the slot.
    pub next: Option<Key>,
}

/// Why a rare request to the store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// Nothing changed. In rare cases a crash still applies the change: readers see it after the
    /// restart.
    #[error("the disk is full")]
    DiskFull,
    /// A write or sync failed, and the store accepts no more writes. Acknowledged changes are on
    /// disk; the state of others is unknown.
    #[error("the store has stopped writing: {0}")]
    Failed(String),
    /// The data that was read is damaged. Nothing was written.
    #[error("damaged: {0}")]
    Damaged(String),
    /// A read got no connection, for example at the limit of open files. A later read may succeed.
    #[error("cannot open a connection to the database: {0}")]
    NoConnection(String),
    /// Nothing was written. A later write may succeed.
    #[error("another program has locked the database")]
    Busy,
    /// The store is closing. Nothing was written.
    #[error("the store is closing")]
    Closing,
    /// A [`TopologyError`], as text.
    #[error("the stored topology cannot be used: {0}")]
    Topology(String),
}

impl From<TopologyError> for StoreError {
    fn from(error: TopologyError) -> Self {
        StoreError::Topology(error.to_string())
    }
}

/// The result of a rare request to the store.
pub type StoreFuture<T> = BoxFuture<'static, Result<T, StoreError>>;

/// The store's part in the purge of tombstones. `protocol::repair::purge` has the steps.
pub trait PurgeStore: Send + Sync {
    /// Returns the floor and the seal of a slot, as they are on disk.
    fn floor(&self, slot: Slot) -> SlotFloor;

    /// Returns the state of these slots, in order.
    fn survey(&self, slots: SlotSet) -> StoreFuture<Vec<SlotSurvey>>;

    /// Returns the greatest version of a slot's tombstones that were written up to that time, or
    /// the smallest version of all if there are none.
    fn greatest_tombstone(&self, slot: Slot, up_to: Hlc) -> StoreFuture<Version>;

    /// Returns the slots with hints written up to that time, for any node.
    fn slots_with_hints(&self, up_to: Hlc) -> StoreFuture<SlotSet>;

    /// Rejects ballots up to that time in these slots. Returns the keys whose registers accepted a
    /// newer record than the stored one. Always on disk before the reply, whatever `DURABILITY` is.
    fn seal(&self, slots: SlotSet, up_to: Hlc) -> StoreFuture<Vec<SealResult>>;

    /// Merges these floors into the stored ones, in order with all other changes. Always on disk
    /// before the reply, whatever `DURABILITY` is.
    fn raise_floors(&self, floors: Vec<(Slot, Floor)>) -> StoreFuture<()>;

    /// Drops the allowed tombstones, each with its register in one transaction. A slot whose stored
    /// floor is below the given one stays unchanged. So does a key with a result that is needed
    /// at `now`.
    fn drop_tombstones(&self, drops: Vec<DropRequest>, now: Hlc) -> StoreFuture<DropResult>;
}

/// A change of the identity.
pub type IdentityUpdate = Box<dyn FnOnce(&mut Identity) + Send>;

/// This node's disk. The replica's rules are in `protocol`; a store only loads, applies and saves.
pub trait Store: PurgeStore {
    /// Queues requests. Each reply follows once the changes are on disk. Reads see every change
    /// that was acknowledged before they were submitted.
    fn submit(&self, batch: Submissions);

    /// Sets the time by which values expire in the store's replies.
    fn set_time(&self, now: Hlc);

    /// Returns the disk's mark from memory, never too high: see `protocol::repair::rollback`.
    fn mark(&self) -> u64;

    /// Returns a node's hints in (slot, key) order after `after`: at most `limit`, and about 1 MiB.
    fn hints(
        &self,
        target: NodeNum,
        after: Option<(Slot, Key)>,
        limit: usize,
    ) -> StoreFuture<Vec<Hint>>;

    /// Deletes delivered hints. If a hint has a newer version by now, it stays.
    fn forget_hints(&self, delivered: Vec<(NodeNum, Slot, Key, Version)>) -> StoreFuture<()>;

    /// Deletes uncounted hints stored before that wall time. Returns their number.
    fn drop_hints_before(&self, kept_before_ms: u64) -> StoreFuture<u64>;

    /// Returns the hints for each node, in order. From memory.
    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)>;

    /// Returns the contents of the store, from memory.
    fn totals(&self) -> StoreTotals;

    /// Returns what the store has measured of itself. Never waits for the disk.
    fn vitals(&self) -> Vitals;

    /// Returns the keys of some slots in order, each with the newest of its record and hints. All
    /// come from one snapshot, which has everything acknowledged before. A page is limited in rows
    /// and bytes. It marks damaged rows, and names the slot if a row's key is unknown.
    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage>;

    /// Returns the log of recent changes.
    fn changes(&self) -> Arc<ChangeLog>;

    /// Returns each slot's sum from memory, of all acknowledged writes; `None` during a recount.
    fn slot_sums(&self) -> Vec<Option<HashSum>>;

    /// Returns the sums of a slot's 256 leaves, in order; `None` during a recount. From memory.
    fn leaf_sums(&self, slot: Slot) -> Option<Vec<HashSum>>;

    /// Recounts the slot's sums from its rows in the background, because they were wrong.
    fn recount(&self, slot: Slot);

    /// Reads and verifies the rows in these leaves of one slot, in order of tokens.
    fn leaf_contents(&self, slot: Slot, leaves: Vec<Leaf>) -> StoreFuture<LeafContents>;

    /// Deletes these damaged rows, given by slot and key as they read. A row that is intact by now
    /// stays. Returns the number of deleted rows. Only for rows that no other replica has.
    fn delete_damaged(&self, slot: Slot, rows: Vec<(i64, Vec<u8>)>) -> StoreFuture<u64>;

    /// Sets the database aside: the store accepts no more writes. The next start renames the
    /// database, if other replicas can replace it. Only for damage that cannot be repaired, once
    /// the others have this node's records.
    fn set_aside(&self, what: &str);

    /// Returns the records of these keys in the given order, up to about 1 MiB, and how many keys
    /// were looked up. Damaged and missing records are left out.
    fn records(&self, keys: Vec<(Slot, Key)>) -> StoreFuture<RecordPage>;

    /// Returns the identity of this node, from memory.
    fn identity(&self) -> Identity;

    /// Changes the newest identity, so that two changes at once both count; on disk before the
    /// reply. Node and instance stay.
    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()>;

    /// Returns the committed topology.
    fn topology(&self) -> StoreFuture<Option<Topology>>;

    /// Commits a topology; on disk before the reply. An older epoch than the stored one is ignored.
    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns the accepted bootstrap proposal, if it is not known to be committed.
    fn proposal(&self) -> StoreFuture<Option<Topology>>;

    /// Accepts a bootstrap proposal in place of the one before; on disk before the reply.
    fn save_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns this member's vote on the epoch after its own.
    fn vote(&self) -> StoreFuture<Option<Vote>>;

    /// Replaces the vote. Always on disk before the reply, whatever `DURABILITY` is.
    fn save_vote(&self, vote: Vote) -> StoreFuture<()>;

    /// Returns the saved list of access tokens.
    fn access_list(&self) -> StoreFuture<AccessList>;

    /// Replaces or deletes entries of that list. Always on disk before the reply.
    fn save_tokens(&self, changes: Vec<(AccessId, Option<ListedToken>)>) -> StoreFuture<()>;

    /// Returns a page of a slot in key order after `after`, about 1 MiB. The pages have everything
    /// acknowledged before the first one was requested.
    ///
    /// Fails with `Damaged` if a record or register of the page is damaged: the caller needs all.
    fn slot_page(&self, slot: Slot, after: Option<Key>) -> StoreFuture<SlotPage>;

    /// Merges another replica's entries where they are newer: the greater record, the higher
    /// promise, the state accepted under the higher ballot. Always on disk before the reply.
    fn merge_slot(&self, entries: Vec<(Token, SlotEntry)>) -> StoreFuture<()>;

    /// Returns at most `limit` stored results of a slot, in order.
    fn results(
        &self,
        slot: Slot,
        after: Option<ResultId>,
        limit: usize,
    ) -> StoreFuture<Vec<StoredResult>>;

    /// Adds another replica's stored results. Always on disk before the reply.
    fn merge_results(&self, slot: Slot, results: Vec<StoredResult>) -> StoreFuture<()>;

    /// Deletes at most `limit` stored results whose time has passed. Returns their number.
    fn expire_results(&self, now: Hlc, limit: usize) -> StoreFuture<u64>;

    /// Deletes the records of these keys that the floor covers, and returns their number. Registers
    /// stay. Only for records that no source of a slot transfer has.
    fn drop_covered(&self, floor: Floor, keys: Vec<(Token, Key)>) -> StoreFuture<u64>;

    /// Deletes everything in these slots except hints: this node does not own them, or transfers
    /// them from nothing. Watches get no changes. The deletion takes several steps, between which
    /// clients are served. Writes to these slots meanwhile may be deleted, too. An interrupted call
    /// can be repeated. Always on disk before the reply. Returns the number of deleted rows.
    fn drop_slots(&self, slots: SlotSet) -> StoreFuture<u64>;

    /// Returns the timestamp up to which the clock is reserved.
    fn clock_reservation(&self) -> StoreFuture<Hlc>;

    /// Reserves timestamps up to `until`. On disk before the reply, whatever `DURABILITY` is.
    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()>;

    /// Ends the reservation at `last`: no timestamp above it was issued, or will be in this life.
    fn release_clock(&self, last: Hlc) -> StoreFuture<()>;

    /// Writes and returns the tombstones of values that expired by `now`, at most `limit`. If there
    /// are fewer, none is left.
    fn expire_due(&self, now: Hlc, limit: usize) -> StoreFuture<Vec<(Key, Record)>>;

    /// Returns a copy of the store at one moment after the call, each row verified. One at a time.
    fn backup(&self) -> BoxFuture<'static, Result<Backup, BackupError>> {
        Box::pin(async { Err(BackupError::Failed("this store has no file".into())) })
    }

    /// Resolves with the reason when the store has permanently stopped writing.
    fn failed(&self) -> BoxFuture<'static, StoreError>;
}
