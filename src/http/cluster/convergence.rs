//! Endpoints that compare replicas and start repairs.

use std::sync::Arc;

use a3_node::repair::anti_entropy::agreement::ConvergenceView;
use a3_node::report::RepairRequest;
use a3_node::report::repair::RepairRefused;
use a3_types::{ChunkState, CompareDepth, Key, NodeNum, PairConvergence, Span, SyncStatus};
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::LOCATION;
use axum::http::{HeaderName, StatusCode, Uri};
use serde_json::Value;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::no_cluster_problem;
use crate::http::problem::{Code, Problem};
use crate::http::request::json::JsonFields;
use crate::http::request::parameter::FLAG;
use crate::http::request::query::{NoParameters, parameters};
use crate::http::{Api, ApiState};
use crate::rest::repair::{
    ChunkBody, ConvergenceBody, KeyBody, OperationBody, PairBody, RepairBody, ScrubBody,
};
use crate::rest::states::CopyStatus;
use crate::rest::{encode_key, node_names};

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(convergence)).routes(routes!(repair))
}

parameters! {
    ConvergenceParameters {
        keys: bool = FLAG,
            "Also returns the keys that differ, up to 100,000 per pair. The more keys differ, the \
             longer the request takes. `?keys` is short for `?keys=true`.";
        deep: bool = FLAG,
            "Also reads and compares every record on disk, and returns the keys that differ. This \
             is slower, but detects corruption that the in-memory hashes cannot reveal.";
    }
}

/// Compare replicas
///
/// Reports whether each pair of members is in sync for each chunk of the keyspace. The response
/// also shows when that status last changed, and the time up to which all writes are known to
/// match.
///
/// By default, only hashes are compared, so writes in progress can cause a `differs` status. With
/// `keys` or `deep`, writes from the last five seconds are ignored.
#[utoipa::path(
    get,
    path = "/cluster/convergence",
    operation_id = "getConvergence",
    tag = "cluster",
    params(ConvergenceParameters),
    responses((
        status = 200,
        description = "The result of the comparison, whether or not copies differ.",
        body = ConvergenceBody
    )),
)]
async fn convergence(State(api): Api, uri: Uri) -> Result<Json<ConvergenceBody>, Problem> {
    let (params, query) = ConvergenceParameters::read(uri.query());
    query.finish()?;

    let depth = match (params.keys, params.deep) {
        (_, Some(true)) => CompareDepth::Deep,
        (Some(true), _) => CompareDepth::Keys,
        _ => CompareDepth::Chunks,
    };
    let view = api.node.convergence(depth).await.ok_or_else(no_cluster_problem)?;
    Ok(Json(ConvergenceBody::from_view(view, depth)))
}

/// Start a repair
///
/// Runs anti-entropy immediately: the node compares all slots that it shares with its peers, and
/// stale records are updated on both sides. The request returns without waiting for the repair. Use
/// the path in `Location` to track its progress.
///
/// Unless `dry_run` or `chunks` is set, every reachable member then checks its rows for up to five
/// seconds, and restores those that are damaged or missing.
#[utoipa::path(
    post,
    path = "/repair",
    operation_id = "repair",
    tag = "cluster",
    request_body(
        content = RepairBody,
        description = "Repair options. If the body is omitted, all chunks are repaired."
    ),
    responses((
        status = 202,
        description = "The repair has started.",
        body = OperationBody,
        headers(("Location" = String, description = "The path that reports the repair's progress."))
    )),
)]
async fn repair(
    State(api): Api,
    _: NoParameters,
    body: Body,
) -> Result<(StatusCode, [(HeaderName, String); 1], Json<OperationBody>), Problem> {
    let options = parse_repair_request(&api.body_budget.read(body).await?.bytes)?;
    let operation = api.node.repair(options).map_err(refusal_problem)?;

    let location = format!("/operations/{}", operation.id);
    Ok((StatusCode::ACCEPTED, [(LOCATION, location)], Json(operation.into())))
}

/// Parses a repair request, reporting every invalid field.
fn parse_repair_request(body: &[u8]) -> Result<RepairRequest, Problem> {
    if body.trim_ascii().is_empty() {
        return Ok(RepairRequest::default());
    }

    let mut fields = JsonFields::from_body(body)?;
    let expected = "a list of numbers from 0 to 15; an empty list means all chunks";
    let chunks =
        fields.take_field("chunks", Some(Vec::new()), expected, |value| parse_chunks(&value));
    let dry_run =
        fields.take_field("dry_run", Some(false), "true or false", |value| value.as_bool());
    fields.finish(dry_run.zip(chunks).map(|(dry_run, chunks)| RepairRequest { dry_run, chunks }))
}

/// Parses a list of chunk numbers, and sorts and deduplicates it.
fn parse_chunks(value: &Value) -> Option<Vec<u8>> {
    // JSON does not distinguish `1.0` from `1`, so accept both.
    let chunk = |value: &Value| {
        (0..Span::FANOUT as u8).find(|chunk| value.as_f64() == Some(f64::from(*chunk)))
    };

    let mut chunks = value.as_array()?.iter().map(chunk).collect::<Option<Vec<u8>>>()?;
    chunks.sort_unstable();
    chunks.dedup();
    Some(chunks)
}

fn refusal_problem(reason: RepairRefused) -> Problem {
    let code = match reason {
        RepairRefused::NoCluster => Code::NotReady,
        RepairRefused::TooManyRunning => Code::Overloaded,
    };
    Problem::new(code, reason.to_string())
}

fn key_body(key: &Key) -> KeyBody {
    let (text, key_base64) = encode_key(key.as_bytes());
    KeyBody { key: text.into_owned(), key_base64 }
}

impl ConvergenceBody {
    /// Builds the response. Differing keys are included only if `depth` compares keys.
    fn from_view(view: ConvergenceView, depth: CompareDepth) -> Self {
        let pairs: Vec<PairBody> = view
            .pairs
            .into_iter()
            .map(|(a, b, result)| PairBody::new([a, b], result, depth))
            .collect();
        let scrubs = view
            .scrubs
            .into_iter()
            .map(|(node, ended_ms)| ScrubBody { node: node.into(), ended_ms });

        // Moving slots are not compared, so we cannot claim that they are in sync.
        let moving = (view.moving > 0).then_some(CopyStatus::Unknown);
        let status = overall_status(pairs.iter().map(|pair| pair.status.clone()).chain(moving));

        Self {
            node: view.asked.into(),
            status,
            moving_slots: view.moving,
            pairs,
            scrubs: scrubs.collect(),
        }
    }
}

impl PairBody {
    fn new(
        nodes: [NodeNum; 2],
        pair: Result<PairConvergence, String>,
        depth: CompareDepth,
    ) -> Self {
        let nodes = node_names(&nodes);
        let pair = match pair {
            Ok(pair) => pair,
            Err(reason) => {
                return Self {
                    nodes,
                    status: CopyStatus::Unknown,
                    reason: Some(reason),
                    ..Self::default()
                };
            }
        };

        let with_keys = depth > CompareDepth::Chunks;
        let key_status = (with_keys && pair.differing > 0).then_some(CopyStatus::Differs);
        let chunk_statuses = pair.chunks.iter().map(|chunk| copy_status(chunk.agreement));

        Self {
            nodes,
            status: overall_status(chunk_statuses.chain(key_status)),
            reason: None,
            differing: with_keys.then_some(pair.differing),
            keys: with_keys.then(|| pair.keys.iter().map(key_body).collect()),
            chunks: pair.chunks.into_iter().map(ChunkBody::from).collect(),
        }
    }
}

impl From<ChunkState> for ChunkBody {
    fn from(state: ChunkState) -> Self {
        Self {
            chunk: state.chunk,
            status: copy_status(state.agreement),
            since_ms: state.since_ms,
            equal_up_to_ms: (state.equal_up_to_ms > 0).then_some(state.equal_up_to_ms),
        }
    }
}

fn copy_status(agreement: SyncStatus) -> CopyStatus {
    match agreement {
        SyncStatus::Equal => CopyStatus::Equal,
        SyncStatus::Differs => CopyStatus::Differs,
        SyncStatus::Unknown => CopyStatus::Unknown,
    }
}

/// Returns the worst of several statuses: `Differs`, then `Unknown`, then `Equal`.
fn overall_status(parts: impl Iterator<Item = CopyStatus> + Clone) -> CopyStatus {
    let contains = |expected: CopyStatus| parts.clone().any(|status| status == expected);
    if contains(CopyStatus::Differs) {
        CopyStatus::Differs
    } else if contains(CopyStatus::Unknown) {
        CopyStatus::Unknown
    } else {
        CopyStatus::Equal
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn convergence(agreements: &[SyncStatus], keys: &[&[u8]]) -> PairConvergence {
        let chunk = |(n, agreement): (usize, &SyncStatus)| ChunkState {
            chunk: n as u8,
            agreement: *agreement,
            since_ms: 7,
            equal_up_to_ms: 9 * n as u64,
        };
        PairConvergence {
            chunks: agreements.iter().enumerate().map(chunk).collect(),
            keys: keys.iter().map(|key| Key::new(key.to_vec()).unwrap()).collect(),
            differing: keys.len() as u64,
            scrubbed_ms: 0,
        }
    }

    fn body(pairs: Vec<Result<PairConvergence, String>>, depth: CompareDepth) -> Value {
        let pairs = pairs.into_iter().map(|result| (NodeNum(1), NodeNum(2), result)).collect();
        let scrubs = vec![(NodeNum(1), Some(5)), (NodeNum(2), None)];
        let view = ConvergenceView { asked: NodeNum(3), pairs, moving: 0, scrubs };
        serde_json::to_value(ConvergenceBody::from_view(view, depth)).unwrap()
    }

    #[test]
    fn pair_detail_follows_compare_depth() {
        use SyncStatus::{Differs, Equal};
        let chunks = json!([
            {"chunk": 0, "status": "equal", "since_ms": 7, "equal_up_to_ms": null},
            {"chunk": 1, "status": "differs", "since_ms": 7, "equal_up_to_ms": 9},
        ]);
        let pair = json!({"nodes": ["n1", "n2"], "status": "differs", "chunks": chunks});

        assert_eq!(
            body(vec![Ok(convergence(&[Equal, Differs], &[]))], CompareDepth::Chunks),
            json!({"node": "n3", "status": "differs", "moving_slots": 0, "pairs": [pair],
                "scrubs": [{"node": "n1", "ended_ms": 5}, {"node": "n2", "ended_ms": null}]})
        );

        let with_keys =
            body(vec![Ok(convergence(&[Equal, Differs], &[b"k", b"\xff"]))], CompareDepth::Keys);
        assert_eq!(with_keys["pairs"][0]["differing"], 2);
        assert_eq!(
            with_keys["pairs"][0]["keys"],
            json!([{"key": "k"}, {"key": "\u{fffd}", "key_base64": "/w=="}])
        );
    }

    #[test]
    fn one_difference_outweighs_unknown_and_equal_pairs() {
        use SyncStatus::{Differs, Equal, Unknown};
        let status = |pairs: Vec<Result<PairConvergence, String>>| {
            body(pairs, CompareDepth::Deep)["status"].clone()
        };

        assert_eq!(status(vec![]), "equal", "a single node");
        assert_eq!(
            status(vec![Ok(convergence(&[Equal, Equal], &[])), Ok(convergence(&[], &[]))]),
            "equal"
        );
        assert_eq!(status(vec![Ok(convergence(&[Equal, Unknown], &[]))]), "unknown");
        assert_eq!(status(vec![Ok(convergence(&[Equal], &[])), Err("down".into())]), "unknown");
        assert_eq!(
            status(vec![Ok(convergence(&[Unknown, Differs], &[])), Err("down".into())]),
            "differs"
        );
        assert_eq!(
            status(vec![Ok(convergence(&[Equal], &[b"k"]))]),
            "differs",
            "the hashes missed this difference"
        );

        let pairs = vec![(NodeNum(1), NodeNum(2), Ok(convergence(&[Equal], &[])))];
        let view = ConvergenceView { asked: NodeNum(3), pairs, moving: 7, scrubs: vec![] };
        let moving =
            serde_json::to_value(ConvergenceBody::from_view(view, CompareDepth::Deep)).unwrap();
        assert_eq!((&moving["status"], &moving["moving_slots"]), (&json!("unknown"), &json!(7)));

        let silent = body(vec![Err("both are down".into())], CompareDepth::Keys);
        assert_eq!(
            silent["pairs"][0],
            json!({"nodes": ["n1", "n2"], "status": "unknown", "reason": "both are down", "chunks": []})
        );
    }

    #[test]
    fn repair_covers_everything_when_body_names_no_chunks() {
        let of = |body: &str| parse_repair_request(body.as_bytes()).map(|w| (w.dry_run, w.chunks));
        for everything in ["", " \r\n", "{}", r#"{"dry_run":false,"chunks":[]}"#] {
            assert_eq!(of(everything), Ok((false, vec![])), "{everything:?}");
        }
        assert_eq!(of(r#"{"dry_run":true,"chunks":[15,0,3,0]}"#), Ok((true, vec![0, 3, 15])));
    }

    #[test]
    fn all_invalid_members_of_body_are_listed() {
        for no_object in ["[]", "1", "{", "null", "\u{fffd}"] {
            assert_eq!(
                parse_repair_request(no_object.as_bytes()).unwrap_err().code(),
                Code::BadRequest,
                "{no_object}"
            );
        }

        let problem =
            parse_repair_request(br#"{"chunks":[16],"dry_run":1,"slots":[1]}"#).unwrap_err();
        let body: Value = serde_json::from_slice(&problem.body("r")).unwrap();
        let field_names: Vec<_> =
            body["parameters"].as_array().unwrap().iter().map(|p| p["name"].clone()).collect();
        assert_eq!(
            (&body["code"], field_names),
            (&"bad-body".into(), vec!["chunks".into(), "dry_run".into(), "slots".into()])
        );

        for chunks in ["3", "[-1]", "[1.5]", "[\"1\"]", "[256]", "null"] {
            assert!(
                parse_repair_request(format!(r#"{{"chunks":{chunks}}}"#).as_bytes()).is_err(),
                "{chunks}"
            );
        }
    }
}
