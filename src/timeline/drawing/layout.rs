//! Decides where everything goes.
//!
//! Time runs to the right, spaced by events rather than by seconds: a write takes a millisecond,
//! and its hint may wait for minutes. Each event moves a small step, and further if the previous
//! label on its track needs the room.

use std::collections::{BTreeMap, BTreeSet};

use super::canvas::Font;
use super::labels;
use crate::{EventKind, Timeline, TimelineEvent};

pub(super) const LEFT: f32 = 64.0;
pub(super) const TOP: f32 = 42.0;
pub(super) const BAND_HEIGHT: f32 = 26.0;
pub(super) const HINT_HEIGHT: f32 = 16.0;
pub(super) const OPERATION_HEIGHT: f32 = 36.0;
const FAULT_HEIGHT: f32 = 20.0;
const WIDTH_MIN: f32 = 680.0;
/// A longer timeline shows routine messages only among its last events.
const DETAILED_EVENTS_MAX: usize = 160;
/// Earlier events only contribute the state at the left edge.
const DRAWN_EVENTS_MAX: usize = 500;

/// A horizontal strip of one node, on which labels must not overlap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Track<'a> {
    Band,
    Caption,
    Hint(Option<&'a str>),
}

#[derive(Default)]
pub(super) struct Geometry<'a> {
    /// The position of each event. A hidden event has that of its predecessor.
    pub(super) x: Vec<f32>,
    pub(super) is_drawn: Vec<bool>,
    /// The response of each request, the end of each fault, and the arrival of each message.
    pub(super) end: BTreeMap<usize, usize>,
    /// The events whose label is written above their band.
    pub(super) captions: BTreeSet<usize>,
    /// The vertical center of each request and fault.
    pub(super) lane_y: BTreeMap<usize, f32>,
    pub(super) band_y: BTreeMap<&'a str, f32>,
    /// By holder and target.
    pub(super) hint_y: BTreeMap<(&'a str, &'a str), f32>,
    pub(super) nodes_top: f32,
    pub(super) bottom: f32,
    pub(super) right: f32,
}

impl<'a> Geometry<'a> {
    pub(super) fn of(timeline: &'a Timeline) -> Self {
        let events = &timeline.events;
        let mut geometry = Self { is_drawn: choose_events(events), ..Self::default() };
        for (index, event) in events.iter().enumerate() {
            if !matches!(event.kind, EventKind::Lost | EventKind::Reply) {
                geometry.end.extend(event.follows.map(|cause| (cause, index)));
            }
        }
        geometry.place_columns(events);
        geometry.nodes_top =
            geometry.place_lanes(events, EventKind::Request, TOP).max(TOP + 44.0) + 8.0;
        let nodes_bottom = geometry.place_bands(timeline);
        geometry.bottom = geometry.place_lanes(events, EventKind::Fault, nodes_bottom);
        geometry
    }

    fn place_columns(&mut self, events: &'a [TimelineEvent]) {
        let mut x = LEFT;
        let mut free_from: BTreeMap<(Option<&str>, Track), f32> = BTreeMap::new();
        let mut last_sent = BTreeMap::new();
        for (index, event) in events.iter().enumerate() {
            if !self.is_drawn[index] {
                self.x.push(x);
                continue;
            }
            let node = event.node.as_deref();
            // The messages of one broadcast share a caption.
            if matches!(event.kind, EventKind::Request | EventKind::Response) {
                last_sent.remove(&node);
            }
            let is_repeated = event.kind == EventKind::Sent
                && last_sent.insert(node, &event.label) == Some(&event.label);
            let needs = if is_repeated { Vec::new() } else { room_needed(event) };
            let is_fault =
                |one: &TimelineEvent| matches!(one.kind, EventKind::Fault | EventKind::Healed);
            let previous = events[..index].last().filter(|previous| is_fault(previous));
            // One command can end a fault and begin another, with no healthy moment in between.
            if !(is_fault(event) && previous.is_some_and(|one| one.at_ms == event.at_ms)) {
                x += step(event);
            }
            if let Some(cause) = event.follows.filter(|cause| *cause < index) {
                x = x.max(self.x[cause] + least_width(&events[cause], Some(event)));
            }
            for (track, _) in &needs {
                x = x.max(free_from.get(&(node, *track)).copied().unwrap_or(x));
            }
            for (track, width) in needs {
                free_from.insert((node, track), x + width);
                self.captions.extend((track == Track::Caption).then_some(index));
            }
            if !self.end.contains_key(&index) {
                self.right = self.right.max(x + least_width(event, None) + 10.0);
            }
            self.x.push(x);
        }
        self.right =
            free_from.into_values().chain([x + 24.0, WIDTH_MIN]).fold(self.right, f32::max);
    }

    /// Returns the right end of a request or a fault.
    pub(super) fn end_x(&self, index: usize, event: &TimelineEvent) -> f32 {
        match self.end.get(&index) {
            Some(end) => self.x[*end],
            None if event.kind == EventKind::Fault => self.right,
            None => self.x[index] + least_width(event, None),
        }
    }

    /// Puts each request or fault into the first free lane, and returns the bottom of the lanes.
    fn place_lanes(&mut self, events: &[TimelineEvent], kind: EventKind, mut y: f32) -> f32 {
        let (height, margin) = match kind {
            EventKind::Fault => (FAULT_HEIGHT, 0.0),
            _ => (OPERATION_HEIGHT + 5.0, 16.0),
        };
        let mut lanes: Vec<(f32, Vec<usize>)> = Vec::new();
        for (index, event) in events.iter().enumerate().filter(|(_, event)| event.kind == kind) {
            let end = self.end_x(index, event);
            if end <= LEFT || kind == EventKind::Request && !self.is_drawn[index] {
                continue;
            }
            match lanes.iter_mut().find(|(used_to, _)| *used_to + margin <= self.x[index]) {
                Some((used_to, members)) => {
                    *used_to = end;
                    members.push(index);
                }
                None => lanes.push((end, vec![index])),
            }
        }
        for (_, members) in lanes {
            if members
                .iter()
                .filter_map(|index| self.end.get(index))
                .any(|end| events[*end].note.is_some())
            {
                y += 16.0;
            }
            self.lane_y.extend(members.into_iter().map(|index| (index, y + height / 2.0)));
            y += height;
        }
        y
    }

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
            // The hints of a fallback hang directly from its line.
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

fn choose_events(events: &[TimelineEvent]) -> Vec<bool> {
    use EventKind::{Lost, Received, Reply, Request, Sent};
    let recent = events.len().saturating_sub(DETAILED_EVENTS_MAX);
    let starts_detail = |index: &usize| *index == 0 || events[*index].kind == Request;
    let detailed_from = (recent..events.len()).find(starts_detail).unwrap_or(recent);
    let mut is_drawn = vec![false; events.len()];
    let wanted = events.iter().enumerate().rev().filter(|(index, event)| {
        let is_message = matches!(event.kind, Sent | Received | Reply | Lost);
        *index >= detailed_from || !is_message || event.failed || labels::is_repair(event)
    });
    wanted.take(DRAWN_EVENTS_MAX).for_each(|(index, _)| is_drawn[index] = true);
    is_drawn
}

/// Returns the distance from the previous event.
fn step(event: &TimelineEvent) -> f32 {
    match event.kind {
        EventKind::Request => 26.0,
        EventKind::Fault | EventKind::Healed => 14.0,
        EventKind::Sent if labels::is_repair(event) => 12.0,
        EventKind::Sent | EventKind::HintRemoved => 5.0,
        EventKind::Gap => 1.0,
        _ => 11.0,
    }
}

/// Returns the least distance between an event and the one that follows from it.
fn least_width(event: &TimelineEvent, end: Option<&TimelineEvent>) -> f32 {
    match event.kind {
        EventKind::Request => labels::operation_width(event, end),
        EventKind::Fault => Font::TAG.width(&event.text) + 14.0,
        _ => 16.0,
    }
}

fn room_needed(event: &TimelineEvent) -> Vec<(Track<'_>, f32)> {
    let contents = labels::contents(event);
    let label_width = Font::TAG.width(&event.label);
    let caption = (!event.label.is_empty()).then_some((Track::Caption, label_width + 12.0));
    let band = (
        Track::Band,
        Font::STRONG.width(&contents) + Font::SMALL.width(&labels::rank(event)) + 26.0,
    );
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
