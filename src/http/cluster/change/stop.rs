//! The endpoint that checks whether a member can be stopped safely.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::Uri;
use tokio::time::{Instant, sleep};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::request_schema::NodeText;
use super::{no_such_member, request};
use crate::http::cluster::no_cluster_problem;
use crate::http::problem::{Code, Problem};
use crate::http::request::parameter::TIMEOUT;
use crate::http::request::query::parameters;
use crate::http::{Api, ApiState};
use crate::rest::cluster::OkToStopBody;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(ok_to_stop))
}

parameters! {
    StopParameters {
        wait: Duration = TIMEOUT,
            "How long to wait for the member to become safe to stop, from 50ms to 60s.";
    }
}

/// Check whether a member is safe to stop
///
/// Returns 200 if the other members can operate without this member and have received all hints
/// held for them. Otherwise, returns 503 with the reasons. During a rolling restart, call this
/// endpoint before stopping each node.
#[utoipa::path(
    get,
    path = "/cluster/members/{node}/ok-to-stop",
    operation_id = "checkOkToStop",
    tag = "cluster",
    params(
        (
            "node" = inline(NodeText),
            Path,
            description = "The member that you want to stop.",
            example = "n2"
        ),
        StopParameters
    ),
    responses((status = 200, description = "The member is safe to stop.", body = OkToStopBody)),
)]
async fn ok_to_stop(
    State(api): Api,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<OkToStopBody>, Problem> {
    let (params, query) = StopParameters::read(uri.query());
    query.finish()?;
    let node = request::parse_node(&name).ok_or_else(|| no_such_member(&name))?;
    api.node.ring().ok_or_else(no_cluster_problem)?;

    let deadline = Instant::now() + params.wait.unwrap_or_default();
    loop {
        let view = api.node.assess_stopping(node).await.ok_or_else(|| no_such_member(&name))?;
        if view.reasons.is_empty() {
            let slots_without_conditions = view.cost.with_two_copies;
            return Ok(Json(OkToStopBody { node: node.into(), slots_without_conditions }));
        }

        if Instant::now() + POLL_INTERVAL > deadline || api.node.is_stopping() {
            let detail = format!("do not stop {node} now: {}", view.reasons.join("; "));
            return Err(Problem::new(Code::NotOkToStop, detail));
        }
        sleep(POLL_INTERVAL).await;
    }
}
