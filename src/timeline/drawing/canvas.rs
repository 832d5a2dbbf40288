//! The SVG primitives. All text passes through [`escape`].
//!
//! The light theme is set through attributes, so that it works even where styles are stripped.

const DARK_THEME: &str = "@media (prefers-color-scheme: dark){\
    .a3-timeline .tl-paper{color:#14181f}.a3-timeline .tl-ink{color:#e6eaf0}\
    .a3-timeline .tl-muted{color:#a3adbb}.a3-timeline .tl-faint{color:#3a4350}\
    .a3-timeline .tl-repair{color:#c9a7ff}.a3-timeline .tl-alert{color:#ff8f85}}";

/// A color, and the CSS class through which the dark theme overrides it.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Paint {
    color: &'static str,
    class: &'static str,
}

impl Paint {
    pub(super) const BACKGROUND: Self = Self { color: "#ffffff", class: "paper" };
    pub(super) const FOREGROUND: Self = Self { color: "#1c2430", class: "ink" };
    pub(super) const MUTED: Self = Self { color: "#566173", class: "muted" };
    pub(super) const FAINT: Self = Self { color: "#d3d9e1", class: "faint" };
    pub(super) const REPAIR: Self = Self { color: "#6b35c4", class: "repair" };
    pub(super) const ALERT: Self = Self { color: "#b92619", class: "alert" };
    /// The color of a value's text. It is always dark, because values are drawn on a light
    /// background in both themes.
    pub(super) const VALUE_TEXT: Self = Self::fixed("#1c2430");

    /// Returns a color that is the same in both themes.
    pub(super) const fn fixed(color: &'static str) -> Self {
        Self { color, class: "fixed" }
    }
}

/// The layers of the diagram, from back to front.
#[derive(Clone, Copy)]
pub(super) enum Layer {
    Shading,
    Bands,
    Arrows,
    Labels,
    Front,
}

#[derive(Clone, Copy)]
pub(super) struct Font {
    size: f32,
    is_bold: bool,
}

impl Font {
    pub(super) const TITLE: Self = Self { size: 16.0, is_bold: true };
    pub(super) const STRONG: Self = Self { size: 13.0, is_bold: true };
    pub(super) const PLAIN: Self = Self { size: 13.0, is_bold: false };
    pub(super) const SMALL: Self = Self { size: 12.0, is_bold: false };
    pub(super) const TAG: Self = Self { size: 12.0, is_bold: true };

    /// Estimates how wide `text` is when set in Helvetica. It is drawn at this width in any font.
    pub(super) fn width(self, text: &str) -> f32 {
        let em = |c: char| match c {
            ' ' | 'i' | 'j' | 'l' | 'I' | '.' | ',' | ':' | '/' | '\\' | '\'' | 't' | 'f' => 0.29,
            'r' | '-' | '(' | ')' | '"' | '{' | '}' | '[' | ']' => 0.37,
            'm' | 'w' | 'M' | 'W' | '@' | '%' => 0.86,
            'A'..='Z' => 0.68,
            // Combining accents, and then the alphabets. Symbols and ideographs are wider.
            '\u{300}'..='\u{36f}' => 0.0,
            '\0'..='\u{1fff}' => 0.56,
            _ => 1.05,
        };

        let bold_factor = if self.is_bold { 1.07 } else { 1.0 };
        text.chars().map(em).sum::<f32>() * self.size * bold_factor
    }

    /// Breaks text into lines at its spaces.
    pub(super) fn wrap(self, text: &str, width_max: f32) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        for word in text.split(' ') {
            match lines.last_mut() {
                Some(line) if self.width(line) + self.width(word) < width_max => {
                    line.extend([" ", word]);
                }
                _ => lines.push(word.to_owned()),
            }
        }
        lines
    }
}

pub(super) type Point = (f32, f32);

/// A box, given by its horizontal extent and its vertical center.
#[derive(Clone, Copy)]
pub(super) struct Area {
    pub(super) left: f32,
    pub(super) right: f32,
    pub(super) y: f32,
    pub(super) height: f32,
}

#[derive(Clone, Copy)]
pub(super) struct Stroke {
    pub(super) paint: Paint,
    pub(super) width: f32,
    pub(super) is_dashed: bool,
}

impl Stroke {
    pub(super) const fn solid(paint: Paint, width: f32) -> Self {
        Self { paint, width, is_dashed: false }
    }

    pub(super) const fn dashed(paint: Paint) -> Self {
        Self { paint, width: 1.0, is_dashed: true }
    }

    fn attributes(self) -> String {
        let dashes = if self.is_dashed { r#" stroke-dasharray="3 3""# } else { "" };
        format!(r#"fill="none" stroke="currentColor" stroke-width="{}"{dashes}"#, self.width)
    }
}

#[derive(Default)]
pub(super) struct Canvas {
    /// The markup for each [`Layer`].
    layers: [String; 5],
}

impl Canvas {
    pub(super) fn push_markup(&mut self, layer: Layer, markup: &str) {
        self.layers[layer as usize].extend([markup, "\n"]);
    }

    fn shape(&mut self, layer: Layer, Paint { color, class }: Paint, shape: &str) {
        self.push_markup(layer, &format!(r#"<{shape} class="tl-{class}" color="{color}"/>"#));
    }

    fn rect(&mut self, layer: Layer, area: Area, paint: Paint, style: &str) {
        let Area { left, right, y, height } = area;
        let top = y - height / 2.0;
        let width = (right - left).max(0.0);
        let size = format!(r#"width="{width:.1}" height="{height}""#);
        self.shape(layer, paint, &format!(r#"rect x="{left:.1}" y="{top}" {size} rx="4" {style}"#));
    }

    pub(super) fn fill(&mut self, layer: Layer, area: Area, paint: Paint) {
        self.rect(layer, area, paint, r#"fill="currentColor""#);
    }

    pub(super) fn tint(&mut self, layer: Layer, area: Area, paint: Paint, opacity: f32) {
        self.rect(layer, area, paint, &format!(r#"fill="currentColor" opacity="{opacity}""#));
    }

    pub(super) fn outline(&mut self, layer: Layer, area: Area, stroke: Stroke) {
        self.rect(layer, area, stroke.paint, &stroke.attributes());
    }

    pub(super) fn line(&mut self, layer: Layer, from: Point, to: Point, stroke: Stroke) {
        let path = format!("M{:.1} {:.1}L{:.1} {:.1}", from.0, from.1, to.0, to.1);
        self.shape(layer, stroke.paint, &format!(r#"path d="{path}" {}"#, stroke.attributes()));
    }

    pub(super) fn arrow(&mut self, from: Point, to: Point, stroke: Stroke) {
        // The shaft stops short of `to` by (dx, dy), which leaves space for the arrowhead.
        let length = (to.0 - from.0).hypot(to.1 - from.1).max(1.0);
        let scale = (4.0 + 2.5 * stroke.width) / length;
        let dx = (to.0 - from.0) * scale;
        let dy = (to.1 - from.1) * scale;
        self.line(Layer::Arrows, from, (to.0 - dx, to.1 - dy), stroke);

        let corner =
            |side: f32| format!("{:.1} {:.1}", to.0 - dx + side * dy, to.1 - dy - side * dx);
        let head = format!("M{:.1} {:.1}L{}L{}Z", to.0, to.1, corner(0.42), corner(-0.42));
        self.shape(Layer::Arrows, stroke.paint, &format!(r#"path d="{head}" fill="currentColor""#));
    }

    /// Draws a line that ends in a cross.
    pub(super) fn draw_line_with_cross(&mut self, from: Point, (x, y): Point) {
        self.line(Layer::Arrows, from, (x, y), Stroke::solid(Paint::ALERT, 1.0));

        let stroke = Stroke::solid(Paint::ALERT, 1.8);
        for side in [-3.5, 3.5] {
            self.line(Layer::Labels, (x - 3.5, y - side), (x + 3.5, y + side), stroke);
        }
    }

    /// Draws a vertical zigzag that looks as if a strip had been torn out of the diagram.
    pub(super) fn tear(&mut self, x: f32, top: f32, bottom: f32) {
        let teeth = "l4 9l-4 9".repeat(((bottom - top) / 18.0).round() as usize);
        for stroke in [Stroke::solid(Paint::MUTED, 8.0), Stroke::solid(Paint::BACKGROUND, 6.0)] {
            let path = format!(r#"path d="M{:.1} {top}{teeth}" {}"#, x - 2.0, stroke.attributes());
            self.shape(Layer::Arrows, stroke.paint, &path);
        }
    }

    /// Draws text that starts at `x` and is vertically centered on `y`.
    pub(super) fn text(
        &mut self,
        layer: Layer,
        (x, y): Point,
        text: &str,
        font: Font,
        paint: Paint,
    ) {
        let Paint { color, class } = paint;
        let position = format!(r#"x="{x:.1}" y="{:.1}""#, y + font.size * 0.35);
        let weight = if font.is_bold { r#" font-weight="bold""# } else { "" };
        let style = format!(r#"font-size="{}"{weight} fill="currentColor""#, font.size);

        // The reader's font may be wider than the one that the layout assumes. Every space has
        // been measured, so none may collapse.
        let width = format!(
            r#"textLength="{:.1}" lengthAdjust="spacingAndGlyphs" xml:space="preserve""#,
            font.width(text)
        );

        let attributes =
            format!(r#"{position} {width} {style} class="tl-{class}" color="{color}""#);
        self.push_markup(layer, &format!("<text {attributes}>{}</text>", escape(text)));
    }

    /// Draws text on a background patch, which hides any arrows behind it.
    pub(super) fn label(
        &mut self,
        (x, y): Point,
        text: &str,
        font: Font,
        paint: Paint,
        background: Paint,
    ) {
        let area =
            Area { left: x - 2.0, right: x + font.width(text) + 2.0, y, height: font.size + 2.0 };
        self.tint(Layer::Labels, area, background, 0.9);
        self.text(Layer::Labels, (x, y), text, font, paint);
    }

    pub(super) fn finish(self, width: f32, height: f32, title: &str, attributes: &str) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"a3-timeline\" width=\"{width:.0}\" \
             height=\"{height:.0}\" viewBox=\"0 0 {width:.0} {height:.0}\" role=\"img\" \
             aria-label=\"{}\" font-family=\"Helvetica, Arial, sans-serif\" {attributes}>\n\
             <style>{DARK_THEME}</style>\n\
             <rect width=\"100%\" height=\"100%\" fill=\"currentColor\" class=\"tl-paper\" \
             color=\"#fff\"/>\n\
             {}</svg>\n",
            escape(title),
            self.layers.concat()
        )
    }
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
