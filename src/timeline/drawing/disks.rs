//! Draws the state of each node over time: its record, its hints and its faults.

use super::canvas::{Area, Depth, Font, Paint, Stroke};
use super::layout::{BAND_HEIGHT, HINT_HEIGHT, LEFT};
use super::{Figure, labels};
use crate::{EventKind, TimelineEvent};

/// A long band repeats its label at this distance, so that scrolling never hides it.
const LABEL_INTERVAL: f32 = 640.0;

impl<'a> Figure<'a> {
    /// Returns each event that changes some state, with the area up to the next one.
    fn segments(
        &self,
        y: f32,
        height: f32,
        changes: impl Fn(&TimelineEvent) -> bool,
    ) -> Vec<(&'a TimelineEvent, Area)> {
        let mut right = self.geometry.right;
        let mut segments = Vec::new();
        for (event, &left) in self.events.iter().zip(&self.geometry.x).rev() {
            if left < right && changes(event) {
                segments.push((event, Area { left, right, y, height }));
                right = left - 1.5;
            }
        }
        segments
    }

    pub(super) fn bands(&mut self) {
        for (&node, &y) in &self.geometry.band_y {
            self.canvas.line(
                Depth::Shading,
                (LEFT, y),
                (self.geometry.right, y),
                Stroke::solid(Paint::FAINT, 2.0),
            );
            let is_here = |event: &TimelineEvent| event.node.as_deref().is_none_or(|at| at == node);
            let changes = |event: &TimelineEvent| {
                is_here(event) && matches!(event.kind, EventKind::Stored | EventKind::Gap)
            };
            let has_votes =
                self.events.iter().any(|event| is_here(event) && labels::is_vote(event));
            for (event, area) in self.segments(y, BAND_HEIGHT, changes) {
                self.band(event, area, !has_votes);
            }
        }
    }

    fn band(&mut self, event: &TimelineEvent, area: Area, repeats_label: bool) {
        let (background, paint, font) = match event.kind {
            EventKind::Gap => (Paint::PAPER, Paint::MUTED, Font::PLAIN),
            _ if event.version.is_none() => return,
            _ if event.tombstone => (Paint::FAINT, Paint::INK, Font::PLAIN),
            _ => (self.palette.paint(event), Paint::ON_VALUE, Font::STRONG),
        };
        self.canvas.fill(Depth::Bands, area, background);
        if event.kind == EventKind::Gap {
            self.canvas.outline(Depth::Bands, area, Stroke::dashed(Paint::MUTED));
        }
        let text = labels::contents(event);
        let rank = labels::rank(event);
        let mut x = area.left + 7.0;
        while x + font.width(&text) + Font::SMALL.width(&rank) + 6.0 < area.right {
            self.canvas.label(
                (x + font.width(&text) + 4.0, area.y + 0.7),
                &rank,
                Font::SMALL,
                paint,
                background,
            );
            self.canvas.label((x, area.y), &text, font, paint, background);
            x += if repeats_label { LABEL_INTERVAL } else { f32::INFINITY };
        }
    }

    pub(super) fn hints(&mut self) {
        for (&(node, target), &y) in &self.geometry.hint_y {
            let changes = |event: &TimelineEvent| {
                let is_hint = matches!(event.kind, EventKind::Hinted | EventKind::HintRemoved);
                event.node.as_deref() == Some(node)
                    && (is_hint && event.peer.as_deref() == Some(target)
                        || event.kind == EventKind::Gap)
            };
            for (event, area) in self.segments(y, HINT_HEIGHT, changes) {
                if event.kind == EventKind::Hinted {
                    let paint = self.palette.paint(event);
                    self.canvas.fill(Depth::Bands, area, paint);
                    self.canvas.outline(Depth::Bands, area, Stroke::solid(Paint::REPAIR, 1.0));
                    self.canvas.label(
                        (area.left + 6.0, y),
                        &labels::contents(event),
                        Font::SMALL,
                        Paint::ON_VALUE,
                        paint,
                    );
                }
            }
        }
    }

    /// Shades the time of a fault, and frames the node that suffers it.
    pub(super) fn fault(&mut self, index: usize) {
        let event = &self.events[index];
        let Some(&y) = self.geometry.lane_y.get(&index) else { return };
        let bar = Area {
            left: self.geometry.x[index],
            right: self.geometry.end_x(index, event),
            y,
            height: 18.0,
        };
        let node = Area { y: self.band_y(&event.node), height: BAND_HEIGHT + 6.0, ..bar };
        // Concurrent faults share one shading, which would otherwise grow dark.
        let height = self.geometry.bottom - self.geometry.nodes_top;
        let left = bar.left.max(self.shaded_to);
        let column = Area { left, y: self.geometry.nodes_top + height / 2.0, height, ..bar };
        self.shaded_to = self.shaded_to.max(bar.right);
        self.canvas.tint(Depth::Shading, column, Paint::ALERT, 0.06);
        self.canvas.tint(Depth::Shading, bar, Paint::ALERT, 0.08);
        self.canvas.outline(Depth::Bands, node, Stroke::dashed(Paint::ALERT));
        self.canvas.text(Depth::Labels, (bar.left + 7.0, y), &event.text, Font::TAG, Paint::ALERT);
    }
}
