//! Every decision, as a pure function or a fold: no clock, no randomness, no I/O.
//!
//! A fold receives each event, such as a reply or a timeout. It returns its state and the requests
//! to send. The drivers in `node` send them. Random numbers are arguments, and all collections are
//! ordered, so a simulation can be replayed.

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
