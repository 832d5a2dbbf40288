//! Draws the state of each node over time: its record, its hints and its faults.

use super::canvas::{Area, Font, Layer, Paint, Point, Stroke};
use super::layout::{BAND_HEIGHT, HINT_HEIGHT, LEFT_MARGIN};
use super::legend::Symbol;
use super::{Figure, labels};
use crate::{EventKind, TimelineEvent};

/// The distance in pixels between repetitions of a stored value's label. Repeating the label keeps
/// it in view when the user scrolls a wide diagram.
const LABEL_INTERVAL: f32 = 640.0;

impl Figure<'_> {
    /// Divides a horizontal row of the diagram into segments, each starting at an event that
    /// matches `is_change`. Returns the index of each such event, and the area of its segment.
    fn segments(
        &self,
        y: f32,
        height: f32,
        is_change: impl Fn(&TimelineEvent) -> bool,
    ) -> Vec<(usize, Area)> {
        let mut right = self.geometry.right;
        let mut segments = Vec::new();
        for (index, &left) in self.geometry.event_x.iter().enumerate().rev() {
            if left < right && is_change(&self.events[index]) {
                segments.push((index, Area { left, right, y, height }));
                right = left - 1.5;
            }
        }
        segments
    }

    pub(super) fn draw_bands(&mut self) {
        for (&node, &y) in &self.geometry.band_y {
            let affects_node =
                |event: &TimelineEvent| event.node.as_deref().is_none_or(|name| name == node);
            let is_change = |event: &TimelineEvent| affects_node(event) && event.changes_record();
            let segments = self.segments(y, BAND_HEIGHT, is_change);
            self.draw_baseline(y, &segments);

            let has_votes = self.events.iter().any(|event| affects_node(event) && event.is_vote());
            for (index, mut area) in segments {
                let event = &self.events[index];
                if let Some(&deadline) = self.geometry.deadline_x.get(&index) {
                    self.draw_expired_band(event, Area { left: deadline, ..area });
                    area.right = deadline;
                }
                self.draw_band(event, area, !has_votes);
            }
        }
    }

    /// Draws a node's thin line, except where the node has left. `segments` run from right to left.
    fn draw_baseline(&mut self, y: f32, segments: &[(usize, Area)]) {
        let stroke = Stroke::solid(Paint::FAINT, 2.0);
        let mut right = self.geometry.right;
        for (index, area) in segments {
            if self.events[*index].kind == EventKind::Left {
                self.canvas.line(Layer::Shading, (area.right, y), (right, y), stroke);
                right = area.left;
            }
        }
        self.canvas.line(Layer::Shading, (LEFT_MARGIN, y), (right, y), stroke);
    }

    /// Draws the time during which a value is still on the disk, but has passed its deadline.
    fn draw_expired_band(&mut self, event: &TimelineEvent, area: Area) {
        self.canvas.fill(Layer::Bands, area, Paint::BACKGROUND);
        self.canvas.tint(Layer::Bands, area, self.palette.paint(event), 0.3);
        self.draw_deadline((area.left, area.y), BAND_HEIGHT + 6.0);
        self.symbols.insert(Symbol::Deadline);

        let x = area.left + 7.0;
        if x + Font::PLAIN.width(labels::EXPIRED) < area.right {
            self.canvas.text(
                Layer::Labels,
                (x, area.y),
                labels::EXPIRED,
                Font::PLAIN,
                Paint::FOREGROUND,
            );
        }
    }

    pub(super) fn draw_deadline(&mut self, (x, y): Point, height: f32) {
        let stroke = Stroke::solid(Paint::FOREGROUND, 2.5);
        self.canvas.line(Layer::Labels, (x, y - height / 2.0), (x, y + height / 2.0), stroke);
    }

    /// Draws one record. If the band `is_free` of votes, it has space for more than a single label.
    fn draw_band(&mut self, event: &TimelineEvent, area: Area, is_free: bool) {
        let (background, paint, font) = match event.kind {
            EventKind::Gap => (Paint::BACKGROUND, Paint::MUTED, Font::PLAIN),
            EventKind::Left => {
                let position = (area.left + 7.0, area.y);
                self.canvas.text(Layer::Labels, position, &event.label, Font::PLAIN, Paint::MUTED);
                return;
            }
            _ if event.version.is_none() => return,
            _ if event.tombstone => (Paint::FAINT, Paint::FOREGROUND, Font::PLAIN),
            _ => (self.palette.paint(event), Paint::VALUE_TEXT, Font::STRONG),
        };

        self.canvas.fill(Layer::Bands, area, background);
        if event.kind == EventKind::Gap {
            self.canvas.outline(Layer::Bands, area, Stroke::dashed(Paint::MUTED));
        } else {
            self.symbols.insert(Symbol::Band);
        }

        let text = labels::contents_label(event);
        let text_width = labels::split_width(&text, font);
        let rank = labels::rank_label(event);
        let mut x = area.left + 7.0;
        if is_free && let Some(lifetime) = labels::lifetime_label(event) {
            let left = x + text_width + Font::SMALL.width(&rank) + 12.0;
            if left + Font::SMALL.width(&lifetime) + 4.0 < area.right {
                self.canvas.label((left, area.y + 0.7), &lifetime, Font::SMALL, paint, background);
            }
        }

        while x + text_width + Font::SMALL.width(&rank) + 6.0 < area.right {
            let rank_position = (x + text_width + 4.0, area.y + 0.7);
            self.canvas.label(rank_position, &rank, Font::SMALL, paint, background);
            if let [first, second] = labels::split_long(&text)[..] {
                let patch = Area { left: x - 2.0, right: x + text_width + 2.0, ..area };
                self.canvas.tint(Layer::Labels, patch, background, 0.9);
                self.canvas.text(Layer::Labels, (x, area.y - 6.5), first, Font::TAG, paint);
                self.canvas.text(Layer::Labels, (x, area.y + 5.5), second, Font::TAG, paint);
            } else {
                self.canvas.label((x, area.y), &text, font, paint, background);
            }
            if !is_free {
                break;
            }
            x += LABEL_INTERVAL;
        }
    }

    pub(super) fn draw_hints(&mut self) {
        for (&(node, target), &y) in &self.geometry.hint_y {
            let is_change = |event: &TimelineEvent| {
                let is_hint = matches!(event.kind, EventKind::Hinted | EventKind::HintRemoved)
                    && event.peer.as_deref() == Some(target);
                let ends_all_hints = matches!(event.kind, EventKind::Gap | EventKind::Left);
                event.node.as_deref() == Some(node) && (is_hint || ends_all_hints)
            };

            for (index, area) in self.segments(y, HINT_HEIGHT, is_change) {
                let event = &self.events[index];
                if event.kind == EventKind::Hinted {
                    self.draw_hint(event, area);
                }
            }
        }
    }

    fn draw_hint(&mut self, event: &TimelineEvent, area: Area) {
        let paint = self.palette.paint(event);
        self.canvas.fill(Layer::Bands, area, paint);
        self.canvas.outline(Layer::Bands, area, Stroke::solid(Paint::REPAIR, 1.0));

        let text = labels::contents_label(event);
        self.canvas.label((area.left + 6.0, area.y), &text, Font::SMALL, Paint::VALUE_TEXT, paint);
    }

    /// Cuts through the bands wherever the story skips changes.
    pub(super) fn draw_breaks(&mut self) {
        for &x in &self.geometry.break_x {
            self.canvas.tear(x, self.geometry.nodes_top + 6.0, self.geometry.nodes_bottom - 4.0);
            self.symbols.insert(Symbol::Break);
        }
    }

    /// Shades the duration of a fault, and outlines the affected node.
    pub(super) fn draw_fault(&mut self, index: usize) {
        let event = &self.events[index];
        let Some(&y) = self.geometry.lane_y.get(&index) else { return };
        let bar = Area {
            left: self.geometry.event_x[index],
            right: self.geometry.end_x(index, event),
            y,
            height: 18.0,
        };
        let node = Area { y: self.band_y(&event.node), height: BAND_HEIGHT + 6.0, ..bar };

        // Skip the area that earlier faults have already shaded, so that overlaps do not look
        // darker.
        let height = self.geometry.bottom - self.geometry.nodes_top;
        let left = bar.left.max(self.shading_right_edge);
        let column = Area { left, y: self.geometry.nodes_top + height / 2.0, height, ..bar };
        self.shading_right_edge = self.shading_right_edge.max(bar.right);

        self.canvas.tint(Layer::Shading, column, Paint::ALERT, 0.06);
        self.canvas.tint(Layer::Shading, bar, Paint::ALERT, 0.08);
        self.canvas.outline(Layer::Bands, node, Stroke::dashed(Paint::ALERT));
        self.canvas.text(Layer::Labels, (bar.left + 7.0, y), &event.text, Font::TAG, Paint::ALERT);
    }
}
