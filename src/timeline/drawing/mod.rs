//! Draws a timeline as SVG. Clients are at the top, and faults and notes at the bottom. In between,
//! each node has a band: a horizontal bar that shows its stored record over time. No information is
//! conveyed by color alone, so the diagram also works in grayscale.

mod canvas;
mod disks;
mod labels;
mod layout;
mod margins;
mod messages;
mod palette;

use crate::{EventKind, Timeline, TimelineEvent};
use canvas::{Canvas, Layer, Paint, escape};
use layout::{Geometry, TOP_MARGIN};
use palette::Palette;

pub fn draw(timeline: &Timeline) -> String {
    let events = &timeline.events;
    let geometry = &Geometry::from_timeline(timeline);
    let mut figure = Figure {
        events,
        geometry,
        palette: Palette::from_events(events),
        canvas: Canvas::default(),
        shading_right_edge: 0.0,
        notes: Vec::new(),
    };

    figure.draw_bands();
    figure.draw_hints();
    for (index, event) in events.iter().enumerate() {
        match event.kind {
            EventKind::Fault => figure.draw_fault(index),
            EventKind::Request => figure.draw_operation(index),
            _ if geometry.is_drawn[index] => figure.draw_message(index),
            _ => {}
        }
        if geometry.is_drawn[index] {
            figure.add_tooltip(index);
        }
    }

    let title = format!("Timeline of {}", labels::shorten(&timeline.key, 36));
    let height = figure.draw_margins(&title);
    let lanes = format!(r#"data-top="{TOP_MARGIN}" data-bottom="{}""#, geometry.bottom);
    figure.canvas.finish(geometry.right + 16.0, height, &title, &lanes)
}

struct Figure<'a> {
    events: &'a [TimelineEvent],
    geometry: &'a Geometry<'a>,
    palette: Palette<'a>,
    canvas: Canvas,
    /// The right edge of the area that has been shaded for faults so far.
    shading_right_edge: f32,
    /// The footnotes, which are numbered from 1.
    notes: Vec<(String, Paint)>,
}

impl Figure<'_> {
    fn band_y(&self, node: &Option<String>) -> f32 {
        let y = node.as_deref().and_then(|node| self.geometry.band_y.get(node));
        y.copied().unwrap_or(self.geometry.nodes_top)
    }

    /// Adds an event's description as a tooltip. The console uses the tooltip to locate the event.
    fn add_tooltip(&mut self, index: usize) {
        let event = &self.events[index];
        let x = self.geometry.event_x[index];
        let y = self.band_y(&event.node);

        let hover_target = format!(r#"<circle cx="{x:.1}" cy="{y}" r="9" fill-opacity="0"/>"#);
        let text = escape(&event.text);
        let group = format!(
            r#"<g data-event="{index}" data-x="{x:.1}"><title>{text}</title>{hover_target}</g>"#
        );
        self.canvas.push_markup(Layer::Front, &group);
    }
}
