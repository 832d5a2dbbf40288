//! Commands that print reference texts. They need no node.

pub(super) mod completions;
pub(super) mod openapi;
