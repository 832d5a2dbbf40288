//! Draws the margins of the diagram: the title, the node names, the footnotes and the legend.

use super::Figure;
use super::canvas::{Area, Font, Layer, Paint};
use super::layout::{LEFT_MARGIN, TOP_MARGIN};
use crate::EventKind;

const LINE_HEIGHT: f32 = 18.0;
const TEXT_WIDTH_MAX: f32 = 900.0;

pub(super) struct Footnote {
    number: usize,
    paint: Paint,
    /// The boxes that refer to this footnote.
    boxes: Vec<Area>,
}

impl Figure<'_> {
    /// Returns the number of the footnote with this text, which is added if it is new.
    pub(super) fn add_footnote(&mut self, text: String, paint: Paint, referrer: Area) -> usize {
        let number = self.footnotes.len() + 1;
        let footnote =
            self.footnotes.entry(text).or_insert(Footnote { number, paint, boxes: Vec::new() });
        footnote.boxes.push(referrer);
        footnote.number
    }

    /// Draws the margins, and returns the total height of the diagram.
    pub(super) fn draw_margins(&mut self, title: &str) -> f32 {
        self.canvas.text(Layer::Labels, (12.0, 22.0), title, Font::TITLE, Paint::FOREGROUND);

        let mut y = self.draw_footnotes(self.geometry.bottom + 16.0);
        // A node's gap needs no explanation if the story skips it.
        let last_gap = self.events.iter().zip(&self.story.sources).rfind(|(event, source)| {
            event.kind == EventKind::Gap && (event.node.is_none() || !source.is_carried)
        });
        if let Some((gap, _)) = last_gap {
            y = self.draw_paragraph(y, &format!("Gap: {}.", gap.text), Paint::MUTED);
        }

        let omissions = self.story.omissions.phrases().join(", ");
        if !omissions.is_empty() {
            y = self.draw_omissions(y, &omissions);
        }

        let bottom = self.draw_legend(y + 4.0);
        self.draw_lane_names();
        bottom + LINE_HEIGHT
    }

    /// Writes the footnotes, and returns the position of the next line.
    fn draw_footnotes(&mut self, mut y: f32) -> f32 {
        let mut footnotes = Vec::from_iter(std::mem::take(&mut self.footnotes));
        footnotes.sort_by_key(|(_, footnote)| footnote.number);

        for (text, Footnote { number, paint, boxes }) in footnotes {
            // The console shows a footnote only while one of its boxes is on the screen.
            let spans: Vec<_> =
                boxes.iter().map(|area| format!("[{:.0},{:.0}]", area.left, area.right)).collect();
            let group = format!(r#"<g data-boxes="[{}]">"#, spans.join(","));

            self.canvas.push_markup(Layer::Labels, &group);
            y = self.draw_paragraph(y, &format!("({number}) {text}."), paint);
            self.canvas.push_markup(Layer::Labels, "</g>");
        }
        y
    }

    /// Says what is not shown, and returns the position of the next line.
    fn draw_omissions(&mut self, y: f32, omissions: &str) -> f32 {
        let summary = format!("Not shown: {omissions}");
        let advice = "(see a3 dev timeline --all).";
        let text = format!("{summary} {advice}");
        if Font::PLAIN.wrap(&text, self.text_width()).iter().any(|line| line.ends_with(advice)) {
            return self.draw_paragraph(y, &text, Paint::MUTED);
        }

        // Keep the command on one line, so that it can be copied.
        let y = self.draw_paragraph(y, &summary, Paint::MUTED);
        self.draw_paragraph(y, advice, Paint::MUTED)
    }

    fn draw_lane_names(&mut self) {
        let height = self.geometry.bottom - TOP_MARGIN;
        self.canvas.push_markup(Layer::Front, r#"<g class="names">"#);
        let background =
            Area { left: 0.0, right: LEFT_MARGIN - 3.0, y: TOP_MARGIN + height / 2.0, height };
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
        for line in Font::PLAIN.wrap(text, self.text_width()) {
            self.canvas.text(Layer::Labels, (LEFT_MARGIN, y), &line, Font::PLAIN, paint);
            y += LINE_HEIGHT;
        }
        y
    }

    pub(super) fn text_width(&self) -> f32 {
        TEXT_WIDTH_MAX.min(self.geometry.right - LEFT_MARGIN)
    }
}
