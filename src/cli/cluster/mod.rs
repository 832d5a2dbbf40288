//! Commands that inspect and repair a running cluster.

pub(super) mod backup;
pub(super) mod convergence;
pub(super) mod events;
pub(super) mod health;
pub(super) mod hints;
mod node_report;
mod outdated;
pub(super) mod placement;
pub(super) mod repair;
pub(super) mod ring;
pub(super) mod smoke;
pub(super) mod status;
pub(super) mod tombstones;
pub(super) mod topology;
mod zones;
