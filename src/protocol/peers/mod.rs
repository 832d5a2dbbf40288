//! The state of peers: alive, reachable, fast, clock correct.

pub mod gossip;
pub mod health;
pub mod latency;
pub mod middle_clock;
pub mod timeline;
