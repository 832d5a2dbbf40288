//! A thread of its own writes the log, so that a node goes on while its stderr is not read.
//!
//! `tracing-appender` has such a queue, but prints to stdout when its last flush times out. That is
//! often the same pipe, and the process would then never end.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Users name this target in `LOG_FILTER`, so it does not follow the path of the module.
const LOG_TARGET: &str = "a3::cli::serve::log_queue";
/// Further lines are dropped while this many bytes wait.
const WAITING_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long the end of the process waits for the last lines.
const FLUSH_WAIT: Duration = Duration::from_secs(1);

/// The lines that wait for the log. Each write must be a whole line.
#[derive(Debug)]
pub(super) struct LogQueue {
    waiting: Mutex<WaitingLines>,
    changed: Condvar,
    /// The number of lines that were dropped.
    dropped: &'static AtomicU64,
}

#[derive(Debug, Default)]
struct WaitingLines {
    bytes: Vec<u8>,
    is_writing: bool,
}

impl LogQueue {
    /// Starts the thread, which runs until the process ends.
    #[expect(clippy::disallowed_methods, reason = "a write to stderr may block for ever")]
    pub(super) fn start(
        out: impl Write + Send + 'static,
        dropped: &'static AtomicU64,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self { waiting: Mutex::default(), changed: Condvar::new(), dropped });
        let lines = Arc::clone(&queue);
        std::thread::Builder::new().name("a3-log".into()).spawn(move || lines.run(out))?;
        Ok(queue)
    }

    fn run(&self, mut out: impl Write) {
        let mut reported = 0;
        loop {
            let mut waiting = self.waiting.lock();
            waiting.is_writing = false;
            self.changed.notify_all();
            self.changed.wait_while(&mut waiting, |waiting| waiting.bytes.is_empty());
            waiting.is_writing = true;
            let bytes = std::mem::take(&mut waiting.bytes);
            drop(waiting);
            // Line by line: several processes may share a pipe, which keeps only short writes
            // whole.
            let lines = bytes.split_inclusive(|byte| *byte == b'\n');
            let failed = lines.filter(|line| out.write_all(line).is_err()).count() as u64;
            let dropped = self.dropped.fetch_add(failed, Ordering::Relaxed) + failed;
            if failed == 0 && dropped > reported {
                let lines = dropped - std::mem::replace(&mut reported, dropped);
                tracing::warn!(
                    target: LOG_TARGET,
                    lines,
                    "log lines were dropped, because stderr did not take them"
                );
            }
        }
    }

    /// Waits until all lines are written, but not for long.
    pub(super) fn wait_until_written(&self) {
        let is_busy = |waiting: &mut WaitingLines| waiting.is_writing || !waiting.bytes.is_empty();
        self.changed.wait_while_for(&mut self.waiting.lock(), is_busy, FLUSH_WAIT);
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut waiting = self.waiting.lock();
        if waiting.bytes.len() < WAITING_BYTES_MAX {
            waiting.bytes.extend_from_slice(line);
            self.changed.notify_all();
        } else {
            self.dropped.fetch_add(1, Ordering::Relaxed);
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
        let (line, all) = (format!("{}\n", "x".repeat(999)), 3 * WAITING_BYTES_MAX / 1000);
        (0..all).for_each(|_| (&*queue).write_all(line.as_bytes()).unwrap());
        queue.wait_until_written();
        let dropped = DROPPED.load(Ordering::Relaxed) as usize;
        assert!(dropped > all / 4, "{dropped}");
        let kept = BufReader::new(reader).lines().take(all - dropped);
        assert_eq!(kept.filter(|read| read.as_ref().unwrap().len() == 999).count(), all - dropped);
    }
}
