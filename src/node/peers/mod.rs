//! The other members: gossip, the monitor of their health, their first calls after a start, and
//! the check for former members.

pub(crate) mod callers;
pub mod gossip;
pub mod monitor;
pub(crate) mod strangers;
