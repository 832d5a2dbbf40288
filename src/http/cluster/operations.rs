//! Lists, reports and aborts long-running operations.

use std::sync::Arc;
use std::time::Duration;

use a3_node::repair::operations::{OperationState, OperationView};
use axum::Json;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::response::sse::Event;
use futures_util::stream::{self, Stream};
use tokio::time::{MissedTickBehavior, interval};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::http::openapi::OperationId;
use crate::http::problem::{Code, Problem};
use crate::http::request::query::NoParameters;
use crate::http::response::event_stream::event_stream;
use crate::http::{Api, ApiState};
use crate::rest::repair::{OperationBody, OperationEvent, OperationsBody};
use crate::rest::states::OperationStatus;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(operation, abort))
        .routes(routes!(events))
}

/// List operations
///
/// Returns the node's long-running operations, newest first. The last 100 finished operations are
/// kept until the node stops.
#[utoipa::path(
    get,
    path = "/operations",
    operation_id = "getOperations",
    tag = "operations",
    responses((status = 200, description = "The operations.", body = OperationsBody)),
)]
async fn list(State(api): Api, _: NoParameters) -> Result<Json<OperationsBody>, Problem> {
    let operations = api.node.operations().into_iter().map(OperationBody::from).collect();
    Ok(Json(OperationsBody { node: api.node.identity().node.into(), operations }))
}

/// Get an operation
///
/// Returns the progress of the operation, or its result.
#[utoipa::path(
    get,
    path = "/operations/{id}",
    operation_id = "getOperation",
    tag = "operations",
    params(("id" = inline(OperationId), Path, description = "The `id` of the operation.")),
    responses((status = 200, description = "The operation.", body = OperationBody)),
)]
async fn operation(
    State(api): Api,
    Path(id): Path<String>,
    _: NoParameters,
) -> Result<Json<OperationBody>, Problem> {
    let operation = parse_id(&id).and_then(|id| api.node.operation(id));
    operation.map(|view| Json(view.into())).ok_or_else(no_such_operation)
}

/// Stop an operation
///
/// Repairs that have already been made are kept. Stopping a finished operation has no effect.
#[utoipa::path(
    delete,
    path = "/operations/{id}",
    operation_id = "abortOperation",
    tag = "operations",
    params(("id" = inline(OperationId), Path, description = "The `id` of the operation.")),
    responses((
        status = 200,
        description = "The operation, which may take a moment to stop.",
        body = OperationBody
    )),
)]
async fn abort(
    State(api): Api,
    Path(id): Path<String>,
    _: NoParameters,
) -> Result<Json<OperationBody>, Problem> {
    let operation = parse_id(&id).and_then(|id| api.node.abort_operation(id));
    operation.map(|view| Json(view.into())).ok_or_else(no_such_operation)
}

/// Stream the progress of an operation
///
/// Streams Server-Sent Events. A `progress` event carries the operation's state as JSON every
/// second, and a final `end` event is sent when the operation finishes. Comment lines keep the
/// connection alive.
#[utoipa::path(
    get,
    path = "/operations/{id}/events",
    operation_id = "getOperationEvents",
    tag = "operations",
    params(("id" = inline(OperationId), Path, description = "The `id` of the operation.")),
    responses((
        status = 200,
        description = "The events.",
        body = OperationEvent,
        content_type = "text/event-stream"
    )),
)]
async fn events(
    State(api): Api,
    Path(id): Path<String>,
    _: NoParameters,
) -> Result<Response, Problem> {
    let id = parse_id(&id)
        .filter(|id| api.node.operation(*id).is_some())
        .ok_or_else(no_such_operation)?;
    Ok(event_stream(progress_events(move || api.node.operation(id))))
}

/// Streams an operation's progress, starting immediately. The stream closes once the operation has
/// finished or the node no longer remembers it.
fn progress_events(
    read_view: impl Fn() -> Option<OperationView>,
) -> impl Stream<Item = Result<Event, axum::Error>> {
    let mut ticks = interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    stream::unfold(Some((ticks, read_view)), async |state| {
        let (mut ticks, read_view) = state?;
        ticks.tick().await;

        let view = read_view()?;
        let is_running = view.state == OperationState::Running;
        let event = Event::default().event(if is_running { "progress" } else { "end" });
        Some((event.json_data(OperationBody::from(view)), is_running.then_some((ticks, read_view))))
    })
}

fn parse_id(id: &str) -> Option<Uuid> {
    Uuid::try_parse(id).ok()
}

fn no_such_operation() -> Problem {
    Problem::from_code(Code::NoSuchOperation)
}

impl From<OperationView> for OperationBody {
    fn from(view: OperationView) -> Self {
        let (state, reason) = match view.state {
            OperationState::Running => (OperationStatus::Running, None),
            OperationState::Done => (OperationStatus::Done, None),
            OperationState::Failed(reason) => (OperationStatus::Failed, Some(reason)),
            OperationState::Aborted => (OperationStatus::Aborted, None),
        };
        Self {
            id: view.id.to_string(),
            kind: view.kind.to_owned(),
            state,
            reason,
            started_ms: view.started_ms,
            ended_ms: view.ended_ms,
            dry_run: view.dry_run,
            done: view.done,
            total: view.total,
            differing: view.differing,
            sent: view.sent,
            received: view.received,
            bytes: view.bytes,
            per_second: view.per_second,
            eta_ms: view.eta_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use http_body_util::BodyExt;
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;

    fn operation(state: OperationState) -> OperationView {
        OperationView {
            id: Uuid::nil(),
            kind: "repair",
            state,
            started_ms: 5,
            ended_ms: None,
            dry_run: true,
            done: 1,
            total: None,
            differing: 2,
            sent: 3,
            received: 4,
            bytes: 5,
            per_second: 1.5,
            eta_ms: Some(6),
        }
    }

    #[test]
    fn only_failed_operations_have_a_reason() {
        let of = |state| serde_json::to_value(OperationBody::from(operation(state))).unwrap();
        let failed = of(OperationState::Failed("the disk is full".into()));
        assert_eq!(
            (&failed["state"], &failed["reason"]),
            (&"failed".into(), &"the disk is full".into())
        );

        assert_eq!(
            of(OperationState::Running),
            json!({
                "id": "00000000-0000-0000-0000-000000000000", "kind": "repair", "state": "running", "started_ms": 5,
                "ended_ms": null, "dry_run": true, "done": 1, "total": null, "differing": 2, "sent": 3, "received": 4,
                "bytes": 5, "per_second": 1.5, "eta_ms": 6,
            })
        );
    }

    /// Streams an operation that advances on every poll. Returns the events and the elapsed time.
    async fn events_until(last: u64, final_state: Option<OperationState>) -> (String, Duration) {
        let start = Instant::now();
        let calls = AtomicU64::new(0);
        let read_view = move || match calls.fetch_add(1, Ordering::Relaxed) {
            done if done < last => {
                Some(OperationView { done, ..operation(OperationState::Running) })
            }
            done => final_state.clone().map(|state| OperationView { done, ..operation(state) }),
        };

        let response = event_stream(progress_events(read_view));
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (String::from_utf8(body.into()).unwrap(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn progress_is_sent_every_second_until_the_end() {
        let (text, elapsed) = events_until(3, Some(OperationState::Done)).await;

        let names: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
        assert_eq!(
            (names, elapsed),
            (vec!["progress", "progress", "progress", "end"], Duration::from_secs(3))
        );

        let bodies: Vec<serde_json::Value> = text
            .lines()
            .filter_map(|l| l.strip_prefix("data: "))
            .map(|d| serde_json::from_str(d).unwrap())
            .collect();
        let states: Vec<_> = bodies
            .iter()
            .map(|b| (b["done"].as_u64().unwrap(), b["state"].as_str().unwrap()))
            .collect();
        assert_eq!(states, [(0, "running"), (1, "running"), (2, "running"), (3, "done")]);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_ends_after_operation_ends_or_is_forgotten() {
        let (text, elapsed) = events_until(0, Some(OperationState::Aborted)).await;
        assert!(text.starts_with("event: end\n"), "{text}");
        assert_eq!(text.matches("event:").count(), 1, "{text}");
        assert_eq!(elapsed, Duration::ZERO);

        assert_eq!(events_until(1, None).await.0.matches("event: progress").count(), 1);
    }
}
