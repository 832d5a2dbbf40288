//! Background repair: handoff, anti-entropy and the purge of tombstones.

pub mod anti_entropy;
pub(crate) mod expiry;
pub mod handoff;
pub mod missed_slots;
pub mod purge;
pub(crate) mod rollback;
pub(crate) mod throttle;
