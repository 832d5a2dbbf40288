//! Defines the symbols of the diagram, and explains those that are in use.

use super::Figure;
use super::canvas::{Area, Font, Layer, Paint, Point, Stroke};
use super::layout::LEFT_MARGIN;
use crate::EventKind;

pub(super) const MESSAGE_STROKE: Stroke = Stroke::solid(Paint::MUTED, 1.1);
pub(super) const REPLY_STROKE: Stroke = Stroke::dashed(Paint::MUTED);
pub(super) const REPAIR_STROKE: Stroke = Stroke::solid(Paint::REPAIR, 2.0);

const SAMPLE_WIDTH: f32 = 22.0;
const ROW_HEIGHT: f32 = 21.0;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symbol {
    Band,
    Message,
    Reply,
    Repair,
    Loss,
    Repetition,
    Deadline,
    Break,
    Promise,
    Acceptance,
    Rejection,
}

impl Symbol {
    fn meaning(self) -> &'static str {
        match self {
            Self::Band => "value on disk (the higher version wins)",
            Self::Message => "message",
            Self::Reply => "reply",
            Self::Repair => "repair",
            Self::Loss => "lost",
            Self::Repetition => "identical requests",
            Self::Deadline => "TTL runs out",
            Self::Break => "events skipped",
            Self::Promise => "promises ballot 1",
            Self::Acceptance => "accepts ballot 1",
            Self::Rejection => "rejects ballot 1",
        }
    }
}

impl Figure<'_> {
    /// Draws the legend, and returns the position of its last row.
    pub(super) fn draw_legend(&mut self, mut y: f32) -> f32 {
        let mut x = LEFT_MARGIN;
        for symbol in std::mem::take(&mut self.symbols) {
            let width = SAMPLE_WIDTH + 5.0 + Font::SMALL.width(symbol.meaning());
            if x + width > LEFT_MARGIN + self.text_width() {
                x = LEFT_MARGIN;
                y += ROW_HEIGHT;
            }

            self.draw_sample(symbol, (x, y));
            let position = (x + SAMPLE_WIDTH + 5.0, y);
            self.canvas.text(Layer::Labels, position, symbol.meaning(), Font::SMALL, Paint::MUTED);
            x += width + 16.0;
        }
        y
    }

    fn draw_sample(&mut self, symbol: Symbol, (x, y): Point) {
        let center = (x + SAMPLE_WIDTH / 2.0, y);
        let end = (x + SAMPLE_WIDTH, y);
        match symbol {
            Symbol::Band => {
                let area = Area { left: x, right: end.0, y, height: 12.0 };
                let record = self.events.iter().find(|event| event.kind == EventKind::Stored);
                let paint = record.map_or(Paint::FAINT, |record| self.palette.paint(record));
                self.canvas.fill(Layer::Bands, area, paint);
            }
            Symbol::Message => self.canvas.arrow((x, y), end, MESSAGE_STROKE),
            Symbol::Reply => self.canvas.arrow((x, y), end, REPLY_STROKE),
            Symbol::Repair => self.canvas.arrow((x, y), end, REPAIR_STROKE),
            Symbol::Loss => self.canvas.draw_line_with_cross((x, y), (end.0 - 4.0, y)),
            Symbol::Repetition => {
                self.canvas.text(Layer::Labels, (x + 5.0, y), "×N", Font::TAG, Paint::FOREGROUND);
            }
            Symbol::Deadline => self.draw_deadline((end.0 - 3.0, y), 16.0),
            Symbol::Break => self.canvas.tear(center.0, y - 9.0, y + 9.0),
            Symbol::Promise => self.draw_badge(center, "P1", symbol),
            Symbol::Acceptance => self.draw_badge(center, "A1", symbol),
            Symbol::Rejection => self.draw_badge(center, "×1", symbol),
        }
    }
}
