//! The progress line of a command that goes through a listing, whose length is unknown.

use a3_types::text::counted;
use tokio::time::Instant;

use super::terminal::progress;
use super::transfer::SHOW_INTERVAL;

/// A line on the terminal with a number of keys and their rate. It is erased when it is dropped.
pub(in crate::cli) struct KeyProgress {
    what: &'static str,
    began: Instant,
    last_shown: Option<Instant>,
}

impl KeyProgress {
    pub(in crate::cli) fn new(what: &'static str) -> Self {
        Self { what, began: Instant::now(), last_shown: None }
    }

    pub(in crate::cli) fn show(&mut self, keys: u64) {
        if self.last_shown.unwrap_or(self.began).elapsed() >= SHOW_INTERVAL {
            self.last_shown = Some(Instant::now());
            let rate = keys as f64 / self.began.elapsed().as_secs_f64();
            progress(&format!("{} {}, {rate:.0} a second", counted(keys, "key"), self.what));
        }
    }
}

impl Drop for KeyProgress {
    fn drop(&mut self) {
        if self.last_shown.is_some() {
            progress("");
        }
    }
}
