//! Plans, starts, reports and aborts topology changes.

mod documents;
mod estimate;
mod recovery;
mod request;
mod request_schema;
mod stop;

use std::sync::Arc;

use a3_node::kv::request::Outcome;
use a3_node::topology::change::ChangeFailure;
use a3_protocol::topology::change::{InvalidChange, TopologyRequest};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header::LOCATION;
use axum::http::{HeaderName, StatusCode};
use tokio::time::Instant;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::problem::{Code, Problem};
use crate::http::request::query::NoParameters;
use crate::http::{Api, ApiState};
use crate::rest::topology::{ChangeBody, PlanBody};
pub(super) use documents::change_kind;
pub(in crate::http) use estimate::ProgressEstimator;
use request_schema::{CopiesBody, MemberChangeBody, NodeText};

/// The endpoint at which clients can track the current topology change.
const CHANGE_PATH: &str = "/cluster/change";

type AcceptedResponse = (StatusCode, [(HeaderName, &'static str); 1], Json<ChangeBody>);

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new()
        .routes(routes!(plan))
        .routes(routes!(leave))
        .routes(routes!(change_member))
        .routes(routes!(replication_factor))
        .routes(routes!(change, abort))
        .merge(recovery::routes())
        .merge(stop::routes())
}

/// Plan a topology change
///
/// Previews a topology change without applying it. The plan shows how many slots and bytes would
/// move, how many slots each member would hold, and any zone placement problems. It is based on the
/// current topology, so the same change may have different effects later.
#[utoipa::path(
    post,
    path = "/cluster/plan",
    operation_id = "planChange",
    tag = "cluster",
    request_body(content = request_schema::PlanRequestBody, description = "The change to plan."),
    responses((status = 200, description = "The plan.", body = PlanBody)),
)]
async fn plan(State(api): Api, _: NoParameters, body: Body) -> Result<Json<PlanBody>, Problem> {
    let change = request::parse_plan(&api.body_budget.read(body).await?.bytes)?;
    api.node.plan_change(&change).await.map(|view| Json(view.into())).map_err(to_problem)
}

/// Remove a member
///
/// Moves the member's slots to the remaining nodes and then removes it from the cluster. If the
/// member is running, it keeps serving requests until it is removed. The request returns as soon as
/// the change starts; use `GET /cluster/change` to track its progress.
#[utoipa::path(
    post,
    path = "/cluster/members/{node}/leave",
    operation_id = "leaveCluster",
    tag = "cluster",
    params(("node" = inline(NodeText), Path, description = "The member to remove.")),
    responses((
        status = 202,
        description = "The change has started.",
        body = ChangeBody,
        headers((
            "Location" = String,
            description = "The path that reports the progress of the change."
        ))
    )),
)]
async fn leave(
    State(api): Api,
    Path(node): Path<String>,
    _: NoParameters,
) -> Result<AcceptedResponse, Problem> {
    let node = request::parse_node(&node).ok_or_else(|| no_such_member(&node))?;
    start_change(&api, TopologyRequest::Leave(node)).await
}

/// Change a member's weight or zone
///
/// Sets either the weight or the zone (but not both) and rebalances the slots accordingly. A node
/// with weight 0 holds no slots but remains a member.
#[utoipa::path(
    put,
    path = "/cluster/members/{node}",
    operation_id = "changeMember",
    tag = "cluster",
    params(("node" = inline(NodeText), Path, description = "The member to update.")),
    request_body(content = MemberChangeBody, description = "The new weight or the new zone."),
    responses((
        status = 202,
        description = "The change has started.",
        body = ChangeBody,
        headers((
            "Location" = String,
            description = "The path that reports the progress of the change."
        ))
    )),
)]
async fn change_member(
    State(api): Api,
    Path(node): Path<String>,
    _: NoParameters,
    body: Body,
) -> Result<AcceptedResponse, Problem> {
    let node = request::parse_node(&node).ok_or_else(|| no_such_member(&node))?;
    let change = request::parse_member_change(node, &api.body_budget.read(body).await?.bytes)?;
    start_change(&api, change).await
}

/// Change the replication factor
///
/// The replication factor cannot exceed the number of members with a nonzero weight. New replicas
/// fetch their data from existing ones, and surplus copies are deleted when the change completes.
#[utoipa::path(
    put,
    path = "/cluster/replication-factor",
    operation_id = "changeReplicationFactor",
    tag = "cluster",
    request_body(content = CopiesBody, description = "The new replication factor."),
    responses((
        status = 202,
        description = "The change has started.",
        body = ChangeBody,
        headers((
            "Location" = String,
            description = "The path that reports the progress of the change."
        ))
    )),
)]
async fn replication_factor(
    State(api): Api,
    _: NoParameters,
    body: Body,
) -> Result<AcceptedResponse, Problem> {
    let change = request::parse_replication_factor(&api.body_budget.read(body).await?.bytes)?;
    start_change(&api, change).await
}

/// Get the current topology change
///
/// Returns the progress of every member that has data to fetch, or 404 if no topology change is in
/// progress.
#[utoipa::path(
    get,
    path = "/cluster/change",
    operation_id = "getChange",
    tag = "cluster",
    responses((status = 200, description = "The current topology change.", body = ChangeBody)),
)]
async fn change(State(api): Api, _: NoParameters) -> Result<Json<ChangeBody>, Problem> {
    let view = api.node.change().await.ok_or_else(|| to_problem(ChangeFailure::NoPendingChange))?;
    let rate = api.change_progress.estimate(&view, Instant::now());
    Ok(Json(ChangeBody::from_view(view, rate)))
}

/// Abort the topology change
///
/// Reassigns the slots to their previous replicas. No writes are lost, because those replicas
/// continued to receive all writes during the change.
#[utoipa::path(
    delete,
    path = "/cluster/change",
    operation_id = "abortChange",
    tag = "cluster",
    responses((status = 200, description = "The aborted change.", body = ChangeBody)),
)]
async fn abort(State(api): Api, _: NoParameters) -> Result<Json<ChangeBody>, Problem> {
    api.node
        .abort_change()
        .await
        .map(|view| Json(ChangeBody::from_view(view, None)))
        .map_err(to_problem)
}

async fn start_change(
    api: &ApiState,
    change: TopologyRequest,
) -> Result<AcceptedResponse, Problem> {
    let view = api.node.begin_change(change).await.map_err(to_problem)?;
    Ok((StatusCode::ACCEPTED, [(LOCATION, CHANGE_PATH)], Json(ChangeBody::from_view(view, None))))
}

fn no_such_member(name: &str) -> Problem {
    let name: String = name.chars().take(64).collect();
    Problem::new(Code::NoSuchMember, format!("{name} is not a member"))
}

fn to_problem(failure: ChangeFailure) -> Problem {
    let code = match &failure {
        ChangeFailure::Unfit(InvalidChange::NotAMember(_)) => Code::NoSuchMember,
        ChangeFailure::Unfit(InvalidChange::UnderWay(_)) => Code::ChangeUnderWay,
        ChangeFailure::Unfit(InvalidChange::OutOfRange { .. }) => Code::BadBody,
        ChangeFailure::Unfit(_) => Code::ChangeUnfit,
        ChangeFailure::NotReady => Code::NotReady,
        ChangeFailure::Undecided => Code::ChangeUndecided,
        ChangeFailure::NoPendingChange => Code::NoSuchChange,
    };

    let problem = Problem::new(code, failure.to_string());
    if failure == ChangeFailure::Undecided {
        problem.with_outcome(Outcome::Unknown)
    } else {
        problem
    }
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;

    #[test]
    fn each_change_failure_has_its_own_problem() {
        let of = |failure: ChangeFailure| {
            let body: serde_json::Value =
                serde_json::from_slice(&to_problem(failure).body("r")).unwrap();
            (
                body["status"].as_u64().unwrap(),
                body["code"].as_str().unwrap().to_owned(),
                body["outcome"].clone(),
            )
        };
        let invalid = |invalid: InvalidChange| of(ChangeFailure::Unfit(invalid));
        let null = serde_json::Value::Null;

        assert_eq!(
            invalid(InvalidChange::NotAMember(NodeNum(9))),
            (404, "no-such-member".into(), null.clone())
        );
        assert_eq!(
            invalid(InvalidChange::UnderWay("n2 leaves".into())),
            (409, "change-under-way".into(), null.clone())
        );

        let under_way: serde_json::Value = serde_json::from_slice(
            &to_problem(InvalidChange::UnderWay("n2 leaves".into()).into()).body("r"),
        )
        .unwrap();
        let [title, detail] =
            ["title", "detail"].map(|name| under_way[name].as_str().unwrap().to_lowercase());
        assert_eq!(detail, format!("{title}: n2 leaves"), "the detail begins with the title");

        assert_eq!(
            invalid(InvalidChange::OutOfRange { what: "a", low: 0, high: 1 }),
            (400, "bad-body".into(), null.clone())
        );
        for other in [
            InvalidChange::NoEffect,
            InvalidChange::Member(NodeNum(1)),
            InvalidChange::TooFew { rf: 3, left: 2 },
            InvalidChange::TooManyMembers,
        ] {
            assert_eq!(invalid(other), (409, "change-unfit".into(), null.clone()));
        }

        assert_eq!(of(ChangeFailure::NotReady).0, 503);
        assert_eq!(
            of(ChangeFailure::Undecided),
            (504, "change-undecided".into(), "unknown".into())
        );
        assert_eq!(of(ChangeFailure::NoPendingChange), (404, "no-such-change".into(), null));
    }
}
