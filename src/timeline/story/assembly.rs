//! Turns a selection of events into a story that is still true.
//!
//! A selection may skip changes to disks and faults, but later events must not appear against an
//! outdated background. The net effect of each skipped stretch is therefore carried forward: if n1
//! stores v2 to v9 unseen, the story contains v9, and the picture shows a break before it.

use std::collections::BTreeMap;

use super::operations::Operation;
use super::outline::Outline;
use super::{Omissions, Source, Story};
use crate::{EventKind, Timeline, TimelineEvent};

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
            EventKind::Stored | EventKind::Left => Some(Self::Record(&event.node)),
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

        self.mark_breaks(&mut sources, is_selected);
        let omissions = Omissions::count(all_events, &sources);
        let timeline = Timeline { key: key.clone(), nodes: nodes.clone(), events };
        Story { timeline, sources, omissions }
    }

    /// Puts one break into each stretch of skipped changes or operations.
    fn mark_breaks(&self, sources: &mut [Source], is_selected: &[bool]) {
        let is_skipped = |owner: &Operation| !is_selected[owner.request];
        let mut stretch_start = 0;
        let mut is_in_break = false;
        for source in sources {
            let skips_operation =
                self.owners[stretch_start..source.index].iter().flatten().any(is_skipped);
            source.follows_break = !is_in_break && (source.is_carried || skips_operation);

            stretch_start = source.index + 1;
            is_in_break = source.is_carried;
        }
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
            sources.push(Source { index, count: 1, ..Source::default() });
        } else if let Some(state) = State::changed_by(index, event) {
            skipped.push((state, index));
        }
    }

    sources.extend(net_effect(events, skipped));
    sources
}

/// Reduces consecutive changes to those whose effect outlasts them.
fn net_effect(events: &[TimelineEvent], changes: Vec<(State<'_>, usize)>) -> Vec<Source> {
    let mut latest = BTreeMap::new();
    for (state, index) in changes {
        let has_skipped_predecessor = latest.remove(&state).is_some();
        let ends_skipped_fault = has_skipped_predecessor && events[index].kind == EventKind::Healed;
        if !ends_skipped_fault {
            latest.insert(state, index);
        }
    }

    let source = |index| Source { index, count: 1, is_carried: true, ..Source::default() };
    let mut sources: Vec<_> = latest.into_values().map(source).collect();
    sources.sort_unstable_by_key(|source| source.index);
    sources
}
