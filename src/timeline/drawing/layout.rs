//! Computes the position of everything in the diagram.
//!
//! Time runs from left to right but is not drawn to scale, because a write takes a millisecond
//! while a hint may wait for minutes. Instead, each event is placed a small step after the previous
//! one, or farther to the right if labels would otherwise overlap.

use std::collections::{BTreeMap, BTreeSet};

use super::canvas::Font;
use super::labels;
use crate::{EventKind, Timeline, TimelineEvent};

pub(super) const LEFT_MARGIN: f32 = 64.0;
pub(super) const TOP_MARGIN: f32 = 42.0;
pub(super) const BAND_HEIGHT: f32 = 26.0;
pub(super) const HINT_HEIGHT: f32 = 16.0;
pub(super) const OPERATION_HEIGHT: f32 = 36.0;
const FAULT_HEIGHT: f32 = 20.0;
const WIDTH_MIN: f32 = 680.0;
/// The number of recent events that are drawn in full detail. Older messages between nodes are
/// hidden, except for repairs and rejections.
const DETAILED_EVENTS_MAX: usize = 160;
/// The maximum number of events to draw. Older events only determine the state in which the diagram
/// starts.
const DRAWN_EVENTS_MAX: usize = 500;

/// One of a node's horizontal strips, within which labels must not overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Track<'a> {
    Band,
    Caption,
    Hint(Option<&'a str>),
}

/// A row of requests or faults that do not overlap in time.
struct DiagramLane {
    right: f32,
    events: Vec<usize>,
}

/// The layout of a diagram. Events are identified by their index in the timeline.
#[derive(Default)]
pub(super) struct Geometry<'a> {
    /// The horizontal position of each event. A hidden event shares its predecessor's position.
    pub(super) event_x: Vec<f32>,
    pub(super) is_drawn: Vec<bool>,
    /// Maps each request to its response, each fault to its end, and each message to its arrival.
    pub(super) end_by_start: BTreeMap<usize, usize>,
    /// The events whose label is drawn above their node's band.
    pub(super) captioned_events: BTreeSet<usize>,
    /// The vertical center of each request and fault.
    pub(super) lane_y: BTreeMap<usize, f32>,
    pub(super) band_y: BTreeMap<&'a str, f32>,
    /// The vertical center of each hint stripe, keyed by the hint's holder and target.
    pub(super) hint_y: BTreeMap<(&'a str, &'a str), f32>,
    pub(super) nodes_top: f32,
    pub(super) bottom: f32,
    pub(super) right: f32,
}

impl<'a> Geometry<'a> {
    pub(super) fn from_timeline(timeline: &'a Timeline) -> Self {
        let events = &timeline.events;
        let mut geometry = Self { is_drawn: choose_events(events), ..Self::default() };
        for (index, event) in events.iter().enumerate() {
            if !matches!(event.kind, EventKind::Lost | EventKind::Reply)
                && let Some(cause) = event.follows
            {
                geometry.end_by_start.insert(cause, index);
            }
        }

        geometry.place_columns(events);
        let clients_bottom = geometry.place_lanes(events, EventKind::Request, TOP_MARGIN);
        geometry.nodes_top = clients_bottom.max(TOP_MARGIN + 44.0) + 8.0;
        let nodes_bottom = geometry.place_bands(timeline);
        geometry.bottom = geometry.place_lanes(events, EventKind::Fault, nodes_bottom);
        geometry
    }

    /// Assigns a horizontal position to each event, and determines the width of the diagram.
    fn place_columns(&mut self, events: &'a [TimelineEvent]) {
        let mut x = LEFT_MARGIN;
        let mut free_from: BTreeMap<(Option<&str>, Track), f32> = BTreeMap::new();
        let mut last_sent = BTreeMap::new();

        for (index, event) in events.iter().enumerate() {
            if !self.is_drawn[index] {
                self.event_x.push(x);
                continue;
            }
            let node = event.node.as_deref();

            // When a node sends the same message to several peers, label only the first one.
            if matches!(event.kind, EventKind::Request | EventKind::Response) {
                last_sent.remove(&node);
            }
            let is_repeated = event.kind == EventKind::Sent
                && last_sent.insert(node, &event.label) == Some(&event.label);
            let widths = if is_repeated { Vec::new() } else { label_widths(event) };

            // Move the event to the right, past the previous event and the event that caused it,
            // until its labels no longer overlap earlier ones.
            if !is_simultaneous_fault(events[..index].last(), event) {
                x += step_width(event);
            }
            if let Some(cause) = event.follows.filter(|cause| *cause < index) {
                x = x.max(self.event_x[cause] + min_width(&events[cause], Some(event)));
            }
            for (track, _) in &widths {
                x = x.max(free_from.get(&(node, *track)).copied().unwrap_or(x));
            }

            for (track, width) in widths {
                free_from.insert((node, track), x + width);
                if track == Track::Caption {
                    self.captioned_events.insert(index);
                }
            }
            if !self.end_by_start.contains_key(&index) {
                self.right = self.right.max(x + min_width(event, None) + 10.0);
            }
            self.event_x.push(x);
        }

        self.right =
            free_from.into_values().chain([x + 24.0, WIDTH_MIN]).fold(self.right, f32::max);
    }

    /// Returns the right end of a request or a fault.
    pub(super) fn end_x(&self, index: usize, event: &TimelineEvent) -> f32 {
        match self.end_by_start.get(&index) {
            Some(end) => self.event_x[*end],
            None if event.kind == EventKind::Fault => self.right,
            None => self.event_x[index] + min_width(event, None),
        }
    }

    /// Puts each request or fault into the first free lane, and returns the bottom of the lanes.
    fn place_lanes(&mut self, events: &[TimelineEvent], kind: EventKind, mut y: f32) -> f32 {
        let (height, margin) = match kind {
            EventKind::Fault => (FAULT_HEIGHT, 0.0),
            _ => (OPERATION_HEIGHT + 5.0, 16.0),
        };

        let mut lanes: Vec<DiagramLane> = Vec::new();
        for (index, event) in events.iter().enumerate().filter(|(_, event)| event.kind == kind) {
            let right = self.end_x(index, event);
            let is_hidden_request = kind == EventKind::Request && !self.is_drawn[index];
            if right <= LEFT_MARGIN || is_hidden_request {
                continue;
            }

            match lanes.iter_mut().find(|lane| lane.right + margin <= self.event_x[index]) {
                Some(lane) => {
                    lane.right = right;
                    lane.events.push(index);
                }
                None => lanes.push(DiagramLane { right, events: vec![index] }),
            }
        }

        for lane in lanes {
            // A response with a note needs space for a tag above its box.
            let mut ends = lane.events.iter().filter_map(|index| self.end_by_start.get(index));
            if ends.any(|end| events[*end].note.is_some()) {
                y += 16.0;
            }
            self.lane_y.extend(lane.events.into_iter().map(|index| (index, y + height / 2.0)));
            y += height;
        }
        y
    }

    /// Stacks the nodes' bands and hint stripes, and returns the bottom edge of the last one.
    fn place_bands(&mut self, timeline: &'a Timeline) -> f32 {
        let spacing = if timeline.nodes.len() > 4 { 28.0 } else { 42.0 };
        let mut y = self.nodes_top + 22.0;
        for node in &timeline.nodes {
            let is_node = |name: &Option<String>| name.as_ref() == Some(node);
            self.band_y.insert(node, y + BAND_HEIGHT / 2.0);
            y += BAND_HEIGHT;

            let has_band = timeline.events.iter().any(|event| {
                matches!(event.kind, EventKind::Stored | EventKind::Gap)
                    && (is_node(&event.node) || event.node.is_none())
            });
            // Hints normally go below the band that shows the node's record. A fallback stores no
            // record and has no band, so move its hints up to close the gap.
            let offset = if has_band { 3.0 } else { 1.0 - BAND_HEIGHT / 2.0 };
            let hints = timeline
                .events
                .iter()
                .filter(|event| event.kind == EventKind::Hinted && is_node(&event.node));
            for target in hints.filter_map(|event| event.peer.as_deref()).collect::<BTreeSet<_>>() {
                self.hint_y.insert((node, target), y + offset + HINT_HEIGHT / 2.0);
                y += HINT_HEIGHT + 3.0;
            }
            y += spacing;
        }
        y - spacing + 12.0
    }
}

/// Returns whether each event should be drawn. Long timelines omit older routine messages.
fn choose_events(events: &[TimelineEvent]) -> Vec<bool> {
    use EventKind::{Lost, Received, Reply, Request, Sent};

    // Start the fully detailed part of the diagram at a client request, so that no operation is
    // shown with only some of its messages.
    let recent = events.len().saturating_sub(DETAILED_EVENTS_MAX);
    let starts_detail = |index: &usize| *index == 0 || events[*index].kind == Request;
    let detailed_from = (recent..events.len()).find(starts_detail).unwrap_or(recent);

    let mut is_drawn = vec![false; events.len()];
    let candidates = events.iter().enumerate().rev().filter(|(index, event)| {
        let is_message = matches!(event.kind, Sent | Received | Reply | Lost);
        *index >= detailed_from || !is_message || event.failed || labels::is_repair(event)
    });
    for (index, _) in candidates.take(DRAWN_EVENTS_MAX) {
        is_drawn[index] = true;
    }
    is_drawn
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
fn step_width(event: &TimelineEvent) -> f32 {
    match event.kind {
        EventKind::Request => 26.0,
        EventKind::Fault | EventKind::Healed => 14.0,
        EventKind::Sent if labels::is_repair(event) => 12.0,
        EventKind::Sent | EventKind::HintRemoved => 5.0,
        EventKind::Gap => 1.0,
        _ => 11.0,
    }
}

/// Returns the minimum distance between an event and the one that it causes.
fn min_width(event: &TimelineEvent, end: Option<&TimelineEvent>) -> f32 {
    match event.kind {
        EventKind::Request => labels::operation_width(event, end),
        EventKind::Fault => Font::TAG.width(&event.text) + 14.0,
        _ => 16.0,
    }
}

/// Returns the tracks (horizontal strips) in which an event has labels, and the width needed in
/// each.
fn label_widths(event: &TimelineEvent) -> Vec<(Track<'_>, f32)> {
    let contents = labels::contents_label(event);
    let label_width = Font::TAG.width(&event.label);
    let caption = (!event.label.is_empty()).then_some((Track::Caption, label_width + 12.0));
    let band_width =
        Font::STRONG.width(&contents) + Font::SMALL.width(&labels::rank_label(event)) + 26.0;
    let band = (Track::Band, band_width);

    match event.kind {
        EventKind::Stored => [band].into_iter().chain(caption).collect(),
        EventKind::Gap => vec![band],
        EventKind::Fault | EventKind::Healed => vec![(Track::Band, 0.0)],
        EventKind::Hinted | EventKind::HintRemoved => {
            vec![(Track::Hint(event.peer.as_deref()), Font::SMALL.width(&contents) + 14.0)]
        }
        _ if labels::is_vote(event) => vec![(Track::Band, label_width + 11.0)],
        EventKind::Sent | EventKind::Received => Vec::from_iter(caption),
        _ => Vec::new(),
    }
}
