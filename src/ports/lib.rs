//! The interfaces through which a node uses its disk, its peers, the clock and the task runtime.
//!
//! In production these are SQLite, gRPC, the system clock and tokio. Tests use a simulated disk and
//! network. On the hot path, [`Peers::send`] and [`RecordStore::submit`] only enqueue requests, so
//! that they can be batched. All other operations return futures.
//!
//! Invariants:
//! - Each request gets exactly one reply: a [`ReplyTo`] that is dropped unused sends
//!   [`PeerError::Lost`].
//! - **Persist before you reply**: a [`ReplicaReply`] that acknowledges a change leaves the store
//!   only after the change is on disk. `DURABILITY` defines what that means.
//! - All changes made by one request are committed in a single transaction.
//!
//! Begin with [`Peers`] and [`RecordStore`].

mod backup;
mod change_log;
mod commit_observer;
pub mod metrics;
mod peers;
mod reply;
mod store;
pub mod testing;
mod value_pool;

use futures_util::future::BoxFuture;
use uuid::Uuid;

pub use backup::{Backup, BackupError};
pub use change_log::{CHANGES_MAX, ChangeLog};
pub use commit_observer::{CommitObserver, DiskChange, DiskChangeReason};
pub use peers::{
    CallKind, Deliveries, Delivery, Destination, Header, PeerHandler, Peers, ReplicaCall,
};
pub use reply::{Inbox, ReplyTo};
pub use store::hashtree::{HashTreeStore, LeafContents, RecordPage};
pub use store::hints::{Hint, HintStore, HintTotals};
pub use store::node_state::{IdentityUpdate, NodeStateStore};
pub use store::purge::PurgeStore;
pub use store::records::{RecordStore, StoreTotals, Submission, Submissions};
pub use store::transfer::{MergeLogging, SlotPage, TransferStore};
pub use store::{Store, StoreError, StoreFuture};
pub use value_pool::{RepairReservation, Reservation, ValuePool};

pub use a3_types::{
    Announcement, InfoVersion, NodeInfo, NodeState, PeerError, PeerReply, PeerRequest, ReadPart,
    RecordSummary, Refusal, ReplicaReply, ReplicaRequest, ReplicaResult, SlotEntry,
};

/// The wall clock. Timers use `tokio::time` instead, which tests can pause and advance.
pub trait Clock: Send + Sync {
    /// Returns the Unix time in milliseconds. The clock may jump forward or backward.
    fn wall_ms(&self) -> u64;
}

/// The source of all randomness, including random identifiers.
pub trait Entropy: Send + Sync {
    fn u64(&self) -> u64;

    /// Returns a uniformly distributed random number below `bound`, or 0 if `bound` is 0. Do not
    /// use it to generate secrets.
    fn below(&self, bound: u64) -> u64 {
        ((u128::from(self.u64()) * u128::from(bound)) >> 64) as u64
    }

    fn uuid(&self) -> Uuid {
        let bits = u128::from(self.u64()) << 64 | u128::from(self.u64());
        uuid::Builder::from_random_bytes(bits.to_be_bytes()).into_uuid()
    }
}

/// Spawns tasks that are canceled when the node shuts down.
pub trait Spawn: Send + Sync {
    fn spawn(&self, task: BoxFuture<'static, ()>);
}
