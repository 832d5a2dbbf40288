//! Background repair: handoff, anti-entropy and the purge of tombstones.

pub mod anti_entropy;
pub(crate) mod expiry;
pub mod handoff;
pub mod operations;
pub mod purge;
pub(crate) mod rollback;
