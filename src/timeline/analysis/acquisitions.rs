//! Finds the versions with which a lock passed to a new holder.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::Version;

use super::links::CausalLinks;
use crate::observation::{
    Observation, Precondition, RecordExcerpt, RequestAction, TimedObservation,
};

/// Returns the versions that were written with "if absent", or with a TTL after a tombstone.
pub(super) fn acquisitions(
    observations: &[TimedObservation<'_>],
    links: &CausalLinks,
    records: &BTreeMap<Version, RecordExcerpt<'_>>,
) -> BTreeSet<Version> {
    let mut versions = unacknowledged_acquisitions(observations, links);
    for (index, entry) in observations.iter().enumerate() {
        if let Observation::Request(request) = entry.observation
            && request.condition == Some(Precondition::Absent)
        {
            versions.extend(links.resulting_version(observations, index));
        }
    }

    for (previous, record) in records.values().zip(records.values().skip(1)) {
        if previous.value.is_none() && record.expires_at_ms.is_some() {
            versions.insert(record.version);
        }
    }
    versions
}

/// A "PUT if absent" that times out reports no version. We credit it with the next version of its
/// value that no other write accounts for.
fn unacknowledged_acquisitions(
    observations: &[TimedObservation<'_>],
    links: &CausalLinks,
) -> BTreeSet<Version> {
    let mut versions = BTreeSet::new();
    let mut accounted_for = BTreeSet::new();
    let mut pending_values = BTreeSet::new();

    for (index, entry) in observations.iter().enumerate() {
        match entry.observation {
            Observation::Request(request) if is_in_doubt(observations, links, index) => {
                match (request.condition, request.action) {
                    (Some(Precondition::Absent), RequestAction::Put(value)) => {
                        pending_values.insert(value);
                    }
                    (Some(Precondition::Version(renewed)), _) => {
                        accounted_for.extend(renewed.next_conditional());
                    }
                    _ => {}
                }
            }
            Observation::Request(request) if request.action != RequestAction::Get => {
                accounted_for.extend(links.resulting_version(observations, index));
            }
            Observation::Row { copy: Some(copy), .. } => {
                let is_unexplained = accounted_for.insert(copy.version);
                if is_unexplained && copy.value.is_some_and(|value| pending_values.remove(&value)) {
                    versions.insert(copy.version);
                }
            }
            _ => {}
        }
    }
    versions
}

/// Whether a request may have taken effect without being acknowledged.
fn is_in_doubt(observations: &[TimedObservation<'_>], links: &CausalLinks, request: usize) -> bool {
    match links.completion.get(&request).map(|index| observations[*index].observation) {
        Some(Observation::Response { response, .. }) => {
            matches!(response.outcome, Some("applied" | "unknown"))
        }
        _ => true,
    }
}
