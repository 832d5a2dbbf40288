//! Chooses what to show of a timeline that is too long even without its messages.
//!
//! The excerpt grows by one operation at a time, as long as it fits. It starts with an anomaly and
//! its cause, and the latest request, because somebody may be waiting to see its result. Next come
//! the latest failure, expiry and fault. Any remaining space goes to the end of the timeline.

use std::collections::BTreeMap;

use super::messages::Importance;
use super::operations::{self, Operation};
use super::outline::Outline;
use crate::{EventKind, TimelineEvent};

/// The number of earlier operations that explain a note. A lost update takes two reads and a write.
const CONTEXT_OPERATIONS: usize = 3;

/// Returns whether each event is part of the excerpt.
pub(super) fn select(outline: &Outline<'_>, fits: &dyn Fn(&[bool]) -> bool) -> Vec<bool> {
    let events = &outline.timeline.events;
    let mut excerpt = Excerpt { outline, events, fits, is_selected: vec![false; events.len()] };

    let mut examples = excerpt.example_of_each_remark().into_iter();
    if let Some(example) = examples.next() {
        excerpt.add_with_cause(example);
    }
    if let Some(latest) = outline.operations.last() {
        excerpt.add_operations(&[*latest]);
    }
    for example in examples {
        excerpt.add_with_cause(example);
    }

    let operation_ends = outline.operations.iter().map(|operation| operation.end());
    let latest_fault = events.iter().rposition(|event| event.kind == EventKind::Fault);
    let has_anomaly = events.iter().any(|event| event.anomaly.is_some());
    let turning_points = [
        operation_ends.filter(|end| operations::is_failure(&events[*end])).max(),
        latest_expired_record(events),
        // An anomaly already appears with the faults that matter.
        if has_anomaly { None } else { latest_fault },
    ];
    for index in turning_points.into_iter().flatten() {
        excerpt.add_with_next_write(index);
    }

    excerpt.fill_from_end();
    excerpt.is_selected
}

/// Finds the latest record that reached its deadline before it was replaced.
fn latest_expired_record(events: &[TimelineEvent]) -> Option<usize> {
    let end_ms = events.last()?.at_ms;
    let mut replaced_at = BTreeMap::new();
    for (index, event) in events.iter().enumerate().rev() {
        if event.kind == EventKind::Stored {
            let held_until = replaced_at.insert(&event.node, event.at_ms).unwrap_or(end_ms);
            if event.expires_at_ms.is_some_and(|deadline| deadline <= held_until) {
                return Some(index);
            }
        }
    }
    None
}

struct Excerpt<'a> {
    outline: &'a Outline<'a>,
    events: &'a [TimelineEvent],
    fits: &'a dyn Fn(&[bool]) -> bool,
    is_selected: Vec<bool>,
}

impl Excerpt<'_> {
    /// Returns the latest operation with each kind of remark. One that happened during a fault is
    /// preferred, because the fault helps to explain it.
    fn example_of_each_remark(&self) -> Vec<Operation> {
        let mut examples = BTreeMap::new();
        let mut active_faults = 0;
        for (event, owner) in self.events.iter().zip(&self.outline.owners) {
            active_faults += i32::from(event.kind == EventKind::Fault);
            active_faults -= i32::from(event.kind == EventKind::Healed);
            let Some(operation) = event.note.as_ref().and(*owner) else { continue };

            let kind = event.alert();
            let has_fault = active_faults > 0;
            if examples.get(&kind).is_none_or(|(had_fault, _)| has_fault || !had_fault) {
                examples.insert(kind, (has_fault, operation));
            }
        }

        // Beside a proven anomaly, a mere guess would only distract.
        if examples.len() > 1 {
            examples.remove(&None);
        }
        examples.into_values().map(|(_, operation)| operation).collect()
    }

    fn add_with_cause(&mut self, remarked: Operation) {
        let operations = &self.outline.operations;
        let earlier = operations.iter().rev().filter(|other| other.request < remarked.request);

        let mut scene = vec![remarked];
        if self.events[remarked.end()].anomaly.is_some() {
            // An anomaly contradicts the newest write that was acknowledged before it began.
            let acknowledged = earlier
                .filter(|other| other.end() < remarked.request && !self.events[other.end()].failed);
            scene.extend(acknowledged.max_by_key(|other| other.written_rank(self.events)));
        } else {
            scene.extend(earlier.take(CONTEXT_OPERATIONS));
        }
        self.add_operations(&scene);
    }

    /// Adds an event and the following write, which often is a retry or the takeover of a lease.
    fn add_with_next_write(&mut self, index: usize) {
        let event = &self.events[index];
        let replaced_rank = if event.kind == EventKind::Stored { event.rank } else { None };
        let next_write = self.outline.operations.iter().find(|operation| {
            operation.end() > index && operation.written_rank(self.events) > replaced_rank
        });

        if (self.is_selected[index] || self.add_event(index))
            && let Some(write) = next_write
        {
            self.add_operations(&[*write]);
        }
    }

    /// Adds events backward until one does not fit. It passes over writes that repeat a value.
    fn fill_from_end(&mut self) {
        let renewals = operations::renewals(self.events);
        for (index, event) in self.events.iter().enumerate().rev() {
            let written_rank =
                self.outline.owners[index].and_then(|owner| owner.written_rank(self.events));
            let is_renewal = written_rank.is_some_and(|rank| renewals.contains_key(&rank));
            let is_wanted = self.outline.importance[index] == Importance::Essential
                && !event.is_message()
                && !is_renewal;

            if is_wanted && !self.is_selected[index] && !self.add_event(index) {
                return;
            }
        }
    }

    /// Adds an event with the operation or message that it belongs to. Returns whether they fit.
    fn add_event(&mut self, index: usize) -> bool {
        if let Some(operation) = self.outline.owners[index] {
            return self.add_operations(&[operation]);
        }

        let departure = self.events[index].follows.filter(|cause| self.events[*cause].is_message());
        self.add_if_fitting(|other| other == index || Some(other) == departure)
    }

    /// Adds all of the operations or none, with as much detail as fits. Returns whether they fit.
    fn add_operations(&mut self, operations: &[Operation]) -> bool {
        let Outline { owners, importance, .. } = self.outline;
        let is_added =
            |owner: Operation| operations.iter().any(|added| added.request == owner.request);

        for importance_min in [Importance::Write, Importance::Essential] {
            let is_included = |index: usize| {
                importance[index] >= importance_min && owners[index].is_some_and(is_added)
            };
            if self.add_if_fitting(is_included) {
                return true;
            }
        }
        self.add_if_fitting(|index| {
            operations.iter().any(|added| index == added.request || index == added.end())
        })
    }

    /// Returns whether the excerpt has grown.
    fn add_if_fitting(&mut self, is_included: impl Fn(usize) -> bool) -> bool {
        let larger: Vec<_> = (0..self.events.len())
            .map(|index| self.is_selected[index] || is_included(index))
            .collect();

        let grows = larger != self.is_selected && (self.fits)(&larger);
        if grows {
            self.is_selected = larger;
        }
        grows
    }
}
