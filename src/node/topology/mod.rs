//! The current topology, and everything that changes it.

pub mod bootstrap;
pub mod change;
pub mod consensus;
pub mod transfer;
pub mod views;
