//! Decides when each line of an import is written.
//!
//! A replica stores its records by slot, and neighboring keys hash to different slots. In file
//! order, each line would therefore rewrite a database page of its own. Instead, the import reads
//! ahead and sweeps over the slots, so that the lines of a transaction share pages. No line waits
//! for more input, so a slow upload is written as it arrives.
//!
//! Invariants:
//! - Lines with the same key are written in order, one at a time.
//! - At most [`BUFFERED_LINES_MAX`] lines and about [`BUFFERED_BYTES_MAX`] bytes are buffered. A
//!   single large line may exceed the byte limit.
//! - Once a write has failed, no more lines start, and those in progress are completed and counted.

use std::collections::{BTreeMap, VecDeque};

use a3_ports::Peers;
use a3_types::{Key, Slot};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};

use super::{ImportError, ImportLine, LineResult};
use crate::kv::request::Failure;
use crate::kv::wave;
use crate::kv::window::{Weight, Window};

/// The maximum number of lines in memory, whether in progress or waiting.
pub(super) const BUFFERED_LINES_MAX: usize = 16_384;
/// An import pauses reading its input once the buffered lines reach this many bytes.
pub const BUFFERED_BYTES_MAX: usize = 4 * 1024 * 1024;

pub(super) type FinishedLine = (ImportLine, Result<LineResult, Failure>);

/// Writes the lines concurrently and reports their results. If reading the input fails, the lines
/// that were already read are still written.
pub(super) async fn write_lines<'a, E>(
    lines: impl Stream<Item = Result<ImportLine, E>> + Unpin,
    mut window: Window<'_>,
    peers: &dyn Peers,
    slot_of: impl Fn(&Key) -> Slot,
    write_line: impl Fn(ImportLine) -> BoxFuture<'a, FinishedLine>,
    mut on_result: impl FnMut(ImportLine, LineResult),
) -> Result<(), ImportError<E>> {
    let mut lines = lines.fuse();
    let mut backlog = Backlog::default();
    let mut in_flight = FuturesUnordered::new();
    let mut earliest_failure: Option<(u64, Failure)> = None;
    let mut input_end = None;

    loop {
        let has_failed = earliest_failure.is_some();
        while !has_failed && let Some(line) = backlog.start_next() {
            let Some(ticket) = window.try_start(Weight::of_value(line.bytes())) else {
                backlog.put_back(line);
                break;
            };
            in_flight.push(write_line(line).map(|finished| (finished, ticket)));
        }

        let can_read_more = !has_failed && input_end.is_none() && backlog.has_capacity();
        tokio::select! {
            biased;
            Some(finished) = wave::next_results(peers, &mut in_flight) => {
                for ((line, result), ticket) in finished {
                    backlog.finish(&line);
                    window.finish(ticket, Weight::of_value(line.bytes()));
                    let is_earliest =
                        earliest_failure.as_ref().is_none_or(|(first, _)| line.number < *first);
                    match result {
                        Ok(result) => on_result(line, result),
                        Err(failure) if is_earliest => {
                            earliest_failure = Some((line.number, failure));
                        }
                        Err(_) => {}
                    }
                }
            }
            next = lines.next(), if can_read_more => match next {
                Some(Ok(line)) => backlog.push(slot_of(&line.key), line),
                Some(Err(error)) => input_end = Some(Err(ImportError::Source(error))),
                None => input_end = Some(Ok(())),
            },
            else => break,
        }
    }

    let Some((number, failure)) = earliest_failure else { return input_end.unwrap_or(Ok(())) };
    let first_unwritten = backlog.waiting_lines().map(|line| line.number).fold(number, u64::min);
    Err(ImportError::Line { number, failure, first_unwritten })
}

/// The lines that have been read but not yet written.
#[derive(Default)]
struct Backlog {
    by_slot: BTreeMap<Slot, VecDeque<ImportLine>>,
    /// The slot that the sweep has reached.
    current_slot: Option<Slot>,
    /// For each key with a line in progress or in `unblocked`, the lines that are queued behind it.
    queued_by_key: BTreeMap<Key, VecDeque<ImportLine>>,
    /// The lines that start next.
    unblocked: VecDeque<ImportLine>,
    line_count: usize,
    bytes: usize,
}

impl Backlog {
    fn has_capacity(&self) -> bool {
        self.line_count < BUFFERED_LINES_MAX && self.bytes < BUFFERED_BYTES_MAX
    }

    fn push(&mut self, slot: Slot, line: ImportLine) {
        self.line_count += 1;
        self.bytes += memory_bytes(&line);
        self.by_slot.entry(slot).or_default().push_back(line);
    }

    /// Returns a line whose key has no line in progress. The caller must finish it or put it back.
    fn start_next(&mut self) -> Option<ImportLine> {
        if let Some(line) = self.unblocked.pop_front() {
            return Some(line);
        }

        loop {
            let line = self.next_in_sweep()?;
            match self.queued_by_key.get_mut(&line.key) {
                Some(queued) => queued.push_back(line),
                None => {
                    self.queued_by_key.insert(line.key.clone(), VecDeque::new());
                    return Some(line);
                }
            }
        }
    }

    fn put_back(&mut self, line: ImportLine) {
        self.unblocked.push_front(line);
    }

    fn next_in_sweep(&mut self) -> Option<ImportLine> {
        let ahead = self.current_slot.and_then(|slot| self.by_slot.range(slot..).next());
        let slot = *ahead.or_else(|| self.by_slot.first_key_value())?.0;
        self.current_slot = Some(slot);

        let lines = self.by_slot.get_mut(&slot)?;
        let line = lines.pop_front();
        if lines.is_empty() {
            self.by_slot.remove(&slot);
        }
        line
    }

    fn finish(&mut self, line: &ImportLine) {
        self.line_count -= 1;
        self.bytes -= memory_bytes(line);

        match self.queued_by_key.get_mut(&line.key).and_then(VecDeque::pop_front) {
            Some(next) => self.unblocked.push_back(next),
            None => drop(self.queued_by_key.remove(&line.key)),
        }
    }

    fn waiting_lines(&self) -> impl Iterator<Item = &ImportLine> {
        self.by_slot.values().chain(self.queued_by_key.values()).flatten().chain(&self.unblocked)
    }
}

fn memory_bytes(line: &ImportLine) -> usize {
    size_of::<ImportLine>() + line.key.as_bytes().len() + line.bytes()
}
