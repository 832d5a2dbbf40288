//! The interface between a node and its disk.

pub(crate) mod hashtree;
pub(crate) mod hints;
pub(crate) mod node_state;
pub(crate) mod purge;
pub(crate) mod records;
pub(crate) mod transfer;

use a3_types::TopologyError;
use futures_util::future::BoxFuture;

use hashtree::HashTreeStore;
use hints::HintStore;
use node_state::NodeStateStore;
use purge::PurgeStore;
use records::RecordStore;
use transfer::TransferStore;

/// Why a store operation outside the hot path failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The disk is full, and the change was not applied. In rare cases, it may still appear after a
    /// crash and restart.
    #[error("the disk is full")]
    DiskFull,
    /// A write or sync failed, and the store accepts no more writes. Acknowledged changes are on
    /// disk; the state of others is unknown.
    #[error("the store has stopped accepting writes: {0}")]
    Failed(String),
    /// The data that was read is damaged. Nothing was written.
    #[error("damaged: {0}")]
    Damaged(String),
    /// A read could not open a connection, for example because of the open-file limit. A retry may
    /// succeed.
    #[error("cannot open a connection to the database: {0}")]
    NoConnection(String),
    /// The database is busy. Nothing was written, and a retry may succeed.
    #[error("another process has locked the database")]
    Busy,
    /// The store is closing. Nothing was written.
    #[error("the store is closing")]
    Closing,
    /// The stored topology is invalid. Contains the message of the [`TopologyError`].
    #[error("the stored topology cannot be used: {0}")]
    Topology(String),
}

impl From<TopologyError> for StoreError {
    fn from(error: TopologyError) -> Self {
        StoreError::Topology(error.to_string())
    }
}

/// The result of a store operation outside the hot path.
pub type StoreFuture<T> = BoxFuture<'static, Result<T, StoreError>>;

/// This node's storage. It applies the replication rules that `a3_protocol` defines.
pub trait Store:
    RecordStore + HintStore + HashTreeStore + PurgeStore + TransferStore + NodeStateStore
{
}

impl<S> Store for S where
    S: RecordStore + HintStore + HashTreeStore + PurgeStore + TransferStore + NodeStateStore
{
}
