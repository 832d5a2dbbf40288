//! Describes client requests and their responses.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_types::units::format_duration;

use super::{Narrator, escaping, names};
use crate::observation::{
    ClientRequest, ClientResponse, Observation, Precondition, RequestAction, TimedObservation,
};
use crate::{EventKind, TimelineEvent};

/// Returns the indexes of the responses that `a3 dev drop` has discarded.
pub(super) fn dropped_responses(observations: &[TimedObservation<'_>]) -> BTreeSet<usize> {
    let mut indexes = BTreeSet::new();
    for (index, marker) in observations.iter().enumerate() {
        let Observation::ResponseDropped(version) = marker.observation else { continue };

        let response_index = observations[..index].iter().rposition(|entry| {
            let Observation::Response { response, .. } = entry.observation else { return false };
            let is_receipt = response.value.is_none() && response.status < 300;
            entry.node == marker.node && is_receipt && response.version == Some(version)
        });
        indexes.extend(response_index);
    }
    indexes
}

/// The result of a request, worded for the diagram (`label`, `detail`) and for a sentence.
struct ResultText {
    label: String,
    result: String,
    detail: Option<String>,
}

impl Narrator<'_> {
    pub(super) fn request_event(&self, index: usize, request: &ClientRequest<'_>) -> TimelineEvent {
        let node = self.observations[index].node;
        let (method, excerpt) = match request.action {
            RequestAction::Get => ("GET".to_owned(), None),
            RequestAction::Put(value) => ("PUT".to_owned(), Some(value)),
            RequestAction::Delete => ("DELETE".to_owned(), None),
            RequestAction::Add(amount) => (format!("PATCH {amount:+}"), None),
            RequestAction::Merge(patch) => ("PATCH".to_owned(), Some(patch)),
            RequestAction::Touch => ("PATCH".to_owned(), None),
        };
        let condition = request.condition.map(|condition| match condition {
            Precondition::Absent => "if absent".to_owned(),
            Precondition::Present => "if present".to_owned(),
            Precondition::Version(version) => format!("if v{}", self.names.version_rank(version)),
            Precondition::Other => "with a condition".to_owned(),
        });
        let ttl =
            request.ttl_ms.map(|ms| format!("ttl={}", format_duration(Duration::from_millis(ms))));

        let value = excerpt.map(names::format_value);
        let words: Vec<_> =
            [Some(method), value.clone(), condition, ttl].into_iter().flatten().collect();
        let label = words.join(" ");

        let version = self.links.resulting_version(self.observations, index);
        let suffix = if request.has_idempotency_key { ", with an idempotency key" } else { "" };

        TimelineEvent {
            kind: EventKind::Request,
            text: format!("a client sends {label} to {node} ({}{suffix})", request.level),
            label,
            value,
            short_value: excerpt.map(|excerpt| self.names.values.name(excerpt, version)),
            retry: self.retries.requests.contains(&index),
            level: Some(request.level.to_owned()),
            ..TimelineEvent::default()
        }
    }

    pub(super) fn response_event(
        &self,
        index: usize,
        response: &ClientResponse<'_>,
    ) -> Option<TimelineEvent> {
        let node = self.observations[index].node;
        let (request_index, request) = self.links.request_of(self.observations, index)?;
        let status = response.status;
        let retry = self.retries.requests.contains(&request_index);

        let ResultText { label, mut result, mut detail } = match response.problem {
            Some(code) => self.describe_failure(code, response, retry),
            None => self.describe_success(&request, response),
        };

        if let Some(version) = response.version
            && retry
            && self.retries.replays.contains(&index)
        {
            result = format!("retry, already applied as v{}", self.names.version_rank(version));
            detail = Some(result.clone());
        } else if let Some(version) = self.expiries.expired_version(&request, response) {
            let expiry = format!("v{} has expired", self.names.version_rank(version));
            result += &format!("; {expiry}");
            detail = Some(expiry);
        } else if retry && detail.is_none() {
            detail = Some("retry".to_owned());
        }

        let is_sloppy = response.strict == Some(false) && request.level == "quorum";
        let failed = self.dropped_responses.contains(&index);
        let text = format!(
            "{node} responds {status}: {result}{}{}",
            if is_sloppy { ", from a sloppy quorum" } else { "" },
            if failed { ", but the response is lost" } else { "" },
        );

        Some(TimelineEvent {
            kind: EventKind::Response,
            text,
            label: if failed { format!("{label}, lost") } else { label },
            level: Some(request.level.to_owned()),
            status: Some(status),
            strict: response.strict,
            failed,
            detail,
            outcome: response.outcome.map(str::to_owned),
            retry,
            ..self.names.event_for_version(response.version)
        })
    }

    fn describe_success(
        &self,
        request: &ClientRequest<'_>,
        response: &ClientResponse<'_>,
    ) -> ResultText {
        let status = response.status;
        let record = response.version.map(|version| self.names.describe_record(version));
        let rank = response.version.map_or(0, |version| self.names.version_rank(version));

        let (label, result) = match (record, response.value) {
            (Some(record), Some(value)) => {
                (format!("{} (v{rank})", names::format_value(value)), record)
            }
            (Some(record), None) if request.action != RequestAction::Get => {
                (format!("{status} (v{rank})"), format!("{record} is written"))
            }
            _ => (status.to_string(), "the key has no value".to_owned()),
        };
        ResultText { label, result, detail: None }
    }

    fn describe_failure(
        &self,
        code: &str,
        response: &ClientResponse<'_>,
        is_retry: bool,
    ) -> ResultText {
        let mut label = response.status.to_string();
        if let Some(current) = response.version {
            // A retry may get the result of its first attempt, however the key has changed since.
            let verb = if is_retry { "held" } else { "holds" };
            let record = self.names.describe_record(current);
            let result = format!("{code}, because the key {verb} {record}");
            let detail = format!("the key {verb} v{}", self.names.version_rank(current));
            return ResultText { label, result, detail: Some(detail) };
        }

        let detail = response.detail.map(|detail| escaping::printable(detail.as_bytes()));
        let mut result = match &detail {
            Some(detail) => format!("{code}: {detail}"),
            None => code.to_owned(),
        };

        if let Some(outcome) = describe_outcome(response) {
            label += &format!(", {outcome}");
            result += &format!(" ({outcome})");
        }
        ResultText { label, result, detail }
    }
}

/// Says whether a failed write took effect, unless its status makes that obvious.
fn describe_outcome(response: &ClientResponse<'_>) -> Option<&'static str> {
    match response.outcome? {
        "not_applied" if response.status < 500 => None,
        "not_applied" => Some("not applied"),
        "applied" => Some("but applied"),
        _ => Some("outcome unknown"),
    }
}
