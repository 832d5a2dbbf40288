//! Keeps track of the other nodes: which are alive, which are degraded, which can reach us, and
//! which are outdated or no longer members.

pub(crate) mod callers;
pub(crate) mod gossip;
pub(crate) mod monitor;
pub(crate) mod outdated;
pub(crate) mod strangers;
