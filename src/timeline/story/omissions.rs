//! Counts what a story leaves out, so that the picture can say so.

use super::Source;
use super::operations::is_failure;
use crate::{Anomaly, EventKind, TimelineEvent};

/// A kind of event that is counted: its name in the singular and plural, and how to recognize it.
type Category = (&'static str, &'static str, fn(&TimelineEvent) -> bool);

const CATEGORIES: [Category; 9] = [
    ("stale read", "stale reads", |event| event.anomaly == Some(Anomaly::StaleRead)),
    ("lost write", "lost writes", |event| event.anomaly == Some(Anomaly::LostWrite)),
    ("note", "notes", |event| event.anomaly.is_none() && event.note.is_some()),
    ("fault", "faults", |event| event.kind == EventKind::Fault),
    ("gap", "gaps", |event| event.kind == EventKind::Gap),
    ("failure", "failures", is_failure),
    ("request", "requests", |event| event.kind == EventKind::Request),
    ("change on disk", "changes on disk", |event| {
        matches!(event.kind, EventKind::Stored | EventKind::Hinted | EventKind::HintRemoved)
    }),
    ("message between nodes", "messages between nodes", |event| {
        // An arrival or a loss is part of the message that it follows.
        event.kind == EventKind::Reply || event.is_message() && event.follows.is_none()
    }),
];

/// The number of missing events in each of the [`CATEGORIES`]. A collapsed request is not missing.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Omissions([usize; CATEGORIES.len()]);

impl Omissions {
    pub(super) fn count(events: &[TimelineEvent], sources: &[Source]) -> Self {
        Self(CATEGORIES.map(|(_, _, includes)| {
            let total = events.iter().filter(|event| includes(event)).count();
            let shown = sources.iter().filter(|source| includes(&events[source.index]));
            total.saturating_sub(shown.map(|source| source.count).sum())
        }))
    }

    /// Returns phrases such as `2 stale reads`, starting with the most important.
    pub(crate) fn phrases(&self) -> Vec<String> {
        let phrase = |(count, (singular, plural, _)): (usize, Category)| match count {
            0 => None,
            1 => Some(format!("1 {singular}")),
            _ => Some(format!("{count} {plural}")),
        };
        self.0.into_iter().zip(CATEGORIES).filter_map(phrase).collect()
    }
}
