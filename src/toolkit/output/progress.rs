//! Progress lines. They appear on stderr only if that is a terminal, and are erased on drop.

use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::terminal::escape_controls;

/// A command that ends sooner shows no progress, which would only flicker.
const DELAY: Duration = Duration::from_millis(500);

/// Returns a line that shows a number of keys and their rate.
pub(crate) fn keys(verb: &str) -> ProgressBar {
    from_template(&format!("keys {verb}: {{human_pos}}, {{per_sec:0}}"))
}

/// Returns a line that shows a number of bytes, their rate, and a percentage if `total` is known.
pub(crate) fn bytes(verb: &str, total: Option<u64>) -> ProgressBar {
    let Some(total) = total else {
        return from_template(&format!("{{bytes}} {verb}, {{bytes_per_sec}}"));
    };

    let line = from_template(&format!(
        "{{bytes}} of {{total_bytes}} {verb} ({{percent}}%), {{bytes_per_sec}}"
    ));
    line.set_length(total);
    line
}

/// A line for an operation that runs in the cluster. Its text is cut to the terminal's width.
pub(crate) struct StatusLine(ProgressBar);

impl StatusLine {
    pub(crate) fn new() -> Self {
        Self(from_template("{wide_msg}"))
    }

    /// Shows text from a node, which must not be able to control the terminal.
    pub(crate) fn show(&self, text: &str) {
        self.0.set_message(escape_controls(text));
    }
}

fn from_template(template: &str) -> ProgressBar {
    let line = ProgressBar::hidden();
    let Ok(style) = ProgressStyle::with_template(template) else { return line };
    line.set_style(style);

    let weak = line.downgrade();
    thread::spawn(move || {
        thread::sleep(DELAY);
        if let Some(line) = weak.upgrade() {
            line.set_draw_target(ProgressDrawTarget::stderr());
        }
    });
    line
}
