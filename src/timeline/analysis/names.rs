//! Short, printable names for values, versions and ballots.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Ballot, Version};

use super::escaping::{printable, printable_start};
use super::links::CausalLinks;
use super::values::ValueNames;
use crate::TimelineEvent;
use crate::observation::{
    Excerpt, Observation, Precondition, Reaction, RecordExcerpt, SubjectId, TimedObservation,
};

/// Assigns small numbers to versions and ballots for display. For example, the oldest version in
/// the timeline is shown as `v1`.
pub(super) struct ShortNames<'a> {
    versions: Vec<Version>,
    ballots: Vec<Ballot>,
    records: BTreeMap<Version, RecordExcerpt<'a>>,
    pub(super) values: ValueNames<'a>,
}

impl<'a> ShortNames<'a> {
    pub(super) fn from_entries(entries: &[TimedObservation<'a>], links: &CausalLinks) -> Self {
        let observations = || entries.iter().map(|entry| entry.observation);
        let versions: BTreeSet<_> = observations().filter_map(observed_version).collect();
        let ballots: BTreeSet<_> = observations().filter_map(observed_ballot).collect();

        let mut records: BTreeMap<Version, RecordExcerpt> = BTreeMap::new();
        for record in observations().filter_map(observed_record) {
            // A response does not include the deadline, so keep the one that a disk has reported.
            let known_deadline = records.get(&record.version).and_then(|known| known.expires_at_ms);
            let expires_at_ms = record.expires_at_ms.or(known_deadline);
            records.insert(record.version, RecordExcerpt { expires_at_ms, ..record });
        }

        // A broken algorithm in the simulator may store different values under one version. Such a
        // version says nothing about the value, so it is shown by its number alone.
        for observation in observations() {
            if let Observation::Row { copy: Some(row), .. } = observation
                && records.get(&row.version).is_some_and(|known| known.value != row.value)
            {
                records.remove(&row.version);
            }
        }

        Self {
            versions: Vec::from_iter(versions),
            ballots: Vec::from_iter(ballots),
            values: ValueNames::new(entries, links, &records),
            records,
        }
    }

    pub(super) fn version_rank(&self, version: Version) -> usize {
        self.versions.partition_point(|other| *other <= version)
    }

    pub(super) fn ballot_rank(&self, ballot: Ballot) -> usize {
        self.ballots.partition_point(|other| *other <= ballot)
    }

    /// Returns a phrase such as `green (v2)`.
    pub(super) fn describe_record(&self, version: Version) -> String {
        let rank = self.version_rank(version);
        match self.records.get(&version) {
            Some(record) => self.describe_copy(record),
            None if version.is_expiry() => format!("a tombstone (v{rank})"),
            None => format!("v{rank}"),
        }
    }

    pub(super) fn describe_copy(&self, copy: &RecordExcerpt<'_>) -> String {
        format!("{} (v{})", describe_content(copy), self.version_rank(copy.version))
    }

    /// Returns a partial event in which only the fields that describe `version` are set.
    pub(super) fn event_for_version(&self, version: Option<Version>) -> TimelineEvent {
        let record = version.and_then(|version| self.records.get(&version));
        let value = record.and_then(|record| record.value);
        let expired = version.is_some_and(|version| version.is_expiry());

        TimelineEvent {
            value: value.map(format_value),
            short_value: value.map(|value| self.values.name(value, version)),
            expires_at_ms: record.and_then(|record| record.expires_at_ms),
            tombstone: expired || record.is_some_and(|record| record.value.is_none()),
            expired,
            version: version.map(|version| version.to_string()),
            rank: version.map(|version| self.version_rank(version)),
            ..TimelineEvent::default()
        }
    }
}

/// Returns the record contained in `observation`, if any.
fn observed_record(observation: Observation<'_>) -> Option<RecordExcerpt<'_>> {
    match observation {
        Observation::Row { copy, .. } | Observation::Hint { copy, .. } => copy,
        Observation::Response { response, .. } if response.value.is_some() => Some(RecordExcerpt {
            version: response.version?,
            value: response.value,
            expires_at_ms: None,
        }),
        _ => None,
    }
}

fn observed_version(observation: Observation<'_>) -> Option<Version> {
    match observation {
        Observation::Row { copy, .. } | Observation::Hint { copy, .. } => Some(copy?.version),
        Observation::Request(request) => match request.condition? {
            Precondition::Version(version) => Some(version),
            _ => None,
        },
        Observation::Response { response, .. } => response.version,
        Observation::Sent { subject, .. } => match subject.id {
            SubjectId::Write(version) | SubjectId::Hint(_, version) => Some(version),
            _ => None,
        },
        Observation::Handled { reply, .. } | Observation::Replied { result: Ok(reply), .. } => {
            match reply {
                Reaction::Found(Some(version)) | Reaction::Kept(version) => Some(version),
                _ => None,
            }
        }
        Observation::Fetched { version, .. } => Some(version),
        _ => None,
    }
}

fn observed_ballot(observation: Observation<'_>) -> Option<Ballot> {
    match observation {
        Observation::Sent { subject, .. } => match subject.id {
            SubjectId::Prepare(ballot) | SubjectId::Accept(ballot) => Some(ballot),
            _ => None,
        },
        Observation::Handled { reply: Reaction::Preempted(ballot), .. }
        | Observation::Replied { result: Ok(Reaction::Preempted(ballot)), .. } => Some(ballot),
        _ => None,
    }
}

pub(super) fn describe_content(record: &RecordExcerpt<'_>) -> String {
    record.value.map_or_else(|| "a tombstone".to_owned(), format_value)
}

pub(super) fn format_value(Excerpt { start, length, .. }: Excerpt<'_>) -> String {
    if length == 0 {
        return "\"\"".to_owned();
    }
    if length == start.len() {
        return printable(start);
    }
    format!("{}… ({length} bytes)", printable_start(start))
}
