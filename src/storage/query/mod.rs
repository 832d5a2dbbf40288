//! Reads over many rows, each row verified.

pub(crate) mod leaf_contents;
pub(crate) mod scan;
pub(crate) mod slot_walk;
