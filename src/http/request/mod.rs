//! Reads keys, queries, headers and bodies.

pub(super) mod accept;
pub(super) mod body;
pub(super) mod conditions;
pub(super) mod cursor;
pub(super) mod etag;
pub(super) mod json;
pub(super) mod key;
pub(super) mod parameter;
pub(super) mod query;
pub(in crate::http) mod sender;
pub(in crate::http) mod shares;
