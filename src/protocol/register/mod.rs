//! Paxos for a single key: a consensus *register* lets one of many conditional writes win.
//!
//! Plain writes are ordered by timestamps alone and need no consensus (`quorum`). A conditional
//! write must know what it replaces, so proposers agree on it. `acceptor` has the rules by which
//! a replica promises and accepts. `proposer` is the state machine of the operations that wait for
//! a key, from prepare and accept to the write that makes them visible. `results` lets a client
//! retry a request, and `stub` lets a replica store a value once.
//!
//! The version connects both kinds of writes. A conditional write takes the next even count *on top
//! of the version that its condition was judged on*. So it never supersedes a plain write that it
//! has not seen.
//!
//! An expired value is a base like its tombstone. Its expiry is reported only after a majority
//! accepted the tombstone under one ballot. Otherwise a conditional write on the value, accepted by
//! a minority, could take effect after the expiry was reported.
//!
//! Sources: Rystsov, "CASPaxos" (2018); Burke et al., "Gryff: Unifying consensus and shared
//! registers" (NSDI 2020).
//!
//! Invariants:
//! - A state that a majority accepted stays: every later prepare finds it, and builds on it or
//!   writes it.
//! - A row has a conditional write only after a majority accepted it.
//! - Every verdict except `Unknown` is definite.

mod acceptor;
mod promised_state;
mod proposer;
mod results;
pub mod stub;

#[cfg(test)]
mod end_tests;
#[cfg(test)]
mod testing;

pub use acceptor::{accept, prepare};
pub use proposer::{ProposerMachine, ProposerStep};
pub use results::found_results;

// Former names, kept for compatibility.
#[doc(hidden)]
pub use ProposerMachine as ProposerFold;
