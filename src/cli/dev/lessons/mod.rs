//! Lessons: their format, and how their steps run. `a3 learn` and the console of `a3 dev` use them.

pub(in crate::cli) mod goal;
pub(in crate::cli) mod lesson;
pub(in crate::cli) mod runner;
pub(in crate::cli) mod setup;
pub(in crate::cli) mod shell;
