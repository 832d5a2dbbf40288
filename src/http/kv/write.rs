//! Runs a write once its request is parsed.
//!
//! A write goes through the key's Paxos register ([`Write::Conditional`]) if it has a condition or
//! an `Idempotency-Key`, or if it depends on the current value. All other writes go directly to the
//! replicas ([`Write::Plain`]).

use std::pin::pin;
use std::time::Duration;

use a3_node::kv::request::{ConditionalPut, Edit, Failure, FailureKind, Put, Receipt, Write};
use a3_node::shared::deadline::Deadline;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Level, PrefixRules, Record, Ttl, Update, UpdateError};
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};

use super::admission::admit;
use super::read::look_up;
use super::recording::RecordedOperation;
use super::timeout::{Scope, default_timeout};
use super::waiting::{Waiting, finish_response};
use super::write_kind::WriteKind;
use crate::http::problem::Problem;
use crate::http::request::conditions::{WriteConditions, prefers_representation};
use crate::http::request::deadline::{client_deadline, first_attempt_ms};
use crate::http::request::shares::Requester;
use crate::http::response::budget::ResponseMemory;
use crate::http::response::wait::Wait;
use crate::http::{ApiState, response};

/// A parsed write, from either a standalone request or a batch.
pub(super) struct WriteRequest<'a> {
    pub(super) key: Key,
    pub(super) conditions: WriteConditions<'a>,
    pub(super) method: &'a Method,
    pub(super) edit: Edit,
    /// Whether the request specifies a TTL (even `none`), which overrides DEFAULT_TTL.
    pub(super) has_ttl: bool,
}

impl WriteRequest<'_> {
    /// Waits for a permit, runs the write and builds the response.
    pub(super) async fn respond(
        self,
        api: &ApiState,
        parts: &Parts,
        level: Option<Level>,
        timeout: Option<Duration>,
        waiting: Option<Waiting>,
    ) -> Result<Response, Problem> {
        let key = self.key.clone();
        let kind = WriteKind::from_edit(&self.edit);
        let needs_object = self.needs_object();
        let level = level.unwrap_or_default();
        let client = Requester::from_extensions(&parts.extensions);

        let mut permit = admit(api, &client, self.scope(level), timeout).await?;
        permit.deadline.client_leaves_at =
            client_deadline(&api.node, &parts.headers, permit.deadline.end())?;

        let first_attempt_ms = first_attempt_ms(&parts.headers)?;
        let mut write =
            self.into_write(&api.default_ttls, level, permit.deadline, first_attempt_ms);
        // Only a plain write stops at the client's deadline. A conditional write is abandoned then,
        // but may still finish, because a retry can reuse its result.
        if let Write::Plain(put) = &mut write {
            permit.deadline = permit.deadline.cut_to_client();
            put.deadline = permit.deadline;
        }
        let applied_timeout = permit.timeout();
        let started_at_ms = api.node.now_lower_bound_ms();

        let mut place = None;
        let result = match (write, waiting) {
            (Write::Conditional(put), Some(waiting)) => {
                let create = waiting.line_up(api, parts, put, timeout)?;
                let own_place = *place.insert(create.place);
                match Box::pin(create.run(permit)).await {
                    Ok(result) => result,
                    Err(problem) => return Ok(finish_response(problem.into_response(), own_place)),
                }
            }
            // Pin the future here, so that `Permit::run` holds a reference to it instead of a large
            // copy.
            (write, _) => permit.run(pin!(execute_write(api, write))).await,
        };

        let response = match result {
            Ok(receipt) => {
                response::receipt_response(kind.status(&receipt), &key, &receipt, kind.message())
            }
            Err(failure) if kind.is_touch_of_missing_key(&failure) => {
                return Err(response::no_value_problem(&key, None));
            }
            Err(Failure {
                kind: FailureKind::Unfit { error: UpdateError::NotJson, expires_at_ms },
                ..
            }) if needs_object => response::not_an_object_response(expires_at_ms),
            Err(mut failure) => {
                let wait = Wait::before(&failure, applied_timeout, &api.node);
                let mut memory = ResponseMemory::default();
                if prefers_representation(&parts.headers) {
                    memory =
                        Box::pin(include_current_value(api, &client, &key, &mut failure)).await;
                }

                let response =
                    response::failed_write_response(&parts.headers, failure, &wait, started_at_ms);
                memory.attach_to(response).await
            }
        };
        match place {
            Some(place) => Ok(finish_response(response, place)),
            None => Ok(response),
        }
    }

    fn needs_object(&self) -> bool {
        match &self.edit {
            Edit::Update { update: Update::Merge { patch, .. }, .. } => patch.needs_object(),
            _ => false,
        }
    }

    fn scope(&self, requested_level: Level) -> Scope<'_> {
        let is_plain = matches!(self.edit, Edit::Write(_)) && self.conditions.is_empty();
        let level = if is_plain { requested_level } else { Level::Linearizable };
        Scope::Write { key: &self.key, level, bytes: self.edit.size() }
    }

    /// Applies the default TTL, and decides whether the write has to go through Paxos.
    pub(super) fn into_write(
        self,
        default_ttls: &PrefixRules<Option<Ttl>>,
        level: Level,
        deadline: Deadline,
        first_attempt_ms: Option<u64>,
    ) -> Write {
        let Self { key, conditions, method, edit, has_ttl } = self;

        // Fingerprint the request before applying the default TTL, so that a retry is recognized
        // even by a node with different DEFAULT_TTL rules.
        let idempotency = conditions.idempotency_id(method, &edit);
        let default_ttl = if has_ttl { None } else { default_ttls.lookup(&key).flatten() };

        match edit.with_default_ttl(default_ttl) {
            Edit::Write(content) if conditions.is_empty() => {
                Write::Plain(Put { key, content, level, deadline, first_attempt_ms })
            }
            edit => {
                let condition = conditions.condition;
                Write::Conditional(ConditionalPut { key, condition, edit, idempotency, deadline })
            }
        }
    }
}

pub(super) async fn execute_write(api: &ApiState, write: Write) -> Result<Receipt, Failure> {
    let recording = RecordedOperation::begin_write(api, &write);
    let result = api.node.write(write).await;
    recording.end_write(result.as_ref());
    result
}

/// Adds the key's current value to the failure of a conditional write, for a client that sent
/// `Prefer: return=representation`. The value is omitted if no response memory is available.
async fn include_current_value(
    api: &ApiState,
    client: &Requester,
    key: &Key,
    failure: &mut Failure,
) -> ResponseMemory {
    let mut memory = ResponseMemory::default();
    let Some(current) = &mut failure.failed_condition else { return memory };

    // If another node ran Paxos for this write, its reply omits a large value, so we have to read
    // the value separately.
    if current.record.is_none()
        && let Some(version) = current.version
    {
        let timeout = default_timeout(api, Scope::Read { key, level: Level::Quorum });
        let found = look_up(api, client, key, Level::Quorum, Some(timeout.duration)).await;
        let was_omitted = |record: &Record| {
            record.version == version && record.content_bytes() > SMALL_VALUE_BYTES_MAX
        };
        current.record = found.ok().and_then(|found| found.record).filter(was_omitted);
    }

    if let Some(record) = &current.record
        && !api.response_budget.try_grow(client, &mut memory, record.content_bytes())
    {
        current.record = None;
    }
    memory
}
