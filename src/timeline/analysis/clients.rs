//! Describes client requests and their responses.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_types::NodeNum;
use a3_types::units::format_duration;

use super::{Narrator, names};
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

impl Narrator<'_> {
    pub(super) fn request_event(
        &self,
        node: NodeNum,
        request: &ClientRequest<'_>,
    ) -> TimelineEvent {
        let (method, value) = match request.action {
            RequestAction::Get => ("GET".to_owned(), None),
            RequestAction::Put(value) => ("PUT".to_owned(), Some(names::format_value(value))),
            RequestAction::Delete => ("DELETE".to_owned(), None),
            RequestAction::Add(amount) => (format!("PATCH {amount:+}"), None),
            RequestAction::Merge(patch) => ("PATCH".to_owned(), Some(names::format_value(patch))),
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

        let words: Vec<_> =
            [Some(method), value.clone(), condition, ttl].into_iter().flatten().collect();
        let label = words.join(" ");
        let suffix = if request.has_idempotency_key { ", with an idempotency key" } else { "" };

        TimelineEvent {
            kind: EventKind::Request,
            text: format!("a client sends {label} to {node} ({}{suffix})", request.level),
            label,
            value,
            level: Some(request.level.to_owned()),
            ..TimelineEvent::default()
        }
    }

    pub(super) fn response_event(
        &self,
        index: usize,
        response: &ClientResponse<'_>,
    ) -> Option<TimelineEvent> {
        let TimedObservation { node, observation, .. } =
            self.observations[*self.links.origin.get(&index)?];
        let Observation::Request(request) = observation else { return None };

        let base = self.names.event_for_version(response.version);
        let record = response.version.map(|version| self.names.describe_record(version));
        let status = response.status;
        let rank = base.rank.unwrap_or_default();
        let (label, result) = match (response.problem, record, response.value) {
            (Some(code), Some(current), _) => {
                (status.to_string(), format!("{code}, because the key holds {current}"))
            }
            (Some(code), None, _) => (status.to_string(), code.to_owned()),
            (None, Some(record), Some(value)) => {
                (format!("{} (v{rank})", names::format_value(value)), record)
            }
            (None, Some(record), None) if request.action != RequestAction::Get => {
                (format!("{status} (v{rank})"), format!("{record} is written"))
            }
            (None, ..) => (status.to_string(), "the key has no value".to_owned()),
        };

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
            ..base
        })
    }
}
