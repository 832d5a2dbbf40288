//! The cache, the counters and the hash tree: derived from the records, and kept in memory.

pub(crate) mod cache;
pub(crate) mod counters;
pub(crate) mod hashtree;
pub(crate) mod recount;
pub(crate) mod saved_counters;
