//! The hook through which a node of `a3 dev` records the changes on its disk.

use a3_types::{Key, NodeNum, Record};

/// Called by the store's writer, for each transaction that changes records or hints.
pub trait CommitObserver: Send + Sync {
    fn before_commit(&self, changes: &[DiskChange]);

    /// Not called if the commit fails.
    fn after_commit(&self);
}

#[derive(Clone, Debug)]
pub struct DiskChange {
    pub key: Key,
    /// `None` if the key's own record changes, rather than a hint.
    pub hint_for: Option<NodeNum>,
    /// `None` if the record or hint is removed.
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
