//! Reports a machine's requests and messages to the timeline, as the nodes of `a3 dev` do. All of
//! this is skipped unless the run is being recorded, and it never affects the schedule.

use std::sync::Arc;

use a3_node::kv::request::{Failure, FailureKind};
use a3_ports::{PeerHandler, Peers};
use a3_timeline::recording::{
    self, ClientRequest, ClientResponse, Excerpt, MemoryRecording, Moment, Recorder,
    RecordingHandler, RecordingPeers, RequestAction,
};

use crate::history::{Action, Precondition, Request, Response};
use crate::world::Machine;

impl Machine {
    /// Must be called before the node starts.
    pub(crate) fn start_recording(&self, recording: &Arc<MemoryRecording>) {
        self.disk.recorder.get_or_init(|| Recorder::in_memory(self.number, recording));
    }

    fn recorder(&self) -> Option<Arc<Recorder>> {
        self.disk.recorder.get().cloned()
    }

    pub(crate) fn recorded_peers(&self, inner: Arc<dyn Peers>) -> Arc<dyn Peers> {
        let Some(recorder) = self.recorder() else { return inner };
        Arc::new(RecordingPeers { me: self.number, inner, recorder })
    }

    pub(crate) fn recorded_handler(&self, inner: Arc<dyn PeerHandler>) -> Arc<dyn PeerHandler> {
        let Some(recorder) = self.recorder() else { return inner };
        Arc::new(RecordingHandler { inner, recorder })
    }

    /// Returns an ID to pass to [`Self::record_response`].
    pub(crate) fn record_request(&self, request: &Request) -> Option<Moment> {
        let recorder = self.recorder()?;
        let id = recorder.record_request(&request.key, client_request(request));
        if let Some(idempotency) = request.idempotency_id() {
            recorder.record_idempotency_key(&request.key, id, idempotency);
        }
        Some(id)
    }

    pub(crate) fn record_response(
        &self,
        id: Option<Moment>,
        request: &Request,
        response: &Response,
    ) {
        if let Some((recorder, id)) = self.recorder().zip(id)
            && let Some(response) = client_response(request, response)
        {
            recorder.record_response(&request.key, id, response);
        }
    }
}

fn client_request(request: &Request) -> ClientRequest<'_> {
    let (action, ttl) = match &request.action {
        Action::Get => (RequestAction::Get, None),
        Action::Put(text) => (RequestAction::Put(excerpt(text)), None),
        Action::PutWithTtl(text, ttl) => (RequestAction::Put(excerpt(text)), Some(ttl)),
        Action::Touch(ttl) => (RequestAction::Touch, Some(ttl)),
        Action::Delete => (RequestAction::Delete, None),
    };
    let condition = match request.conditional.as_ref().map(|conditional| conditional.precondition) {
        None | Some(Precondition::Unconditional) => None,
        Some(Precondition::Match(version)) => Some(recording::Precondition::Version(version)),
        Some(Precondition::Exists) => Some(recording::Precondition::Present),
        Some(Precondition::Absent) => Some(recording::Precondition::Absent),
    };

    ClientRequest {
        action,
        level: request.level.as_str(),
        condition,
        ttl_ms: ttl.map(|ttl| ttl.ms()),
        has_idempotency_key: request.idempotency().is_some(),
    }
}

/// Returns what the REST API, which the simulator bypasses, would have responded.
fn client_response<'a>(request: &Request, response: &'a Response) -> Option<ClientResponse<'a>> {
    match response {
        Response::Wrote(receipt) => Some(ClientResponse {
            status: if receipt.created && request.text().is_some() { 201 } else { 200 },
            version: Some(receipt.version),
            strict: Some(receipt.strict),
            ..ClientResponse::default()
        }),
        Response::Found { version, text, strict } => Some(ClientResponse {
            status: if text.is_some() { 200 } else { 404 },
            version: *version,
            value: text.as_deref().map(excerpt),
            strict: Some(*strict),
            ..ClientResponse::default()
        }),
        Response::Failed(failure) => Some(failure_response(failure)),
        Response::Imported | Response::Died | Response::Stuck => None,
    }
}

fn failure_response(failure: &Failure) -> ClientResponse<'_> {
    let (status, code) = match failure.kind {
        FailureKind::Conflict => (409, "conflict"),
        FailureKind::ConditionFailed => (412, "precondition-failed"),
        FailureKind::IdempotencyKeyReused => (422, "idempotency-key-reused"),
        FailureKind::ClockSkew { .. } => (503, "clock-skew"),
        FailureKind::NotReady => (503, "not-ready"),
        FailureKind::TimedOut => (504, "timed-out"),
        _ => (503, "unavailable"),
    };

    ClientResponse {
        status,
        problem: Some(code),
        outcome: failure.outcome.map(|outcome| outcome.as_str()),
        version: failure.failed_condition.as_ref().and_then(|current| current.version),
        ..ClientResponse::default()
    }
}

fn excerpt(text: &str) -> Excerpt<'_> {
    Excerpt::from_value(text.as_bytes())
}
