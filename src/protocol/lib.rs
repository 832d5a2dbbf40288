//! The distributed algorithms of a3.store, as pure functions and state machines without I/O.
//!
//! A state machine receives events, such as a reply or a timeout, and returns the requests to send
//! next. Its *driver* in `a3_node` sends them and waits. Time and random numbers are arguments, and
//! all collections are ordered, so the same events always produce the same result. This is what
//! makes deterministic simulation possible.
//!
//! Read in this order:
//! 1. [`topology::ring`]: which nodes store a key.
//! 2. [`replica`], [`quorum`] and [`fallback`]: how a node handles a write, and when a request has
//!    succeeded.
//! 3. [`peers::gossip`] and [`peers::health`]: how failures are detected.
//! 4. [`repair`]: how replicas converge again, and when a tombstone can be purged.
//! 5. [`register`]: how Paxos lets exactly one of many conditional writes win.
//! 6. [`topology::bootstrap`] and [`topology::planner`]: how a cluster forms and changes.
//! 7. [`listing`] and [`watch`]: all keys in order, and their changes.
//!
//! The ring, the quorum write, the Merkle tree and the acceptor each open with an example. Change
//! one and run it with `cargo test --doc`.

pub mod access;
pub mod fallback;
pub mod faults;
pub mod listing;
pub mod peers;
pub mod quorum;
pub mod register;
pub mod repair;
pub mod replica;
pub mod topology;
pub mod watch;
