//! `POST /batch`: several reads and writes in one request. A batch is not a transaction: see
//! [`a3_node::kv::batch`].
//!
//! An invalid operation fails on its own without affecting the others. The whole request is
//! rejected only if its body is not a batch at all.

mod operation;
mod results;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_node::shared::deadline::Deadline;
use a3_types::Level;
use a3_types::text::json_bytes_max;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use serde_json::value::RawValue;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::http::kv::admission::admit;
use crate::http::kv::recording::RecordedOperation;
use crate::http::kv::timeout::Scope;
use crate::http::problem::{Code, Problem};
use crate::http::request::deadline::{client_deadline, first_attempt_ms};
use crate::http::request::digest::check_digests;
use crate::http::request::json::JsonFields;
use crate::http::request::parameter::{FLAG, LEVEL, TIMEOUT};
use crate::http::request::query::parameters;
use crate::http::request::sender::TokenHolder;
use crate::http::request::shares::Requester;
use crate::http::response::budget::{ResponseMemory, estimated_json_bytes, serialize_json};
use crate::http::server::access::PartlyForbiddenBatch;
use crate::http::{Api, ApiState};
use crate::rest::records::BatchBody;
use operation::{BatchOperationBody, OperationDefaults, ParsedOperation};

/// Maximum number of operations in a batch.
const OPERATIONS_MAX: usize = 1000;

/// Marks the response to a read-only batch. Only nodes started by `a3 dev` set it.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct ReadOnlyBatch;

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(batch))
}

parameters! {
    BatchParameters {
        consistency: Level = LEVEL,
            "The consistency level for operations that do not specify their own. The default is \
             `quorum`.";
        omit_large: bool = FLAG,
            "Omits the values that are cheaper to read with a GET of their own. Their results have \
             the status 413 and the code `value-omitted`.";
        timeout: Duration = TIMEOUT,
            "The timeout for the whole batch, from 50ms to 60s. The default is ten times the \
             node's REQUEST_TIMEOUT. An operation that has not started by then fails with 504 and \
             the outcome `not_applied`.";
    }
}

/// Run several operations
///
/// Runs multiple get, put, delete, add, merge and touch operations in one request, so that they can
/// share network messages and disk syncs. **A batch is not atomic**: individual operations may
/// fail, and other clients may see a partially applied batch. Operations on the same key run in the
/// order given, while those on different keys may run in any order. A batch is limited to 1,000
/// operations and 16 MiB, and returns at most 16 MiB of values.
///
/// A valid batch returns 200, with `results` in the same order as `ops`. Each result contains the
/// status and the receipt, record or problem that a standalone request would have returned. A
/// malformed operation fails with 400 without affecting the rest of the batch.
#[utoipa::path(
    post, path = "/batch", operation_id = "batch", tag = "kv",
    params(BatchParameters),
    request_body(content = BatchRequest, description = "The operations."),
    responses(
        (
            status = 200,
            description = "The result of each operation. Some may have failed.",
            body = BatchBody,
        ),
    ),
)]
async fn batch(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let (params, query) = BatchParameters::read(parts.uri.query());
    query.finish()?;

    // Hold the body's memory reservation until this function returns, so that the reservation also
    // covers the parsed operations.
    let client = Requester::from_extensions(&parts.extensions);
    let buffered = api.body_budget.read_batch(&client, body).await?;
    check_digests(&parts.headers, &buffered.bytes).await?;

    let scope = Scope::Batch { bytes: buffered.bytes.len() };
    let permit = admit(&api, &client, scope, params.timeout).await?;

    let values = parse_batch(&buffered.bytes)?;
    let client_leaves_at = client_deadline(&api.node, &parts.headers, permit.deadline.at)?;
    let deadline = Deadline { client_leaves_at, ..permit.deadline.at.into() }.cut_to_client();
    let defaults = OperationDefaults {
        level: params.consistency,
        deadline,
        omits_large: params.omit_large.unwrap_or(false),
        first_attempt_ms: first_attempt_ms(&parts.headers)?,
        body_budget: &api.body_budget,
        ttls: &api.default_ttls,
    };
    let holder = TokenHolder::from_extensions(&parts.extensions);
    let items: Vec<_> = values
        .into_iter()
        .map(|value| parse_and_authorize(value, &defaults, holder.as_ref()))
        .collect();
    let operations: Vec<_> = items.iter().flatten().map(|item| item.operation.clone()).collect();

    // Reserve response memory for each value as it is read. A standalone read can wait for memory
    // and then run again, but a batch must not run twice.
    let memory = Mutex::new(ResponseMemory::default());
    let reserve_memory = |value: &[u8]| {
        api.response_budget.try_grow(&client, &mut memory.lock(), json_bytes_max(value))
    };
    let recordings = RecordedOperation::begin_batch(&api, &operations);
    let results = permit.run(api.node.batch(operations, deadline.at, reserve_memory)).await;
    for (recording, result) in recordings.into_iter().zip(&results) {
        recording.end_in_batch(result);
    }

    let estimated_bytes = memory.lock().bytes + items.len() * estimated_json_bytes(b"");
    let body = serialize_json(&BatchBody::from_results(&items, &results), estimated_bytes);
    let body = api.response_budget.force_reserve(&client, body.len()).attach_to_bytes(body.into());
    Ok(batch_response(&api, &items, body))
}

fn parse_and_authorize(
    value: Value,
    defaults: &OperationDefaults<'_>,
    holder: Option<&TokenHolder>,
) -> Result<ParsedOperation, Problem> {
    let operation = ParsedOperation::parse(value, defaults)?;
    if let Some(holder) = holder {
        holder.check_key_access(&operation.key, operation.verb.is_write())?;
    }
    Ok(operation)
}

/// Builds the response, and attaches markers for details that the middleware cannot infer from the
/// status code.
fn batch_response(
    api: &ApiState,
    items: &[Result<ParsedOperation, Problem>],
    body: Bytes,
) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));

    let mut problems = items.iter().filter_map(|item| item.as_ref().err());
    if problems.any(|problem| problem.code() == Code::NotAllowed) {
        response.extensions_mut().insert(PartlyForbiddenBatch);
    }
    if api.dev_panel.is_some() && !items.iter().flatten().any(|item| item.verb.is_write()) {
        response.extensions_mut().insert(ReadOnlyBatch);
    }
    response
}

/// Extracts the list of operations from the body, without validating the operations themselves.
fn parse_batch(body: &[u8]) -> Result<Vec<Value>, Problem> {
    let mut fields = JsonFields::from_body(body)?;
    let operations =
        fields.take_field("ops", None, "a list of at most 1000 operations", |value| match value {
            Value::Array(list) if list.len() <= OPERATIONS_MAX => Some(list),
            _ => None,
        });
    let mut operations = fields.finish(operations)?;

    restore_raw_merge_patches(&mut operations, body);
    Ok(operations)
}

/// Restores the original JSON text of each merge patch that was sent as an object. Parsing a patch
/// into a `Value` may have rounded the numbers in it.
fn restore_raw_merge_patches(operations: &mut [Value], body: &[u8]) {
    let has_patch =
        |operation: &Value| operation["op"] == "merge" && operation["value"].is_object();
    if !operations.iter().any(has_patch) {
        return;
    }

    let texts = raw_field(body, "ops").and_then(|list| serde_json::from_str(list).ok());
    let texts: Vec<&RawValue> = texts.unwrap_or_default();
    for (operation, text) in operations.iter_mut().zip(texts) {
        if has_patch(operation) {
            operation["value"] = raw_field(text.get().as_bytes(), "value").into();
        }
    }
}

/// Returns the unparsed text of one field of a JSON object.
fn raw_field<'a>(object: &'a [u8], name: &str) -> Option<&'a str> {
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(object).ok()?;
    fields.remove(name).map(RawValue::get)
}

/// The body of a batch request.
#[derive(Debug, serde::Deserialize, utoipa::ToSchema)]
#[schema(as = Batch, example = json!({"ops": [
    {"op": "put", "key": "city", "value": "Fes"},
    {"op": "put", "key": "river", "value": "Sebou"}
]}))]
#[serde(deny_unknown_fields)]
#[expect(
    dead_code,
    reason = "only used for OpenAPI, because serde cannot report more than one error"
)]
struct BatchRequest {
    /// The operations to run.
    #[schema(max_items = 1000, value_type = Vec<BatchOperationBody>)]
    ops: Vec<Value>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_batch_body_is_rejected_as_a_whole() {
        let code = |body: &str| {
            parse_batch(body.as_bytes()).map(|ops| ops.len()).map_err(|problem| problem.code())
        };

        assert_eq!(code(r#"{"ops":[]}"#), Ok(0));
        assert_eq!(code(r#"{"ops":[1,{},"x"]}"#), Ok(3));
        for body in ["", "[]", "1", "{\"ops\":[}"] {
            assert_eq!(code(body), Err(Code::BadRequest), "{body}");
        }
        for body in ["{}", r#"{"ops":{}}"#, r#"{"ops":[],"atomic":true}"#] {
            assert_eq!(code(body), Err(Code::BadBody), "{body}");
        }

        let many = |n: usize| format!(r#"{{"ops":[{}]}}"#, vec!["0"; n].join(","));
        assert_eq!(code(&many(OPERATIONS_MAX)), Ok(OPERATIONS_MAX));
        assert_eq!(code(&many(OPERATIONS_MAX + 1)), Err(Code::BadBody));
    }
}
