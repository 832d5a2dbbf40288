//! The SVG primitives. All text passes through [`escape`].
//!
//! The light theme is in the attributes, so that it also works where styles are stripped.

const DARK_THEME: &str = "@media (prefers-color-scheme: dark){\
    .a3-timeline .tl-paper{color:#14181f}.a3-timeline .tl-ink{color:#e6eaf0}\
    .a3-timeline .tl-muted{color:#a3adbb}.a3-timeline .tl-faint{color:#3a4350}\
    .a3-timeline .tl-repair{color:#c9a7ff}.a3-timeline .tl-alert{color:#ff8f85}}";

/// A color, and the class by which the dark theme replaces it.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Paint(&'static str, &'static str);

impl Paint {
    pub(super) const PAPER: Self = Self("#ffffff", "paper");
    pub(super) const INK: Self = Self("#1c2430", "ink");
    pub(super) const MUTED: Self = Self("#566173", "muted");
    pub(super) const FAINT: Self = Self("#d3d9e1", "faint");
    pub(super) const REPAIR: Self = Self("#6b35c4", "repair");
    pub(super) const ALERT: Self = Self("#b92619", "alert");
    /// Values have light colors in both themes, so their text is always dark.
    pub(super) const ON_VALUE: Self = Self::fixed("#1c2430");

    pub(super) const fn fixed(color: &'static str) -> Self {
        Self(color, "fixed")
    }
}

/// From back to front.
#[derive(Clone, Copy)]
pub(super) enum Depth {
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
    pub(super) const SMALL: Self = Self { size: 11.0, is_bold: false };
    pub(super) const TAG: Self = Self { size: 11.0, is_bold: true };

    /// Estimates the width of a text in Helvetica.
    pub(super) fn width(self, text: &str) -> f32 {
        let em = |c: char| match c {
            ' ' | 'i' | 'j' | 'l' | 'I' | '.' | ',' | ':' | '/' | '\\' | '\'' | 't' | 'f' => 0.29,
            'r' | '-' | '(' | ')' | '"' | '{' | '}' | '[' | ']' => 0.37,
            'm' | 'w' | 'M' | 'W' | '@' | '%' => 0.86,
            'A'..='Z' => 0.68,
            '\0'..='\u{7ff}' => 0.56,
            _ => 1.05,
        };
        text.chars().map(em).sum::<f32>() * self.size * if self.is_bold { 1.07 } else { 1.0 }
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
pub(super) struct Canvas([String; 5]);

impl Canvas {
    pub(super) fn markup(&mut self, depth: Depth, markup: &str) {
        self.0[depth as usize].extend([markup, "\n"]);
    }

    fn shape(&mut self, depth: Depth, Paint(color, class): Paint, shape: &str) {
        self.markup(depth, &format!(r#"<{shape} class="tl-{class}" color="{color}"/>"#));
    }

    fn rect(&mut self, depth: Depth, area: Area, paint: Paint, style: &str) {
        let Area { left, right, y, height } = area;
        let top = y - height / 2.0;
        let width = (right - left).max(0.0);
        let size = format!(r#"width="{width:.1}" height="{height}""#);
        self.shape(depth, paint, &format!(r#"rect x="{left:.1}" y="{top}" {size} rx="4" {style}"#));
    }

    pub(super) fn fill(&mut self, depth: Depth, area: Area, paint: Paint) {
        self.rect(depth, area, paint, r#"fill="currentColor""#);
    }

    pub(super) fn tint(&mut self, depth: Depth, area: Area, paint: Paint, opacity: f32) {
        self.rect(depth, area, paint, &format!(r#"fill="currentColor" opacity="{opacity}""#));
    }

    pub(super) fn outline(&mut self, depth: Depth, area: Area, stroke: Stroke) {
        self.rect(depth, area, stroke.paint, &stroke.attributes());
    }

    pub(super) fn line(&mut self, depth: Depth, from: Point, to: Point, stroke: Stroke) {
        let path = format!("M{:.1} {:.1}L{:.1} {:.1}", from.0, from.1, to.0, to.1);
        self.shape(depth, stroke.paint, &format!(r#"path d="{path}" {}"#, stroke.attributes()));
    }

    pub(super) fn arrow(&mut self, from: Point, to: Point, stroke: Stroke) {
        let length = (to.0 - from.0).hypot(to.1 - from.1).max(1.0);
        let scale = (4.0 + 2.5 * stroke.width) / length;
        let dx = (to.0 - from.0) * scale;
        let dy = (to.1 - from.1) * scale;
        self.line(Depth::Arrows, from, (to.0 - dx, to.1 - dy), stroke);
        let corner =
            |side: f32| format!("{:.1} {:.1}", to.0 - dx + side * dy, to.1 - dy - side * dx);
        let head = format!("M{:.1} {:.1}L{}L{}Z", to.0, to.1, corner(0.42), corner(-0.42));
        self.shape(Depth::Arrows, stroke.paint, &format!(r#"path d="{head}" fill="currentColor""#));
    }

    /// Draws a line that ends in a cross.
    pub(super) fn dead_end(&mut self, from: Point, (x, y): Point) {
        self.line(Depth::Arrows, from, (x, y), Stroke::solid(Paint::ALERT, 1.0));
        for side in [-3.5, 3.5] {
            self.line(
                Depth::Labels,
                (x - 3.5, y - side),
                (x + 3.5, y + side),
                Stroke::solid(Paint::ALERT, 1.8),
            );
        }
    }

    /// Writes a text that starts at `x` and is centered on `y`.
    pub(super) fn text(
        &mut self,
        depth: Depth,
        (x, y): Point,
        text: &str,
        font: Font,
        paint: Paint,
    ) {
        let Paint(color, class) = paint;
        let place = format!(r#"x="{x:.1}" y="{:.1}""#, y + font.size * 0.35);
        let weight = if font.is_bold { r#" font-weight="bold""# } else { "" };
        let style = format!(r#"font-size="{}"{weight} fill="currentColor""#, font.size);
        let text = escape(text);
        self.markup(
            depth,
            &format!(r#"<text {place} {style} class="tl-{class}" color="{color}">{text}</text>"#),
        );
    }

    /// Writes a text on a patch of background, which hides the arrows behind it.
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
        self.tint(Depth::Labels, area, background, 0.9);
        self.text(Depth::Labels, (x, y), text, font, paint);
    }

    pub(super) fn finish(self, (width, height): Point, title: &str, attributes: &str) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"a3-timeline\" width=\"{width:.0}\" \
             height=\"{height:.0}\" viewBox=\"0 0 {width:.0} {height:.0}\" role=\"img\" \
             aria-label=\"{}\" font-family=\"Helvetica, Arial, sans-serif\" {attributes}>\n\
             <style>{DARK_THEME}</style>\n\
             <rect width=\"100%\" height=\"100%\" fill=\"currentColor\" class=\"tl-paper\" color=\"#fff\"/>\n\
             {}</svg>\n",
            escape(title),
            self.0.concat()
        )
    }
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
