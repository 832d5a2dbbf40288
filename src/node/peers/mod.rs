//! This node's knowledge of the other members.

pub mod gossip;
pub mod monitor;
pub(crate) mod strangers;
