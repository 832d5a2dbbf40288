//! Divides `MEMORY_BYTES_MAX` among the pools, queues and caches of a node.
//!
//! The rest is for the program, SQLite, the allocator, and copies that last only a moment. A part
//! that is empty takes any one value, so that no value is ever locked out.

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The least memory that a node plans with.
pub const MEMORY_BYTES_MIN: u64 = 64 * MIB as u64;
/// A node needs this many times the size of its largest value.
pub const MEMORY_PER_VALUE: usize = 8;

/// The limits that follow from the memory of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// Client connections, with their buffers.
    pub connections: usize,
    /// Concurrent requests, each with a small body.
    pub requests: usize,
    /// Operations on keys that run at a time. Batches have as many of their own.
    pub operations: usize,
    /// Pages of listings that are built at a time.
    pub pages: usize,
    /// Large request bodies.
    pub body_bytes: usize,
    /// The part of the bodies that is being written.
    pub writing_bytes: usize,
    /// Writes that wait for the reply of a peer. They share their bytes with the bodies.
    pub sending_bytes: usize,
    /// Huge values that are arriving from peers in requests, and as much in replies.
    pub arriving_bytes: usize,
    /// Writes that wait for the disk.
    pub write_queue_bytes: usize,
    /// Large values that were read from the disk or from a peer.
    pub read_bytes: usize,
    /// The part of the read values that is kept for ranges.
    pub range_bytes: usize,
    /// Large responses that wait for their clients.
    pub response_bytes: usize,
    pub small_response_bytes: usize,
    /// The change log, and the changes that wait for watches.
    pub watch_bytes: usize,
    /// Records that were read lately, unless `CACHE_BYTES_MAX` is set.
    pub cache_bytes: usize,
    /// The index of recent results of writes with an idempotency key.
    pub result_index_bytes: usize,
}

impl MemoryPlan {
    /// The plan of a node with plenty of memory.
    pub const AMPLE: Self = Self::of(usize::MAX);

    /// Divides this many bytes. Each part has a size beyond which it would only add delay.
    pub const fn of(memory: usize) -> Self {
        const fn up_to(part: usize, max: usize) -> usize {
            if part < max { part } else { max }
        }
        // Huge values in progress may take half of a small node, beyond the limits of their parts.
        let spare = memory - up_to(memory / 2, 128 * MIB);
        Self {
            connections: up_to(spare / (224 * KIB), 12_288),
            requests: up_to(memory / MIB, 4096),
            operations: up_to(spare / (2 * MIB), 1024),
            pages: up_to(spare / (80 * MIB), 31) + 1,
            body_bytes: up_to(spare / 16, 128 * MIB),
            writing_bytes: up_to(memory / 64, 16 * MIB),
            sending_bytes: up_to(memory / 16, 64 * MIB),
            arriving_bytes: up_to(memory / 16, 256 * MIB),
            write_queue_bytes: up_to(memory / 16, 128 * MIB),
            read_bytes: up_to(memory / 4, 384 * MIB),
            range_bytes: up_to(memory / 12, 96 * MIB),
            response_bytes: up_to(spare / 10, 128 * MIB),
            small_response_bytes: up_to(spare / 32, 128 * MIB),
            watch_bytes: up_to(memory / 16, 256 * MIB),
            cache_bytes: up_to(memory / 32, 32 * MIB),
            result_index_bytes: up_to(spare / 16, 64 * MIB),
        }
    }
}
