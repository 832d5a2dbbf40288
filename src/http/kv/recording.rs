//! Records client operations for the timeline on nodes that were started by `a3 dev`.

use a3_node::kv::batch::{BatchError, BatchOperation, BatchResult};
use a3_node::kv::request::{Edit, Failure, Get, NewContent, Outcome, ReadResult, Receipt, Write};
use a3_timeline::recording::{
    ClientRequest, ClientResponse, Excerpt, Moment, Precondition, Recorder, RequestAction,
};
use a3_types::{Condition, EntityTags, Key, Level, Ttl, Update};

use super::write_kind::WriteKind;
use crate::http::ApiState;
use crate::http::problem::Code;
use crate::http::response::failure::failure_problem;
use crate::http::response::operation::FailedOperation;

/// An operation whose request has been recorded and whose response is still to come. Outside of
/// `a3 dev`, all of its methods do nothing.
pub(super) struct RecordedOperation<'a> {
    request: Option<(&'a Recorder, Key, Moment)>,
    kind: Option<WriteKind>,
}

impl<'a> RecordedOperation<'a> {
    pub(super) fn begin_read(api: &'a ApiState, get: &Get) -> Self {
        Self::begin(api, &get.key, || client_request(RequestAction::Get, get.level, None))
    }

    pub(super) fn begin_write(api: &'a ApiState, write: &Write) -> Self {
        match write {
            Write::Plain(put) => {
                let is_delete = put.content == NewContent::Tombstone;
                let kind = Some(if is_delete { WriteKind::Delete } else { WriteKind::Put });
                Self {
                    kind,
                    ..Self::begin(api, &put.key, || plain_write_request(&put.content, put.level))
                }
            }
            Write::Conditional(put) => {
                let describe = || ClientRequest {
                    condition: precondition(&put.condition),
                    has_idempotency_key: put.idempotency.is_some(),
                    ..edit_request(&put.edit)
                };
                let operation = Self::begin(api, &put.key, describe);

                if let Some((recorder, key, request)) = &operation.request
                    && let Some(id) = put.idempotency
                {
                    recorder.record_idempotency_key(key, *request, id);
                }
                Self { kind: Some(WriteKind::from_edit(&put.edit)), ..operation }
            }
        }
    }

    pub(super) fn begin_batch(api: &'a ApiState, operations: &[BatchOperation]) -> Vec<Self> {
        if api.dev_panel.is_none() {
            return Vec::new();
        }

        let begin = |operation: &BatchOperation| match operation {
            BatchOperation::Get(get) => Self::begin_read(api, get),
            BatchOperation::Write(write) => Self::begin_write(api, write),
        };
        operations.iter().map(begin).collect()
    }

    fn begin<'r>(
        api: &'a ApiState,
        key: &Key,
        describe: impl FnOnce() -> ClientRequest<'r>,
    ) -> Self {
        let recorder = api.dev_panel.as_ref().and_then(|dev| dev.recorder());
        let request = recorder
            .map(|recorder| (recorder, key.clone(), recorder.record_request(key, describe())));
        Self { request, kind: None }
    }

    pub(super) fn end_read(self, result: Result<&ReadResult, &Failure>) {
        match result {
            Ok(found) => self.end(|| ClientResponse {
                status: if found.live { 200 } else { 404 },
                version: found.record.as_ref().map(|record| record.version),
                value: found.live.then(|| Excerpt::from_value(found.value())),
                strict: Some(found.strict),
                purged_up_to: found.record.is_none().then_some(found.purged_up_to),
                ..ClientResponse::default()
            }),
            Err(failure) => self.end_with_failure(failure),
        }
    }

    pub(super) fn end_write(self, result: Result<&Receipt, &Failure>) {
        let kind = self.kind.unwrap_or(WriteKind::Put);
        match result {
            Ok(receipt) => self.end(|| ClientResponse {
                status: kind.status(receipt).as_u16(),
                version: Some(receipt.version),
                strict: Some(receipt.strict),
                ..ClientResponse::default()
            }),
            Err(failure) if kind.is_touch_of_missing_key(failure) => {
                self.end_with_rejection(Code::NoSuchKey);
            }
            Err(failure) => self.end_with_failure(failure),
        }
    }

    pub(super) fn end_in_batch(self, result: &Result<BatchResult, BatchError>) {
        match result {
            Ok(BatchResult::Found(found)) => self.end_read(Ok(found)),
            Ok(BatchResult::Wrote(receipt)) => self.end_write(Ok(receipt)),
            Err(BatchError::Failed(failure)) => self.end_write(Err(failure)),
            Err(BatchError::DeadlinePassed) => self.end_with_rejection(Code::TimedOut),
            Err(BatchError::ResponseFull) => self.end_with_rejection(Code::BatchFull),
        }
    }

    fn end_with_failure(self, failure: &Failure) {
        if self.request.is_none() {
            return;
        }

        let operation =
            if self.kind.is_some() { FailedOperation::Write } else { FailedOperation::Read };
        let problem = failure_problem(operation, failure.clone(), None);
        let outcome = problem.to_document(None).outcome.map(|outcome| outcome.to_string());
        let version = failure.failed_condition.as_ref().and_then(|current| current.version);

        // The first sentence gives the reason, and any others give advice. For a failed condition,
        // the current version is reason enough.
        let detail = if version.is_some() { None } else { problem.detail().split(". ").next() };
        self.end(|| ClientResponse {
            version,
            detail,
            outcome: outcome.as_deref(),
            ..problem_response(problem.code())
        });
    }

    /// Ends an operation that was rejected before it could change anything.
    pub(super) fn end_with_rejection(self, code: Code) {
        let outcome = self.kind.is_some().then_some(Outcome::NotApplied.as_str());
        self.end(|| ClientResponse { outcome, ..problem_response(code) });
    }

    fn end<'r>(self, describe: impl FnOnce() -> ClientResponse<'r>) {
        if let Some((recorder, key, request)) = self.request {
            recorder.record_response(&key, request, describe());
        }
    }
}

fn client_request(action: RequestAction<'_>, level: Level, ttl: Option<Ttl>) -> ClientRequest<'_> {
    let ttl_ms = ttl.map(Ttl::ms);
    ClientRequest {
        action,
        level: level.as_str(),
        condition: None,
        ttl_ms,
        has_idempotency_key: false,
    }
}

fn plain_write_request(content: &NewContent, level: Level) -> ClientRequest<'_> {
    match content {
        NewContent::Value { bytes, ttl, .. } => {
            client_request(RequestAction::Put(Excerpt::from_value(bytes)), level, *ttl)
        }
        NewContent::Tombstone => client_request(RequestAction::Delete, level, None),
    }
}

fn edit_request(edit: &Edit) -> ClientRequest<'_> {
    match edit {
        Edit::Write(content) => plain_write_request(content, Level::Linearizable),
        Edit::Touch { ttl } => client_request(RequestAction::Touch, Level::Linearizable, *ttl),
        Edit::Update { update, ttl } => {
            let action = match update {
                Update::Replace { bytes, .. } => RequestAction::Put(Excerpt::from_value(bytes)),
                Update::Add(addition) => RequestAction::Add(addition.amount),
                Update::Merge { patch, .. } => {
                    RequestAction::Merge(Excerpt::from_value(patch.bytes()))
                }
            };
            client_request(action, Level::Linearizable, *ttl)
        }
    }
}

fn precondition(condition: &Condition) -> Option<Precondition> {
    (!condition.is_empty()).then(|| match (&condition.if_match, &condition.if_none_match) {
        (None, Some(EntityTags::Any)) => Precondition::Absent,
        (Some(EntityTags::Any), None) => Precondition::Present,
        (Some(EntityTags::Of(tags)), None) if tags.len() == 1 => Precondition::Version(tags[0]),
        _ => Precondition::Other,
    })
}

fn problem_response<'r>(code: Code) -> ClientResponse<'r> {
    let kind = code.kind();
    ClientResponse {
        status: kind.status.as_u16(),
        problem: Some(kind.name),
        ..ClientResponse::default()
    }
}
