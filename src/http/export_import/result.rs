//! Counts the results of an import.

use a3_node::kv::import::{ImportEntry, ImportLine, LeftOut, LineRefusal, LineResult};
use a3_types::{Content, Key, NewContent};
use bytes::Bytes;

use super::line::LineError;
use crate::http::problem::Code;
use crate::rest::problem::{ImportBody, LinePreview, LineProblem};

/// Maximum number of rejected lines that are listed.
const PROBLEMS_MAX: usize = 100;
/// Maximum number of valid lines that a dry run lists.
const PREVIEW_MAX: usize = 10;
/// Maximum number of bytes of a value that a dry run shows.
const PREVIEW_BYTES_MAX: usize = 80;

/// Maximum number of characters of a key or a reason in the result. A refused line may be long.
const TEXT_CHARS_MAX: usize = 2048;

/// The counters of a running import.
#[derive(Debug, Default)]
pub(super) struct ImportTally {
    body: ImportBody,
    /// Whether there was an `end` line of an export. Further lines after it do not matter.
    ended: bool,
    /// Whether anything may have been written.
    started: bool,
    /// Whether a line has a version and its format has an `end` line.
    needs_end: bool,
}

impl ImportTally {
    pub(super) fn new(dry_run: bool) -> Self {
        let body = ImportBody { valid: dry_run.then_some(0), ..ImportBody::default() };
        Self { body, ..Self::default() }
    }

    /// Records a valid line. `exported` means that an `end` line should follow.
    pub(super) fn line(&mut self, exported: bool) {
        self.started = true;
        self.needs_end |= exported;
    }

    pub(super) fn end(&mut self) {
        self.ended = true;
    }

    /// Records why the file lacks records.
    pub(super) fn incomplete(&mut self, reason: &str) {
        self.body.why_incomplete = reason.to_owned();
    }

    /// Records the format of the body, for people.
    pub(super) fn read_as(&mut self, read_as: &str) {
        if self.body.read_as != read_as {
            self.body.read_as = read_as.to_owned();
        }
    }

    /// Records a line that a dry run would write.
    pub(super) fn preview(&mut self, line: &ImportLine) {
        self.body.lines += 1;
        self.body.valid = self.body.valid.map(|valid| valid + 1);
        if self.body.preview.len() < PREVIEW_MAX {
            let value = value_of(&line.entry);
            let shown = value.map(|value| &value[..value.len().min(PREVIEW_BYTES_MAX)]);
            self.body.preview.push(LinePreview {
                line: line.number,
                key: String::from_utf8_lossy(line.key.as_bytes()).into_owned(),
                value: shown.map(|shown| String::from_utf8_lossy(shown).into_owned()),
                bytes: value.map_or(0, |value| value.len() as u64),
            });
        }
    }

    pub(super) fn refuse(&mut self, line: u64, fault: LineError) {
        self.body.lines += 1;
        self.body.refused += 1;
        if self.body.problems.len() < PROBLEMS_MAX {
            let LineError { code, detail, key } = fault;
            let shown = |text: String| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
            self.body.problems.push(LineProblem {
                line,
                key: key.map(shown),
                code: code.about().name.to_owned(),
                detail: shown(detail),
            });
        }
    }

    pub(super) fn count(&mut self, line: u64, key: &Key, result: LineResult) {
        let counter = match result {
            LineResult::Stored => &mut self.body.stored,
            LineResult::Unchanged => &mut self.body.unchanged,
            LineResult::Replaced => {
                *self.body.replaced.get_or_insert_default() += 1;
                &mut self.body.stored
            }
            LineResult::Older(None) => &mut self.body.older,
            LineResult::Older(Some(reason)) => {
                let left_out = self.body.left_out.get_or_insert_default();
                let keys = match reason {
                    LeftOut::Changed => &mut left_out.changed,
                    LeftOut::Deleted => &mut left_out.deleted,
                    LeftOut::Purged => &mut left_out.purged,
                };
                keys.push(key.as_bytes());
                &mut self.body.older
            }
            LineResult::Expired => &mut self.body.expired,
            LineResult::Refused(refusal) => {
                let code = match refusal {
                    LineRefusal::Ahead { .. } | LineRefusal::NeedsAdmin { .. } => Code::ClockSkew,
                    LineRefusal::CountNeedsAdmin => Code::NotAllowed,
                    LineRefusal::TooLarge => Code::ValueTooLarge,
                    LineRefusal::Differs => Code::VersionConflict,
                    LineRefusal::EndTooFar | LineRefusal::Damaged => Code::BadLine,
                };
                let key = Some(String::from_utf8_lossy(key.as_bytes()).into_owned());
                return self.refuse(line, LineError { code, detail: refusal.to_string(), key });
            }
        };
        *counter += 1;
        self.body.lines += 1;
    }

    /// Whether anything may have been written.
    pub(super) fn has_started(&self) -> bool {
        self.started && self.body.valid.is_none()
    }

    /// Returns the result at the end of the body.
    pub(super) fn finish(mut self) -> ImportBody {
        if self.needs_end && !self.ended && self.body.why_incomplete.is_empty() {
            self.incomplete("an export has a last line with \"end\", and this file has none");
        }
        if self.body.older > 0 {
            self.body.left_out.get_or_insert_default();
        }
        self.body.complete = self.body.why_incomplete.is_empty();
        self.body.problems.sort_by_key(|problem| problem.line);
        self.body
    }
}

/// Returns the value of a line, or `None` for a deletion.
fn value_of(entry: &ImportEntry) -> Option<&Bytes> {
    match entry {
        ImportEntry::Exact { content: Content::Value { bytes, .. }, .. }
        | ImportEntry::New { content: NewContent::Value { bytes, .. }, .. } => Some(bytes),
        _ => None,
    }
}

impl ImportBody {
    /// Returns the reason why nothing was imported, if every line was refused.
    pub(super) fn nothing_imported(&self) -> Option<String> {
        let first = self.problems.first().filter(|_| self.refused == self.lines)?;
        let LineProblem { line, code, detail, .. } = first;
        Some(format!("nothing was imported; line {line}: {code}: {detail}"))
    }
}
