//! The hook that lets `a3 dev` record every change to a node's records and hints.

use a3_types::{Key, NodeNum, Record};

/// Called by the store's writer, for each transaction that changes records or hints.
pub trait CommitObserver: Send + Sync {
    fn before_commit(&self, changes: &[DiskChange]);

    /// Called once the transaction has committed. It is not called if the commit fails.
    fn after_commit(&self);
}

#[derive(Clone, Debug)]
pub struct DiskChange {
    pub key: Key,
    /// The hint's target node if a hint changed, or `None` if the key's own record changed.
    pub hint_for: Option<NodeNum>,
    /// The new record, or `None` if the record or hint was removed.
    pub record: Option<Record>,
    pub reason: DiskChangeReason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskChangeReason {
    /// The change was requested by a coordinator or by repair.
    Request,
    Expiry,
    Transfer,
    Purge,
    SlotDropped,
}
