//! Short, printable names for values, versions and ballots.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Ballot, Version};

use crate::TimelineEvent;
use crate::observation::{
    Excerpt, Observation, Observed, Precondition, Reaction, RecordExcerpt, SubjectId,
};

/// Numbers the versions and ballots of a timeline from 1, so that the higher number always wins.
pub(super) struct ShortNames<'a> {
    versions: Vec<Version>,
    ballots: Vec<Ballot>,
    records: BTreeMap<Version, RecordExcerpt<'a>>,
}

impl<'a> ShortNames<'a> {
    pub(super) fn of(all: &[Observed<'a>]) -> Self {
        let mut versions = BTreeSet::new();
        let mut ballots = BTreeSet::new();
        let mut records = BTreeMap::new();
        for one in all {
            match one.what {
                Observation::Row { copy, .. } | Observation::Hint { copy, .. } => {
                    records.extend(copy.map(|copy| (copy.version, copy)));
                }
                Observation::Request(request) => {
                    if let Some(Precondition::Version(version)) = request.condition {
                        versions.insert(version);
                    }
                }
                Observation::Response { response, .. } => {
                    versions.extend(response.version);
                    if let (Some(version), value @ Some(_)) = (response.version, response.value) {
                        records.insert(version, RecordExcerpt { version, value });
                    }
                }
                Observation::Sent { subject, .. } => match subject.id {
                    SubjectId::Write(version) | SubjectId::Hint(_, version) => {
                        versions.extend([version])
                    }
                    SubjectId::Prepare(ballot) | SubjectId::Accept(ballot) => {
                        ballots.extend([ballot])
                    }
                    _ => {}
                },
                Observation::Handled { reply, .. }
                | Observation::Answered { result: Ok(reply), .. } => match reply {
                    Reaction::Has(Some(version)) | Reaction::Kept(version) => {
                        versions.extend([version])
                    }
                    Reaction::Preempted(ballot) => ballots.extend([ballot]),
                    _ => {}
                },
                Observation::Fetched { version, .. } => versions.extend([version]),
                _ => {}
            }
        }
        versions.extend(records.keys());
        Self { versions: Vec::from_iter(versions), ballots: Vec::from_iter(ballots), records }
    }

    pub(super) fn rank(&self, version: Version) -> usize {
        self.versions.partition_point(|other| *other <= version)
    }

    pub(super) fn ballot(&self, ballot: Ballot) -> usize {
        self.ballots.partition_point(|other| *other <= ballot)
    }

    /// Returns a phrase such as `green (v2)`.
    pub(super) fn record(&self, version: Version) -> String {
        let rank = self.rank(version);
        match self.records.get(&version) {
            Some(record) => format!("{} (v{rank})", content(record)),
            None if version.is_expiry() => format!("a tombstone (v{rank})"),
            None => format!("v{rank}"),
        }
    }

    /// Returns an event with the fields that describe this version.
    pub(super) fn event_about(&self, version: Option<Version>) -> TimelineEvent {
        let record = version.and_then(|version| self.records.get(&version));
        TimelineEvent {
            value: record.and_then(|record| record.value).map(value),
            tombstone: record.is_some_and(|record| record.value.is_none()),
            version: version.map(|version| version.to_string()),
            rank: version.map(|version| self.rank(version)),
            ..TimelineEvent::default()
        }
    }
}

pub(super) fn content(record: &RecordExcerpt<'_>) -> String {
    record.value.map_or_else(|| "a tombstone".to_owned(), value)
}

pub(super) fn value(Excerpt { start, length }: Excerpt<'_>) -> String {
    if length == 0 {
        return "\"\"".to_owned();
    }
    if length == start.len() {
        return printable(start);
    }
    // The excerpt may end in the middle of a character.
    let cut = str::from_utf8(start).err().filter(|error| error.error_len().is_none());
    let whole = &start[..cut.map_or(start.len(), |error| error.valid_up_to())];
    format!("{}… ({length} bytes)", printable(whole))
}

/// Escapes invalid UTF-8, and the characters that could control a terminal or are illegal in XML.
pub(super) fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            let reorders_text = matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if c.is_control() || reorders_text || matches!(c, '\u{fffe}' | '\u{ffff}') {
                text.extend(c.escape_default());
            } else {
                text.push(c);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}
