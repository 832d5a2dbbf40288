//! `/tfstate/{key}`: the `http` backend of Terraform and OpenTofu.
//!
//! The state is stored under the key itself, and its lock is a second key that describes the holder
//! in JSON. Because no operation covers two keys, a write takes four steps: read the state's
//! version, check the lock, write if the version is unchanged, and check the lock again.
//!
//! Invariants:
//! - A Terraform run whose lock was forcibly released cannot overwrite the next holder's state,
//!   because that holder's write has changed the version.
//! - A successful write finishes before its lock is released, so the next holder sees it.

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{
    ConditionalPut, Failure, FailureKind, Outcome, ReadResult, Receipt, Write,
};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{
    Condition, Content, ContentType, Edit, EntityTags, Key, Level, NewContent, Record, Version,
};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::GetParameters;
use super::admission::admit;
use super::read::{look_up, read_value};
use super::timeout::Scope;
use super::write::execute_write;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::reject_content_encoding;
use crate::http::request::conditions::WriteConditions;
use crate::http::request::digest::check_digests;
use crate::http::request::key::{self, KeyInPath, key_from_path};
use crate::http::request::parameter::{ParameterKind, string_schema};
use crate::http::request::query::{Query, parameters};
use crate::http::request::shares::Requester;
use crate::http::response::documents::ValueBytes;
use crate::http::response::failure::{condition_failed, failure_problem};
use crate::http::response::operation::FailedOperation;
use crate::http::response::wait::Wait;
use crate::http::{Api, ApiState, response};
use crate::rest::records::ReceiptBody;

const LOCK_SUFFIX: &[u8] = b".tflock";
/// The timeout for each read or write. It is generous because state files can be large.
const STEP_TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));
/// How many attempts a request makes while concurrent requests keep changing the key.
const ATTEMPTS_MAX: usize = 8;

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(get_state, store_state, delete_state))
}

parameters! {
    #[expect(non_snake_case, reason = "the name is defined by Terraform's protocol")]
    StateParameters {
        ID: String = LOCK_ID,
            "The ID of the lock that this Terraform run holds. If omitted, the request succeeds \
             only if the state is unlocked.";
    }
}

const LOCK_ID: ParameterKind<String> =
    ParameterKind::new("text", |bytes| String::from_utf8(bytes.to_vec()).ok(), string_schema);

/// Read Terraform or OpenTofu state
///
/// Performs a linearizable read of the key. This path also supports the `http` backend's `LOCK` and
/// `UNLOCK` methods, which OpenAPI cannot describe.
#[utoipa::path(
    get, path = "/tfstate/{*key}", operation_id = "getState", tag = "tfstate",
    params(KeyInPath),
    responses(
        (
            status = 200,
            description = "The stored Terraform state.",
            content(
                (Object = "application/json"),
                (ValueBytes = "application/octet-stream"),
                (ValueBytes = "*/*"),
            ),
        ),
    ),
)]
async fn get_state(State(api): Api, parts: Parts) -> Result<Response, Problem> {
    Query::new(parts.uri.query(), &[]).finish()?;

    let (mut params, _) = GetParameters::read(None);
    params.consistency = Some(Level::Linearizable);
    params.timeout = STEP_TIMEOUT;
    read_value(&api, &parts, params).await
}

/// Store Terraform or OpenTofu state
///
/// Stores the state if `ID` matches the current lock, or if the state is unlocked and no `ID` is
/// given. Conditions work as they do for PUT.
#[utoipa::path(
    post, path = "/tfstate/{*key}", operation_id = "storeState", tag = "tfstate",
    params(KeyInPath, StateParameters),
    request_body(
        content = Object,
        description = "The state, which is a JSON object even when encrypted.",
        content_type = "application/json",
    ),
    responses((status = 200, description = "The state was stored.", body = ReceiptBody)),
)]
async fn store_state(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let state = TerraformState::from_request(&api, &parts)?;

    reject_content_encoding(&parts.headers)?;
    let buffered = api.body_budget.read_tfstate(&state.client, &state.key, body).await?;
    check_digests(&parts.headers, &buffered.bytes).await?;
    check_state(&buffered.bytes)?;

    state.write(json_content(buffered.bytes.clone()), "stored").await
}

/// Rejects a body that Terraform could not read back, because it would destroy the existing state.
fn check_state(body: &[u8]) -> Result<(), Problem> {
    let reason = match serde_json::from_slice::<&RawValue>(body) {
        Ok(state) if state.get().starts_with('{') => return Ok(()),
        Ok(_) => "the body is valid JSON, but not an object".to_owned(),
        Err(_) if body.is_empty() => "the body is empty".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Problem::new(Code::BadRequest, format!("Terraform state must be a JSON object: {reason}")))
}

/// Delete Terraform or OpenTofu state
///
/// Deletes the state if `ID` matches the current lock, or if the state is unlocked and no `ID` is
/// given. Conditions work as they do for PUT.
#[utoipa::path(
    delete, path = "/tfstate/{*key}", operation_id = "deleteState", tag = "tfstate",
    params(KeyInPath, StateParameters),
    responses(
        (status = 200, description = "The state was deleted or did not exist.", body = ReceiptBody),
    ),
)]
async fn delete_state(State(api): Api, parts: Parts) -> Result<Response, Problem> {
    TerraformState::from_request(&api, &parts)?.write(NewContent::Tombstone, "deleted").await
}

/// Handles `LOCK` and `UNLOCK`, both of which the holder may safely retry.
///
/// Terraform's `force-unlock` sends no body, regardless of the ID that the user typed. In that
/// case, we remove the first lock that we see, but never one that was acquired after it.
pub(in crate::http) async fn lock(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let state = TerraformState::from_request(&api, &parts)?;
    let is_lock = parts.method == "LOCK";
    if !state.condition.is_empty() {
        return Err(Problem::new(Code::BadRequest, "LOCK and UNLOCK do not support conditions"));
    }

    let info = api.body_budget.read(body).await?.bytes;
    check_digests(&parts.headers, &info).await?;
    let mut id = if info.len() <= SMALL_VALUE_BYTES_MAX { parse_lock_id(&info) } else { None };
    let is_force_unlock = !is_lock && info.is_empty();
    if id.is_none() && !is_force_unlock {
        let detail = "the body must be a JSON object of at most 64 KiB with a string field \"ID\"";
        return Err(Problem::new(Code::BadRequest, detail));
    }

    for _ in 0..ATTEMPTS_MAX {
        let lock = state.read(&state.lock_key).await?;
        id = id.or_else(|| lock_holder(&lock).and_then(parse_lock_id));
        let content = match (lock_holder(&lock), is_lock) {
            (Some(holder), _) if id.is_some() && parse_lock_id(holder) != id => {
                return Ok(locked_response(holder));
            }
            (Some(_), true) | (None, false) => return Ok(StatusCode::OK.into_response()),
            (Some(_), false) => NewContent::Tombstone,
            (None, true) => json_content(info.clone()),
        };

        if state.compare_and_swap(&state.lock_key, live_version(&lock), content).await?.is_some() {
            return Ok(StatusCode::OK.into_response());
        }
    }
    Err(Problem::from_code(Code::Conflict))
}

/// The state and the lock that a request refers to.
struct TerraformState<'a> {
    api: &'a ApiState,
    client: Requester,
    key: Key,
    lock_key: Key,
    /// The lock that the client claims to hold, from the `ID` parameter.
    claimed_lock_id: Option<String>,
    /// The client's own precondition for changing the state.
    condition: Condition,
}

impl<'a> TerraformState<'a> {
    fn from_request(api: &'a ApiState, parts: &Parts) -> Result<Self, Problem> {
        let key = key_from_path(parts.uri.path())?;
        let lock_key = key::parse_key([key.as_bytes(), LOCK_SUFFIX].concat().into())?;
        let (params, query) = StateParameters::read(parts.uri.query());
        query.finish()?;

        let id = params.ID.filter(|id| !id.is_empty());
        let mut condition = WriteConditions::from_headers(&parts.headers)?.condition;
        condition.resolve_date_to_timestamp(|second| api.node.timestamp_at(second));
        Ok(Self {
            api,
            client: Requester::from_extensions(&parts.extensions),
            key,
            lock_key,
            claimed_lock_id: id,
            condition,
        })
    }

    /// Replaces or deletes the state, provided that the client holds the lock throughout.
    async fn write(&self, content: NewContent, message: &'static str) -> Result<Response, Problem> {
        for _ in 0..ATTEMPTS_MAX {
            // Keep only the state's version and whether the client's condition holds. The state
            // itself may be large, so it is dropped at the end of the block.
            let (version, is_met) = {
                let found = self.read(&self.key).await?;
                (live_version(&found), self.condition.is_met_by(live_record(&found)))
            };

            match lock_holder(&self.read(&self.lock_key).await?) {
                Some(holder) if self.claimed_lock_id.is_none() => {
                    return Ok(locked_response(holder));
                }
                holder if holder.and_then(parse_lock_id) != self.claimed_lock_id => {
                    return Err(Problem::from_code(Code::LockLost));
                }
                _ => {}
            }
            if !is_met {
                let mut response = condition_failed(version.as_ref()).into_response();
                if let Some(version) = &version {
                    response::insert_version(response.headers_mut(), version);
                }
                return Ok(response);
            }

            let Some(receipt) = self.compare_and_swap(&self.key, version, content.clone()).await?
            else {
                continue;
            };

            // Check the lock again. Even if this fails, the state has already been written.
            self.check_lock_unchanged()
                .await
                .map_err(|problem| problem.with_outcome(Outcome::Applied))?;
            return Ok(response::receipt_response(StatusCode::OK, &self.key, &receipt, message));
        }
        Err(Problem::from_code(Code::Conflict))
    }

    async fn check_lock_unchanged(&self) -> Result<(), Problem> {
        let lock = self.read(&self.lock_key).await?;
        if lock_holder(&lock).and_then(parse_lock_id) != self.claimed_lock_id {
            let detail =
                "the lock changed during the write, so another run may overwrite the state";
            return Err(Problem::new(Code::LockLost, detail));
        }
        Ok(())
    }

    async fn read(&self, key: &Key) -> Result<ReadResult, Problem> {
        look_up(self.api, &self.client, key, Level::Linearizable, STEP_TIMEOUT).await
    }

    /// Writes `content` if the key still has the `expected` version. Otherwise returns `None`.
    async fn compare_and_swap(
        &self,
        key: &Key,
        expected: Option<Version>,
        content: NewContent,
    ) -> Result<Option<Receipt>, Problem> {
        let edit = Edit::Write(content);
        let scope = Scope::Write { key, level: Level::Linearizable, bytes: edit.size() };
        let permit = admit(self.api, &self.client, scope, STEP_TIMEOUT).await?;

        let key = key.clone();
        let condition = version_condition(expected);
        let put =
            ConditionalPut { key, condition, edit, idempotency: None, deadline: permit.deadline };
        let timeout = permit.timeout();
        match Box::pin(permit.run(execute_write(self.api, Write::Conditional(put)))).await {
            Ok(receipt) => Ok(Some(receipt)),
            Err(Failure { kind: FailureKind::ConditionFailed, .. }) => Ok(None),
            Err(failure) => {
                let wait = Wait::before(&failure, timeout, &self.api.node);
                Err(failure_problem(FailedOperation::Write, failure, Some(&wait)))
            }
        }
    }
}

fn live_record(found: &ReadResult) -> Option<&Record> {
    if found.live { found.record.as_ref() } else { None }
}

fn live_version(found: &ReadResult) -> Option<Version> {
    live_record(found).map(|record| record.version)
}

/// Returns a condition that requires the key to have `version`, or to be absent if it is `None`.
fn version_condition(version: Option<Version>) -> Condition {
    let if_match = version.map(|version| EntityTags::Of(vec![version]));
    let if_none_match = if_match.is_none().then_some(EntityTags::Any);
    Condition { if_match, if_none_match, ..Condition::default() }
}

/// Returns the JSON that describes the lock's holder, or `None` if the lock is free.
fn lock_holder(lock: &ReadResult) -> Option<&Bytes> {
    let Some(Record { content: Content::Value { bytes, .. }, .. }) = &lock.record else {
        return None;
    };
    Some(bytes)
}

fn parse_lock_id(info: &Bytes) -> Option<String> {
    #[derive(Deserialize)]
    struct LockInfo {
        #[serde(rename = "ID")]
        id: String,
    }
    serde_json::from_slice(info).ok().map(|LockInfo { id }| id).filter(|id| !id.is_empty())
}

fn json_content(bytes: Bytes) -> NewContent {
    NewContent::Value { bytes, content_type: ContentType::new("application/json").ok(), ttl: None }
}

fn locked_response(holder: &Bytes) -> Response {
    let response = ([(CONTENT_TYPE, "application/json")], holder.clone()).into_response();
    Problem::from_code(Code::StateLocked).attach_to(response)
}
