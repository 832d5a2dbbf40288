//! Divides `MEMORY_BYTES_MAX` among the pools, queues and caches of a node.
//!
//! The remainder is left for the binary, SQLite, the allocator and short-lived copies. An empty
//! pool always accepts one value, however large, so that no value is locked out forever.
//!
//! A value is *large* above 64 KiB, and *huge* above 1 MiB. These budgets are not described in the
//! modules that use them:
//!
//! - Large values that are being written to their replicas use part of the budget for request
//!   bodies. Further ones wait for up to 30 s, and then get 503.
//! - Requests that await a peer's reply have one budget per peer. When it is full, new requests
//!   fail as overloaded, and the coordinator stops waiting for the last replicas of its oldest
//!   writes.
//! - Repair gets half of the budget for reads. After waiting ten seconds, it may exceed that
//!   budget, and its own by one value.
//!
//! Huge values are copied as little as possible: scans omit them, and their conditional writes are
//! not forwarded. A proposer does not send a large value back with a failed condition.

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The smallest memory budget that a node accepts.
pub const MEMORY_BYTES_MIN: u64 = 64 * MIB as u64;
/// The memory budget must be at least this multiple of the maximum value size.
pub const MEMORY_TO_VALUE_RATIO_MIN: usize = 8;

/// The limits derived from a node's memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// The maximum number of client connections.
    pub connections: usize,
    /// The maximum number of concurrent requests.
    pub requests: usize,
    /// The maximum number of concurrent single-key operations. Reads, writes, batches and the
    /// wide windows of bulk work are counted separately, each against this maximum.
    pub operations: usize,
    /// The maximum number of listing pages that are built concurrently.
    pub pages: usize,
    /// Memory for large request bodies.
    pub body_bytes: usize,
    /// How much of `body_bytes` may be used by values that are being written to their replicas.
    pub writing_bytes: usize,
    /// Memory for writes that are awaiting a peer's reply. They share their buffers with the
    /// request bodies.
    pub sending_bytes: usize,
    /// Memory for values over 1 MiB that are being received from peers. Requests and replies each
    /// have a separate pool of this size.
    pub arriving_bytes: usize,
    /// Memory for writes that are queued for the disk.
    pub write_queue_bytes: usize,
    /// Memory for large values read from the disk or from a peer.
    pub read_bytes: usize,
    /// The share of `read_bytes` that caches values for range requests.
    pub range_bytes: usize,
    /// Memory for large responses that clients have not yet received.
    pub response_bytes: usize,
    pub small_response_bytes: usize,
    /// Memory for the change log and the changes queued for watches.
    pub watch_bytes: usize,
    /// Memory for the record cache, unless `CACHE_BYTES_MAX` is set.
    pub cache_bytes: usize,
    /// Memory for the index of results that were recently stored under idempotency keys.
    pub result_index_bytes: usize,
    /// How many keys the import of a table remembers to detect duplicates, at eight bytes each.
    pub table_keys: usize,
}

impl MemoryPlan {
    /// The limits for an unlimited memory budget, with every share at its cap.
    pub const LARGEST: Self = Self::from_budget(usize::MAX);

    /// Divides a budget of `memory` bytes among the node's pools, queues and caches. Each share has
    /// a cap, because beyond a certain size, queuing more work only increases latency.
    pub const fn from_budget(memory: usize) -> Self {
        const fn capped(part: usize, max: usize) -> usize {
            if part < max { part } else { max }
        }

        // Huge values can exceed the limits of their pools, so reserve up to half of the budget for
        // them.
        let spare = memory - capped(memory / 2, 128 * MIB);

        Self {
            connections: capped(spare / (224 * KIB), 12_288),
            requests: capped(memory / MIB, 4096),
            operations: capped(spare / (2 * MIB), 1024),
            pages: capped(spare / (80 * MIB), 31) + 1,
            body_bytes: capped(spare / 16, 128 * MIB),
            writing_bytes: capped(memory / 64, 16 * MIB),
            sending_bytes: capped(memory / 16, 64 * MIB),
            arriving_bytes: capped(memory / 16, 256 * MIB),
            write_queue_bytes: capped(memory / 16, 128 * MIB),
            read_bytes: capped(memory / 4, 384 * MIB),
            range_bytes: capped(memory / 12, 96 * MIB),
            response_bytes: capped(spare / 10, 128 * MIB),
            small_response_bytes: capped(spare / 32, 128 * MIB),
            watch_bytes: capped(memory / 16, 256 * MIB),
            cache_bytes: capped(memory / 32, 32 * MIB),
            result_index_bytes: capped(spare / 16, 64 * MIB),
            table_keys: capped(1_000_000 + memory / 256, 16_000_000),
        }
    }
}
