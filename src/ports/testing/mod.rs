//! An in-memory store for tests, which models a node's disk using the rules in `a3_protocol`.
//!
//! [`Rows`] holds the per-key data, [`DiskState`] adds node-wide state such as the topology, and
//! [`ModelStore`] implements `Store` on top. Each test supplies a [`DiskAccess`], through which it
//! can inject delays, failures and crashes.

mod map_rows;
mod registers;
mod rows;
mod store;

use std::fmt;
use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::Mutex;

pub use map_rows::MapRows;
pub use rows::Rows;
pub use store::ModelStore;

pub use crate::StoreFuture;
use a3_protocol::access::AccessList;
use a3_protocol::fallback;
use a3_types::{
    Floor, Hlc, Identity, Key, KeyChange, Record, Slot, StorageHealth, Token, TokenSeed, Topology,
    Version, Vote,
};

use crate::{ChangeLog, ReplicaReply, ReplicaRequest, SlotEntry, Submissions};

pub struct DiskState<R: ?Sized = MapRows> {
    pub identity: Identity,
    pub topology: Option<Arc<Topology>>,
    pub proposal: Option<Arc<Topology>>,
    pub vote: Option<Vote>,
    pub access: Arc<AccessList>,
    pub clock_reservation: Hlc,
    pub mark: u64,
    pub rows: Box<R>,
}

impl<R: Rows + ?Sized> DiskState<R> {
    pub fn new(identity: Identity, rows: Box<R>) -> Self {
        Self {
            identity,
            topology: None,
            proposal: None,
            vote: None,
            access: Arc::default(),
            clock_reservation: Hlc::ZERO,
            mark: 0,
            rows,
        }
    }

    /// Returns the token seed, or `None` if the node has no cluster yet, and therefore no records.
    pub fn seed(&self) -> Option<TokenSeed> {
        self.identity.cluster.map(TokenSeed::for_cluster)
    }

    /// Applies a batch as one transaction, and adds its changes to the change log.
    pub fn apply(
        &mut self,
        wall_ms: u64,
        batch: &[(Token, ReplicaRequest)],
        changes: &ChangeLog,
    ) -> Vec<ReplicaReply> {
        let replies = self.rows.apply(wall_ms, batch);
        changes.add(batch.iter().zip(&replies).filter_map(|((_, request), reply)| {
            match (request, reply) {
                (ReplicaRequest::Write { key, record }, ReplicaReply::Stored { .. }) => {
                    Some(KeyChange::from_record(key, record))
                }
                (ReplicaRequest::Hint { key, record, .. }, _) if reply.has_stored_hint() => {
                    Some(KeyChange::from_record(key, record))
                }
                _ => None,
            }
        }));
        replies
    }
}

/// Adds a slot's handoff floor to a reply of [`MapRows`], which does not remember delivered hints.
pub fn apply_handoff_floor(
    request: &ReplicaRequest,
    reply: ReplicaReply,
    handoff_floor: Hlc,
) -> ReplicaReply {
    match request {
        ReplicaRequest::Hint { record, counted: true, .. } if reply.has_stored_hint() => {
            let floor_reply = fallback::reply_to_hint(record.version, &[], handoff_floor);
            if floor_reply.newer_hint() > reply.newer_hint() { floor_reply } else { reply }
        }
        _ => reply,
    }
}

/// Controls how a store accesses its disk, and provides hooks that let a test observe the store.
pub trait DiskAccess: Send + Sync + 'static {
    type Rows: Rows + ?Sized;

    fn disk(&self) -> &Mutex<DiskState<Self::Rows>>;

    fn change_log(&self) -> &Arc<ChangeLog>;

    fn submit(&self, batch: Submissions);

    /// Applies a change, which is durable once the future completes.
    fn change<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut DiskState<Self::Rows>) -> T + Send + 'static,
    ) -> StoreFuture<T>;

    /// Applies a change after all requests that were submitted before it.
    fn change_in_order<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut DiskState<Self::Rows>) -> T + Send + 'static,
    ) -> StoreFuture<T> {
        self.change(change)
    }

    /// Delivers the result of a read. Override this to delay or fail reads.
    fn reply<T: Send + 'static>(&self, read: T) -> StoreFuture<T> {
        async { Ok(read) }.boxed()
    }

    fn vitals(&self) -> StorageHealth {
        StorageHealth::default()
    }

    /// Whether there is space for the values of a slot transfer.
    fn accepts_transferred_values(&self) -> bool {
        true
    }

    fn set_aside(&self) {}

    /// Called when a record is stored by a slot transfer or an expiry, rather than by a request.
    fn on_stored(&self, _: &Key, _: &Record) {}

    fn on_hint_delivered(&self, _: Slot, _: Version) {}

    fn on_purged(&self, _: &SlotEntry) {}

    fn on_floor_raised(&self, _: Slot, _: &Floor) {}

    fn trace(&self, _: fmt::Arguments<'_>) {}
}
