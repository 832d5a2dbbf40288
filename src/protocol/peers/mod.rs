//! The state of peers: alive, reachable, fast, clock correct.

pub mod diagnosis;
pub mod gossip;
pub mod health;
pub mod latency;
pub mod middle_clock;
pub mod picture;
pub mod reached;
pub mod round_trip;
pub mod service;
pub mod timeline;
