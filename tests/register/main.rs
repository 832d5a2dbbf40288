//! Tests of the register's production state machines and of the replica's rules, without storage or
//! network.
//!
//! [`world`] simulates three replicas, a few clients, and every message in flight. [`spec`] is the
//! sequential register that clients expect. [`exhaustive`] searches every state of small cases, and
//! [`chance`] takes random walks through larger ones.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod chance;
mod client;
mod exhaustive;
mod spec;
mod world;
