//! Draws client operations and the messages between nodes.

use super::canvas::{Area, Font, Layer, Paint, Point, Stroke};
use super::layout::{BAND_HEIGHT, OPERATION_HEIGHT};
use super::{Figure, labels};
use crate::{Anomaly, Cause, EventKind, MessageKind, TimelineEvent};

const CLIENT_STROKE: Stroke = Stroke::solid(Paint::FOREGROUND, 1.3);
pub(super) const MESSAGE_STROKE: Stroke = Stroke::solid(Paint::MUTED, 1.1);
pub(super) const REPLY_STROKE: Stroke = Stroke::dashed(Paint::MUTED);
pub(super) const REPAIR_STROKE: Stroke = Stroke::solid(Paint::REPAIR, 2.0);

impl Figure<'_> {
    /// Draws a box that spans from a request to its response, with arrows to and from the node.
    pub(super) fn draw_operation(&mut self, index: usize) {
        let Some(&y) = self.geometry.lane_y.get(&index) else { return };
        let request = &self.events[index];
        let response = self.geometry.end_by_start.get(&index).map(|end| &self.events[*end]);
        let start = self.geometry.event_x[index];
        let end = self.geometry.end_x(index, request);

        let box_bottom = y + OPERATION_HEIGHT / 2.0;
        let (_, band_top) = self.anchor(index, y);
        self.canvas.arrow((start, box_bottom), (start, band_top), CLIENT_STROKE);
        let (_, band_top) =
            self.anchor(*self.geometry.end_by_start.get(&index).unwrap_or(&index), y);
        match response {
            Some(response) if response.failed => {
                self.canvas.draw_line_with_cross((end, band_top), (end, box_bottom + 12.0))
            }
            Some(_) => self.canvas.arrow((end, band_top), (end, box_bottom), CLIENT_STROKE),
            None => {}
        }

        // Fill a successful operation's box with the color of its value. Failed and unanswered
        // operations get only an outline.
        let area = Area { left: start - 7.0, right: end + 7.0, y, height: OPERATION_HEIGHT };
        let success = response.filter(|response| matches!(response.status, Some(..400 | 404)));
        let paint = if success.is_some() { Paint::VALUE_TEXT } else { Paint::FOREGROUND };
        let background = success.map_or(Paint::BACKGROUND, |response| self.palette.paint(response));
        self.canvas.fill(Layer::Labels, area, background);
        if success.is_none() {
            let stroke = if response.is_some() { MESSAGE_STROKE } else { REPLY_STROKE };
            self.canvas.outline(Layer::Labels, area, stroke);
        }

        let title = labels::label(request);
        let level = labels::level_label(request, response);
        let result = labels::result_label(response);
        let result_x = end - Font::TAG.width(&result);
        self.canvas.text(Layer::Labels, (start, y - 7.0), &title, Font::STRONG, paint);
        self.canvas.text(Layer::Labels, (start, y + 8.5), level, Font::SMALL, paint);
        self.canvas.text(Layer::Labels, (result_x, y + 8.5), &result, Font::TAG, paint);

        if let Some(response) = response {
            self.highlight_remark(response, area);
        }
    }

    /// If the response has a note, highlights its box and adds a reference to the footnote.
    fn highlight_remark(&mut self, response: &TimelineEvent, area: Area) {
        let Some(remark) = response.remark() else { return };
        let paint = if response.anomaly.is_some() { Paint::ALERT } else { Paint::FOREGROUND };

        let number = match self.notes.iter().position(|(note, _)| *note == remark) {
            Some(index) => index + 1,
            None => {
                self.notes.push((remark, paint));
                self.notes.len()
            }
        };

        let tag = format!("{} ({number})", response.anomaly.map_or("lost update?", Anomaly::name));
        self.canvas.outline(Layer::Labels, area, Stroke::solid(paint, 2.2));
        let above = (area.left + 2.0, area.y - OPERATION_HEIGHT / 2.0 - 9.0);
        self.canvas.label(above, &tag, Font::TAG, paint, Paint::BACKGROUND);
    }

    /// Returns where an arrow attaches to an event: on the top or bottom edge of the node's band,
    /// whichever is closer to `toward_y`.
    fn anchor(&self, index: usize, toward_y: f32) -> Point {
        let node = &self.events[index].node;
        let y = self.band_y(node);

        let changes_disk = |event: &&TimelineEvent| {
            matches!(event.kind, EventKind::Stored | EventKind::Gap)
                && (event.node == *node || event.node.is_none())
        };
        let state = self.events[..=index].iter().rfind(changes_disk);
        let has_band =
            state.is_some_and(|state| state.kind == EventKind::Gap || state.version.is_some());

        let offset =
            if has_band || labels::is_vote(&self.events[index]) { BAND_HEIGHT / 2.0 } else { 2.0 };
        (self.geometry.event_x[index], y + offset.copysign(toward_y - y))
    }

    /// Draws the arrow that ends at an event, and the event's label.
    pub(super) fn draw_message(&mut self, index: usize) {
        self.draw_incoming_arrow(index);
        self.draw_event_label(index);
    }

    fn draw_incoming_arrow(&mut self, index: usize) {
        let event = &self.events[index];
        let x = self.geometry.event_x[index];
        let y = self.band_y(&event.node);

        match (event.kind, event.follows) {
            (EventKind::Response | EventKind::Healed, _) => {}
            (_, Some(cause)) if !self.geometry.is_drawn[cause] => {}
            (EventKind::Lost, cause) => self.draw_lost_message(event, cause.unwrap_or(index)),
            (_, Some(cause)) if self.events[cause].node != event.node => {
                let stroke = match event.kind {
                    EventKind::Reply => REPLY_STROKE,
                    _ if event.message == Some(MessageKind::Verdict) => REPLY_STROKE,
                    _ if labels::is_repair(&self.events[cause]) => REPAIR_STROKE,
                    _ => MESSAGE_STROKE,
                };
                let from = self.anchor(cause, y);
                self.canvas.arrow(from, self.anchor(index, from.1), stroke);
            }
            // The node pulled this record from its peer, so there is no `Sent` event to start from.
            (_, None) if event.cause == Some(Cause::AntiEntropy) && event.peer.is_some() => {
                let peer_y = self.band_y(&event.peer);
                let from = (x - 8.0, peer_y + (BAND_HEIGHT / 2.0).copysign(y - peer_y));
                self.canvas.arrow(from, self.anchor(index, peer_y), REPAIR_STROKE);
            }
            _ => {}
        }
    }

    fn draw_event_label(&mut self, index: usize) {
        let event = &self.events[index];
        let x = self.geometry.event_x[index];
        let y = self.band_y(&event.node);

        if labels::is_vote(event) {
            let is_accepted = event.message == Some(MessageKind::Accept) && !event.failed;
            self.draw_badge((x, y), &event.label, is_accepted, event.failed);
        } else if self.geometry.captioned_events.contains(&index) {
            let (font, paint) = match event.kind {
                EventKind::Stored => (Font::TAG, Paint::REPAIR),
                EventKind::Received => (Font::TAG, Paint::ALERT),
                _ => (Font::SMALL, Paint::FOREGROUND),
            };
            let position = (x + 7.0, y - BAND_HEIGHT / 2.0 - 9.0);
            self.canvas.label(position, &event.label, font, paint, Paint::BACKGROUND);
        }
    }

    /// Draws a lost message or reply at the last point that it is known to have reached.
    fn draw_lost_message(&mut self, event: &TimelineEvent, last_seen: usize) {
        if self.geometry.end_by_start.contains_key(&last_seen) {
            // The message was merely late, and its arrival is drawn as a normal arrow.
            return;
        }

        let is_reply = self.events[last_seen].node != event.node;
        let target_y = self.band_y(if is_reply { &event.node } else { &event.peer });
        let from = self.anchor(last_seen, target_y);
        let short_of_target = target_y - (BAND_HEIGHT / 2.0 + 12.0).copysign(target_y - from.1);
        self.canvas.draw_line_with_cross(from, (from.0 + 7.0, short_of_target));
    }

    pub(super) fn draw_badge(
        &mut self,
        (x, y): Point,
        text: &str,
        is_filled: bool,
        is_rejection: bool,
    ) {
        let half = Font::TAG.width(text) / 2.0;
        let area = Area { left: x - half - 3.5, right: x + half + 3.5, y, height: 17.0 };
        let paint = if is_rejection { Paint::ALERT } else { Paint::FOREGROUND };
        let (background, ink) =
            if is_filled { (paint, Paint::BACKGROUND) } else { (Paint::BACKGROUND, paint) };

        self.canvas.fill(Layer::Labels, area, background);
        self.canvas.outline(Layer::Labels, area, Stroke::solid(paint, 1.0));
        self.canvas.text(Layer::Labels, (x - half, y), text, Font::TAG, ink);
    }
}
