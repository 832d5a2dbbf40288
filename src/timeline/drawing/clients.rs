//! Draws client operations.

use super::Figure;
use super::canvas::{Area, Font, Layer, Paint, Stroke};
use super::labels::{self, BOX_LINE_HEIGHT};
use super::legend::{MESSAGE_STROKE, REPLY_STROKE, Symbol};
use crate::TimelineEvent;

const CLIENT_STROKE: Stroke = Stroke::solid(Paint::FOREGROUND, 1.3);
/// How far a box extends beyond its request and its response.
const BOX_PADDING: f32 = 7.0;

impl Figure<'_> {
    /// Draws a box that spans from a request to its response, with arrows to and from the node.
    pub(super) fn draw_operation(&mut self, index: usize) {
        let Some(&y) = self.geometry.lane_y.get(&index) else { return };
        let request = &self.events[index];
        let response = self.geometry.end_by_start.get(&index).map(|end| &self.events[*end]);
        let area = Area {
            left: self.geometry.event_x[index] - BOX_PADDING,
            right: self.geometry.end_x(index, request) + BOX_PADDING,
            y,
            height: self.geometry.boxes[&index].height(),
        };
        self.draw_client_arrows(index, y + area.height / 2.0);
        if let Some(caption) = &request.detail {
            let x = area.left - labels::request_caption_width(request);
            self.canvas.text(Layer::Labels, (x, y), caption, Font::TAG, Paint::FOREGROUND);
        }
        if self.story.sources[index].count > 1 {
            self.symbols.insert(Symbol::Repetition);
            self.draw_stack_behind(area);
        }

        // Fill a successful operation's box with the color of its value. Failed and unanswered
        // operations get only an outline.
        if let Some(success) = response.filter(|event| matches!(event.status, Some(..400 | 404))) {
            self.canvas.fill(Layer::Labels, area, self.palette.paint(success));
            self.draw_box_text(index, area, Paint::VALUE_TEXT);
        } else {
            let stroke = if response.is_some() { MESSAGE_STROKE } else { REPLY_STROKE };
            self.canvas.fill(Layer::Labels, area, Paint::BACKGROUND);
            self.canvas.outline(Layer::Labels, area, stroke);
            self.draw_box_text(index, area, Paint::FOREGROUND);
        }

        if let Some(event) = labels::remarked_event(request, response) {
            self.highlight_remark(event, area);
        }
    }

    fn draw_client_arrows(&mut self, request: usize, box_bottom: f32) {
        let (x, band_top) = self.anchor(request, box_bottom);
        self.canvas.arrow((x, box_bottom), (x, band_top), CLIENT_STROKE);

        let Some(&response) = self.geometry.end_by_start.get(&request) else { return };
        let (x, band_top) = self.anchor(response, box_bottom);
        if self.events[response].failed {
            self.symbols.insert(Symbol::Loss);
            self.canvas.draw_line_with_cross((x, band_top), (x, box_bottom + 12.0));
        } else {
            self.canvas.arrow((x, band_top), (x, box_bottom), CLIENT_STROKE);
        }
    }

    /// Makes a box look like the top of a stack of cards.
    fn draw_stack_behind(&mut self, area: Area) {
        let card = Area { left: area.left + 3.0, right: area.right + 3.0, y: area.y - 3.0, ..area };
        self.canvas.outline(Layer::Labels, card, Stroke::solid(Paint::MUTED, 0.8));
    }

    fn draw_box_text(&mut self, index: usize, area: Area, paint: Paint) {
        let lines = &self.geometry.boxes[&index].lines;
        let x = area.left + BOX_PADDING;
        let top = area.y - BOX_LINE_HEIGHT * (lines.len() as f32 - 1.0) / 2.0;
        for (number, (text, font)) in lines.iter().enumerate() {
            let y = top + BOX_LINE_HEIGHT * number as f32;
            self.canvas.text(Layer::Labels, (x, y), text, *font, paint);
        }

        // Arrows are hard to follow where they pass behind other boxes, so also name the node.
        let place = format!("at {}", self.events[index].node.as_deref().unwrap_or_default());
        let left = x + Font::STRONG.width(&lines[0].0) + 6.0;
        if self.geometry.has_concurrent_requests
            && left + Font::SMALL.width(&place) + 4.0 < area.right
        {
            self.canvas.text(Layer::Labels, (left, top + 0.4), &place, Font::SMALL, paint);
        }
    }

    /// Highlights a box, and adds a reference to the footnote that explains why.
    fn highlight_remark(&mut self, event: &TimelineEvent, area: Area) {
        let paint = if event.alert().is_some() { Paint::ALERT } else { Paint::FOREGROUND };
        let number = self.add_footnote(event.remark().unwrap_or_default(), paint, area);

        self.canvas.outline(Layer::Labels, area, Stroke::solid(paint, 2.2));
        let above = (area.left + 2.0, area.y - area.height / 2.0 - 11.0);
        self.canvas.label(above, &labels::tag(event, number), Font::TAG, paint, Paint::BACKGROUND);
    }
}
