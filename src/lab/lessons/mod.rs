//! Parses and runs lessons, for both `a3 learn` and the `a3 dev` console.

mod clocks;
pub(crate) mod goal;
pub(crate) mod lesson;
pub(crate) mod names;
mod ports;
pub(crate) mod runner;
pub(crate) mod setup;
pub(crate) mod shell;
