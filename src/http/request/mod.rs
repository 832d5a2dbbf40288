//! Parses the parts of a request (key, query, headers, body and sender), and enforces resource
//! limits.

pub(super) mod accept;
pub(super) mod body;
pub(super) mod conditions;
pub(super) mod cursor;
pub(super) mod deadline;
pub(super) mod digest;
pub(super) mod etag;
pub(super) mod json;
pub(super) mod key;
pub(super) mod parameter;
pub(super) mod permit;
pub(super) mod query;
pub(super) mod range;
pub(super) mod sender;
pub(super) mod shares;
