//! Help pages and the commands that print reference material. They all work offline.

pub(super) mod completions;
pub(super) mod explain;
pub(super) mod habits;
pub(super) mod help;
pub(super) mod manual;
pub(super) mod openapi;
