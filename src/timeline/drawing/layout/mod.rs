//! Computes the position of everything in the diagram.

mod columns;

use std::collections::{BTreeMap, BTreeSet};

use super::canvas::Font;
use super::labels::BoxText;
use crate::{EventKind, Story, Timeline, TimelineEvent};

pub(super) const LEFT_MARGIN: f32 = 64.0;
pub(super) const TOP_MARGIN: f32 = 42.0;
pub(super) const BAND_HEIGHT: f32 = 26.0;
pub(super) const HINT_HEIGHT: f32 = 16.0;
const FAULT_HEIGHT: f32 = 20.0;
/// An operation that takes at least this long shows its duration.
const SLOW_OPERATION_MS: u64 = 1000;

/// A row of requests or faults that do not overlap in time.
struct DiagramLane {
    right: f32,
    events: Vec<usize>,
}

/// The layout of a diagram. Events are identified by their position in the story.
#[derive(Default)]
pub(super) struct Geometry<'a> {
    /// The horizontal position of each event.
    pub(super) event_x: Vec<f32>,
    /// The horizontal position of each stretch of time that the story skips.
    pub(super) break_x: Vec<f32>,
    /// Maps each stored record that reaches its deadline to the position of that deadline.
    pub(super) deadline_x: BTreeMap<usize, f32>,
    /// Whether the node of each event has a band at that time, rather than a thin line.
    pub(super) is_on_band: Vec<bool>,
    /// The text of each request's box.
    pub(super) boxes: BTreeMap<usize, BoxText>,
    /// Maps each request to its response, each fault to its end, and each message to its arrival.
    pub(super) end_by_start: BTreeMap<usize, usize>,
    /// The events whose label is drawn above their node's band.
    pub(super) captioned_events: BTreeSet<usize>,
    /// The vertical center of each request and fault.
    pub(super) lane_y: BTreeMap<usize, f32>,
    pub(super) band_y: BTreeMap<&'a str, f32>,
    /// The vertical center of each hint stripe, keyed by the hint's holder and target.
    pub(super) hint_y: BTreeMap<(&'a str, &'a str), f32>,
    pub(super) has_concurrent_requests: bool,
    pub(super) nodes_top: f32,
    pub(super) nodes_bottom: f32,
    pub(super) bottom: f32,
    pub(super) right: f32,
}

impl<'a> Geometry<'a> {
    pub(super) fn from_story(story: &'a Story) -> Self {
        let timeline = &story.timeline;
        let events = &timeline.events;
        let mut geometry = Self { is_on_band: find_bands(events), ..Self::default() };
        for (index, event) in events.iter().enumerate() {
            if !matches!(event.kind, EventKind::Lost | EventKind::Reply)
                && let Some(cause) = event.follows
            {
                geometry.end_by_start.insert(cause, index);
            }
        }

        geometry.fill_boxes(story);
        columns::place(story, &mut geometry);
        let clients_bottom = geometry.place_lanes(events, EventKind::Request, TOP_MARGIN);
        geometry.nodes_top = clients_bottom.max(TOP_MARGIN + 44.0) + 8.0;
        geometry.nodes_bottom = geometry.place_bands(timeline);
        geometry.bottom = geometry.place_lanes(events, EventKind::Fault, geometry.nodes_bottom);
        geometry
    }

    pub(super) fn width(&self) -> f32 {
        self.right + 16.0
    }

    fn fill_boxes(&mut self, story: &Story) {
        // If a node was slowed down, the reader wants to compare the durations of all operations.
        let events = &story.timeline.events;
        let has_slow_node = events
            .iter()
            .any(|event| event.kind == EventKind::Fault && event.label.starts_with("slow"));
        let duration_min_ms = if has_slow_node { 0 } else { SLOW_OPERATION_MS };

        for (index, (event, &source)) in events.iter().zip(&story.sources).enumerate() {
            if event.kind == EventKind::Request {
                let response = self.end_by_start.get(&index).map(|end| &events[*end]);
                self.boxes.insert(index, BoxText::new(event, response, source, duration_min_ms));
            }
        }
    }

    /// Returns the minimum distance between an event and the one that it causes.
    fn min_width(&self, index: usize, event: &TimelineEvent) -> f32 {
        match event.kind {
            EventKind::Request => self.boxes[&index].width,
            EventKind::Fault => Font::TAG.width(&event.text) + 14.0,
            _ => 16.0,
        }
    }

    /// Returns the right end of a request or a fault.
    pub(super) fn end_x(&self, index: usize, event: &TimelineEvent) -> f32 {
        match self.end_by_start.get(&index) {
            Some(end) => self.event_x[*end],
            None if event.kind == EventKind::Fault => self.right,
            None => self.event_x[index] + self.min_width(index, event),
        }
    }

    /// Puts each request or fault into a free lane, and returns the bottom of the lanes.
    fn place_lanes(&mut self, events: &[TimelineEvent], kind: EventKind, mut y: f32) -> f32 {
        let margin = if kind == EventKind::Fault { 0.0 } else { 18.0 };

        let mut lanes: Vec<DiagramLane> = Vec::new();
        for (index, event) in events.iter().enumerate().filter(|(_, event)| event.kind == kind) {
            let right = self.end_x(index, event);

            // A client that keeps sending the same request should stay in its lane.
            let ends_differently = |lane: &&mut DiagramLane| {
                let last = lane.events.last().map(|last| &events[*last]);
                last.is_none_or(|last| last.node != event.node || last.label != event.label)
            };
            let free_lanes =
                lanes.iter_mut().filter(|lane| lane.right + margin <= self.event_x[index]);
            match free_lanes.min_by_key(ends_differently) {
                Some(lane) => {
                    lane.right = right;
                    lane.events.push(index);
                }
                None => lanes.push(DiagramLane { right, events: vec![index] }),
            }
        }

        self.has_concurrent_requests |= kind == EventKind::Request && lanes.len() > 1;
        for lane in lanes {
            if lane
                .events
                .iter()
                .any(|index| self.boxes.get(index).is_some_and(|text| text.has_tag))
            {
                y += 17.0;
            }

            let top = y;
            for index in lane.events {
                let height =
                    self.boxes.get(&index).map_or(FAULT_HEIGHT, |text| text.height() + 8.0);
                self.lane_y.insert(index, top + height / 2.0);
                y = y.max(top + height);
            }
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

/// Returns whether the node of each event has a band, which stands for a record or a gap.
fn find_bands(events: &[TimelineEvent]) -> Vec<bool> {
    let mut has_band = BTreeMap::new();
    let mut is_on_band = Vec::new();
    for event in events {
        if event.changes_record() {
            // A gap without a node applies to all of them.
            if event.node.is_none() {
                has_band.clear();
            }
            has_band.insert(&event.node, event.kind == EventKind::Gap || event.version.is_some());
        }
        is_on_band.push(has_band.get(&event.node).or(has_band.get(&None)) == Some(&true));
    }
    is_on_band
}
