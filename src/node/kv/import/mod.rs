//! Imports: a stream of lines, each with a record to write.
//!
//! The coordinator and `protocol::quorum::import` decide how a record with a version is written.
//! `schedule` decides when each line is written, and `line` retries it.
//!
//! Invariants:
//! - If a line cannot be written within [`LINE_TIMEOUT`] plus the time to transfer its value, the
//!   import fails.
//! - A failed import is safe to retry, because importing a line with a version is idempotent.

mod line;
mod schedule;

#[cfg(test)]
mod tests;

use std::time::Duration;

use a3_ports::metrics;
use a3_types::{Content, Hlc, Key, Level, Version};
use futures_util::future::BoxFuture;
use futures_util::stream::Stream;

pub use super::coordinator::SkipReason;
use super::request::{Failure, FailureKind, NewContent};
use super::window::NARROW_WINDOW_KEYS;
use crate::Node;
pub use schedule::BUFFERED_BYTES_MAX;
use schedule::{FinishedLine, write_lines};

/// The most keys that an import writes at once. Twice as many would save a tenth of the CPU time,
/// but the writes of other clients queue behind them.
const WIDE_WINDOW_KEYS: usize = 256;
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
            ImportEntry::New { content, .. } => content.size(),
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
    /// The value had already expired. A tombstone was stored instead, unless the line was to be
    /// restamped, or written only if absent.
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
    /// The line `number` could not be written. Lines are written out of order, so an earlier one
    /// may not have been tried. All lines before `first_unwritten` are done.
    Line { number: u64, failure: Failure, first_unwritten: u64 },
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
        let keys_max = match options.new_writes {
            WriteMode::Quorum | WriteMode::Linearizable => WIDE_WINDOW_KEYS,
            // Each of these lines runs Paxos.
            WriteMode::IfAbsent => NARROW_WINDOW_KEYS,
        };
        let window = self.window_capacity.open(keys_max, None);

        let write_line = |line: ImportLine| -> BoxFuture<'_, FinishedLine> {
            Box::pin(async move {
                if self.is_stopping() {
                    return (line, Err(Failure::unsent(FailureKind::NotReady, Level::Quorum)));
                }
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

        let peers = &*self.parts.peers;
        write_lines(lines, window, peers, self.slot_lookup(), write_line, count_and_report).await
    }
}

const RESULT_NAMES: [&str; 5] = ["stored", "unchanged", "older", "expired", "refused"];

metrics::table! {
    IMPORT_LINES: Counter = "a3_import_lines_total",
        "Import lines processed by this node, by result. Malformed lines are not counted.",
        result: &RESULT_NAMES;
}
