//! `/kv/{key}`: reads, writes and deletes a single key.
//!
//! The handlers in this file parse the request, and then pass it on to `read.rs` or `write.rs`.

pub(super) mod admission;
pub(super) mod batch;
pub(super) mod list;
pub(super) mod list_documents;
mod list_failure;
mod list_pages;
pub(super) mod list_stream;
mod patch;
mod read;
mod recording;
pub(super) mod route;
pub(super) mod tfstate;
pub(super) mod timeout;
mod waiting;
pub(super) mod watch;
pub(super) mod webdav;
mod write;
mod write_kind;

use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{Edit, NewContent};
use a3_types::{ContentType, Hlc, Level, Update};
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_RANGE, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing;
use bytes::Bytes;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::body::reject_content_encoding;
use super::request::conditions::{ReadConditions, WriteConditions};
use super::request::digest::check_digests;
use super::request::key::{KeyInPath, key_from_path};
use super::request::parameter::{
    FLAG, LEVEL, PAXOS_WRITE_LEVEL, PUT_TTL, ParameterKind, PutTtl, TICKET, TIMEOUT, VALUE_TYPE,
    string_enum,
};
use super::request::query::parameters;
use super::request::shares::Requester;
use super::response::documents::ValueBytes;
use super::traces::TRACE_HELP;
use super::{Api, ApiState};
use crate::rest::records::{ReceiptBody, RecordBody};
use read::read_value;
use waiting::Waiting;
use write::WriteRequest;

/// Maximum number of concurrent long polls. Any more are rejected with 503.
pub(super) const LONG_POLLS_MAX: usize = 512;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    // The wildcard does not match an empty key. Add a separate route, so that the handlers can
    // reject an empty key with a helpful error.
    let empty_key = routing::get(get).put(put).patch(patch::patch).delete(delete);
    OpenApiRouter::new()
        .routes(routes!(get, head, put, patch::patch, delete))
        .route("/kv/", empty_key)
}

const TIMEOUT_HELP: &str = "The timeout for the operation, from 50ms to 60s. The default is the \
    node's REQUEST_TIMEOUT, which is extended for large values, distant replicas and nodes that \
    are slow but alive.";
const WRITE_LEVEL_HELP: &str = "Which nodes must store the write on disk before it is \
    acknowledged. `one`: any one node. `quorum` (default): a majority of the key's group, which \
    consists of its home replicas, plus one fixed fallback if their number is even. `all`: every \
    home replica, without fallbacks. \
    `linearizable`: a majority of the home replicas, without fallbacks; the write is ordered with \
    respect to conditional writes and linearizable reads. A write with a condition or an \
    `Idempotency-Key` is always linearizable, so requesting `one` or `all` for it returns 400.";

parameters! {
    /// The parameters of GET and HEAD.
    #[expect(dead_code, reason = "`trace` is only read by the middleware")]
    GetParameters {
        consistency: Level = LEVEL,
            "Which replicas the read waits for. `one`: the first home replica that replies, so the \
             read may miss writes. `quorum` (default): a majority of the key's group, so the \
             read sees every write that was acknowledged at `quorum` or above. The group consists \
             of the home replicas, plus one fixed fallback if their number is even. If copies \
             differ, the newest one is \
             written to a majority before the read returns it. `all`: every home replica, without \
             fallbacks. `linearizable`: a majority of the home replicas, without fallbacks. A \
             linearizable read sees every previously acknowledged write that was linearizable, was \
             conditional or returned `strict: true`.";
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        view: () = VIEW_PARAMETER, "Set to `record` to return the record and each replica's copy as JSON.";
        wait: Duration = TIMEOUT,
            "How long to wait for the key to change, from 50ms to 60s (long polling). With \
             If-None-Match, the request waits instead of returning 304; without that header, it \
             waits instead of returning 404. If you send If-None-Match for a deleted key, the \
             request returns 404 immediately unless the header lists the tombstone's A3-Version. A \
             node serves up to 512 long polls at a time.";
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "`trace` is only read by the middleware")]
    PutParameters {
        consistency: Level = LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        ttl: PutTtl = PUT_TTL,
            "The value's time to live, from 1ms to 9999d, such as 60s, 15m, 12h or 30d. It is \
             measured by the cluster's median clock. An expired value is treated as absent on \
             every node and at every consistency level. `none` stores a value that never expires, \
             and is the default unless a DEFAULT_TTL rule matches the key. `keep` preserves the \
             current expiration time and makes the write linearizable.";
        wait: Duration = TIMEOUT,
            "With `If-None-Match: *`, how long to wait in line for the key to be absent, from 50ms \
             to 60s. Requests get their turn in the order of their arrival. A wait that ends \
             without a turn writes nothing, and returns 409 with the header A3-Ticket.";
        ticket: Hlc = TICKET,
            "With `wait`, the A3-Ticket header of an earlier response. It keeps that request's \
             place in the line.";
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "`trace` is only read by the middleware")]
    DeleteParameters {
        consistency: Level = LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        trace: bool = FLAG, TRACE_HELP;
    }
}

/// A read ignores unknown query parameters, but rejects any that resemble a name in this list. The
/// list includes names that are not valid for a read (`ttl` and those after it), because a client
/// that sends them has probably used the wrong method or path.
const RESERVED_PARAMETERS: &[&str] = &[
    "consistency",
    "timeout",
    "view",
    "wait",
    "trace",
    "ttl",
    "add",
    "min",
    "max",
    "prefix",
    "level",
];

const VIEW_PARAMETER: ParameterKind<()> = ParameterKind::new(
    "record",
    |text| (text == b"record").then_some(()),
    || string_enum(["record"]),
);

/// Read a value
///
/// Returns the value exactly as it was stored, with its content type. With `view=record`, returns a
/// JSON document containing the value, its version and each replica's copy.
#[utoipa::path(
    get, path = "/kv/{*key}", operation_id = "getValue", tag = "kv",
    params(KeyInPath, GetParameters, ReadConditions),
    responses(
        (
            status = 200,
            description = "The value.",
            content(
                (ValueBytes = "application/octet-stream"),
                (ValueBytes = "*/*"),
                (RecordBody = "application/json"),
            ),
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Strict" = bool,
                    description = "False if a fallback stood in for a home replica."
                ),
                (
                    "Last-Modified" = String,
                    description = "The time when the value was written. Until that second has \
                                   ended, the second before it."
                ),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
        (
            status = 304,
            description = "The value has not changed: its version is in If-None-Match, or it has \
                           not been written since If-Modified-Since.",
            headers(("ETag" = String, description = "The version in quotes.")),
        ),
        (
            status = 206,
            description = "The requested byte range.",
            content((ValueBytes = "application/octet-stream"), (ValueBytes = "*/*")),
            headers(
                (
                    "Content-Range" = String,
                    description = "The first and last byte positions and the total length of the \
                        value."
                ),
            ),
        ),
    ),
)]
pub(super) async fn get(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let (params, mut query) = GetParameters::read(parts.uri.query());
    query.ignore_unknown_unless_similar_to(RESERVED_PARAMETERS);
    query.finish()?;

    read_value(&api, &parts, params).await
}

/// Read the headers of a value
///
/// Returns the headers that a GET would return, without the value.
#[utoipa::path(
    head, path = "/kv/{*key}", operation_id = "headValue", tag = "kv",
    params(KeyInPath, GetParameters, ReadConditions),
    responses(
        (
            status = 200,
            description = "The key exists.",
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Strict" = bool,
                    description = "False if a fallback stood in for a home replica."
                ),
                ("Content-Length" = u64, description = "The length of the value in bytes."),
                (
                    "Last-Modified" = String,
                    description = "The time when the value was written. Until that second has \
                                   ended, the second before it."
                ),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
        (
            status = 304,
            description = "The value has not changed: its version is in If-None-Match, or it has \
                           not been written since If-Modified-Since.",
            headers(("ETag" = String, description = "The version in quotes.")),
        ),
    ),
)]
pub(super) async fn head(state: Api, request: Request) -> Result<Response, Problem> {
    // The router removes the body from a response to HEAD, but keeps its length.
    get(state, request).await
}

/// Store a value
///
/// Stores the request body along with its content type. The response lists the replicas that have
/// written the value to disk.
///
/// The content type `application/x-www-form-urlencoded`, which `curl -d` sends by default, is
/// stored as `application/octet-stream`.
///
/// A conditional write stores the value only if its condition holds. If several clients race to
/// replace the same version, only one succeeds. All nodes agree on the order of a key's conditional
/// writes and linearizable requests, despite crashes, partitions and clock skew. These requests
/// also see every plain write that returned `strict: true`.
///
/// A status of 200, 201, 409, 412 or 422 tells you for certain whether the write was applied. After
/// a 504 with `outcome: unknown`, however, the write may still take effect, even if a read does not
/// see it yet. Retry with the same `Idempotency-Key` to learn the result.
#[utoipa::path(
    put, path = "/kv/{*key}", operation_id = "putValue", tag = "kv",
    params(KeyInPath, PutParameters, WriteConditions),
    request_body(
        content = ValueBytes,
        description = "The value, with any content type. Omit the body to store an empty value.",
        content_type = "application/octet-stream",
    ),
    responses(
        (
            status = 200,
            description = "The existing value was replaced.",
            body = ReceiptBody,
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
        (
            status = 201,
            description = "The key was created.",
            body = ReceiptBody,
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
    ),
)]
pub(super) async fn put(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let key = key_from_path(parts.uri.path())?;
    let conditions = WriteConditions::from_headers(&parts.headers)?;

    let (params, mut query) = PutParameters::read(parts.uri.query());
    if !conditions.is_empty() || params.ttl == Some(PutTtl::Keep) {
        // This write goes through Paxos, so reject the consistency levels that Paxos does not
        // support.
        query.take("consistency", &PAXOS_WRITE_LEVEL);
    }
    query.finish()?;

    let content_type = stored_content_type(&parts)?;
    let buffered = api
        .body_budget
        .read_value(&Requester::from_extensions(&parts.extensions), &key, body)
        .await?;
    check_digests(&parts.headers, &buffered.bytes).await?;

    let bytes = buffered.bytes.len();
    let waiting =
        Waiting::from_parameters(params.wait, params.ticket, &conditions.condition, bytes)?;
    let (edit, has_ttl) = edit_for_put(buffered.bytes.clone(), content_type, params.ttl);
    let write = WriteRequest { key, conditions, method: &parts.method, edit, has_ttl };
    write.respond(&api, &parts, params.consistency, params.timeout, waiting).await
}

/// Returns the edit that a PUT makes, and whether the request overrides the default TTL.
fn edit_for_put(
    bytes: Bytes,
    content_type: Option<ContentType>,
    ttl: Option<PutTtl>,
) -> (Edit, bool) {
    let edit = match ttl.unwrap_or(PutTtl::New(None)) {
        PutTtl::New(ttl) => Edit::Write(NewContent::Value { bytes, content_type, ttl }),
        PutTtl::Keep => Edit::Update { update: Update::Replace { bytes, content_type }, ttl: None },
    };
    (edit, matches!(ttl, Some(PutTtl::New(_))))
}

/// Delete a value
///
/// Succeeds whether or not the key exists. The response lists the replicas that have written the
/// deletion to disk. Conditions and `Idempotency-Key` work as they do for PUT. If the key is later
/// recreated, its old ETags are never reused.
#[utoipa::path(
    delete, path = "/kv/{*key}", operation_id = "deleteValue", tag = "kv",
    params(KeyInPath, DeleteParameters, WriteConditions),
    responses(
        (
            status = 200,
            description = "The key was deleted or did not exist.",
            body = ReceiptBody,
            headers(
                ("ETag" = String, description = "The version of the tombstone in quotes."),
                ("A3-Version" = String, description = "The version of the tombstone."),
            ),
        ),
    ),
)]
pub(super) async fn delete(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, _) = request.into_parts();
    let key = key_from_path(parts.uri.path())?;
    let conditions = WriteConditions::from_headers(&parts.headers)?;

    let (params, mut query) = DeleteParameters::read(parts.uri.query());
    if !conditions.is_empty() {
        // This write goes through Paxos, so reject the consistency levels that Paxos does not
        // support.
        query.take("consistency", &PAXOS_WRITE_LEVEL);
    }
    query.finish()?;

    let edit = Edit::Write(NewContent::Tombstone);
    let write = WriteRequest { key, conditions, method: &parts.method, edit, has_ttl: false };
    write.respond(&api, &parts, params.consistency, params.timeout, None).await
}

/// Returns the content type to store with a value. `None` means `application/octet-stream`.
fn stored_content_type(parts: &Parts) -> Result<Option<ContentType>, Problem> {
    let headers = &parts.headers;
    if headers.contains_key(CONTENT_RANGE) {
        return Err(Problem::new(
            Code::BadRequest,
            "partial writes (Content-Range) are not supported; send the whole value",
        ));
    }
    reject_content_encoding(headers)?;

    let mut values = headers.get_all(CONTENT_TYPE).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Problem::new(
            Code::BadRequest,
            "the Content-Type header appears more than once",
        ));
    }

    let content_type = VALUE_TYPE.read(value.as_bytes());
    content_type.map_err(|reason| Problem::new(Code::BadRequest, format!("Content-Type: {reason}")))
}
