//! Background work: handoff, anti-entropy, expiry, the purge, and the check for disk rollbacks.

pub mod anti_entropy;
pub(crate) mod expiry;
pub mod handoff;
pub mod operations;
pub mod purge;
pub(crate) mod rollback;
