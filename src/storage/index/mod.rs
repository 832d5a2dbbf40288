//! In-memory caches, counters and indexes that are derived from the database.

pub(crate) mod cache;
pub(crate) mod counters;
pub(crate) mod hashtree;
pub(crate) mod recount;
pub(crate) mod result_log;
pub(crate) mod saved_counters;
