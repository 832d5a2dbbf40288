//! Works out why a message was sent, in the cases where the message itself does not say.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::NodeNum;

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
            Observation::Row { copy: None, .. } | Observation::Gap(_) | Observation::Left => {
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

/// The reads that a node has sent for its running requests.
#[derive(Default)]
struct ReadProgress {
    running_requests: usize,
    /// Whether requests have overlapped, so that a read cannot be attributed to one of them.
    is_ambiguous: bool,
    asked: BTreeSet<NodeNum>,
    asked_before_fallback: BTreeSet<NodeNum>,
}

/// Returns the indexes of the reads that ask a home replica for its version again, because a fallback
/// was asked after it.
pub(super) fn repeated_reads(observations: &[TimedObservation<'_>]) -> BTreeSet<usize> {
    let mut indexes = BTreeSet::new();
    let mut progress_by_node: BTreeMap<NodeNum, ReadProgress> = BTreeMap::new();

    for (index, entry) in observations.iter().enumerate() {
        let progress = progress_by_node.entry(entry.node).or_default();
        match entry.observation {
            Observation::Request(_) => {
                progress.is_ambiguous |= progress.running_requests > 0;
                progress.running_requests += 1;
            }
            Observation::Response { .. } if progress.running_requests > 1 => {
                progress.running_requests -= 1;
            }
            Observation::Response { .. } => *progress = ReadProgress::default(),
            Observation::AskedForHints => {
                progress.asked_before_fallback.clone_from(&progress.asked);
            }
            Observation::Sent { to, kind: MessageKind::Read, subject } => {
                let is_repeated = progress.asked_before_fallback.remove(&to);
                if is_repeated && subject.is_version_only && !progress.is_ambiguous {
                    indexes.insert(index);
                }
                if progress.running_requests > 0 {
                    progress.asked.insert(to);
                }
            }
            _ => {}
        }
    }
    indexes
}
