//! `/kv/{key}`: PUT, GET, HEAD, PATCH, DELETE.
//!
//! The key's register decides a write with a condition or an `Idempotency-Key`, and one that
//! changes only the expiry time ([`Write::Conditional`]). Any other write goes directly to the
//! replicas ([`Write::Plain`]).

pub(super) mod batch;
pub(super) mod list;
pub(super) mod list_documents;
pub(super) mod list_stream;
pub(super) mod turns;
pub(super) mod watch;

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{
    ConditionalPut, Edit, Failure, Get, NewContent, Put, ReadResult, Receipt, Write,
};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{ContentType, Key, Level, Record, Ttl};
use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_RANGE, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing;
use tokio::time::{Instant, sleep};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::body::check_unencoded;
use super::request::conditions::{ReadConditions, WriteConditions};
use super::request::key::{KeyInPath, key_of_path};
use super::request::parameter::{
    FLAG, LEVEL, NEW_TTL, ParameterKind, REGISTER_LEVEL, TIMEOUT, TTL, VALUE_TYPE, words,
};
use super::request::query::parameters;
use super::response::documents::ValueBytes;
use super::response::failure::{FailedOperation, problem_of};
use super::server::access::LongPolled;
use super::traces::TRACE_HELP;
use super::{Api, ApiState, response};
use crate::http::request::shares::Requester;
use crate::rest::records::{ReceiptBody, RecordBody};
use turns::LARGE_WAIT;
use watch::WatchPermit;

/// Maximum number of concurrent long polls. More requests get a 503.
pub(super) const LONG_POLLS_MAX: usize = 512;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    // For the router, the empty key is a separate path. The handlers reject it.
    let empty = routing::get(get).put(put).patch(touch).delete(delete);
    OpenApiRouter::new().routes(routes!(get, head, put, touch, delete)).route("/kv/", empty)
}

const TIMEOUT_HELP: &str = "The timeout of the operation, from 50ms to 60s. The default is the node's REQUEST_TIMEOUT, and longer for large values.";
const WRITE_LEVEL_HELP: &str = "The nodes that must have the write on disk before the response. `one`: any one node. `quorum` (default): a majority of the home replicas, where fallbacks count for unreachable ones. `all`: every home replica, without fallbacks. `linearizable`: a majority of the home replicas, without fallbacks, in one order with conditional writes and linearizable reads. A write with a condition or an `Idempotency-Key` is always linearizable. It returns 400 with `one` or `all`.";

parameters! {
    /// The parameters of GET and HEAD.
    #[expect(dead_code, reason = "the middleware reads `trace`")]
    GetParameters {
        consistency: Level = LEVEL, "The replies that the read waits for. `one`: the first home replica that replies, so the read may miss writes. `quorum` (default): a majority of the home replicas, where fallbacks count for unreachable ones. If copies differ, the newest one is written to a majority before the read returns it. `all`: every home replica, without fallbacks. `linearizable`: a majority of the home replicas, without fallbacks. The read then misses no write that was acknowledged before it began, if that write was linearizable or conditional, or returned `strict: true`.";
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        view: () = VIEW, "`record` returns the record and its copies as JSON.";
        wait: Duration = TIMEOUT, "The maximum time to wait for a change of the key, from 50ms to 60s (a long poll). The request waits instead of returning 304, or 404 without If-None-Match. With If-None-Match, a deleted key returns 404 at once, unless the A3-Version of its tombstone is among the ETags. A node serves 512 long polls at a time.";
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "the middleware reads `trace`")]
    PutParameters {
        consistency: Level = LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        ttl: Ttl = TTL, "The time to live of the value, counted from now by the clocks of most members: 1ms to 9999d, such as 60s, 15m, 12h or 30d. An expired value reads as absent at every node and level. Without `ttl` the value does not expire, whatever the key had before.";
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "the middleware reads `trace`")]
    PatchParameters {
        ttl: Option<Ttl> = NEW_TTL, "The time to live of the value from now on, as for PUT. `none` removes the expiry time.";
        consistency: Level = REGISTER_LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "the middleware reads `trace`")]
    DeleteParameters {
        consistency: Level = LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        trace: bool = FLAG, TRACE_HELP;
    }
}

/// The pause before a read is repeated that replicas have rejected twice for their memory.
const CROWDED_PAUSE: Duration = Duration::from_millis(100);

const VIEW: ParameterKind<()> =
    ParameterKind::new("record", |text| (text == b"record").then_some(()), || words(["record"]));

/// Read a value
///
/// Returns the bytes as they were stored, with their content type. With `view=record` the response
/// is a JSON document with the value, its version and the copy of each replica.
#[utoipa::path(
    get, path = "/kv/{*key}", operation_id = "getValue", tag = "kv",
    params(KeyInPath, GetParameters, ReadConditions),
    responses(
        (status = 200, description = "The value.",
            content((ValueBytes = "application/octet-stream"), (ValueBytes = "*/*"),
                (RecordBody = "application/json")),
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Strict" = bool, description = "False if a fallback was counted. The response may then miss writes."),
                ("Last-Modified" = String, description = "The time when the value was written."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
        (status = 304, description = "The value has not changed: its version is in If-None-Match, or it was not written since If-Modified-Since.", headers(("ETag" = String, description = "The version in quotes."))),
    ),
)]
pub(super) async fn get(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let key = key_of_path(parts.uri.path())?;
    let (params, query) = GetParameters::read(parts.uri.query());
    query.finish()?;
    let mut conditions = ReadConditions::of(&parts.headers)?;
    conditions.translate_dates(|second| api.node.timestamp_at(second));
    let (level, record_view) = (params.consistency.unwrap_or_default(), params.view.is_some());
    let client = Requester::of(&parts.extensions);
    let get = |deadline| Get { key: key.clone(), level, deadline, every_copy: record_view };
    let failed = |failure| problem_of(FailedOperation::Read, failure);
    let read = async || {
        let turn = api.turns.read(&client, params.timeout).await?;
        Ok::<_, Problem>(api.node.get(get(turn.deadline)).await)
    };
    let mut found = match params.wait {
        None => read().await?,
        Some(wait) => {
            let permit = api.long_polls.try_take(&client, 1);
            let permit = permit
                .ok_or_else(|| Problem::new(Code::Overloaded, "too many long polls are open"))?;
            let (_permit, now) = (WatchPermit::new("long_poll", permit), Instant::now());
            let timeout = params.timeout.unwrap_or(api.turns.timeout());
            let is_change = |found: &ReadResult| conditions.is_change(found);
            // Boxed, so that the futures of other reads need no memory for it.
            let changed = api.node.get_new(get(now + timeout), timeout, is_change, now + wait);
            Box::pin(changed).await
        }
    };
    let (mut room, mut until) = (None, None);
    // A read waits for room without its value, which would need that memory.
    loop {
        let bytes = match &found {
            Ok(found) if room.is_none() && parts.method != Method::HEAD => {
                Some(found.record.as_ref().map_or(0, Record::content_bytes))
                    .filter(|bytes| !api.turns.has_room_for(&client, *bytes))
            }
            Err(failure) if failure.is_crowded() => Some(api.bodies.value_bytes_max()),
            _ => None,
        };
        let Some(bytes) = bytes else { break };
        let until = *until.get_or_insert(Instant::now() + params.timeout.unwrap_or(LARGE_WAIT));
        if room.take().is_some() {
            sleep(CROWDED_PAUSE).await;
        }
        if found.is_err() && Instant::now() >= until {
            break;
        }
        drop(found);
        room = Some(api.turns.room_for(&client, bytes, until).await?);
        found = Box::pin(read()).await?;
    }
    let found = found.map_err(failed)?;
    let mut response =
        response::found(&key, &found, &conditions, record_view, api.node.present_ms());
    if response.body().size_hint().lower() > SMALL_VALUE_BYTES_MAX as u64 {
        response = api.turns.counted_response(&client, response).await;
    }
    if params.wait.is_some() {
        response.extensions_mut().insert(LongPolled);
    }
    Ok(response)
}

/// Read the headers of a value
///
/// Returns the headers that a GET would return, without the value.
#[utoipa::path(
    head, path = "/kv/{*key}", operation_id = "headValue", tag = "kv",
    params(KeyInPath, GetParameters, ReadConditions),
    responses(
        (status = 200, description = "The key has a value.",
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Strict" = bool, description = "False if a fallback was counted. The response may then miss writes."),
                ("Content-Length" = u64, description = "The length of the value in bytes."),
                ("Last-Modified" = String, description = "The time when the value was written."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
        (status = 304, description = "The value has not changed: its version is in If-None-Match, or it was not written since If-Modified-Since.", headers(("ETag" = String, description = "The version in quotes."))),
    ),
)]
pub(super) async fn head(state: Api, request: Request) -> Result<Response, Problem> {
    // The router removes the body from a response to HEAD, but keeps its length.
    get(state, request).await
}

/// Store a value
///
/// Stores any bytes with their content type. The response lists the replicas that have the value on
/// disk.
///
/// A value with the type `application/x-www-form-urlencoded`, which `curl -d` sends by default, is
/// stored as `application/octet-stream`.
///
/// With a condition, the value is stored only if the condition is true. If several clients send the
/// same condition at once, exactly one of them succeeds. Conditional writes and linearizable
/// requests of a key have one order at all nodes, in spite of crashes, partitions and wrong clocks.
/// They see every plain write that returned `strict: true`.
///
/// The statuses 200, 201, 409, 412 and 422 are definite. A 504 with `outcome: unknown` is not: read
/// the key, or repeat the request with its `Idempotency-Key`.
#[utoipa::path(
    put, path = "/kv/{*key}", operation_id = "putValue", tag = "kv",
    params(KeyInPath, PutParameters, WriteConditions),
    request_body(content = ValueBytes, description = "The value, with any content type. Without a body, the value is empty.", content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The value was stored. The key had a value before.", body = ReceiptBody,
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
        (status = 201, description = "The value was stored. The key had no value before.", body = ReceiptBody,
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
    ),
)]
pub(super) async fn put(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let key = key_of_path(parts.uri.path())?;
    let conditions = WriteConditions::of(&parts.headers)?;
    let (params, mut query) = PutParameters::read(parts.uri.query());
    if !conditions.is_empty() {
        query.take("consistency", &REGISTER_LEVEL);
    }
    query.finish()?;
    let content_type = stored_content_type(&parts)?;
    let buffered = api.bodies.read_value(&Requester::of(&parts.extensions), body).await?;
    let edit = Edit::Write(NewContent::Value {
        bytes: buffered.bytes.clone(),
        content_type,
        ttl: params.ttl,
    });
    match write(&api, &parts, &key, (params.consistency, params.timeout), &conditions, edit).await?
    {
        Ok(receipt) => {
            let status = if receipt.created { StatusCode::CREATED } else { StatusCode::OK };
            Ok(response::receipt(status, &key, &receipt, "stored"))
        }
        Err(failure) => Ok(response::refusal(&parts.headers, failure, api.node.present_ms())),
    }
}

/// Change the expiry time of a value
///
/// Changes the expiry time without sending the value. The value gets a new version. If the key has
/// no value, the response is 404. The request is a conditional write, so it is linearizable. It
/// accepts the conditions and the `Idempotency-Key` of a PUT.
#[utoipa::path(
    patch, path = "/kv/{*key}", operation_id = "touchValue", tag = "kv",
    params(KeyInPath, PatchParameters, WriteConditions),
    responses(
        (status = 200, description = "The expiry time was changed or removed.", body = ReceiptBody,
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
    ),
)]
pub(super) async fn touch(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let key = key_of_path(parts.uri.path())?;
    let conditions = WriteConditions::of(&parts.headers)?;
    let (params, query) = PatchParameters::read(parts.uri.query());
    query.finish()?;
    if !api.bodies.read(body).await?.bytes.is_empty() {
        return Err(Problem::new(
            Code::BadRequest,
            "a PATCH changes only the expiry time and must have no body; use PUT to replace the value",
        ));
    }
    let edit = Edit::Touch { ttl: params.ttl.flatten() };
    match write(&api, &parts, &key, (params.consistency, params.timeout), &conditions, edit).await?
    {
        Ok(receipt) => Ok(response::receipt(StatusCode::OK, &key, &receipt, "touched")),
        Err(failure)
            if failure
                .failed_condition
                .as_ref()
                .is_some_and(|failed_condition| failed_condition.version.is_none()) =>
        {
            Err(response::no_value(&key, None))
        }
        Err(failure) => Ok(response::refusal(&parts.headers, failure, api.node.present_ms())),
    }
}

/// Delete a value
///
/// Succeeds whether or not the key has a value. The response lists the replicas that have the
/// deletion on disk. It accepts the conditions and the `Idempotency-Key` of a PUT. If the key is
/// created again, its ETags do not repeat.
#[utoipa::path(
    delete, path = "/kv/{*key}", operation_id = "deleteValue", tag = "kv",
    params(KeyInPath, DeleteParameters, WriteConditions),
    responses(
        (status = 200, description = "The key has no value any more. It may have had none before.", body = ReceiptBody,
            headers(("ETag" = String, description = "The version of the tombstone in quotes."), ("A3-Version" = String, description = "The version of the tombstone."))),
    ),
)]
pub(super) async fn delete(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let key = key_of_path(parts.uri.path())?;
    let conditions = WriteConditions::of(&parts.headers)?;
    let (params, mut query) = DeleteParameters::read(parts.uri.query());
    if !conditions.is_empty() {
        query.take("consistency", &REGISTER_LEVEL);
    }
    query.finish()?;
    let edit = Edit::Write(NewContent::Tombstone);
    match write(&api, &parts, &key, (params.consistency, params.timeout), &conditions, edit).await?
    {
        Ok(receipt) => Ok(response::receipt(StatusCode::OK, &key, &receipt, "deleted")),
        Err(failure) => Ok(response::refusal(&parts.headers, failure, api.node.present_ms())),
    }
}

/// Waits for the turn of a write, and runs it.
async fn write(
    api: &ApiState,
    parts: &Parts,
    key: &Key,
    (level, timeout): (Option<Level>, Option<Duration>),
    conditions: &WriteConditions<'_>,
    edit: Edit,
) -> Result<Result<Receipt, Failure>, Problem> {
    let bytes = match &edit {
        Edit::Write(NewContent::Value { bytes, .. }) => bytes.len(),
        _ => 0,
    };
    let level = level.unwrap_or_default();
    let turn = api.turns.write(&Requester::of(&parts.extensions), (bytes, level), timeout).await?;
    let write = write_of(key, (level, turn.deadline), conditions, &parts.method, edit);
    Ok(turn.run(api.node.write(write)).await)
}

/// Returns a write for the key's register if the request requires it. Otherwise it is a write for
/// the replicas.
pub(super) fn write_of(
    key: &Key,
    (level, deadline): (Level, Instant),
    conditions: &WriteConditions<'_>,
    method: &Method,
    edit: Edit,
) -> Write {
    let key = key.clone();
    match edit {
        Edit::Write(content) if conditions.is_empty() => {
            Write::Plain(Put { key, content, level, deadline })
        }
        edit => {
            let idempotency = conditions.idempotency(method, &edit);
            let condition = conditions.condition.clone();
            Write::Conditional(ConditionalPut { key, condition, edit, idempotency, deadline })
        }
    }
}

/// Returns the content type to store with a value. `None` means `application/octet-stream`.
fn stored_content_type(parts: &Parts) -> Result<Option<ContentType>, Problem> {
    let headers = &parts.headers;
    if headers.contains_key(CONTENT_RANGE) {
        return Err(Problem::new(
            Code::BadRequest,
            "a value cannot be written in parts (Content-Range); send the whole value",
        ));
    }
    check_unencoded(headers)?;
    let mut given = headers.get_all(CONTENT_TYPE).iter();
    let Some(value) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(Problem::new(
            Code::BadRequest,
            "the header Content-Type is given more than once",
        ));
    }
    let content_type = VALUE_TYPE.read(value.as_bytes());
    content_type.map_err(|reason| Problem::new(Code::BadRequest, format!("Content-Type: {reason}")))
}
