//! The decisions behind anti-entropy, handoff and the purge of tombstones.

pub mod handoff;
pub mod hashtree;
pub mod missed_floors;
pub mod purge;
pub mod rollback;
