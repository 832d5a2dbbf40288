//! Endpoints that report on the cluster: its members, health, ring, key placement and hints.

pub(super) mod change;
pub(super) mod convergence;
mod documents;
pub(super) mod events;
mod last_backup;
pub(super) mod operations;
pub(super) mod tombstones;

use std::sync::Arc;

use a3_node::kv::request::{Get, ReadPurpose};
use a3_types::{Key, Level};
use axum::Json;
use axum::extract::State;
use axum::http::request::Parts;
use bytes::Bytes;
use tokio::time::Instant;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::key::{KEY, parse_key};
use super::request::parameter::FLAG;
use super::request::query::{NoParameters, parameters};
use super::request::sender::TokenHolder;
use super::{Api, ApiState};
use crate::http::kv::timeout::{Scope, default_timeout};
use crate::rest::cluster::{ClusterBody, HealthBody, HintsBody, PlacementBody, RingBody};
use crate::rest::node_names;
use crate::rest::records::CopyBody;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new()
        .routes(routes!(cluster))
        .routes(routes!(health))
        .routes(routes!(ring))
        .routes(routes!(placement))
        .routes(routes!(hints))
        .merge(last_backup::routes())
}

/// The error to return while the node has not joined a cluster.
pub(super) fn no_cluster_problem() -> Problem {
    Problem::new(Code::NotReady, "the node has not joined a cluster yet")
}

/// List the members
///
/// Returns this node's view of every member.
#[utoipa::path(
    get,
    path = "/cluster",
    operation_id = "getCluster",
    tag = "cluster",
    responses((status = 200, description = "The cluster.", body = ClusterBody)),
)]
async fn cluster(State(api): Api, _: NoParameters) -> Result<Json<ClusterBody>, Problem> {
    api.node.cluster().map(|view| Json(view.into())).ok_or_else(no_cluster_problem)
}

/// Get cluster health
///
/// Reports whether every slot can be read and written. The HTTP status is 200 either way, so check
/// the `status` field. To find out whether this particular node is ready for clients, use
/// `/readyz`.
#[utoipa::path(
    get,
    path = "/cluster/health",
    operation_id = "getClusterHealth",
    tag = "cluster",
    responses((
        status = 200,
        description = "The health report, even if the cluster is unhealthy.",
        body = HealthBody
    )),
)]
async fn health(
    State(api): Api,
    _: NoParameters,
    request: Parts,
) -> Result<Json<HealthBody>, Problem> {
    let view = api.node.confirmed_health().await.ok_or_else(no_cluster_problem)?;

    // An application must not learn the names of other applications' tokens.
    let may_see_tokens = TokenHolder::from_extensions(&request.extensions)
        .is_some_and(|holder| holder.0.grants.admin);
    let mut warnings = api.node.warnings();
    warnings.retain(|warning, _| may_see_tokens || warning.token.is_none());

    let warnings = warnings.iter().map(|(warning, nodes)| documents::warning_body(warning, nodes));
    Ok(Json(HealthBody { warnings: warnings.collect(), ..view.into() }))
}

/// Get the ring
///
/// Returns the home replicas of each of the 256 slots, each member's share of the slots, and any
/// zone placement problems. During a topology change, moving slots also list their previous
/// replicas.
#[utoipa::path(
    get,
    path = "/cluster/ring",
    operation_id = "getRing",
    tag = "cluster",
    responses((status = 200, description = "The ring.", body = RingBody)),
)]
async fn ring(State(api): Api, _: NoParameters) -> Result<Json<RingBody>, Problem> {
    api.node.ring().map(|view| Json(view.into())).ok_or_else(no_cluster_problem)
}

parameters! {
    PlacementParameters {
        key: Bytes = KEY, "The key, percent-encoded, at most 1024 bytes long. `+` means a space.";
        copies: bool = FLAG,
            "Also asks each reachable home replica for the version of its copy. This does not \
             trigger read repair. The access token must permit reading the key.";
    }
}

/// Find the replicas of a key
///
/// Returns the key's slot, home replicas and fallbacks. The key does not have to exist.
#[utoipa::path(
    get,
    path = "/cluster/placement",
    operation_id = "getPlacement",
    tag = "cluster",
    params(PlacementParameters),
    responses((status = 200, description = "The key's slot and replicas.", body = PlacementBody)),
)]
async fn placement(State(api): Api, request: Parts) -> Result<Json<PlacementBody>, Problem> {
    let (params, query) = PlacementParameters::read(request.uri.query());
    query.finish()?;
    let key = parse_key(params.key.unwrap_or_default())?;

    let mut placement =
        PlacementBody::from(api.node.placement(&key).ok_or_else(no_cluster_problem)?);
    if params.copies == Some(true) {
        if let Some(holder) = TokenHolder::from_extensions(&request.extensions) {
            holder.check_key_access(&key, false)?;
        }

        placement.damaged = node_names(&api.node.damaged_replicas(&key).await);
        let mut copies = read_copies(&api, key).await;
        // A replica with a damaged row may still reply from its cache.
        copies.retain(|copy| !placement.damaged.contains(&copy.node));
        placement.copies = Some(copies);
    }
    Ok(Json(placement))
}

/// Reads the key's copy from each home replica that replies. Uses consistency level `one` to avoid
/// triggering read repair.
async fn read_copies(api: &ApiState, key: Key) -> Vec<CopyBody> {
    let deadline = Instant::now() + default_timeout(api, Scope::Lookup).duration;
    let get = Get {
        key,
        level: Level::One,
        deadline: deadline.into(),
        purpose: ReadPurpose::CompareCopies,
    };
    let Ok(read) = api.node.get(get, || deadline).await else { return Vec::new() };

    let home_copies = read.copies.iter().filter(|(node, _)| read.replicas.contains(node));
    home_copies.map(CopyBody::from).collect()
}

/// Count hints
///
/// Returns the number of hints that the node stores for each unreachable home replica.
#[utoipa::path(
    get,
    path = "/hints",
    operation_id = "getHints",
    tag = "cluster",
    responses((status = 200, description = "The hints on this node.", body = HintsBody)),
)]
async fn hints(State(api): Api, _: NoParameters) -> Result<Json<HintsBody>, Problem> {
    Ok(Json(api.node.hints().into()))
}
