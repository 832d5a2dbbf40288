//! Parses and runs lessons, for both `a3 learn` and the `a3 dev` console.

mod clocks;
pub(in crate::cli) mod goal;
pub(in crate::cli) mod lesson;
pub(in crate::cli) mod names;
mod ports;
pub(in crate::cli) mod runner;
pub(in crate::cli) mod setup;
pub(in crate::cli) mod shell;
