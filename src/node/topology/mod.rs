//! The drivers that create and change the topology. The current one is kept in `shared::routing`.

mod advice;
pub mod bootstrap;
pub mod change;
pub mod consensus;
pub(crate) mod transfer;
pub mod views;
