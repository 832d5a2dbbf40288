//! The requests and replies between nodes, as plain values.

pub(super) mod changes;
pub(super) mod features;
pub(super) mod hashtree;
pub(super) mod health;
pub(super) mod peer;
pub(super) mod proposal;
pub(super) mod purge;
pub(super) mod register;
pub(super) mod replica;
pub(super) mod scan;
