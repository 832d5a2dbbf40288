//! Turns the observations of one key into a timeline. It does no I/O.

mod acquisitions;
mod anomalies;
mod clients;
mod escaping;
mod expiries;
mod links;
mod lost_updates;
mod names;
mod purposes;
mod replicas;
mod retries;
#[cfg(test)]
mod tests;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use a3_types::NodeNum;

use crate::observation::{GapReason, Moment, Observation, TimedObservation};
use crate::{EventKind, Timeline, TimelineEvent};
use expiries::Expiries;
use links::CausalLinks;
use names::ShortNames;
use retries::Retries;

pub(crate) fn build_timeline(
    key: &[u8],
    nodes: &BTreeSet<NodeNum>,
    observations: &[TimedObservation<'_>],
    unix_ms: impl Fn(Moment) -> u64,
) -> Timeline {
    let narrator = Narrator::new(observations);
    let mut remarks = narrator.remarks();

    let mut events = Vec::new();
    // Maps observation indexes to event indexes. They differ because not every observation becomes
    // an event.
    let mut positions = BTreeMap::new();
    for (index, entry) in observations.iter().enumerate() {
        let Some(mut event) = narrator.event(index) else { continue };

        let follows = event.follows.or(narrator.links.origin.get(&index).copied());
        event.follows = follows.and_then(|cause| positions.get(&cause).copied());
        let affects_all_nodes = entry.observation == Observation::Gap(GapReason::Trimmed);
        event.node = if affects_all_nodes { None } else { Some(entry.node.to_string()) };
        event.at_ms = unix_ms(entry.at);
        if event.kind == EventKind::Stored
            && let Some(deadline_ms) = event.expires_at_ms
        {
            event.text += &deadline_clause(deadline_ms, event.at_ms);
        }
        if let Some(remark) = remarks.remove(&index) {
            event.anomaly = remark.anomaly;
            event.note = Some(remark.note);
        }

        positions.insert(index, events.len());
        events.push(event);
    }

    let nodes = nodes.iter().map(NodeNum::to_string).collect();
    Timeline { key: escaping::printable(key), nodes, events }
}

/// Turns observations into events, using the key's other observations as context.
struct Narrator<'a> {
    observations: &'a [TimedObservation<'a>],
    links: CausalLinks,
    names: ShortNames<'a>,
    dropped_responses: BTreeSet<usize>,
    retries: Retries,
    expiries: Expiries,
    /// See [`purposes::inspections`].
    inspections: BTreeSet<usize>,
    /// See [`purposes::confirmations`].
    confirmations: BTreeSet<usize>,
    /// See [`purposes::repeated_reads`].
    repeated_reads: BTreeSet<usize>,
}

impl<'a> Narrator<'a> {
    fn new(observations: &'a [TimedObservation<'a>]) -> Self {
        let links = CausalLinks::from_observations(observations);
        Self {
            observations,
            names: ShortNames::from_entries(observations, &links),
            dropped_responses: clients::dropped_responses(observations),
            retries: Retries::from_observations(observations, &links),
            expiries: Expiries::from_observations(observations),
            inspections: purposes::inspections(observations, &links),
            confirmations: purposes::confirmations(observations, &links),
            repeated_reads: purposes::repeated_reads(observations),
            links,
        }
    }

    /// Describes the observation at `index`. Returns `None` if another event already covers it, or
    /// if the request or message that it belongs to is not part of the timeline.
    fn event(&self, index: usize) -> Option<TimelineEvent> {
        let TimedObservation { node, observation, .. } = self.observations[index];
        let simple_event = |kind, label: &str, text| {
            Some(TimelineEvent { kind, label: label.to_owned(), text, ..TimelineEvent::default() })
        };

        match observation {
            Observation::Request(request) => Some(self.request_event(index, &request)),
            Observation::Response { response, .. } => self.response_event(index, &response),
            Observation::Sent { .. } => self.sent_event(index),
            Observation::Handled { reply, .. } => self.received_event(index, reply),
            Observation::Replied { result, .. } => self.reply_event(index, result),
            Observation::Row { copy, cause } => Some(self.stored_event(index, copy, cause)),
            Observation::Hint { target, copy, cause } => {
                Some(self.hint_event(node, target, copy, cause))
            }
            Observation::IdempotencyKey { .. }
            | Observation::AskedForHints
            | Observation::ResponseDropped(_)
            | Observation::Fetched { .. } => None,
            Observation::Fault { label, text } => {
                simple_event(EventKind::Fault, label, text.to_owned())
            }
            Observation::Healed { label, text, .. } => {
                simple_event(EventKind::Healed, label, format!("the fault \"{text}\" is healed"))
            }
            Observation::Gap(reason) => {
                simple_event(EventKind::Gap, "not recorded", gap_text(node, reason))
            }
            Observation::Left => simple_event(
                EventKind::Left,
                "left the cluster",
                format!("{node} leaves the cluster"),
            ),
        }
    }
}

fn deadline_clause(deadline_ms: u64, now_ms: u64) -> String {
    let Some(left_ms) = deadline_ms.checked_sub(now_ms) else {
        return "; its deadline has passed".to_owned();
    };

    // Lesson files match the seconds, so those stay even where they round to zero.
    let clause = format!("; it expires in {:.1}s", left_ms as f64 / 1000.0);
    if left_ms < 100 { format!("{clause} ({left_ms} ms)") } else { clause }
}

fn gap_text(node: NodeNum, reason: GapReason) -> String {
    match reason {
        GapReason::Trimmed => "earlier events were dropped to save memory".to_owned(),
        GapReason::Overflow => format!("{node} could not report some of its events"),
        GapReason::UnfinishedCommit => {
            format!("{node} is interrupted during a commit, which may or may not be on its disk")
        }
        GapReason::UnknownDisk => {
            format!("{node} starts with a disk whose history was not recorded")
        }
    }
}
