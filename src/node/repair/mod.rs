//! Background repair: handoff, anti-entropy and the purge of tombstones.

pub mod anti_entropy;
pub(super) mod expiry;
pub mod handoff;
pub mod missed_slots;
pub mod purge;
pub(super) mod rollback;
pub(super) mod throttle;
