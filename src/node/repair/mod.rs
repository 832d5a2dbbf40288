//! Background work: handoff, anti-entropy, expiry, the purge, and the check for disk rollbacks.

pub mod anti_entropy;
pub(crate) mod expiry;
pub(crate) mod handoff;
pub mod operations;
pub(crate) mod purge;
pub(crate) mod rollback;
