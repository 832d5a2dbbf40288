//! Runs a read once its parameters are parsed: waits for a permit or a change, reads the key, and
//! reserves memory for the response.

use std::time::Duration;

use a3_node::kv::request::{Failure, Get, ReadPurpose, ReadResult};
use a3_protocol::peers::patience::Timeout;
use a3_types::{Key, Level};
use axum::body::HttpBody as _;
use axum::http::header::RANGE;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use tokio::time::Instant;

use super::GetParameters;
use super::admission::{LARGE_TRANSFER_ADMISSION_TIMEOUT, admit};
use super::recording::RecordedOperation;
use super::timeout::{Scope, default_timeout};
use super::watch::WatchPermit;
use crate::http::problem::{Code, Problem};
use crate::http::request::conditions::ReadConditions;
use crate::http::request::key::key_from_path;
use crate::http::request::shares::Requester;
use crate::http::response::budget::estimated_json_bytes;
use crate::http::response::failure::failure_problem;
use crate::http::response::operation::FailedOperation;
use crate::http::response::wait::Wait;
use crate::http::server::access::{LongPollResponse, WaitedResponse};
use crate::http::{ApiState, response};

pub(super) async fn read_value(
    api: &ApiState,
    parts: &Parts,
    params: GetParameters,
) -> Result<Response, Problem> {
    let key = key_from_path(parts.uri.path())?;
    let mut conditions = ReadConditions::from_headers(&parts.headers)?;
    conditions.resolve_dates_to_timestamps(|second| api.node.timestamp_at(second));
    let client = Requester::from_extensions(&parts.extensions);
    let level = params.consistency.unwrap_or_default();
    let form = ReadResponseKind::from_request(parts, &params);

    // Read the key, either right away or once it has changed.
    let wait = params.wait.unwrap_or_default();
    let deadline =
        Instant::now() + wait + params.timeout.unwrap_or(LARGE_TRANSFER_ADMISSION_TIMEOUT);
    let get =
        || Get { key: key.clone(), level, deadline: deadline.into(), purpose: form.purpose() };
    let read = || read_with_permit(api, &client, get(), params.timeout);
    let (read_at_ms, found) = match params.wait {
        None => (api.node.now_lower_bound_ms(), read().await?),
        Some(wait) => {
            let found = long_poll(api, &client, get(), &conditions, wait, params.timeout).await?;
            (api.node.now_lower_bound_ms(), found)
        }
    };

    // Reserve memory for the response before building it. If we have to wait for memory, the key is
    // read again afterward.
    let response_bytes = |found: &ReadResult| form.response_bytes(found);
    let (found, mut memory) = api
        .response_budget
        .reserve_or_reread(&client, found, read, response_bytes, deadline)
        .await?;
    let record_view = form == ReadResponseKind::Record;
    let mut response = response::read_response(&key, &found, &conditions, record_view, read_at_ms);

    // A range only needs memory for the part that is sent.
    if form == ReadResponseKind::Range
        && response.status() == StatusCode::OK
        && let Some(record) = &found.record
    {
        response = response::apply_range(response, record, &parts.headers);
        memory = api
            .response_budget
            .force_reserve(&client, response.body().size_hint().lower() as usize);
    }

    response = memory.attach_to(response).await;
    if params.wait.is_some() {
        response.extensions_mut().insert(LongPollResponse);
        response.extensions_mut().insert(WaitedResponse);
    }
    Ok(response)
}

/// What a GET or HEAD request wants in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadResponseKind {
    Value,
    /// The part of the value that the `Range` header selects.
    Range,
    HeadersOnly,
    /// A JSON document that also describes each replica's copy (`view=record`).
    Record,
}

impl ReadResponseKind {
    fn from_request(parts: &Parts, params: &GetParameters) -> Self {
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
            Self::Range | Self::HeadersOnly => ReadPurpose::Range,
            Self::Record => ReadPurpose::CompareCopies,
        }
    }

    /// Estimates how much memory the response will need.
    fn response_bytes(self, found: &ReadResult) -> usize {
        match self {
            Self::Value | Self::Range => found.value().len(),
            Self::HeadersOnly => 0,
            Self::Record => estimated_json_bytes(found.value()),
        }
    }
}

/// Waits up to `wait` for the key to differ from the version that the client already has, and
/// returns the result of the last read. Each read is limited by `timeout`; `get.deadline` is
/// ignored.
async fn long_poll(
    api: &ApiState,
    client: &Requester,
    get: Get,
    conditions: &ReadConditions,
    wait: Duration,
    timeout: Option<Duration>,
) -> Result<ReadResult, Problem> {
    let Some(share) = api.long_poll_limit.try_take(client, 1) else {
        return Err(Problem::new(Code::Overloaded, "too many long polls are open"));
    };
    let _permit = WatchPermit::new("long_poll", share);

    let now = Instant::now();
    let scope = Scope::Read { key: &get.key, level: get.level };
    let timeout = timeout.map_or_else(|| default_timeout(api, scope), Timeout::from);
    let get = Get { deadline: timeout.starting_at(now), ..get };
    let is_change = |found: &ReadResult| conditions.ends_long_poll(found);

    let recording = RecordedOperation::begin_read(api, &get);
    // Boxed to keep the futures of ordinary reads small.
    let found = Box::pin(api.node.long_poll(get, timeout, is_change, now + wait)).await;
    recording.end_read(found.as_ref());
    found.map_err(|failure| read_problem(api, failure, timeout))
}

/// Reads a key for a handler's own use, without reserving memory for a response.
pub(super) async fn look_up(
    api: &ApiState,
    client: &Requester,
    key: &Key,
    level: Level,
    timeout: Option<Duration>,
) -> Result<ReadResult, Problem> {
    let deadline = Instant::now() + timeout.unwrap_or(LARGE_TRANSFER_ADMISSION_TIMEOUT);
    let get =
        Get { key: key.clone(), level, deadline: deadline.into(), purpose: ReadPurpose::Range };
    Box::pin(read_with_permit(api, client, get, timeout)).await
}

/// Acquires a permit and reads the key within the permit's deadline. If the read has to wait for
/// memory, the permit is released and the deadline is extended to `get.deadline`.
async fn read_with_permit(
    api: &ApiState,
    client: &Requester,
    get: Get,
    timeout: Option<Duration>,
) -> Result<ReadResult, Problem> {
    let scope = Scope::Read { key: &get.key, level: get.level };
    let permit = admit(api, client, scope, timeout).await?;

    let extended_deadline = get.deadline.at;
    let get = Get { deadline: permit.deadline, ..get };
    let timeout = permit.timeout();
    let begin_wait = || {
        drop(permit);
        extended_deadline
    };

    let recording = RecordedOperation::begin_read(api, &get);
    let found = api.node.get(get, begin_wait).await;
    recording.end_read(found.as_ref());
    found.map_err(|failure| read_problem(api, failure, timeout))
}

fn read_problem(api: &ApiState, failure: Failure, timeout: Timeout) -> Problem {
    let wait = Wait::before(&failure, timeout, &api.node);
    failure_problem(FailedOperation::Read, failure, Some(&wait))
}
