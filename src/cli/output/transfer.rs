//! The progress line of a download or an upload.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use a3_types::units::about_bytes;
use tokio::time::Instant;

use super::terminal::progress;

/// Minimum time between two updates of the terminal.
pub(super) const SHOW_INTERVAL: Duration = Duration::from_millis(500);

/// A progress line on the terminal. It shows the transferred bytes, their rate, and the percentage
/// if the total is known.
#[derive(Debug)]
pub(in crate::cli) struct TransferProgressLine {
    enabled: bool,
    what: &'static str,
    total: Option<u64>,
    began: Instant,
    last_shown: Instant,
}

impl TransferProgressLine {
    pub(in crate::cli) fn new(what: &'static str) -> Self {
        let now = Instant::now();
        let enabled = io::stderr().is_terminal();
        Self { enabled, what, total: None, began: now, last_shown: now }
    }

    /// Shows nothing, because the terminal shows the data itself.
    pub(in crate::cli) fn hide(&mut self) {
        self.enabled = false;
    }

    /// Sets the number of bytes to transfer.
    pub(in crate::cli) fn with_total(self, total: Option<u64>) -> Self {
        Self { total, ..self }
    }

    pub(in crate::cli) fn show(&mut self, bytes: u64) {
        if !self.enabled || self.last_shown.elapsed() < SHOW_INTERVAL {
            return;
        }
        self.last_shown = Instant::now();
        progress(&self.text(bytes, self.began.elapsed()));
    }

    fn text(&self, bytes: u64, elapsed: Duration) -> String {
        let rate = bytes as f64 / elapsed.as_secs_f64().max(0.001);
        let (rate, done) = (about_bytes(rate as u64), about_bytes(bytes));
        // A file that grows may exceed its total.
        match self.total.filter(|total| *total >= bytes && *total > 0) {
            Some(total) => {
                let percent = bytes.saturating_mul(100) / total;
                let total = about_bytes(total);
                format!("{done} of {total} {} ({percent}%), {rate} a second", self.what)
            }
            None => format!("{done} {}, {rate} a second", self.what),
        }
    }

    pub(in crate::cli) fn clear(&self) {
        if self.enabled {
            progress("");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_a_share_if_the_total_is_known() {
        let text = |total, bytes| {
            let line = TransferProgressLine::new("sent").with_total(total);
            line.text(bytes, Duration::from_secs(2))
        };
        assert_eq!(text(None, 2048), "2.0 KiB sent, 1.0 KiB a second");
        assert_eq!(text(Some(8192), 2048), "2.0 KiB of 8.0 KiB sent (25%), 1.0 KiB a second");
        assert_eq!(text(Some(100), 2048), text(None, 2048));
        assert_eq!(text(Some(0), 0), "0 B sent, 0 B a second");
    }
}
