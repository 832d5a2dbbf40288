//! Queries that read and verify many rows.

pub(crate) mod chunks;
pub(crate) mod leaf_contents;
pub(crate) mod scan;
pub(crate) mod tombstones;
