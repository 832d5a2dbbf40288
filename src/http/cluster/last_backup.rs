//! `/cluster/last-backup`: lets a backup job tell the cluster that it has succeeded.

use std::sync::Arc;

use a3_ports::StoreError;
use axum::extract::State;
use axum::http::StatusCode;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::no_cluster_problem;
use crate::http::problem::{Code, Problem};
use crate::http::request::query::NoParameters;
use crate::http::{Api, ApiState};

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(record, forget))
}

/// Record a backup
///
/// Records that a complete backup of the cluster has just finished, as `a3 backup --cluster` does.
/// From then on, the members warn if their last backup is overdue.
#[utoipa::path(
    post, path = "/cluster/last-backup", operation_id = "recordBackup", tag = "cluster",
    responses((status = 204, description = "The backup was recorded.")),
)]
async fn record(State(api): Api, _: NoParameters) -> Result<StatusCode, Problem> {
    api.node.cluster_id().ok_or_else(no_cluster_problem)?;
    api.node.record_backup().await.map_err(|error| to_problem(&error))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stop expecting backups
///
/// Ends the warning about an overdue backup, until the next backup is recorded. No backup is
/// deleted.
#[utoipa::path(
    delete, path = "/cluster/last-backup", operation_id = "forgetBackups", tag = "cluster",
    responses((status = 204, description = "The members no longer expect backups.")),
)]
async fn forget(State(api): Api, _: NoParameters) -> Result<StatusCode, Problem> {
    api.node.cluster_id().ok_or_else(no_cluster_problem)?;
    api.node.forget_backups().await.map_err(|error| to_problem(&error))?;
    Ok(StatusCode::NO_CONTENT)
}

fn to_problem(error: &StoreError) -> Problem {
    Problem::new(Code::Unavailable, format!("cannot save the time of the last backup: {error}"))
}
