//! The drivers that create and change the topology. `shared::routing` has the current one.

pub mod bootstrap;
pub mod change;
pub mod consensus;
pub mod transfer;
pub mod views;
