//! Turns the observations of one key into a timeline. It does no I/O.

mod anomalies;
mod clients;
mod links;
mod names;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use a3_types::NodeNum;

use crate::observation::{GapReason, Moment, Observation, Observed};
use crate::{EventKind, MessageKind, Timeline, TimelineEvent};
use links::CausalLinks;
use names::ShortNames;

pub(crate) fn explain(
    key: &[u8],
    nodes: &BTreeSet<NodeNum>,
    all: &[Observed<'_>],
    unix_ms: impl Fn(Moment) -> u64,
) -> Timeline {
    let links = CausalLinks::of(all);
    let dropped_responses = clients::dropped_responses(all);
    let narrator = Narrator { all, links, names: ShortNames::of(all), dropped_responses };
    let mut remarks = narrator.remarks();
    let mut events = Vec::new();
    // Not every observation becomes an event, so `follows` has to be renumbered.
    let mut positions = BTreeMap::new();
    for (index, one) in all.iter().enumerate() {
        let Some(mut event) = narrator.event(index) else { continue };
        // Reads before the first request are inspections, such as `a3 where`.
        if events.is_empty() && event.message == Some(MessageKind::Read) {
            continue;
        }
        let follows = event.follows.or(narrator.links.origin.get(&index).copied());
        event.follows = follows.and_then(|cause| positions.get(&cause).copied());
        event.node =
            (one.what != Observation::Gap(GapReason::Trimmed)).then(|| one.node.to_string());
        event.at_ms = unix_ms(one.at);
        if let Some(remark) = remarks.remove(&index) {
            event.anomaly = remark.anomaly;
            event.note = Some(remark.note);
        }
        positions.insert(index, events.len());
        events.push(event);
    }
    let nodes = nodes.iter().map(NodeNum::to_string).collect();
    Timeline { key: names::printable(key), nodes, events }
}

/// Describes observations in the context of all others.
struct Narrator<'a> {
    all: &'a [Observed<'a>],
    links: CausalLinks,
    names: ShortNames<'a>,
    dropped_responses: BTreeSet<usize>,
}

impl Narrator<'_> {
    /// Returns `None` if another event already covers this observation, or if its beginning is not
    /// part of the timeline.
    fn event(&self, index: usize) -> Option<TimelineEvent> {
        let Observed { node, what, .. } = self.all[index];
        let plain = |kind, label: &str, text| {
            Some(TimelineEvent { kind, label: label.to_owned(), text, ..TimelineEvent::default() })
        };
        match what {
            Observation::Request(request) => Some(self.request(node, &request)),
            Observation::Response { response, .. } => self.response(index, &response),
            Observation::Sent { .. } => self.sent(index),
            Observation::Handled { reply, .. } => self.received(index, reply),
            Observation::Answered { result, .. } => self.answered(index, result),
            Observation::Row { copy, cause } => Some(self.stored(index, copy, cause)),
            Observation::Hint { target, copy, cause } => Some(self.hint(node, target, copy, cause)),
            Observation::ResponseDropped(_) | Observation::Fetched { .. } => None,
            Observation::Fault { label, text } => plain(EventKind::Fault, label, text.to_owned()),
            Observation::Healed { label, text, .. } => {
                plain(EventKind::Healed, label, format!("a fault is healed ({text})"))
            }
            Observation::Gap(reason) => {
                plain(EventKind::Gap, "not recorded", gap_text(node, reason))
            }
        }
    }
}

fn gap_text(node: NodeNum, reason: GapReason) -> String {
    match reason {
        GapReason::Trimmed => "earlier events were dropped to save memory".to_owned(),
        GapReason::Overflow => format!("{node} could not report some of its events"),
        GapReason::UnfinishedCommit => {
            format!("{node} is interrupted during a commit, which may or may not be on its disk")
        }
        GapReason::OtherDisk => format!("{node} starts with a disk whose history was not recorded"),
    }
}
