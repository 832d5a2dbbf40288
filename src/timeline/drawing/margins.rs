//! Draws the margins of the diagram: the title, the node names, the footnotes and the legend.

use super::canvas::{Area, Font, Layer, Paint};
use super::layout::{LEFT_MARGIN, TOP_MARGIN};
use super::messages::{MESSAGE_STROKE, REPAIR_STROKE, REPLY_STROKE};
use super::{Figure, labels};
use crate::EventKind;

const LINE_HEIGHT: f32 = 18.0;
const TEXT_WIDTH_MAX: f32 = 900.0;

impl Figure<'_> {
    /// Draws the margins, and returns the total height of the diagram.
    pub(super) fn draw_margins(&mut self, title: &str) -> f32 {
        self.canvas.text(Layer::Labels, (12.0, 22.0), title, Font::TITLE, Paint::FOREGROUND);

        let mut y = self.geometry.bottom + 16.0;
        for (number, (note, paint)) in (1..).zip(std::mem::take(&mut self.notes)) {
            y = self.draw_paragraph(y, &format!("({number}) {note}."), paint);
        }

        let mut gaps = self.events.iter().filter(|event| event.kind == EventKind::Gap);
        if let Some(gap) = gaps.next_back() {
            y = self.draw_paragraph(y, &format!("Gap: {}.", gap.text), Paint::MUTED);
        }

        let hidden = self.geometry.is_drawn.iter().filter(|is_drawn| !**is_drawn).count();
        if hidden > 0 {
            let text = format!("{hidden} routine messages and older events are not drawn.");
            y = self.draw_paragraph(y, &text, Paint::MUTED);
        }

        let bottom = self.draw_legend(y + 4.0);
        self.draw_lane_names();
        bottom + LINE_HEIGHT
    }

    fn draw_lane_names(&mut self) {
        let height = self.geometry.bottom - TOP_MARGIN;
        self.canvas.push_markup(Layer::Front, r#"<g class="names">"#);
        let background =
            Area { left: 0.0, right: LEFT_MARGIN, y: TOP_MARGIN + height / 2.0, height };
        self.canvas.fill(Layer::Front, background, Paint::BACKGROUND);

        let clients_y =
            self.geometry.lane_y.values().copied().fold(self.geometry.nodes_top - 28.0, f32::min);
        self.canvas.text(Layer::Front, (12.0, clients_y), "clients", Font::PLAIN, Paint::MUTED);
        for (node, y) in &self.geometry.band_y {
            self.canvas.text(Layer::Front, (12.0, *y), node, Font::TITLE, Paint::FOREGROUND);
        }
        self.canvas.push_markup(Layer::Front, "</g>");
    }

    /// Writes wrapped text, and returns the position of the next line.
    fn draw_paragraph(&mut self, mut y: f32, text: &str, paint: Paint) -> f32 {
        let width_max = TEXT_WIDTH_MAX.min(self.geometry.right - LEFT_MARGIN);
        let mut words = text.split_inclusive(' ').peekable();
        while let Some(first) = words.next() {
            let mut line = first.to_owned();
            while let Some(word) =
                words.next_if(|word| Font::PLAIN.width(&line) + Font::PLAIN.width(word) < width_max)
            {
                line.push_str(word);
            }
            self.canvas.text(Layer::Labels, (LEFT_MARGIN, y), &line, Font::PLAIN, paint);
            y += LINE_HEIGHT;
        }
        y
    }

    fn draw_legend(&mut self, mut y: f32) -> f32 {
        let mut x = LEFT_MARGIN;
        for (name, stroke) in [
            ("message", Some(MESSAGE_STROKE)),
            ("reply", Some(REPLY_STROKE)),
            ("repair", Some(REPAIR_STROKE)),
            ("lost", None),
        ] {
            match stroke {
                Some(stroke) => self.canvas.arrow((x, y), (x + 22.0, y), stroke),
                None => self.canvas.draw_line_with_cross((x, y), (x + 18.0, y)),
            }
            x = self.draw_legend_text(x + 27.0, y, name);
        }
        self.draw_legend_text(x, y, "A band is the value on a disk. The higher version wins.");

        if self.events.iter().any(labels::is_vote) {
            x = LEFT_MARGIN;
            y += LINE_HEIGHT + 4.0;
            for (badge, name) in
                [("P1", "promises ballot 1"), ("A1", "accepts it"), ("×1", "rejects it")]
            {
                self.draw_badge((x + 11.0, y), badge, badge == "A1", badge == "×1");
                x = self.draw_legend_text(x + 27.0, y, name);
            }
        }
        y
    }

    fn draw_legend_text(&mut self, x: f32, y: f32, text: &str) -> f32 {
        self.canvas.text(Layer::Labels, (x, y), text, Font::SMALL, Paint::MUTED);
        x + Font::SMALL.width(text) + 16.0
    }
}
