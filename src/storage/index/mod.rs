//! Caches, counters and indexes: derived from the database, and kept in memory.

pub(crate) mod cache;
pub(crate) mod counters;
pub(crate) mod hashtree;
pub(crate) mod recount;
pub(crate) mod result_log;
pub(crate) mod saved_counters;
