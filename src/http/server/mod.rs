//! The HTTP server: connection handling, and the middleware that every request passes through.

pub(super) mod accept;
pub(super) mod access;
pub(super) mod audit;
mod cluster_id;
pub(super) mod credentials;
mod guard;
pub(super) mod hosts;
pub(super) mod metrics;
pub(super) mod middleware;
mod prefix;
mod request_ids;
pub(super) mod sites;
pub(super) mod token_usage;
