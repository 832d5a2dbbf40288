//! Turns a selection of events into a story that is still true.
//!
//! A selection may skip changes to disks and faults, but later events must not appear against an
//! outdated background. The net effect of each skipped stretch is therefore carried forward: if n1
//! stores v2 to v9 unseen, the story contains v9, and the picture shows a break before it.

use std::collections::BTreeMap;

use super::outline::Outline;
use super::{Omissions, Source, Story};
use crate::{EventKind, Timeline, TimelineEvent};

/// A break takes about as much space as this many changes, so fewer are shown instead of skipped.
const SKIPPED_CHANGES_MIN: usize = 4;

/// A piece of state, in which each change replaces the previous one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum State<'a> {
    Record(&'a Option<String>),
    Gap(&'a Option<String>),
    Hint { holder: &'a Option<String>, target: &'a Option<String> },
    Fault(usize),
    Timeout(usize),
}

impl<'a> State<'a> {
    fn changed_by(index: usize, event: &'a TimelineEvent) -> Option<Self> {
        match event.kind {
            EventKind::Stored => Some(Self::Record(&event.node)),
            EventKind::Gap => Some(Self::Gap(&event.node)),
            EventKind::Hinted | EventKind::HintRemoved => {
                Some(Self::Hint { holder: &event.node, target: &event.peer })
            }
            EventKind::Fault => Some(Self::Fault(index)),
            EventKind::Healed => event.follows.map(Self::Fault),
            _ => None,
        }
    }
}

impl Outline<'_> {
    pub(super) fn assemble(&self, is_selected: &[bool]) -> Story {
        let Timeline { key, nodes, events: all_events } = self.timeline;
        let mut sources = Vec::new();
        let mut events = Vec::new();
        let mut positions = BTreeMap::new();

        for mut source in add_skipped_state(all_events, is_selected) {
            let event = &all_events[source.index];
            let mut cause = event.follows;
            if let Some(operation) = self.owners[source.index]
                && matches!(event.kind, EventKind::Request | EventKind::Response)
            {
                source.count = operation.count;
                source.duration_ms = operation.duration_ms;
                cause = cause.and(Some(operation.request));
            }

            // Without its departure, the rest of a message would be drawn in the wrong place.
            let follows = cause.and_then(|cause| positions.get(&cause).copied());
            if event.is_message() && cause.is_some() && follows.is_none() {
                continue;
            }

            positions.insert(source.index, events.len());
            events.push(TimelineEvent { follows, ..event.clone() });
            sources.push(source);
        }

        let omissions = Omissions::count(all_events, &sources);
        let timeline = Timeline { key: key.clone(), nodes: nodes.clone(), events };
        Story { timeline, sources, omissions }
    }
}

/// Returns the selected events, along with those that establish the state between them.
fn add_skipped_state(events: &[TimelineEvent], is_selected: &[bool]) -> Vec<Source> {
    let mut sources = Vec::new();
    let mut skipped = Vec::new();
    for (index, event) in events.iter().enumerate() {
        // A timeout is drawn where its message was last seen, so it need not split a break in two.
        if is_selected[index] && event.is_timeout() && !skipped.is_empty() {
            skipped.push((State::Timeout(index), index));
        } else if is_selected[index] {
            sources.extend(net_effect(events, std::mem::take(&mut skipped)));
            sources.push(Source { index, count: 1, duration_ms: 0, is_carried: false });
        } else if let Some(state) = State::changed_by(index, event) {
            skipped.push((state, index));
        }
    }

    sources.extend(net_effect(events, skipped));
    sources
}

/// Reduces consecutive changes to those whose effect outlasts them.
fn net_effect(events: &[TimelineEvent], changes: Vec<(State<'_>, usize)>) -> Vec<Source> {
    let is_carried = changes.len() >= SKIPPED_CHANGES_MIN;
    let source = |index| Source { index, count: 1, duration_ms: 0, is_carried };
    if !is_carried {
        return changes.into_iter().map(|(_, index)| source(index)).collect();
    }

    let mut latest = BTreeMap::new();
    for (state, index) in changes {
        let has_skipped_predecessor = latest.remove(&state).is_some();
        let ends_skipped_fault = has_skipped_predecessor && events[index].kind == EventKind::Healed;
        if !ends_skipped_fault {
            latest.insert(state, index);
        }
    }

    let mut sources: Vec<_> = latest.into_values().map(source).collect();
    sources.sort_unstable_by_key(|source| source.index);
    sources
}
