//! What a node knows about its peers: whether they are alive, how fast they are, and their clocks.

pub mod diagnosis;
pub mod gossip;
pub mod health;
pub mod health_view;
pub mod latency;
pub mod median_clock;
pub mod patience;
pub mod reached;
pub mod releases;
pub mod round_trip;
pub mod service;
pub mod timeline;
