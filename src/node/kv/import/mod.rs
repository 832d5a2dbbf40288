//! Imports: a stream of lines, each with a record to write.
//!
//! The coordinator and `protocol::quorum::import` decide how a record with a version is written.
//! This module schedules the lines and retries them.
//!
//! Invariants:
//! - Lines with the same key are written in their order, other lines concurrently, `KEYS_AT_ONCE`
//!   keys at a time.
//! - At most `LINES_HELD_MAX` lines and about [`BYTES_HELD_MAX`] bytes of values are in memory,
//!   or one larger line.
//! - If a line cannot be written within [`PATIENCE`], the import fails. Lines in progress are
//!   completed and counted.
//! - A failed import can safely be repeated. Lines with a version have the same effect again.

mod line;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use a3_ports::metrics;
use a3_types::{Content, Hlc, Key, Level, Version};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};

pub use super::coordinator::LeftOut;
use super::request::{Failure, FailureKind, NewContent};
use crate::Node;

/// Number of keys with a line in progress.
const KEYS_AT_ONCE: usize = 64;
/// Limit of lines in memory: those in progress, and those that wait for an earlier line with their
/// key.
const LINES_HELD_MAX: usize = 1024;
/// Limit of value bytes in these lines.
pub const BYTES_HELD_MAX: usize = 4 * 1024 * 1024;
/// How long a line is retried while too few replicas are reachable.
pub const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportLine {
    /// The line's number in the file, from 1.
    pub number: u64,
    pub key: Key,
    pub entry: ImportEntry,
}

/// The content of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportEntry {
    /// A record with the version that it already has.
    Exact { version: Version, written: Hlc, content: Content },
    /// A new record. `expires_at_ms` is its expiry time, instead of a `ttl`.
    New { content: NewContent, expires_at_ms: Option<u64> },
}

impl ImportLine {
    fn bytes(&self) -> usize {
        match &self.entry {
            ImportEntry::Exact { content, .. } => content.size(),
            ImportEntry::New { content: NewContent::Value { bytes, .. }, .. } => bytes.len(),
            ImportEntry::New { content: NewContent::Tombstone, .. } => 0,
        }
    }
}

/// How a line is written that gets a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewWrites {
    Quorum,
    Linearizable,
    /// Only if its key has no value.
    IfAbsent,
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether every line is written as a new record.
    pub restamp: bool,
    pub new_writes: NewWrites,
    /// Whether the client is an administrator. The lines of others must not move the hybrid clock.
    pub is_admin: bool,
    /// Timeout of one attempt to write a line.
    pub attempt: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineResult {
    Stored,
    /// It was stored as a new version, in place of a value.
    Replaced,
    /// The key already had this version.
    Unchanged,
    /// The key has a newer record, or was deleted and its tombstone purged.
    Older(Option<LeftOut>),
    /// The value had expired. For a line with a version, the key has its expiry tombstone.
    Expired,
    Refused(LineRefusal),
}

/// Why a well-formed line is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineRefusal {
    #[error(
        "its version is {ahead_ms} ms ahead of the clock, which is more than CLOCK_SKEW_MAX; \
         import it into a new cluster, or with restamp=true"
    )]
    Ahead { ahead_ms: u64 },
    #[error(
        "its version is {ahead_ms} ms ahead of the clock; only an administrator may import it, \
         unless you set restamp=true"
    )]
    NeedsAdmin { ahead_ms: u64 },
    #[error(
        "its version counts over a billion conditional writes; only an administrator may import it, \
         unless you set restamp=true"
    )]
    CountNeedsAdmin,
    #[error("its expiry time is too far in the future")]
    EndTooFar,
    #[error("its value is too large for the home replicas")]
    TooLarge,
    #[error(
        "the key has the same version with another value; restamp=true writes the line as a newer version"
    )]
    Differs,
    #[error("a node reports that the record is damaged")]
    Damaged,
}

/// Why an import ended before its last line.
#[derive(Debug)]
pub enum ImportError<E> {
    /// This line could not be written.
    Line { number: u64, failure: Failure },
    /// The source of the lines failed.
    Source(E),
}

impl Node {
    /// Writes these lines, and calls `on_result` with the result of each.
    ///
    /// # Errors
    /// A line could not be written, or the source of the lines failed.
    pub async fn import<E>(
        &self,
        lines: impl Stream<Item = Result<ImportLine, E>> + Unpin,
        options: Options,
        mut on_result: impl FnMut(ImportLine, LineResult),
    ) -> Result<(), ImportError<E>> {
        let [stored, unchanged, older, expired, refused] =
            RESULT_NAMES.map(|result| metrics::counter(IMPORT_LINES, &[("result", result)]));
        // A node that is stopping starts no further line.
        let lines = lines.map(|line| match line {
            Ok(line) if self.is_stopping() => {
                let failure = Failure::unsent(FailureKind::NotReady, Level::Quorum);
                Err(ImportError::Line { number: line.number, failure })
            }
            line => line.map_err(ImportError::Source),
        });
        let work = |line: ImportLine| -> BoxFuture<'_, FinishedLine> {
            Box::pin(async move {
                let result = self.import_line(&line, options).await;
                (line, result)
            })
        };
        let counted = |line, result: LineResult| {
            let counter = match result {
                LineResult::Stored | LineResult::Replaced => &stored,
                LineResult::Unchanged => &unchanged,
                LineResult::Older(_) => &older,
                LineResult::Expired => &expired,
                LineResult::Refused(_) => &refused,
            };
            counter.increment(1);
            on_result(line, result);
        };
        drive(lines, work, counted).await
    }
}

/// Starts the work for each line and reports the results. The first failure ends the import.
async fn drive<'a, E>(
    lines: impl Stream<Item = Result<ImportLine, ImportError<E>>> + Unpin,
    work: impl Fn(ImportLine) -> BoxFuture<'a, FinishedLine>,
    mut on_result: impl FnMut(ImportLine, LineResult),
) -> Result<(), ImportError<E>> {
    let mut lines = lines.fuse();
    let mut in_flight = LinesInFlight {
        work,
        futures: FuturesUnordered::new(),
        waiting: BTreeMap::new(),
        line_count: 0,
        bytes: 0,
    };
    let (mut stop, mut ended) = (None, false);
    loop {
        ended |= stop.is_some();
        if ended && in_flight.futures.is_empty() {
            return stop.map_or(Ok(()), Err);
        }
        let accepts = !ended && in_flight.has_capacity();
        tokio::select! {
            biased;
            Some((line, result)) = in_flight.futures.next() => {
                // If the source failed, the lines before that are still written. If a line failed,
                // no further line starts.
                in_flight.finish(&line, !matches!(stop, Some(ImportError::Line { .. })));
                match result {
                    Ok(result) => on_result(line, result),
                    Err(failure) => {
                        keep_first(&mut stop, ImportError::Line { number: line.number, failure });
                    }
                }
            }
            next = lines.next(), if accepts => match next {
                Some(Ok(line)) => in_flight.take(line),
                Some(Err(error)) => keep_first(&mut stop, error),
                None => ended = true,
            },
        }
    }
}

/// Keeps the first line that could not be written. A client that resumes there skips no line.
fn keep_first<E>(stop: &mut Option<ImportError<E>>, other: ImportError<E>) {
    match (&stop, &other) {
        (Some(ImportError::Line { number, .. }), ImportError::Line { number: later, .. })
            if number <= later => {}
        (Some(ImportError::Line { .. }), ImportError::Source(_)) => {}
        _ => *stop = Some(other),
    }
}

type FinishedLine = (ImportLine, Result<LineResult, Failure>);

/// The lines in memory.
struct LinesInFlight<'a, W> {
    work: W,
    futures: FuturesUnordered<BoxFuture<'a, FinishedLine>>,
    /// Each key with a line in progress, and the lines that wait for it.
    waiting: BTreeMap<Key, VecDeque<ImportLine>>,
    line_count: usize,
    bytes: usize,
}

impl<'a, W: Fn(ImportLine) -> BoxFuture<'a, FinishedLine>> LinesInFlight<'a, W> {
    fn has_capacity(&self) -> bool {
        self.futures.len() < KEYS_AT_ONCE
            && self.line_count < LINES_HELD_MAX
            && self.bytes < BYTES_HELD_MAX
    }

    fn take(&mut self, line: ImportLine) {
        self.line_count += 1;
        self.bytes += line.bytes();
        match self.waiting.get_mut(&line.key) {
            Some(waiting) => waiting.push_back(line),
            None => {
                self.waiting.insert(line.key.clone(), VecDeque::new());
                self.futures.push((self.work)(line));
            }
        }
    }

    /// Removes a finished line. Starts the next line with its key if `start_next` is true.
    fn finish(&mut self, line: &ImportLine, start_next: bool) {
        self.line_count -= 1;
        self.bytes -= line.bytes();
        let next =
            self.waiting.get_mut(&line.key).and_then(VecDeque::pop_front).filter(|_| start_next);
        match next {
            Some(next) => self.futures.push((self.work)(next)),
            None => drop(self.waiting.remove(&line.key)),
        }
    }
}

const RESULT_NAMES: [&str; 5] = ["stored", "unchanged", "older", "expired", "refused"];

metrics::table! {
    IMPORT_LINES: Counter = "a3_import_lines_total",
        "Import lines processed by this node, by result. Malformed lines are not counted.",
        result: &RESULT_NAMES;
}
