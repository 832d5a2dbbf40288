//! Data derived from the records: counters, hash tree, tombstones, expiry times.

pub(crate) mod counters;
pub(crate) mod hashtree;
pub(crate) mod recount;
pub(crate) mod saved_counters;
