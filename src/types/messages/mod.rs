//! The requests and replies between nodes, as plain values.

pub(crate) mod changes;
pub(crate) mod hashtree;
pub(crate) mod health;
pub(crate) mod peer;
pub(crate) mod proposal;
pub(crate) mod purge;
pub(crate) mod register;
pub(crate) mod replica;
pub(crate) mod scan;
