//! `GET /tombstones`: counts each member's tombstones and reports who is blocking the purge.

use std::sync::Arc;

use a3_node::report::{MemberTombstones, TombstonesView};
use a3_types::NodeNum;
use axum::Json;
use axum::extract::State;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::no_cluster_problem;
use crate::http::problem::Problem;
use crate::http::request::query::NoParameters;
use crate::http::{Api, ApiState};
use crate::rest::cluster::{MemberTombstonesBody, PurgeBlockerBody, TombstonesBody};

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(tombstones))
}

/// Count tombstones
///
/// Returns the number of tombstones on each member and lists any members that are blocking the
/// purge. A tombstone is purged once it is older than `GC_GRACE` and every member has confirmed
/// that no older copy can reappear. As a result, nothing is purged while any member is down.
///
/// The counts are current, but the list of blocking members comes from each node's last check.
/// Members that have since become reachable are omitted.
#[utoipa::path(
    get,
    path = "/tombstones",
    operation_id = "getTombstones",
    tag = "cluster",
    responses((status = 200, description = "The tombstones.", body = TombstonesBody)),
)]
async fn tombstones(State(api): Api, _: NoParameters) -> Result<Json<TombstonesBody>, Problem> {
    api.node.tombstones().await.map(|view| Json(view.into())).ok_or_else(no_cluster_problem)
}

impl From<TombstonesView> for TombstonesBody {
    fn from(view: TombstonesView) -> Self {
        let TombstonesView { asked, members, waiting_for } = view;
        let blocker_body =
            |(node, reason): (NodeNum, String)| PurgeBlockerBody { node: node.into(), reason };
        Self {
            node: asked.into(),
            tombstones: members.iter().filter_map(|member| member.tombstones).sum(),
            waiting_for: waiting_for.into_iter().map(blocker_body).collect(),
            members: members.into_iter().map(MemberTombstonesBody::from).collect(),
        }
    }
}

impl From<MemberTombstones> for MemberTombstonesBody {
    fn from(member: MemberTombstones) -> Self {
        let MemberTombstones { node, tombstones, oldest_ms, purged, raised_ms } = member;
        Self { node: node.into(), tombstones, oldest_ms, purged, floor_raised_ms: raised_ms }
    }
}
