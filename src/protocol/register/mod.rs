//! Paxos for a single key: a consensus *register* lets one of many conditional writes win.
//!
//! Plain writes are ordered by timestamps alone and need no consensus (`quorum`). A conditional
//! write must know what it replaces, so the replicas have to agree on that. `acceptor` contains the
//! rules for promising and accepting. `proposer` takes the operations on a key through prepare and
//! accept to the write that makes them visible, and `forwarding` chooses the node that does so.
//! `results` makes retries safe, and `stub` saves a replica from storing a value twice. `line`
//! lets the clients that wait for a lock take turns.
//!
//! Versions connect the two kinds of writes. A conditional write takes *the version that its
//! condition was evaluated against*, and advances the counter to the next even number. It therefore
//! never supersedes a plain write that it has not seen.
//!
//! An expired value is treated as a tombstone. Its expiry is reported only after a majority has
//! accepted the tombstone under one ballot. Otherwise a conditional write on the value, accepted by
//! a minority, could take effect after the expiry was reported.
//!
//! Sources: Rystsov, "CASPaxos" (2018); Burke et al., "Gryff: Unifying consensus and shared
//! registers" (NSDI 2020).
//!
//! Invariants:
//! - A state that a majority has accepted is never lost: every later prepare finds it, and either
//!   builds on it or writes it.
//! - A conditional write becomes visible to ordinary reads only after a majority has accepted it.
//! - Every verdict except `Unknown` is definite.

mod acceptor;
pub mod forwarding;
pub mod line;
mod promised_state;
mod proposer;
mod results;
pub mod stub;

#[cfg(test)]
mod expiry_tests;
#[cfg(test)]
mod testing;

pub use acceptor::{accept, prepare};
pub use proposer::{BatchContext, ProposerMachine, ProposerStep};
pub use results::look_up_results;
