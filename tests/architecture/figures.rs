//! Checks that the figures in the documentation are legible on GitHub.

use std::path::Path;

use regex::Regex;

use crate::files;

/// GitHub scales a wider image down to this width.
const PAGE_WIDTH_PX: f64 = 830.0;
const FONT_PX_MIN: f64 = 10.0;

#[test]
fn text_in_figures_is_legible_at_page_width() {
    let figures = files(Path::new(env!("CARGO_MANIFEST_DIR")), "docs", ".svg");
    assert!(!figures.is_empty(), "the figures were not found");
    let view_box = Regex::new(r#"viewBox="0 0 ([0-9.]+)"#).unwrap();
    let font_size = Regex::new(r#"font-size[=:" ]+([0-9.]+)"#).unwrap();

    let mut illegible = Vec::new();
    for (path, svg) in figures {
        let width: f64 = view_box.captures(&svg).expect(&path)[1].parse().unwrap();
        let sizes = font_size.captures_iter(&svg).map(|size| size[1].parse().unwrap());
        let smallest = sizes.reduce(f64::min).expect(&path);

        let shown = smallest * PAGE_WIDTH_PX / width.max(PAGE_WIDTH_PX);
        if shown < FONT_PX_MIN {
            illegible.push(format!("{path} is {width} px wide, so its text has {shown:.1} px"));
        }
    }
    assert!(illegible.is_empty(), "{}", illegible.join("\n"));
}
