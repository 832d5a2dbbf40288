//! Writes the log from a dedicated thread, so that the node keeps running if nobody reads stderr.
//!
//! `tracing-appender` does the same, but prints to stdout when its final flush times out. If stdout
//! and stderr are the same blocked pipe, that would keep the process from ever exiting.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// New lines are dropped once this many bytes are queued.
const BACKLOG_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long an exiting process waits for the remaining lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A queue of log lines waiting to be written. Each write must be a complete line.
#[derive(Debug)]
pub(super) struct LogQueue {
    backlog: Mutex<Backlog>,
    changed: Condvar,
    dropped_lines: &'static AtomicU64,
}

#[derive(Debug, Default)]
struct Backlog {
    bytes: Vec<u8>,
    is_writing: bool,
}

impl LogQueue {
    /// Starts the writer thread, which runs until the process exits.
    #[expect(clippy::disallowed_methods, reason = "a write to stderr may block forever")]
    pub(super) fn start(
        out: impl Write + Send + 'static,
        dropped_lines: &'static AtomicU64,
    ) -> io::Result<Arc<Self>> {
        let queue =
            Arc::new(Self { backlog: Mutex::default(), changed: Condvar::new(), dropped_lines });
        let lines = Arc::clone(&queue);
        std::thread::Builder::new().name("a3-log".into()).spawn(move || lines.run(out))?;
        Ok(queue)
    }

    fn run(&self, mut out: impl Write) {
        let mut reported_lines = 0;
        loop {
            let bytes = self.next_batch();

            // Write line by line, because other processes may share the pipe and only short writes
            // are atomic.
            let mut failures = 0;
            for line in bytes.split_inclusive(|byte| *byte == b'\n') {
                if out.write_all(line).is_err() {
                    failures += 1;
                }
            }

            let dropped_lines =
                self.dropped_lines.fetch_add(failures, Ordering::Relaxed) + failures;
            if failures == 0 && dropped_lines > reported_lines {
                tracing::warn!(
                    lines = dropped_lines - reported_lines,
                    "log lines were dropped because stderr was blocked or not writable"
                );
                reported_lines = dropped_lines;
            }
        }
    }

    /// Marks the previous batch as written, then blocks until there are more lines.
    fn next_batch(&self) -> Vec<u8> {
        let mut backlog = self.backlog.lock();
        backlog.is_writing = false;
        self.changed.notify_all();

        self.changed.wait_while(&mut backlog, |backlog| backlog.bytes.is_empty());
        backlog.is_writing = true;
        std::mem::take(&mut backlog.bytes)
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for all queued lines to be written.
    pub(super) fn wait_until_written(&self) {
        let is_busy = |backlog: &mut Backlog| backlog.is_writing || !backlog.bytes.is_empty();
        self.changed.wait_while_for(&mut self.backlog.lock(), is_busy, FLUSH_TIMEOUT);
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut backlog = self.backlog.lock();
        if backlog.bytes.len() < BACKLOG_BYTES_MAX {
            backlog.bytes.extend_from_slice(line);
            self.changed.notify_all();
        } else {
            self.dropped_lines.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn lines_that_nobody_reads_are_dropped_and_counted() {
        static DROPPED: AtomicU64 = AtomicU64::new(0);
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer, &DROPPED).unwrap();
        let line = format!("{}\n", "x".repeat(999));
        let total = 3 * BACKLOG_BYTES_MAX / 1000;

        for _ in 0..total {
            (&*queue).write_all(line.as_bytes()).unwrap();
        }
        queue.wait_until_written();

        let dropped_lines = DROPPED.load(Ordering::Relaxed) as usize;
        assert!(dropped_lines > total / 4, "{dropped_lines}");
        let kept = BufReader::new(reader).lines().take(total - dropped_lines);
        assert_eq!(
            kept.filter(|read| read.as_ref().unwrap().len() == 999).count(),
            total - dropped_lines
        );
    }
}
