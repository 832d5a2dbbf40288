//! The other members: gossip, the monitor of their health, and the check for former members.

pub mod gossip;
pub mod monitor;
pub(crate) mod strangers;
