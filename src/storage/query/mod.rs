//! Queries that read and verify many rows.

mod blob_arena;
pub(crate) mod chunks;
pub(crate) mod hint_page;
pub(crate) mod leaf_contents;
pub(crate) mod repair_loader;
pub(crate) mod scan;
pub(crate) mod tombstones;
