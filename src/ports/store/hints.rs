//! Storage operations on hints, which are writes that this node holds for unreachable replicas.

use a3_types::{Key, NodeNum, Record, Slot, Version};

use super::StoreFuture;

#[derive(Clone, Debug, PartialEq)]
pub struct Hint {
    pub target: NodeNum,
    pub slot: Slot,
    pub key: Key,
    pub record: Record,
    /// Whether the hint counted toward its write's quorum.
    pub counted: bool,
    /// When the hint was stored, in Unix milliseconds.
    pub kept_at_ms: u64,
}

/// Statistics about the hints stored for one target node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintTotals {
    pub count: u64,
    pub bytes: u64,
    /// When the oldest hint was stored, in Unix milliseconds, or 0 if there is none.
    pub oldest_ms: u64,
    /// How many hints have expired undelivered since the node started.
    pub dropped: u64,
}

pub trait HintStore: Send + Sync {
    /// Returns the next page of hints for `target`, sorted by slot and key and starting past
    /// `after`. A page holds at most `limit` hints and about 1 MiB of data.
    ///
    /// Waits until there is memory for a huge value, so callers must drop the values of earlier
    /// pages instead of keeping them until this returns.
    fn hints(
        &self,
        target: NodeNum,
        after: Option<(Slot, Key)>,
        limit: usize,
    ) -> StoreFuture<Vec<Hint>>;

    /// Deletes delivered hints, except those that a newer version has replaced in the meantime.
    fn delete_delivered_hints(
        &self,
        delivered: Vec<(NodeNum, Slot, Key, Version)>,
    ) -> StoreFuture<()>;

    /// Deletes the hints stored before the given time, except those that counted toward a quorum.
    /// Returns how many it deleted.
    fn drop_hints_before(&self, kept_before_ms: u64) -> StoreFuture<u64>;

    /// Returns the totals for each target in node order, without reading the disk.
    fn hint_totals(&self) -> Vec<(NodeNum, HintTotals)>;
}
