//! Imports: a stream of lines, each with a record to write.
//!
//! The coordinator and `protocol::quorum::import` decide how a record with a version is written.
//! This module schedules the lines and retries them.
//!
//! Invariants:
//! - Lines with the same key are written in order. Up to `CONCURRENT_KEYS` different keys are
//!   written concurrently.
//! - An import buffers at most `BUFFERED_LINES_MAX` lines and about [`BUFFERED_BYTES_MAX`] bytes of
//!   values. A single large line may exceed the byte limit.
//! - If a line cannot be written within [`LINE_TIMEOUT`] plus the time to transfer its value, the
//!   import fails. Lines in progress are completed and counted.
//! - A failed import is safe to retry, because importing a line with a version is idempotent.

mod line;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use a3_ports::metrics;
use a3_types::{Content, Hlc, Key, Level, Version};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};

pub use super::coordinator::SkipReason;
use super::request::{Failure, FailureKind, NewContent};
use crate::Node;

const CONCURRENT_KEYS: usize = 64;
/// The maximum number of lines in memory, whether in progress or waiting for an earlier line with
/// the same key.
const BUFFERED_LINES_MAX: usize = 1024;
/// An import pauses reading its input once the buffered values reach this many bytes.
pub const BUFFERED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long a line is retried while too few replicas are reachable.
pub const LINE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportLine {
    /// The 1-based line number in the file.
    pub number: u64,
    pub key: Key,
    pub entry: ImportEntry,
}

/// The content of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportEntry {
    /// A record that keeps its original version.
    Exact { version: Version, written: Hlc, content: Content },
    /// A record that is given a new version. It may have an absolute expiry time instead of a TTL.
    New { content: NewContent, expires_at_ms: Option<u64> },
}

impl ImportLine {
    /// Returns the size of the line's value.
    pub fn bytes(&self) -> usize {
        match &self.entry {
            ImportEntry::Exact { content, .. } => content.size(),
            ImportEntry::New { content: NewContent::Value { bytes, .. }, .. } => bytes.len(),
            ImportEntry::New { content: NewContent::Tombstone, .. } => 0,
        }
    }
}

/// How to write the lines that are given a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    Quorum,
    Linearizable,
    /// Write the line only if its key has no value.
    IfAbsent,
}

impl WriteMode {
    fn level(self) -> Level {
        match self {
            WriteMode::Quorum => Level::Quorum,
            WriteMode::Linearizable | WriteMode::IfAbsent => Level::Linearizable,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether every line is given a new version, even if the line specifies one.
    pub restamp: bool,
    pub new_writes: WriteMode,
    /// Whether the client is an administrator. Only administrators may advance the hybrid clock.
    pub is_admin: bool,
    /// The timeout for each attempt to write a line, not counting the time to transfer its value.
    pub attempt: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineResult {
    Stored,
    /// The line was stored under a new version and replaced an existing value.
    Replaced,
    /// The key already had this version.
    Unchanged,
    /// The key has a newer record, or was deleted and its tombstone purged.
    Older(Option<SkipReason>),
    /// The value had already expired. If the line had a version, a tombstone was stored instead.
    Expired,
    Refused(LineRefusal),
}

/// Why a well-formed line is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineRefusal {
    /// The line's version is further in the future than the allowed clock skew.
    #[error(
        "its version is {ahead_ms} ms ahead of the clock, which is more than CLOCK_SKEW_MAX; \
         import it into a new cluster, or with restamp=true"
    )]
    Ahead { ahead_ms: u64 },
    #[error(
        "its version is {ahead_ms} ms ahead of the clock; import it as an administrator, or \
         with restamp=true"
    )]
    NeedsAdmin { ahead_ms: u64 },
    #[error(
        "its version has a conditional-write counter above one billion; import it as an \
         administrator, or with restamp=true"
    )]
    VersionCounterNeedsAdmin,
    #[error("its expiry time is too far in the future")]
    ExpiryTooFar,
    #[error("its value is too large for the home replicas")]
    TooLarge,
    #[error(
        "the key already has a different value with the same version; use restamp=true to write \
         the line as a newer version"
    )]
    ValueConflict,
    #[error("a node reports that the record is damaged")]
    Damaged,
}

/// Why an import stopped before its last line.
#[derive(Debug)]
pub enum ImportError<E> {
    /// This line could not be written.
    Line { number: u64, failure: Failure },
    /// Reading the input failed.
    Source(E),
}

impl Node {
    /// Writes a stream of lines, and calls `on_result` with the result of each.
    ///
    /// # Errors
    /// Fails if a line could not be written, or reading the input failed.
    pub async fn import<E>(
        &self,
        lines: impl Stream<Item = Result<ImportLine, E>> + Unpin,
        options: Options,
        mut on_result: impl FnMut(ImportLine, LineResult),
    ) -> Result<(), ImportError<E>> {
        // Do not start any more lines once the node is stopping.
        let lines = lines.map(|line| match line {
            Ok(line) if self.is_stopping() => {
                let failure = Failure::unsent(FailureKind::NotReady, Level::Quorum);
                Err(ImportError::Line { number: line.number, failure })
            }
            line => line.map_err(ImportError::Source),
        });
        let write_line = |line: ImportLine| -> BoxFuture<'_, FinishedLine> {
            Box::pin(async move {
                let result = self.import_line(&line, options).await;
                (line, result)
            })
        };

        let [stored, unchanged, older, expired, refused] =
            RESULT_NAMES.map(|result| metrics::counter(IMPORT_LINES, &[("result", result)]));
        let count_and_report = |line, result: LineResult| {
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

        write_lines(lines, write_line, count_and_report).await
    }
}

/// Writes the lines concurrently and reports their results. The first failure stops the import.
async fn write_lines<'a, E>(
    lines: impl Stream<Item = Result<ImportLine, ImportError<E>>> + Unpin,
    write_line: impl Fn(ImportLine) -> BoxFuture<'a, FinishedLine>,
    mut on_result: impl FnMut(ImportLine, LineResult),
) -> Result<(), ImportError<E>> {
    let mut lines = lines.fuse();
    let mut in_flight = LinesInFlight {
        write_line,
        futures: FuturesUnordered::new(),
        queued_by_key: BTreeMap::new(),
        line_count: 0,
        bytes: 0,
    };
    let mut first_error = None;
    let mut is_input_closed = false;

    loop {
        is_input_closed |= first_error.is_some();
        if is_input_closed && in_flight.futures.is_empty() {
            return first_error.map_or(Ok(()), Err);
        }

        let can_read_more = !is_input_closed && in_flight.has_capacity();
        tokio::select! {
            biased;
            Some((line, result)) = in_flight.futures.next() => {
                // If reading the input failed, the lines that were already read are still written.
                // If a write failed, no more lines are started.
                let has_failed = matches!(first_error, Some(ImportError::Line { .. }));
                in_flight.finish(&line, !has_failed);
                match result {
                    Ok(result) => on_result(line, result),
                    Err(failure) => {
                        let error = ImportError::Line { number: line.number, failure };
                        keep_earliest_error(&mut first_error, error);
                    }
                }
            }
            next = lines.next(), if can_read_more => match next {
                Some(Ok(line)) => in_flight.push(line),
                Some(Err(error)) => keep_earliest_error(&mut first_error, error),
                None => is_input_closed = true,
            },
        }
    }
}

/// Keeps the error with the lowest line number, so that a client can resume there without a gap.
fn keep_earliest_error<E>(first_error: &mut Option<ImportError<E>>, other: ImportError<E>) {
    match (&first_error, &other) {
        (Some(ImportError::Line { number, .. }), ImportError::Line { number: later, .. })
            if number <= later => {}
        (Some(ImportError::Line { .. }), ImportError::Source(_)) => {}
        _ => *first_error = Some(other),
    }
}

type FinishedLine = (ImportLine, Result<LineResult, Failure>);

/// The lines that have been read but not yet written.
struct LinesInFlight<'a, W> {
    write_line: W,
    futures: FuturesUnordered<BoxFuture<'a, FinishedLine>>,
    /// For each key with a line in progress, the lines that are queued behind it.
    queued_by_key: BTreeMap<Key, VecDeque<ImportLine>>,
    line_count: usize,
    bytes: usize,
}

impl<'a, W: Fn(ImportLine) -> BoxFuture<'a, FinishedLine>> LinesInFlight<'a, W> {
    fn has_capacity(&self) -> bool {
        self.futures.len() < CONCURRENT_KEYS
            && self.line_count < BUFFERED_LINES_MAX
            && self.bytes < BUFFERED_BYTES_MAX
    }

    fn push(&mut self, line: ImportLine) {
        self.line_count += 1;
        self.bytes += line.bytes();

        match self.queued_by_key.get_mut(&line.key) {
            Some(waiting) => waiting.push_back(line),
            None => {
                self.queued_by_key.insert(line.key.clone(), VecDeque::new());
                self.futures.push((self.write_line)(line));
            }
        }
    }

    /// Removes a finished line. If `start_next` is true, starts the next line for the same key.
    fn finish(&mut self, line: &ImportLine, start_next: bool) {
        self.line_count -= 1;
        self.bytes -= line.bytes();

        if start_next
            && let Some(next) = self.queued_by_key.get_mut(&line.key).and_then(VecDeque::pop_front)
        {
            self.futures.push((self.write_line)(next));
        } else {
            self.queued_by_key.remove(&line.key);
        }
    }
}

const RESULT_NAMES: [&str; 5] = ["stored", "unchanged", "older", "expired", "refused"];

metrics::table! {
    IMPORT_LINES: Counter = "a3_import_lines_total",
        "Import lines processed by this node, by result. Malformed lines are not counted.",
        result: &RESULT_NAMES;
}
