//! The records of this node.

use std::sync::Arc;

use a3_types::{Hlc, Key, Record, ReplicaRequest, ScanPage, ScanRequest, SlotSet, Token, Vitals};
use futures_util::future::BoxFuture;
use smallvec::SmallVec;

use super::{StoreError, StoreFuture};
use crate::backup::{Backup, BackupError};
use crate::change_log::ChangeLog;
use crate::peers::CallKind;
use crate::reply::ReplyTo;

/// A request for this node's disk.
#[derive(Debug)]
pub struct Submission {
    pub token: Token,
    pub request: ReplicaRequest,
    pub reply_to: ReplyTo,
    /// It matters only for writes, because reads are quick.
    pub kind: CallKind,
}

pub type Submissions = SmallVec<[Submission; 1]>;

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

pub trait RecordStore: Send + Sync {
    /// Queues requests. Each reply follows once the changes are on disk. Reads see every change
    /// that was acknowledged before they were submitted.
    fn submit(&self, batch: Submissions);

    /// Sets the time by which values expire in the store's replies.
    fn set_time(&self, now: Hlc);

    /// Returns the contents of the store, from memory.
    fn totals(&self) -> StoreTotals;

    /// Returns what the store has measured of itself. Never waits for the disk.
    fn vitals(&self) -> Vitals;

    /// Returns the keys of some slots in order, each with the newest of its record and hints. All
    /// come from one snapshot, which has everything acknowledged before. A page is limited in rows
    /// and bytes. It marks damaged rows, and names the slot if a row's key is unknown.
    fn scan(&self, scan: ScanRequest) -> StoreFuture<ScanPage>;

    fn changes(&self) -> Arc<ChangeLog>;

    /// Deletes at most `limit` stored results whose time has passed. Returns their number.
    fn expire_results(&self, now: Hlc, limit: usize) -> StoreFuture<u64>;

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
