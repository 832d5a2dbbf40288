//! A progress line for downloads and uploads.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use a3_types::units::human_bytes;
use tokio::time::Instant;

use super::terminal::show_progress;

/// The minimum time between redraws of a progress line.
pub(super) const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// A progress line on the terminal. It shows the transferred bytes, their rate, and the percentage
/// if the total is known.
#[derive(Debug)]
pub(in crate::cli) struct TransferProgressLine {
    enabled: bool,
    verb: &'static str,
    total: Option<u64>,
    started_at: Instant,
    last_drawn_at: Instant,
}

impl TransferProgressLine {
    pub(in crate::cli) fn new(verb: &'static str) -> Self {
        let now = Instant::now();
        let enabled = io::stderr().is_terminal();
        Self { enabled, verb, total: None, started_at: now, last_drawn_at: now }
    }

    /// Disables the progress line, for when the data itself is printed to the terminal.
    pub(in crate::cli) fn hide(&mut self) {
        self.enabled = false;
    }

    /// Sets the number of bytes to transfer.
    pub(in crate::cli) fn with_total(self, total: Option<u64>) -> Self {
        Self { total, ..self }
    }

    pub(in crate::cli) fn show(&mut self, bytes: u64) {
        if !self.enabled || self.last_drawn_at.elapsed() < REDRAW_INTERVAL {
            return;
        }

        self.last_drawn_at = Instant::now();
        show_progress(&self.text(bytes, self.started_at.elapsed()));
    }

    fn text(&self, bytes: u64, elapsed: Duration) -> String {
        let rate = bytes as f64 / elapsed.as_secs_f64().max(0.001);
        let rate = human_bytes(rate as u64);
        let done = human_bytes(bytes);

        // A file that grows while it is being sent can exceed the expected total.
        match self.total.filter(|total| *total >= bytes && *total > 0) {
            Some(total) => {
                let percent = bytes.saturating_mul(100) / total;
                let total = human_bytes(total);
                format!("{done} of {total} {} ({percent}%), {rate} per second", self.verb)
            }
            None => format!("{done} {}, {rate} per second", self.verb),
        }
    }

    pub(in crate::cli) fn clear(&self) {
        if self.enabled {
            show_progress("");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_a_percentage_if_the_total_is_known() {
        let text = |total, bytes| {
            let line = TransferProgressLine::new("sent").with_total(total);
            line.text(bytes, Duration::from_secs(2))
        };

        assert_eq!(text(None, 2048), "2.0 KiB sent, 1.0 KiB per second");
        assert_eq!(text(Some(8192), 2048), "2.0 KiB of 8.0 KiB sent (25%), 1.0 KiB per second");
        assert_eq!(text(Some(100), 2048), text(None, 2048));
        assert_eq!(text(Some(0), 0), "0 B sent, 0 B per second");
    }
}
