//! Counts the results of an import.

use a3_node::kv::import::{ImportEntry, ImportLine, LineRefusal, LineResult, SkipReason};
use a3_types::{Content, Key, NewContent};
use bytes::Bytes;

use super::line::LineError;
use crate::http::problem::Code;
use crate::rest::problem::{ImportBody, LeftOutKeys, LinePreview, LineProblem, SomeKeys};

/// Maximum number of lines with the same result that the response lists individually.
const LISTED_LINES_MAX: usize = 100;
/// Maximum number of valid lines that a dry run lists.
const PREVIEW_LINES_MAX: usize = 10;
/// Maximum number of bytes of a value that a dry run shows.
const PREVIEW_BYTES_MAX: usize = 80;

/// Keys and error details in the result are truncated to this length, since a line can be huge.
const TEXT_CHARS_MAX: usize = 2048;

/// The counters of a running import.
#[derive(Debug, Default)]
pub(super) struct ImportTally {
    body: ImportBody,
    problems: EarliestLines<LineProblem>,
    changed_keys: EarliestLines<String>,
    deleted_keys: EarliestLines<String>,
    purged_keys: EarliestLines<String>,
    /// Whether we have seen an export's `end` line. It does not have to be the last line.
    has_end_line: bool,
    has_valid_line: bool,
    /// Whether the file looks like a JSON export, which is incomplete without an `end` line.
    expects_end_line: bool,
    /// The line after which a table's rows may repeat a key unnoticed.
    last_checked_line: Option<u64>,
}

impl ImportTally {
    pub(super) fn new(dry_run: bool) -> Self {
        let body = ImportBody { valid: dry_run.then_some(0), ..ImportBody::default() };
        Self { body, ..Self::default() }
    }

    pub(super) fn record_valid_line(&mut self, expects_end_line: bool) {
        self.has_valid_line = true;
        self.expects_end_line |= expects_end_line;
    }

    pub(super) fn set_last_checked_line(&mut self, line: Option<u64>) {
        self.last_checked_line = line;
    }

    /// Records a line whose key had a value, or may have had one. A duplicate always finds the
    /// earlier row's value, so a table of any size is known to have none if all its keys were new.
    fn record_possible_duplicate(&mut self, line: u64) {
        if self.last_checked_line.is_some_and(|last| line > last) {
            *self.body.possible_duplicates.get_or_insert_default() += 1;
        }
    }

    pub(super) fn mark_end_line(&mut self) {
        self.has_end_line = true;
    }

    /// Records why the file appears to be missing records.
    pub(super) fn mark_incomplete(&mut self, reason: &str) {
        self.body.why_incomplete = reason.to_owned();
    }

    /// Records a human-readable description of the detected format.
    pub(super) fn set_format(&mut self, description: &str) {
        if self.body.read_as != description {
            self.body.read_as = description.to_owned();
        }
    }

    /// Records a valid line during a dry run. The first few lines are added to the preview.
    pub(super) fn record_preview(&mut self, line: &ImportLine) {
        self.body.lines += 1;
        self.body.valid = self.body.valid.map(|valid| valid + 1);
        self.record_possible_duplicate(line.number);

        if self.body.preview.len() < PREVIEW_LINES_MAX {
            let value = entry_value(&line.entry);
            let excerpt = value.map(|value| &value[..value.len().min(PREVIEW_BYTES_MAX)]);
            self.body.preview.push(LinePreview {
                line: line.number,
                key: String::from_utf8_lossy(line.key.as_bytes()).into_owned(),
                value: excerpt.map(|excerpt| String::from_utf8_lossy(excerpt).into_owned()),
                bytes: value.map_or(0, |value| value.len() as u64),
            });
        }
    }

    pub(super) fn record_rejection(&mut self, line: u64, error: LineError) {
        self.body.lines += 1;
        self.body.refused += 1;

        self.problems.add(line, || {
            let LineError { code, detail, key } = error;
            let truncate = |text: String| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
            LineProblem {
                line,
                key: key.map(truncate),
                code: code.kind().name.to_owned(),
                detail: truncate(detail),
            }
        });
    }

    /// Records the result of writing a line.
    pub(super) fn record_write_result(&mut self, line: u64, key: &Key, result: LineResult) {
        if matches!(result, LineResult::Replaced | LineResult::Older(_)) {
            self.record_possible_duplicate(line);
        }

        let counter = match result {
            LineResult::Stored => &mut self.body.stored,
            LineResult::Unchanged => &mut self.body.unchanged,
            LineResult::Replaced => {
                *self.body.replaced.get_or_insert_default() += 1;
                &mut self.body.stored
            }
            LineResult::Older(None) => &mut self.body.older,
            LineResult::Older(Some(reason)) => {
                let keys = match reason {
                    SkipReason::ValueChanged => &mut self.changed_keys,
                    SkipReason::Deleted => &mut self.deleted_keys,
                    SkipReason::Purged => &mut self.purged_keys,
                };
                keys.add(line, || String::from_utf8_lossy(key.as_bytes()).into_owned());
                &mut self.body.older
            }
            LineResult::Expired => &mut self.body.expired,
            LineResult::Refused(refusal) => {
                return self.record_rejection(line, LineError::from(refusal).with_key(key));
            }
        };

        *counter += 1;
        self.body.lines += 1;
    }

    pub(super) fn may_have_written(&self) -> bool {
        let is_dry_run = self.body.valid.is_some();
        self.has_valid_line && !is_dry_run
    }

    /// Returns the final result of the import.
    pub(super) fn finish(mut self) -> ImportBody {
        if self.expects_end_line && !self.has_end_line && self.body.why_incomplete.is_empty() {
            self.mark_incomplete("the export's final \"end\" line is missing");
        }
        if self.body.older > 0 {
            self.body.left_out = Some(LeftOutKeys {
                changed: self.changed_keys.into(),
                deleted: self.deleted_keys.into(),
                purged: self.purged_keys.into(),
            });
        }

        self.body.complete = self.body.why_incomplete.is_empty();
        self.body.problems = self.problems.items;
        self.body
    }
}

/// Counts lines, which finish in any order, and keeps an item for each of the first in the file.
#[derive(Debug)]
struct EarliestLines<T> {
    count: u64,
    /// The line number of each item, in ascending order.
    numbers: Vec<u64>,
    items: Vec<T>,
}

impl<T> Default for EarliestLines<T> {
    fn default() -> Self {
        Self { count: 0, numbers: Vec::new(), items: Vec::new() }
    }
}

impl<T> EarliestLines<T> {
    fn add(&mut self, number: u64, item: impl FnOnce() -> T) {
        self.count += 1;

        let position = self.numbers.partition_point(|other| *other <= number);
        if position < LISTED_LINES_MAX {
            self.numbers.insert(position, number);
            self.numbers.truncate(LISTED_LINES_MAX);
            self.items.insert(position, item());
            self.items.truncate(LISTED_LINES_MAX);
        }
    }
}

impl From<EarliestLines<String>> for SomeKeys {
    fn from(lines: EarliestLines<String>) -> Self {
        Self { count: lines.count, keys: lines.items }
    }
}

impl From<LineRefusal> for LineError {
    fn from(refusal: LineRefusal) -> Self {
        let code = match refusal {
            LineRefusal::Ahead { .. } | LineRefusal::NeedsAdmin { .. } => Code::ClockSkew,
            LineRefusal::VersionCounterNeedsAdmin => Code::NotAllowed,
            LineRefusal::TooLarge => Code::ValueTooLarge,
            LineRefusal::ValueConflict => Code::VersionConflict,
            LineRefusal::ExpiryTooFar | LineRefusal::Damaged => Code::BadLine,
        };
        Self { code, detail: refusal.to_string(), key: None }
    }
}

/// Returns the value of a line, or `None` for a deletion.
fn entry_value(entry: &ImportEntry) -> Option<&Bytes> {
    match entry {
        ImportEntry::Exact { content: Content::Value { bytes, .. }, .. }
        | ImportEntry::New { content: NewContent::Value { bytes, .. }, .. } => Some(bytes),
        _ => None,
    }
}

impl ImportBody {
    /// Returns an error message if every line was rejected.
    pub(super) fn all_rejected_message(&self) -> Option<String> {
        if self.refused != self.lines {
            return None;
        }

        let LineProblem { line, code, detail, .. } = self.problems.first()?;
        Some(format!("nothing was imported; line {line}: {code}: {detail}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_lists_the_first_lines_of_the_file_whenever_they_finish() {
        let mut tally = ImportTally::new(false);
        for line in (1..=600).rev() {
            let result = match line % 2 {
                0 => LineResult::Older(Some(SkipReason::Deleted)),
                _ => LineResult::Refused(LineRefusal::ValueConflict),
            };
            tally.record_write_result(line, &Key::new(line.to_string()).unwrap(), result);
        }

        let body = tally.finish();
        assert!(body.problems.iter().map(|problem| problem.line).eq((1..200).step_by(2)));
        let deleted = body.left_out.unwrap().deleted;
        assert_eq!(deleted.count, 300);
        assert!(deleted.keys.into_iter().eq((1..=100).map(|n| (2 * n).to_string())));
    }
}
