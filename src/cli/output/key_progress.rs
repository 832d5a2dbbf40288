//! A progress line for commands that process an unknown number of keys.

use a3_types::text::pluralize;
use tokio::time::Instant;

use super::terminal::show_progress;
use super::transfer::REDRAW_INTERVAL;

/// Shows how many keys have been processed, and how fast. The line is erased on drop.
pub(in crate::cli) struct KeyProgress {
    verb: &'static str,
    started_at: Instant,
    last_drawn_at: Option<Instant>,
}

impl KeyProgress {
    pub(in crate::cli) fn new(verb: &'static str) -> Self {
        Self { verb, started_at: Instant::now(), last_drawn_at: None }
    }

    pub(in crate::cli) fn show(&mut self, keys: u64) {
        if self.last_drawn_at.unwrap_or(self.started_at).elapsed() >= REDRAW_INTERVAL {
            self.last_drawn_at = Some(Instant::now());
            let rate = keys as f64 / self.started_at.elapsed().as_secs_f64();
            show_progress(&format!(
                "{} {}, {rate:.0} per second",
                pluralize(keys, "key"),
                self.verb
            ));
        }
    }
}

impl Drop for KeyProgress {
    fn drop(&mut self) {
        if self.last_drawn_at.is_some() {
            show_progress("");
        }
    }
}
