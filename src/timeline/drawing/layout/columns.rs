//! Assigns a horizontal position to each event.
//!
//! Time runs from left to right but is not drawn to scale, because a write takes a millisecond
//! while a hint may wait for minutes. Instead, each event is placed a small step after the previous
//! one, or farther to the right if labels would otherwise overlap.

use std::collections::BTreeMap;

use super::{Geometry, LEFT_MARGIN};
use crate::drawing::canvas::Font;
use crate::drawing::labels;
use crate::{Cause, EventKind, MessageKind, Story, TimelineEvent};

const WIDTH_MIN: f32 = 680.0;

/// One of a node's horizontal strips, within which labels must not overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Track<'a> {
    Band,
    Caption,
    Hint(Option<&'a str>),
}

/// Places the events, breaks and deadlines, and determines the right edge of the diagram.
pub(super) fn place<'a>(story: &'a Story, geometry: &mut Geometry<'a>) {
    let mut cursor = Cursor {
        story,
        events: &story.timeline.events,
        geometry,
        has_votes: story.timeline.events.iter().any(TimelineEvent::is_vote),
        x: LEFT_MARGIN,
        free_from: BTreeMap::new(),
        repetitions_right: 0.0,
        last_sent: BTreeMap::new(),
        records: BTreeMap::new(),
    };

    for (index, source) in story.sources.iter().enumerate() {
        if source.follows_break {
            cursor.place_break_before(index);
        }
        if source.is_carried {
            cursor.place_carried_event(index);
        } else {
            cursor.place_deadlines_before(index);
            cursor.place_event(index);
        }
    }

    let right = cursor.end_of_labels().max(cursor.x + 16.0).max(WIDTH_MIN);
    geometry.right = geometry.right.max(right);
}

struct Cursor<'a, 'g> {
    story: &'a Story,
    events: &'a [TimelineEvent],
    geometry: &'g mut Geometry<'a>,
    has_votes: bool,
    x: f32,
    /// Where the last label on each track of each node ends.
    free_from: BTreeMap<(Option<&'a str>, Track<'a>), f32>,
    /// How far the boxes of the repeated requests so far will reach at least.
    repetitions_right: f32,
    /// The label of the last message that each node sent for its current request.
    last_sent: BTreeMap<Option<&'a str>, &'a str>,
    /// The event that stored each node's record, until that record expires.
    records: BTreeMap<Option<&'a str>, usize>,
}

impl<'a> Cursor<'a, '_> {
    fn place_event(&mut self, index: usize) {
        let event = &self.events[index];
        let node = event.node.as_deref();

        // When a node sends the same message to several peers, label only the first one.
        if matches!(event.kind, EventKind::Request | EventKind::Response) {
            self.last_sent.remove(&node);
        }
        let is_repeated = event.kind == EventKind::Sent
            && self.last_sent.insert(node, &event.label) == Some(&event.label);
        // A commit needs its label only to set it apart from the other phases of Paxos.
        let is_lone_commit = event.kind == EventKind::Sent
            && event.message == Some(MessageKind::Write)
            && !self.has_votes;
        let widths = if is_repeated || is_lone_commit { Vec::new() } else { label_widths(event) };

        self.x += step_width(&self.events[..index], event);
        self.move_past_cause(event);
        for (track, _) in &widths {
            self.move_past_label(node, *track);
        }
        // A caption would hide the arrowhead of a request that arrives right after it, and would
        // seem to name a hint that leaves from beneath it.
        let sends_hint =
            event.kind == EventKind::Sent && event.message == Some(MessageKind::Handoff);
        if event.kind == EventKind::Request || sends_hint {
            self.move_past_label(node, Track::Caption);
        }

        // Stale reads often continue for a moment after their fault has healed. Most of their box
        // should still lie within the fault.
        if event.kind == EventKind::Healed
            && !is_simultaneous_fault(self.events[..index].last(), event)
        {
            self.x = self.x.max(self.repetitions_right - 12.0);
        } else if event.kind == EventKind::Request && self.story.sources[index].count > 1 {
            self.repetitions_right = self.x + self.geometry.min_width(index, event);
        }
        self.put_here(index, widths);
    }

    fn place_break_before(&mut self, index: usize) {
        let sources = &self.story.sources;
        self.x = self.end_of_labels().max(self.x + if index == 0 { 4.0 } else { 18.0 });

        // A fault that ends during the break still needs space for its text.
        for carried in (index..sources.len()).take_while(|next| sources[*next].is_carried) {
            self.move_past_cause(&self.events[carried]);
        }
        self.geometry.break_x.push(self.x - 2.0);
    }

    /// Places an event from a skipped stretch of time. All of them start right at its break.
    fn place_carried_event(&mut self, index: usize) {
        let mut widths = label_widths(&self.events[index]);
        widths.retain(|(track, _)| *track != Track::Caption);
        self.put_here(index, widths);
    }

    /// Makes room for the deadlines that have passed, which are not events because no disk changes.
    fn place_deadlines_before(&mut self, index: usize) {
        let events = self.events;
        let has_expired = |record: usize| {
            events[record].expires_at_ms.is_some_and(|deadline| deadline <= events[index].at_ms)
        };
        let expired: Vec<_> =
            self.records.extract_if(.., |_, record| has_expired(*record)).collect();
        if expired.is_empty() {
            return;
        }

        self.x += 10.0;
        for (node, _) in &expired {
            self.move_past_label(*node, Track::Band);
        }
        for (node, record) in expired {
            self.geometry.deadline_x.insert(record, self.x);

            // If a tombstone follows, its own label says that the value has expired.
            let is_successor = |event: &&TimelineEvent| {
                event.kind == EventKind::Stored && event.node.as_deref() == node
            };
            if !events[index..].iter().find(is_successor).is_some_and(|next| next.expired) {
                let width = Font::PLAIN.width(labels::EXPIRED) + 16.0;
                self.free_from.insert((node, Track::Band), self.x + width);
            }
        }
    }

    /// Gives an event the current position, and reserves space for its labels.
    fn put_here(&mut self, index: usize, widths: Vec<(Track<'a>, f32)>) {
        let event = &self.events[index];
        let node = event.node.as_deref();
        let geometry = &mut *self.geometry;
        geometry.event_x.push(self.x);

        for (track, width) in widths {
            let free_from = self.free_from.entry((node, track)).or_default();
            *free_from = free_from.max(self.x + width);
            if track == Track::Caption {
                geometry.captioned_events.insert(index);
            }
        }
        if !geometry.end_by_start.contains_key(&index) {
            geometry.right = geometry.right.max(self.x + geometry.min_width(index, event) + 4.0);
        }
        if event.changes_record() {
            self.records.insert(node, index);
        }
    }

    fn move_past_cause(&mut self, event: &TimelineEvent) {
        if let Some(cause) = event.follows
            && let Some(cause_x) = self.geometry.event_x.get(cause)
        {
            self.x = self.x.max(cause_x + self.geometry.min_width(cause, &self.events[cause]));
        }
    }

    fn move_past_label(&mut self, node: Option<&'a str>, track: Track<'a>) {
        self.x = self.x.max(self.free_from.get(&(node, track)).copied().unwrap_or_default());
    }

    fn end_of_labels(&self) -> f32 {
        self.free_from.values().copied().fold(self.x, f32::max)
    }
}

/// Whether two faults begin or end at the same time. A single command can replace one fault with
/// another, and the diagram must not suggest that the cluster was healthy in between.
fn is_simultaneous_fault(previous: Option<&TimelineEvent>, event: &TimelineEvent) -> bool {
    let is_fault =
        |event: &TimelineEvent| matches!(event.kind, EventKind::Fault | EventKind::Healed);
    is_fault(event)
        && previous.is_some_and(|previous| is_fault(previous) && previous.at_ms == event.at_ms)
}

/// Returns the distance from the previous event.
fn step_width(earlier: &[TimelineEvent], event: &TimelineEvent) -> f32 {
    match event.kind {
        _ if is_simultaneous_fault(earlier.last(), event) => 0.0,
        // The loss is drawn where the message was last seen.
        _ if event.is_timeout() => 1.0,
        EventKind::Request => 22.0 + labels::request_caption_width(event),
        EventKind::Fault | EventKind::Healed => 14.0,
        EventKind::Sent if event.is_repair() => 12.0,
        EventKind::Sent | EventKind::HintRemoved => 5.0,
        EventKind::Gap => 1.0,
        _ => 11.0,
    }
}

/// Returns the width that an event's labels occupy on each track.
fn label_widths(event: &TimelineEvent) -> Vec<(Track<'_>, f32)> {
    let contents = labels::contents_label(event);
    let label_width = Font::TAG.width(&event.label);
    let caption = (!event.label.is_empty()).then_some((Track::Caption, label_width + 12.0));
    let band_width = labels::split_width(&contents, Font::STRONG)
        + Font::SMALL.width(&labels::rank_label(event))
        + 26.0;
    let band = (Track::Band, band_width);

    match event.kind {
        EventKind::Stored if event.expired && event.cause == Some(Cause::Expiry) => vec![band],
        EventKind::Stored => [band].into_iter().chain(caption).collect(),
        EventKind::Gap | EventKind::Left => vec![band],
        EventKind::Fault | EventKind::Healed => vec![(Track::Band, 0.0)],
        EventKind::Hinted | EventKind::HintRemoved => {
            vec![(Track::Hint(event.peer.as_deref()), Font::SMALL.width(&contents) + 14.0)]
        }
        _ if event.is_vote() => vec![(Track::Band, label_width + 11.0)],
        EventKind::Sent | EventKind::Received => Vec::from_iter(caption),
        _ => Vec::new(),
    }
}
