//! `/kv/{key}`: PUT, GET, HEAD, PATCH, DELETE.
//!
//! A write goes through the key's Paxos register ([`Write::Conditional`]) if it has a condition or
//! an `Idempotency-Key`, or if it depends on the current value. All other writes go directly to the
//! replicas ([`Write::Plain`]).

pub(super) mod admission;
pub(super) mod batch;
pub(super) mod list;
pub(super) mod list_documents;
mod list_pages;
pub(super) mod list_stream;
mod patch;
mod recording;
pub(super) mod route;
pub(super) mod tfstate;
pub(super) mod watch;
pub(super) mod webdav;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{
    ConditionalPut, Edit, Failure, Get, NewContent, Put, ReadPurpose, ReadResult, Receipt, Write,
};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{ContentType, Key, Level, PrefixRules, Record, Ttl, Update};
use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_RANGE, CONTENT_TYPE, RANGE};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use axum::routing;
use bytes::Bytes;
use tokio::time::Instant;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::body::check_unencoded;
use super::request::conditions::{ReadConditions, WriteConditions, prefers_representation};
use super::request::deadline::attempt_deadline;
use super::request::digest::check_digests;
use super::request::key::{KeyInPath, key_of_path};
use super::request::parameter::{
    FLAG, LEVEL, PUT_TTL, ParameterKind, PutTtl, REGISTER_LEVEL, TIMEOUT, VALUE_TYPE, words,
};
use super::request::query::parameters;
use super::response::budget::{ResponseMemory, document_bytes};
use super::response::documents::ValueBytes;
use super::response::failure::{FailedOperation, problem_of};
use super::server::access::LongPolled;
use super::traces::TRACE_HELP;
use super::{Api, ApiState, response};
use crate::http::request::shares::Requester;
use crate::rest::records::{ReceiptBody, RecordBody};
use admission::LARGE_PERMIT_TIMEOUT;
use recording::RecordedOperation;
use watch::WatchPermit;

/// Maximum number of concurrent long polls. Any more are rejected with 503.
pub(super) const LONG_POLLS_MAX: usize = 512;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    // The wildcard does not match an empty key. Route it anyway, so that the handlers can reject it
    // with a helpful error.
    let empty_key = routing::get(get).put(put).patch(patch::patch).delete(delete);
    OpenApiRouter::new()
        .routes(routes!(get, head, put, patch::patch, delete))
        .route("/kv/", empty_key)
}

const TIMEOUT_HELP: &str = "The timeout for the operation, from 50ms to 60s. The default is the \
    node's REQUEST_TIMEOUT, which is extended for large values.";
const WRITE_LEVEL_HELP: &str = "Which nodes must store the write on disk before it is \
    acknowledged. `one`: any one node. `quorum` (default): a majority of the home replicas, with \
    fallbacks standing in for unreachable ones. `all`: every home replica, without fallbacks. \
    `linearizable`: a majority of the home replicas, without fallbacks; the write is ordered with \
    respect to conditional writes and linearizable reads. A write with a condition or an \
    `Idempotency-Key` is always linearizable, so requesting `one` or `all` for it returns 400.";

parameters! {
    /// The parameters of GET and HEAD.
    #[expect(dead_code, reason = "the middleware reads `trace`")]
    GetParameters {
        consistency: Level = LEVEL,
            "Which replicas the read waits for. `one`: the first home replica that replies, so the \
             read may miss writes. `quorum` (default): a majority of the home replicas, with \
             fallbacks standing in for unreachable ones. If copies differ, the newest one is \
             written to a majority before the read returns it. `all`: every home replica, without \
             fallbacks. `linearizable`: a majority of the home replicas, without fallbacks. A \
             linearizable read sees every previously acknowledged write that was linearizable, was \
             conditional or returned `strict: true`.";
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        view: () = VIEW, "`record` returns the record and its copies as JSON.";
        wait: Duration = TIMEOUT,
            "How long to wait for the key to change, from 50ms to 60s (long polling). With \
             If-None-Match, the request waits instead of returning 304; without that header, it \
             waits instead of returning 404. If you send If-None-Match for a deleted key, the \
             request returns 404 immediately unless the header lists the tombstone's A3-Version. A \
             node serves up to 512 long polls at a time.";
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "the middleware reads `trace`")]
    PutParameters {
        consistency: Level = LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        ttl: PutTtl = PUT_TTL,
            "The value's time to live, from 1ms to 9999d, such as 60s, 15m, 12h or 30d. It is \
             measured by the cluster's median clock. An expired value is treated as absent on \
             every node and at every consistency level. `none` stores a value that never expires, \
             and is the default unless a DEFAULT_TTL rule matches the key. `keep` preserves the \
             current expiration time and makes the write linearizable.";
        trace: bool = FLAG, TRACE_HELP;
    }

    #[expect(dead_code, reason = "the middleware reads `trace`")]
    DeleteParameters {
        consistency: Level = LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        trace: bool = FLAG, TRACE_HELP;
    }
}

/// A read ignores unknown parameters unless they resemble one of these. The names from `ttl` onward
/// are not valid for a read, so a client that sends them has probably used the wrong method or
/// path.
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

const VIEW: ParameterKind<()> =
    ParameterKind::new("record", |text| (text == b"record").then_some(()), || words(["record"]));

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
                    description = "False if the quorum relied on a fallback, in which case the \
                        result may be stale."
                ),
                ("Last-Modified" = String, description = "The time when the value was written."),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
        (
            status = 304,
            description = "The value has not changed: its version is in If-None-Match, or it was \
                not written since If-Modified-Since.",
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

async fn read_value(
    api: &ApiState,
    parts: &Parts,
    params: GetParameters,
) -> Result<Response, Problem> {
    let key = key_of_path(parts.uri.path())?;
    let mut conditions = ReadConditions::of(&parts.headers)?;
    conditions.translate_dates(|second| api.node.timestamp_at(second));
    let client = Requester::of(&parts.extensions);
    let level = params.consistency.unwrap_or_default();
    let form = ReadForm::of(parts, &params);

    // Read the key, either right away or once it has changed.
    let wait = params.wait.unwrap_or_default();
    let deadline = Instant::now() + wait + params.timeout.unwrap_or(LARGE_PERMIT_TIMEOUT);
    let get = || Get { key: key.clone(), level, deadline, purpose: form.purpose() };
    let read = || read_with_permit(api, &client, get(), params.timeout);
    let found = match params.wait {
        None => read().await?,
        Some(wait) => long_poll(api, &client, get(), &conditions, wait, params.timeout).await?,
    };

    // Reserve memory for the response before building it. If that means waiting, the key is read
    // again afterward.
    let response_bytes = |found: &ReadResult| form.response_bytes(found);
    let (found, mut memory) =
        api.responses.reserve_or_reread(&client, found, read, response_bytes, deadline).await?;
    let record_view = form == ReadForm::Record;
    let mut response =
        response::for_read(&key, &found, &conditions, record_view, api.node.present_ms());

    // A range only needs memory for the part that is sent.
    if form == ReadForm::Range
        && response.status() == StatusCode::OK
        && let Some(record) = &found.record
    {
        response = response::apply_range(response, record, &parts.headers);
        memory = api.responses.force_reserve(&client, response.body().size_hint().lower() as usize);
    }

    response = memory.attach_to(response).await;
    if params.wait.is_some() {
        response.extensions_mut().insert(LongPolled);
    }
    Ok(response)
}

/// What a GET or HEAD request wants in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadForm {
    Value,
    /// The part of the value that the `Range` header selects.
    Range,
    HeadersOnly,
    /// A JSON document that also describes each replica's copy (`view=record`).
    Record,
}

impl ReadForm {
    fn of(parts: &Parts, params: &GetParameters) -> Self {
        if params.view.is_some() {
            Self::Record
        } else if parts.method == Method::HEAD {
            Self::HeadersOnly
        } else if parts.headers.contains_key(RANGE) {
            Self::Range
        } else {
            Self::Value
        }
    }

    fn purpose(self) -> ReadPurpose {
        match self {
            Self::Value => ReadPurpose::Value,
            Self::Range | Self::HeadersOnly => ReadPurpose::Part,
            Self::Record => ReadPurpose::Copies,
        }
    }

    /// Estimates how much memory the response will need.
    fn response_bytes(self, found: &ReadResult) -> usize {
        match self {
            Self::Value | Self::Range => found.value().len(),
            Self::HeadersOnly => 0,
            Self::Record => document_bytes(found.value()),
        }
    }
}

/// Waits up to `wait` for the key to differ from what the client already has, and returns the last
/// read. Each read is limited by `timeout` rather than by `get.deadline`.
async fn long_poll(
    api: &ApiState,
    client: &Requester,
    get: Get,
    conditions: &ReadConditions,
    wait: Duration,
    timeout: Option<Duration>,
) -> Result<ReadResult, Problem> {
    let Some(share) = api.long_polls.try_take(client, 1) else {
        return Err(Problem::new(Code::Overloaded, "too many long polls are open"));
    };
    let _permit = WatchPermit::new("long_poll", share);

    let now = Instant::now();
    let timeout = timeout.unwrap_or(api.admission.default_timeout(Some(&get.key)));
    let get = Get { deadline: now + timeout, ..get };
    let is_change = |found: &ReadResult| conditions.is_change(found);

    let recording = RecordedOperation::read(api, &get);
    // Boxed to keep the futures of ordinary reads small.
    let found = Box::pin(api.node.get_new(get, timeout, is_change, now + wait)).await;
    recording.end_read(found.as_ref());
    found.map_err(|failure| problem_of(FailedOperation::Read, failure))
}

/// Reads a key for a handler's own use, without reserving memory for a response.
async fn look_up(
    api: &ApiState,
    client: &Requester,
    key: &Key,
    level: Level,
    timeout: Option<Duration>,
) -> Result<ReadResult, Problem> {
    let deadline = Instant::now() + timeout.unwrap_or(LARGE_PERMIT_TIMEOUT);
    let get = Get { key: key.clone(), level, deadline, purpose: ReadPurpose::Part };
    Box::pin(read_with_permit(api, client, get, timeout)).await
}

/// Acquires a permit and reads the key before the permit's deadline. If the replicas are short of
/// memory for the value, the read releases its permit and may wait until `get.deadline` instead.
async fn read_with_permit(
    api: &ApiState,
    client: &Requester,
    get: Get,
    timeout: Option<Duration>,
) -> Result<ReadResult, Problem> {
    let permit = api.admission.admit_read(client, &get.key, timeout).await?;
    let extended_deadline = get.deadline;
    let get = Get { deadline: permit.deadline, ..get };
    let begin_wait = || {
        drop(permit);
        extended_deadline
    };

    let recording = RecordedOperation::read(api, &get);
    let found = api.node.get_waiting(get, begin_wait).await;
    recording.end_read(found.as_ref());
    found.map_err(|failure| problem_of(FailedOperation::Read, failure))
}

/// Prepares a failed condition for `Prefer: return=representation`. Afterward, `failure` contains
/// the current value only if memory could be reserved for sending it.
async fn include_current_value(
    api: &ApiState,
    client: &Requester,
    key: &Key,
    failure: &mut Failure,
) -> ResponseMemory {
    let mut memory = ResponseMemory::default();
    let Some(current) = &mut failure.failed_condition else { return memory };

    // A proposer on another node omits large values from its reply, so fetch the value separately.
    if let (None, Some(version)) = (&current.record, current.version) {
        let timeout = api.admission.default_timeout(Some(key));
        let found = look_up(api, client, key, Level::Quorum, Some(timeout)).await;
        let was_omitted = |record: &Record| {
            record.version == version && record.content_bytes() > SMALL_VALUE_BYTES_MAX
        };
        current.record = found.ok().and_then(|found| found.record).filter(was_omitted);
    }

    if let Some(record) = &current.record
        && !api.responses.try_grow(client, &mut memory, record.content_bytes())
    {
        current.record = None;
    }
    memory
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
            description = "The key has a value.",
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Strict" = bool,
                    description = "False if the quorum relied on a fallback, in which case the \
                        result may be stale."
                ),
                ("Content-Length" = u64, description = "The length of the value in bytes."),
                ("Last-Modified" = String, description = "The time when the value was written."),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
        (
            status = 304,
            description = "The value has not changed: its version is in If-None-Match, or it was \
                not written since If-Modified-Since.",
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
        description = "The value, with any content type. Without a body, the value is empty.",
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
    let key = key_of_path(parts.uri.path())?;
    let conditions = WriteConditions::of(&parts.headers)?;

    let (params, mut query) = PutParameters::read(parts.uri.query());
    if !conditions.is_empty() || params.ttl == Some(PutTtl::Keep) {
        // The write needs the register, so reject the levels that the register does not support.
        query.take("consistency", &REGISTER_LEVEL);
    }
    query.finish()?;

    let content_type = stored_content_type(&parts)?;
    let buffered = api.bodies.read_value(&Requester::of(&parts.extensions), &key, body).await?;
    check_digests(&parts.headers, &buffered.bytes).await?;

    let (edit, has_ttl) = put_edit(buffered.bytes.clone(), content_type, params.ttl);
    let write = WriteRequest { key, conditions, method: &parts.method, edit, has_ttl };
    write.respond(&api, &parts, params.consistency, params.timeout).await
}

/// Returns the edit that a PUT makes, and whether the request overrides the default TTL.
fn put_edit(bytes: Bytes, content_type: Option<ContentType>, ttl: Option<PutTtl>) -> (Edit, bool) {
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
    let key = key_of_path(parts.uri.path())?;
    let conditions = WriteConditions::of(&parts.headers)?;

    let (params, mut query) = DeleteParameters::read(parts.uri.query());
    if !conditions.is_empty() {
        // The write needs the register, so reject the levels that the register does not support.
        query.take("consistency", &REGISTER_LEVEL);
    }
    query.finish()?;

    let edit = Edit::Write(NewContent::Tombstone);
    let write = WriteRequest { key, conditions, method: &parts.method, edit, has_ttl: false };
    write.respond(&api, &parts, params.consistency, params.timeout).await
}

async fn execute_write(api: &ApiState, write: Write) -> Result<Receipt, Failure> {
    let recording = RecordedOperation::write(api, &write);
    let result = api.node.write(write).await;
    recording.end_write(result.as_ref());
    result
}

/// A write as its client sent it, alone or in a batch.
struct WriteRequest<'a> {
    key: Key,
    conditions: WriteConditions<'a>,
    method: &'a Method,
    edit: Edit,
    /// Whether the request specifies a TTL (even `none`), which overrides DEFAULT_TTL.
    has_ttl: bool,
}

impl WriteRequest<'_> {
    /// Waits for a permit, runs the write and builds the response.
    async fn respond(
        self,
        api: &ApiState,
        parts: &Parts,
        level: Option<Level>,
        timeout: Option<Duration>,
    ) -> Result<Response, Problem> {
        let key = self.key.clone();
        let kind = WriteKind::of(&self.edit);
        let level = level.unwrap_or_default();
        let client = Requester::of(&parts.extensions);

        let permit =
            api.admission.admit_write(&client, &key, self.edit.size(), level, timeout).await?;
        let deadline = attempt_deadline(&api.node, &parts.headers, permit.deadline)?;

        let mut write = self.into_write(&api.default_ttls, level, permit.deadline);
        // Only a plain write stops at the client's deadline. A conditional write is allowed to
        // finish, because a retry can reuse its result.
        if let Write::Plain(put) = &mut write {
            put.deadline = deadline;
        }

        // Pinned here, so that `run` does not hold a second copy of this large future.
        let execution = pin!(execute_write(api, write));
        match permit.run(execution).await {
            Ok(receipt) => {
                Ok(response::receipt(kind.status(&receipt), &key, &receipt, kind.message()))
            }
            Err(failure) if kind.lacks_value(&failure) => Err(response::no_value(&key, None)),
            Err(mut failure) if prefers_representation(&parts.headers) => {
                let memory =
                    Box::pin(include_current_value(api, &client, &key, &mut failure)).await;
                let response =
                    response::for_failed_write(&parts.headers, failure, api.node.present_ms());
                Ok(memory.attach_to(response).await)
            }
            Err(failure) => {
                Ok(response::for_failed_write(&parts.headers, failure, api.node.present_ms()))
            }
        }
    }

    /// Applies the default TTL, and decides whether the write has to go through the key's register.
    fn into_write(
        self,
        default_ttls: &PrefixRules<Option<Ttl>>,
        level: Level,
        deadline: Instant,
    ) -> Write {
        let Self { key, conditions, method, edit, has_ttl } = self;

        // Fingerprint the request before applying the default TTL, so that a retry is recognized
        // even by a node with different DEFAULT_TTL rules.
        let idempotency = conditions.idempotency(method, &edit);
        let default_ttl = if has_ttl { None } else { default_ttls.of(&key).flatten() };

        match edit.or_ttl(default_ttl) {
            Edit::Write(content) if conditions.is_empty() => {
                Write::Plain(Put { key, content, level, deadline })
            }
            edit => {
                let condition = conditions.condition;
                Write::Conditional(ConditionalPut { key, condition, edit, idempotency, deadline })
            }
        }
    }
}

/// What a write does, which determines the status and message of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    Put,
    Delete,
    Touch,
    Add,
    Merge,
}

impl WriteKind {
    fn of(edit: &Edit) -> Self {
        match edit {
            Edit::Write(NewContent::Tombstone) => Self::Delete,
            Edit::Write(_) | Edit::Update { update: Update::Replace { .. }, .. } => Self::Put,
            Edit::Touch { .. } => Self::Touch,
            Edit::Update { update: Update::Add(_), .. } => Self::Add,
            Edit::Update { update: Update::Merge { .. }, .. } => Self::Merge,
        }
    }

    fn message(self) -> &'static str {
        match self {
            Self::Put => "stored",
            Self::Delete => "deleted",
            Self::Touch => "touched",
            Self::Add => "added",
            Self::Merge => "merged",
        }
    }

    fn status(self, receipt: &Receipt) -> StatusCode {
        if receipt.created && self != Self::Delete { StatusCode::CREATED } else { StatusCode::OK }
    }

    /// Whether a touch has failed because the key has no value.
    fn lacks_value(self, failure: &Failure) -> bool {
        self == Self::Touch
            && failure.failed_condition.as_ref().is_some_and(|current| current.version.is_none())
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
