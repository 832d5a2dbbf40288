//! Connections, and the middleware of every request.

pub(super) mod accept;
pub(super) mod access;
mod audit;
mod guard;
pub(super) mod hosts;
pub(super) mod metrics;
pub(super) mod middleware;
mod prefix;
pub(super) mod sites;
