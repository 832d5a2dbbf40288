//! This node's knowledge of the other members.

pub mod directory;
pub mod gossip;
pub mod health;
pub mod monitor;
pub(crate) mod strangers;
