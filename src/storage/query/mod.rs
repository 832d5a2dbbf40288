//! Reads over many rows, each row verified.

pub(crate) mod chunks;
pub(crate) mod leaf_contents;
pub(crate) mod scan;
pub(crate) mod tombstones;
