//! Progress lines. They appear on stderr only if that is a terminal, and are erased on drop.

use std::cell::Cell;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::terminal::escape_controls;

/// A command that ends sooner shows no progress, which would only flicker.
const DELAY: Duration = Duration::from_millis(500);

pub(crate) struct ProgressLine {
    bar: ProgressBar,
    /// Whether the line is still to appear, once [`DELAY`] has passed.
    is_pending: Cell<bool>,
}

impl ProgressLine {
    /// Returns a line that shows a number of keys and their rate.
    pub(crate) fn keys(verb: &str) -> Self {
        Self::from_template(&format!("keys {verb}: {{human_pos}}, {{per_sec:0}}"))
    }

    /// Returns a line that shows a number of bytes, their rate, and a percentage if `total` is known.
    pub(crate) fn bytes(verb: &str, total: Option<u64>) -> Self {
        let Some(total) = total else {
            return Self::from_template(&format!("{{bytes}} {verb}, {{bytes_per_sec}}"));
        };

        let line = Self::from_template(&format!(
            "{{bytes}} of {{total_bytes}} {verb} ({{percent}}%), {{bytes_per_sec}}"
        ));
        line.bar.set_length(total);
        line
    }

    /// Returns a line for an operation that runs in the cluster. It is cut to the terminal's width.
    pub(crate) fn status() -> Self {
        Self::from_template("{wide_msg}")
    }

    /// Returns a line that never appears.
    pub(crate) fn hidden() -> Self {
        Self { bar: ProgressBar::hidden(), is_pending: Cell::new(false) }
    }

    fn from_template(template: &str) -> Self {
        let Ok(style) = ProgressStyle::with_template(template) else { return Self::hidden() };
        Self { bar: ProgressBar::hidden().with_style(style), is_pending: Cell::new(true) }
    }

    pub(crate) fn set_position(&self, position: u64) {
        self.appear_if_due();
        self.bar.set_position(position);
    }

    /// Shows text from a node, which must not be able to control the terminal.
    pub(crate) fn show(&self, text: &str) {
        self.appear_if_due();
        self.bar.set_message(escape_controls(text));
    }

    /// Erases the line while `print` runs.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    pub(crate) fn finish_and_clear(&self) {
        self.bar.finish_and_clear();
    }

    fn appear_if_due(&self) {
        if self.is_pending.get() && self.bar.elapsed() >= DELAY {
            self.is_pending.set(false);
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
    }
}
