//! Storage operations on this node's records.

use std::sync::Arc;

use a3_types::{
    Hlc, IdempotencyHistory, Key, Record, ReplicaRequest, ScanPage, ScanRequest, Slot, SlotSet,
    StorageHealth, Token,
};
use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use super::{StoreError, StoreFuture};
use crate::backup::{Backup, BackupError};
use crate::change_log::ChangeLog;
use crate::peers::CallKind;
use crate::reply::ReplyTo;

/// A read or write for this node's store, and where to send the reply.
#[derive(Debug)]
pub struct Submission {
    pub token: Token,
    pub request: ReplicaRequest,
    pub reply_to: ReplyTo,
    /// Determines the priority of a write. Reads are fast, so they are not prioritized.
    pub kind: CallKind,
}

pub type Submissions = SmallVec<[Submission; 1]>;

/// Statistics about the store. The counts are incomplete until `counted` is true.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreTotals {
    /// The number of keys that have a value. Tombstones are counted separately.
    pub keys: u64,
    pub tombstones: u64,
    /// The total size of all keys, values and content types.
    pub bytes: u64,
    /// Whether the rows of every slot have been counted.
    pub counted: bool,
    /// The size of the database file, excluding the write-ahead log.
    pub file_bytes: u64,
    pub wal_bytes: u64,
    /// Whether the store accepts writes.
    pub writable: bool,
    /// Slots in which a damaged row has caused a write to fail. A slot is listed until the row is
    /// replaced or the slot's hashes are recomputed.
    pub rejecting: SlotSet,
}

pub trait RecordStore: Send + Sync {
    /// Queues a batch of requests. A write is acknowledged only once it is on disk, and a read sees
    /// every write that was acknowledged before the read was submitted.
    fn submit(&self, batch: Submissions);

    /// Sets the time that the store uses to decide whether a value has expired.
    fn set_time(&self, now: Hlc);

    /// Returns the store's statistics without reading the disk.
    fn totals(&self) -> StoreTotals;

    /// Returns the store's health indicators without waiting for the disk.
    fn vitals(&self) -> StorageHealth;

    /// Returns one page of keys in sorted order. Each key comes with its newest local copy, which
    /// may be a hint. The page is read from a single snapshot that includes all acknowledged
    /// writes. A damaged row is flagged in the page; if even its key is unreadable, its whole slot
    /// is flagged.
    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage>;

    fn changes(&self) -> Arc<ChangeLog>;

    /// Returns the results that the key's register has accepted. They may not be chosen yet, and a
    /// damaged register has none.
    fn recent_results(&self, slot: Slot, key: Key) -> StoreFuture<IdempotencyHistory>;

    /// Deletes up to `limit` results whose idempotency keys have expired, and returns the count.
    fn expire_results(&self, now: Hlc, limit: usize) -> StoreFuture<u64>;

    /// Replaces up to `limit` expired values with tombstones, and returns the tombstones. Fewer
    /// than `limit` means that no expired values remain.
    fn expire_values(&self, now: Hlc, limit: usize) -> StoreFuture<Vec<(Key, Record)>>;

    /// Takes a snapshot of the store and verifies each row. Only one backup can run at a time.
    fn backup(&self) -> BoxFuture<'static, Result<Backup, BackupError>>;

    /// Resolves with the reason when the store has permanently stopped writing.
    fn wait_for_failure(&self) -> BoxFuture<'static, StoreError>;
}
