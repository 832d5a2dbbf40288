//! Draws a story as SVG. Clients are at the top, and faults and notes at the bottom. In between,
//! each node has a band: a horizontal bar that shows its stored record over time. No information is
//! conveyed by color alone, so the diagram also works in grayscale.

mod canvas;
mod clients;
mod disks;
mod labels;
mod layout;
mod legend;
mod margins;
mod messages;
mod palette;

use std::collections::{BTreeMap, BTreeSet};

use crate::{EventKind, Story, Timeline, TimelineEvent};
use canvas::{Canvas, Layer, escape};
use layout::{Geometry, TOP_MARGIN};
use legend::Symbol;
use margins::Footnote;
use palette::Palette;

/// If a diagram this wide is scaled to a column of 830 pixels, its smallest text is 10 pixels high.
const COLUMN_WIDTH: f32 = 996.0;

/// Draws the story of a timeline, which is as wide as its requests need.
pub fn draw(timeline: &Timeline) -> String {
    draw_story(&Story::select(timeline, fits_column))
}

pub(crate) fn fits_column(story: &Story) -> bool {
    Geometry::from_story(story).width() <= COLUMN_WIDTH
}

/// Draws every event of a story, however much space that takes.
pub fn draw_story(story: &Story) -> String {
    let events = &story.timeline.events;
    let geometry = &Geometry::from_story(story);
    let mut figure = Figure {
        story,
        events,
        geometry,
        palette: Palette::from_events(events),
        canvas: Canvas::default(),
        shading_right_edge: 0.0,
        footnotes: BTreeMap::new(),
        symbols: BTreeSet::new(),
    };

    figure.draw_bands();
    figure.draw_hints();
    for (index, event) in events.iter().enumerate() {
        match event.kind {
            EventKind::Fault => figure.draw_fault(index),
            EventKind::Request => figure.draw_operation(index),
            _ if story.sources[index].is_carried && !event.is_timeout() => {}
            _ => figure.draw_message(index),
        }
        figure.add_tooltip(index);
    }
    figure.draw_breaks();

    let title = format!("Timeline of {}", labels::shorten(&story.timeline.key, 36));
    let height = figure.draw_margins(&title);
    let lanes = format!(r#"data-top="{TOP_MARGIN}" data-bottom="{}""#, geometry.bottom);
    figure.canvas.finish(geometry.width(), height, &title, &lanes)
}

struct Figure<'a> {
    story: &'a Story,
    events: &'a [TimelineEvent],
    geometry: &'a Geometry<'a>,
    palette: Palette<'a>,
    canvas: Canvas,
    /// The right edge of the area that has been shaded for faults so far.
    shading_right_edge: f32,
    /// The footnotes, keyed by their text.
    footnotes: BTreeMap<String, Footnote>,
    /// The symbols that have been drawn, and that the legend therefore has to explain.
    symbols: BTreeSet<Symbol>,
}

impl Figure<'_> {
    fn band_y(&self, node: &Option<String>) -> f32 {
        let y = node.as_deref().and_then(|node| self.geometry.band_y.get(node));
        y.copied().unwrap_or(self.geometry.nodes_top)
    }

    /// Adds an event's description as a tooltip. The console uses the tooltip to locate the event.
    fn add_tooltip(&mut self, index: usize) {
        let event = &self.events[index];
        let source = self.story.sources[index].index;
        let x = self.geometry.event_x[index];
        let y = self.band_y(&event.node);

        let hover_target = format!(r#"<circle cx="{x:.1}" cy="{y}" r="9" fill-opacity="0"/>"#);
        let mut data = format!(r#"data-event="{source}" data-x="{x:.1}""#);
        if let Some(deadline) = self.geometry.deadline_x.get(&index) {
            data += &format!(r#" data-deadline="{deadline:.1}""#);
        }
        let group = format!("<g {data}><title>{}</title>{hover_target}</g>", escape(&event.text));
        self.canvas.push_markup(Layer::Front, &group);
    }
}
