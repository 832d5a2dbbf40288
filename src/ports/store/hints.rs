//! The hints that this node keeps for others.

use a3_types::{Key, NodeNum, Record, Slot, Version};

use super::StoreFuture;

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

pub trait HintStore: Send + Sync {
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
}
