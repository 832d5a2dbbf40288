//! Help, and the commands that print reference texts. They need no node.

pub(super) mod completions;
pub(super) mod explain;
pub(super) mod glossary;
pub(super) mod habits;
pub(super) mod help;
pub(super) mod manual;
pub(super) mod markup;
pub(super) mod openapi;
