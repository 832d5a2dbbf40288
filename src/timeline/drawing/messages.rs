//! Draws the messages between nodes.

use super::Figure;
use super::canvas::{Area, Font, Layer, Paint, Point, Stroke};
use super::layout::BAND_HEIGHT;
use super::legend::{MESSAGE_STROKE, REPAIR_STROKE, REPLY_STROKE, Symbol};
use crate::{Cause, EventKind, MessageKind, TimelineEvent};

impl Figure<'_> {
    /// Returns where an arrow attaches to an event: on the top or bottom edge of the node's band,
    /// whichever is closer to `toward_y`.
    pub(super) fn anchor(&self, index: usize, toward_y: f32) -> Point {
        let event = &self.events[index];
        let y = self.band_y(&event.node);

        let is_on_band = self.geometry.is_on_band[index] || event.is_vote();
        let offset = if is_on_band { BAND_HEIGHT / 2.0 } else { 2.0 };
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
            (EventKind::Lost, cause) => self.draw_lost_message(event, cause.unwrap_or(index)),
            (_, Some(cause)) if self.events[cause].node != event.node => {
                let (symbol, stroke) = match event.kind {
                    EventKind::Reply => (Symbol::Reply, REPLY_STROKE),
                    _ if event.message == Some(MessageKind::Verdict) => {
                        (Symbol::Reply, REPLY_STROKE)
                    }
                    _ if self.events[cause].is_repair() => (Symbol::Repair, REPAIR_STROKE),
                    _ => (Symbol::Message, MESSAGE_STROKE),
                };
                let from = self.anchor(cause, y);
                self.canvas.arrow(from, self.anchor(index, from.1), stroke);
                self.symbols.insert(symbol);
            }
            // The node pulled this record from its peer, so there is no `Sent` event to start from.
            (_, None) if event.cause == Some(Cause::AntiEntropy) && event.peer.is_some() => {
                let peer_y = self.band_y(&event.peer);
                let from = (x - 8.0, peer_y + (BAND_HEIGHT / 2.0).copysign(y - peer_y));
                self.canvas.arrow(from, self.anchor(index, peer_y), REPAIR_STROKE);
                self.symbols.insert(Symbol::Repair);
            }
            _ => {}
        }
    }

    fn draw_event_label(&mut self, index: usize) {
        let event = &self.events[index];
        let x = self.geometry.event_x[index];
        let y = self.band_y(&event.node);

        if event.is_vote() {
            let vote = match event.message {
                _ if event.failed => Symbol::Rejection,
                Some(MessageKind::Accept) => Symbol::Acceptance,
                _ => Symbol::Promise,
            };
            self.draw_badge((x, y), &event.label, vote);
            self.symbols.insert(vote);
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
        self.symbols.insert(Symbol::Loss);
    }

    pub(super) fn draw_badge(&mut self, (x, y): Point, text: &str, vote: Symbol) {
        let half = Font::TAG.width(text) / 2.0;
        let area = Area { left: x - half - 3.5, right: x + half + 3.5, y, height: 17.0 };
        let paint = if vote == Symbol::Rejection { Paint::ALERT } else { Paint::FOREGROUND };
        let (background, ink) = if vote == Symbol::Acceptance {
            (paint, Paint::BACKGROUND)
        } else {
            (Paint::BACKGROUND, paint)
        };

        self.canvas.fill(Layer::Labels, area, background);
        self.canvas.outline(Layer::Labels, area, Stroke::solid(paint, 1.0));
        self.canvas.text(Layer::Labels, (x - half, y), text, Font::TAG, ink);
    }
}
