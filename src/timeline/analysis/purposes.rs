//! Works out why a message was sent, in the cases where the message itself does not say.

use std::collections::{BTreeMap, BTreeSet};

use super::links::CausalLinks;
use crate::MessageKind;
use crate::observation::{Moment, Observation, SubjectId, TimedObservation};

/// How long a request without a response counts as running. Its client may have disconnected.
const UNANSWERED_REQUEST_NANOS: Moment = 10_000_000_000;

/// Returns the indexes of the reads that a node sent while it was serving no request for the key.
/// They come from inspection tools such as `a3 where`.
pub(super) fn inspections(
    observations: &[TimedObservation<'_>],
    links: &CausalLinks,
) -> BTreeSet<usize> {
    let mut indexes = BTreeSet::new();
    let mut busy_until_by_node = BTreeMap::new();

    for (index, entry) in observations.iter().enumerate() {
        let busy_until = busy_until_by_node.entry(entry.node).or_insert(0);
        match entry.observation {
            Observation::Request(_) => {
                let end = match links.completion.get(&index) {
                    Some(response) => observations[*response].at,
                    None => entry.at + UNANSWERED_REQUEST_NANOS,
                };
                *busy_until = end.max(*busy_until);
            }
            Observation::Sent { kind: MessageKind::Read, .. } if entry.at > *busy_until => {
                indexes.insert(index);
            }
            _ => {}
        }
    }
    indexes
}

/// Returns the indexes of the messages that travel as read repairs, although their receiver has not
/// missed any write. A proposer sends these when it has nothing new to commit, for example after a
/// failed condition, and so does the first read that finds a value expired.
pub(super) fn confirmations(
    observations: &[TimedObservation<'_>],
    links: &CausalLinks,
) -> BTreeSet<usize> {
    let mut indexes = BTreeSet::new();
    let mut version_by_node = BTreeMap::new();
    let mut first_stored_at = BTreeMap::new();
    let mut latest_request_at = BTreeMap::new();

    for (index, entry) in observations.iter().enumerate() {
        match entry.observation {
            Observation::Request(_) => {
                latest_request_at.insert(entry.node, entry.at);
            }
            Observation::Row { copy: Some(copy), .. } => {
                first_stored_at.entry(copy.version).or_insert(entry.at);
                version_by_node.insert(entry.node, copy.version);
            }
            Observation::Row { copy: None, .. } | Observation::Gap(_) => {
                version_by_node.remove(&entry.node);
            }
            Observation::Sent { to, kind: MessageKind::ReadRepair, subject } => {
                let SubjectId::Write(sent) = subject.id else { continue };
                let Some(&held) = version_by_node.get(&to) else { continue };

                // A replica stores the same version again if its copy was corrupt.
                let is_stored = links.arrival.get(&index).is_some_and(|arrival| {
                    matches!(observations[*arrival].observation, Observation::Row { .. })
                });

                // If a tombstone existed before the request, then the receiver has missed it.
                let predates_request = first_stored_at
                    .get(&sent)
                    .is_some_and(|stored_at| Some(stored_at) < latest_request_at.get(&entry.node));
                let is_new_expiry = held.expiry() == sent && !predates_request;
                if is_new_expiry || (held >= sent && !is_stored) {
                    indexes.insert(index);
                }
            }
            _ => {}
        }
    }
    indexes
}
