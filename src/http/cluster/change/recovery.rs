//! Endpoints that preview and perform the recovery of a cluster that has permanently lost its
//! majority.

use std::sync::Arc;

use a3_node::topology::consensus::recover::RecoveryFailure;
use a3_node::topology::views::{MemberProbe, RecoveryView};
use a3_protocol::topology::recovery::{Losses, MemberCondition};
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{request, request_schema};
use crate::http::problem::{Code, Problem};
use crate::http::request::query::NoParameters;
use crate::http::{Api, ApiState};
use crate::rest::states::FoundState;
use crate::rest::topology::{RecoveredBody, RecoveryBody, RecoveryMemberBody, RecoverySlotsBody};

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(recovery, recover))
}

/// Plan a recovery
///
/// Reports which members are responding, which are lost, and how many copies of the slots remain.
/// The node contacts every member, which takes up to two seconds. Nothing is changed.
#[utoipa::path(
    get,
    path = "/cluster/recovery",
    operation_id = "getRecovery",
    tag = "cluster",
    responses((
        status = 200,
        description = "The status of each member and of the surviving copies.",
        body = RecoveryBody
    )),
)]
async fn recovery(State(api): Api, _: NoParameters) -> Result<Json<RecoveryBody>, Problem> {
    let view =
        api.node.preview_recovery().await.ok_or_else(|| to_problem(&RecoveryFailure::NotReady))?;
    Ok(Json(view.into()))
}

/// Continue without permanently lost members
///
/// Removes permanently lost members. The receiving node makes this decision on its own, so send the
/// request to a node that will remain in the cluster. The request is rejected if a lost member may
/// still be alive, if the cluster can continue without a recovery, or if the topology has changed.
/// Removed instances can never serve requests or vote again, and any data stored only on them is
/// lost.
#[utoipa::path(
    post,
    path = "/cluster/recovery",
    operation_id = "recoverCluster",
    tag = "cluster",
    request_body(
        content = request_schema::RecoverBody,
        description = "The current epoch, and the instances that are permanently lost."
    ),
    responses((
        status = 200,
        description = "The lost members were removed from the cluster.",
        body = RecoveredBody
    )),
)]
async fn recover(
    State(api): Api,
    _: NoParameters,
    body: Body,
) -> Result<Json<RecoveredBody>, Problem> {
    let (epoch, lost) = request::parse_recovery(&api.body_budget.read(body).await?.bytes)?;
    let topology = api.node.recover(epoch, &lost).await.map_err(|failure| to_problem(&failure))?;

    let members = topology.members.iter().map(|member| member.node.into()).collect();
    Ok(Json(RecoveredBody { epoch: topology.epoch.0, members }))
}

fn to_problem(failure: &RecoveryFailure) -> Problem {
    let code = match failure {
        RecoveryFailure::NotReady => Code::NotReady,
        RecoveryFailure::Store(_) | RecoveryFailure::Unsound(_) => Code::Internal,
        RecoveryFailure::Unclear(..)
        | RecoveryFailure::NotNeeded
        | RecoveryFailure::Epoch(_)
        | RecoveryFailure::Others(_) => Code::ChangeUnfit,
    };
    Problem::new(code, failure.to_string())
}

impl From<MemberProbe> for RecoveryMemberBody {
    fn from(found: MemberProbe) -> Self {
        let MemberProbe { member, condition, reason } = found;
        let state = match condition {
            Some(MemberCondition::Intact) => FoundState::Whole,
            Some(MemberCondition::Rebuilding) => FoundState::Rebuilding,
            Some(MemberCondition::Lost) => FoundState::Lost,
            None => FoundState::Unclear,
        };

        Self {
            node: member.node.into(),
            instance: member.instance.to_string(),
            mesh_address: member.mesh_address,
            state,
            reason,
        }
    }
}

impl From<RecoveryView> for RecoveryBody {
    fn from(view: RecoveryView) -> Self {
        let RecoveryView { asked, epoch, refused, members, losses } = view;
        let Losses { complete, safe, at_risk, lost } = losses;
        let slots = RecoverySlotsBody { complete, safe, at_risk, lost };
        let members = members.into_iter().map(RecoveryMemberBody::from).collect();
        Self { node: asked.into(), epoch: epoch.0, refused, members, slots }
    }
}
