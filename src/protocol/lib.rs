//! Every decision, as a pure function or a state machine: no clock, no randomness, no I/O.
//!
//! A state machine receives each event, such as a reply or a timeout. It returns its state and the
//! requests to send. The drivers in `a3_node` send them. Random numbers are arguments, and all
//! collections are ordered, so a simulation can be replayed.
//!
//! Read in this order:
//! 1. [`replica`] and [`quorum`]: how a replica handles a write, and when a write has succeeded.
//! 2. [`register`]: how exactly one of many conditional writes wins.
//! 3. [`topology::ring`], [`topology::planner`], [`topology::bootstrap`] and [`peers::gossip`]:
//!    which nodes are members, and which slots they own.
//! 4. [`repair`]: how copies become equal again, and when a tombstone may go.
//! 5. [`listing`] and [`watch`]: all keys in order, and their changes.

pub mod access;
pub mod faults;
pub mod listing;
pub mod peers;
pub mod quorum;
pub mod register;
pub mod repair;
pub mod replica;
pub mod topology;
pub mod watch;
